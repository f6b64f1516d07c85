//! Works out whether this node's storage fences stop its writes to a disk.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use base::Root;
use ha_conf::{ClusterConf, ClusterNode, Parameters, SCSI_AGENT, STORAGE_AGENT, agent_name};
use ha_engine::cluster::SetupError;
use ha_engine::cluster::witness::{Evidence, TargetPortal, is_fenced_portal};
use initiator_engine::HeldPath;
use initiator_engine::api::{DiskView, SessionView};
use initiator_engine::manager::RunningInitiator;
use runtime::service;

use super::context::NodeContext;
use super::membership::Membership;
use super::running::attachments::aliases;

/// The agents of Fibre Channel switches.
const FIBRE_CHANNEL_AGENTS: [&str; 5] =
    ["fence_brocade", "fence_cisco_mds", "fence_mcdata", "fence_sanbox2", "fence_vixel"];

/// Why a fence method is not known to stop the writes to a disk, and how to change that.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Gap {
    #[error("add a power switch to that method, or fence_scsi with this disk in `devices`")]
    NoDevice,
    #[error(
        "no server in the `ipaddr` of fence_plinth has confirmed that it serves the disk at {0}; if that is a Plinth server, list it \
         there and check that its fencing port is open; if the path is down, restore it or log out of it; otherwise add a power switch \
         to that method, or fence_scsi with this disk in `devices`"
    )]
    Portal(String),
    #[error(
        "if {0} cuts off every path to this disk, list the disk in that fence device's `devices` in cluster.conf; otherwise add a power \
         switch to that method"
    )]
    SwitchPort(String),
}

/// A fence method that may leave this node writing to a disk.
#[derive(Debug, thiserror::Error)]
#[error("fence method {method} cannot stop this node's writes to {disk}; {gap}")]
pub struct UnreachedDisk {
    method: String,
    disk: String,
    gap: Gap,
}

/// An iSCSI path.
#[derive(Clone, Debug)]
struct IscsiPath {
    portal: TargetPortal,
    is_connected: bool,
}

/// How this node accesses a disk.
enum Access {
    /// Through these sessions of Plinth's user-space initiator.
    Imported(DiskView, Vec<SessionView>),
    /// Through these whole kernel disks, as directories in /sys. There are none for a file or a Ceph image.
    Direct(BTreeSet<PathBuf>),
}

/// The fence methods that leave a node running, each with its name and its devices.
#[derive(Default, PartialEq)]
pub struct StorageFencing {
    cluster: String,
    methods: Vec<(String, Vec<Parameters>)>,
}

/// Resolves the ways in which mount(8) names a device.
pub fn device_path(name: &str) -> PathBuf {
    let forms = [("UUID=", "uuid"), ("-U", "uuid"), ("LABEL=", "label"), ("-L", "label")];
    let link = forms.into_iter().find_map(|(prefix, kind)| {
        Some(format!("/dev/disk/by-{kind}/{}", name.strip_prefix(prefix)?.trim().trim_matches('"')))
    });

    PathBuf::from(link.as_deref().unwrap_or(name))
}

/// The whole disks below a block device's directory in /sys.
fn whole_disks(directory: &Path) -> BTreeSet<PathBuf> {
    let Ok(mut disk) = directory.canonicalize() else { return BTreeSet::new() };
    if disk.join("partition").exists() {
        disk.pop();
    }

    let lower = std::fs::read_dir(disk.join("slaves")).into_iter().flatten().flatten();
    let lower: BTreeSet<PathBuf> = lower.flat_map(|entry| whole_disks(&entry.path())).collect();

    if lower.is_empty() { [disk].into() } else { lower }
}

fn kernel_disks(context: &NodeContext, name: &str) -> BTreeSet<PathBuf> {
    // Any path outside /dev may be on a stalled file system.
    let path = device_path(name);
    let node = path.starts_with("/dev").then(|| path.metadata().ok()).flatten();
    let Some(number) = node.filter(|node| node.file_type().is_block_device()).map(|node| node.rdev()) else {
        return BTreeSet::new();
    };

    let number = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    whole_disks(&context.root.join("/sys/dev/block").join(number))
}

/// The path of a kernel disk, if it is an iSCSI disk.
fn kernel_path(root: &Root, disk: &Path) -> Option<IscsiPath> {
    let session = disk.iter().find_map(|part| part.to_str()?.strip_prefix("session"))?;
    let read = |path: String| Some(std::fs::read_to_string(root.join(path)).ok()?.trim().to_owned());
    let connection = |name: &str| read(format!("/sys/class/iscsi_connection/connection{session}:0/{name}"));
    let endpoint = |host, port| Some((connection(host)?, connection(port)?.parse().ok()?));

    // The kernel has a current address only while the connection is up.
    let current = endpoint("address", "port");
    let is_connected = current.is_some();
    let (host, port) = current.or_else(|| endpoint("persistent_address", "persistent_port"))?;
    let target = read(format!("/sys/class/iscsi_session/session{session}/targetname"))?;

    Some(IscsiPath { portal: TargetPortal { target, host, port }, is_connected })
}

fn session_path(session: &SessionView) -> Option<IscsiPath> {
    let target = session.connect.target.clone()?;
    let portal = TargetPortal { target, host: session.current_host.clone(), port: session.current_port };

    Some(IscsiPath { portal, is_connected: session.is_logged_in() })
}

/// Checks that all of a disk's paths end at fence servers. One that is down counts too, because it returns by itself.
fn check_paths(paths: &[IscsiPath], is_fenced: impl Fn(&IscsiPath) -> bool) -> Result<(), Gap> {
    match paths.iter().find(|path| !is_fenced(path)) {
        Some(IscsiPath { portal, .. }) => Err(Gap::Portal(format!("{} port {}", portal.host, portal.port))),
        None if paths.is_empty() => Err(Gap::NoDevice),
        None => Ok(()),
    }
}

impl Access {
    /// All paths, or none if a path is not iSCSI.
    fn iscsi_paths(&self, root: &Root) -> Vec<IscsiPath> {
        let paths: Option<_> = match self {
            Access::Imported(_, sessions) => sessions.iter().map(session_path).collect(),
            Access::Direct(disks) => disks.iter().map(|disk| kernel_path(root, disk)).collect(),
        };

        paths.unwrap_or_default()
    }

    fn is_fibre_channel(&self) -> bool {
        let has_port =
            |disk: &PathBuf| disk.iter().any(|part| part.as_encoded_bytes().starts_with(b"rport-"));
        matches!(self, Access::Direct(disks) if !disks.is_empty() && disks.iter().all(has_port))
    }

    /// Whether the disk is among the `devices` of a fence device.
    fn is_listed(&self, context: &NodeContext, device: &Parameters) -> bool {
        let listed = ha_conf::reserved_disks(device);

        match self {
            Access::Imported(..) if listed.is_empty() => agent_name(device) == SCSI_AGENT,
            Access::Imported(disk, _) => {
                let names = listed.iter().map(|name| name.replacen("/by-id/wwn-0x", "/by-id/scsi-3", 1));
                names.flat_map(|name| aliases(context, &name)).any(|name| disk.matches_name(&name))
            }
            Access::Direct(disks) => {
                !disks.is_empty()
                    && disks.is_subset(&listed.iter().flat_map(|name| kernel_disks(context, name)).collect())
            }
        }
    }

    /// Checks a fence device other than `fence_plinth`.
    fn check_agent(&self, agent: &str, is_listed: bool) -> Result<(), Gap> {
        match agent {
            // The blocklist cuts off only a pool's client.
            ha_conf::CEPH_AGENT => Err(Gap::NoDevice),
            _ if is_listed || FIBRE_CHANNEL_AGENTS.contains(&agent) && self.is_fibre_channel() => Ok(()),
            SCSI_AGENT | "fence_mpath" => Err(Gap::NoDevice),
            _ => Err(Gap::SwitchPort(agent.to_owned())),
        }
    }

    /// Checks that the devices of one fence method stop the writes. `evidence` is what a connected path needs.
    fn check_method(
        &self,
        context: &NodeContext,
        cluster: &str,
        devices: &[Parameters],
        evidence: Evidence,
    ) -> Result<(), Gap> {
        let (storage, others): (Vec<_>, Vec<_>) =
            devices.iter().partition(|device| agent_name(device) == STORAGE_AGENT);

        let mut gap = Gap::NoDevice;
        for device in others {
            match self.check_agent(agent_name(device), self.is_listed(context, device)) {
                Ok(()) => return Ok(()),
                Err(found) => gap = found,
            }
        }

        if storage.is_empty() {
            return Err(gap);
        }

        let lists = storage.iter().filter_map(|device| device.get("ipaddr"));
        let servers = Vec::from_iter(lists.flat_map(|list| list.split(',')).map(str::trim));

        check_paths(&self.iscsi_paths(&context.root), |path| {
            let evidence = if path.is_connected { evidence } else { Evidence::Recorded };
            is_fenced_portal(&context.root, cluster, &servers, &path.portal, evidence)
        })
    }
}

/// The device that holds the file at `path`. The mount table is used because the file system itself may be stalled.
fn device_of_file(path: &Path) -> Option<String> {
    if !path.is_absolute() || path.starts_with("/dev") {
        return None;
    }

    let mounts = service::mounts::all().ok()?.into_iter().filter(|mount| path.starts_with(&mount.at));
    let source = mounts.max_by_key(|mount| mount.at.as_os_str().len())?.source;
    source.to_str().filter(|name| name.starts_with("/dev/")).map(str::to_owned)
}

/// The disks below `device` that need a fence.
fn disks_below(context: &NodeContext, device: &str) -> Vec<Access> {
    let volumes = super::running::volumes::running_engine(context);
    let pvs_of = |name: String| volumes.iter().flat_map(move |engine| engine.pvs_of_group_with(&name));
    let holder = device_of_file(Path::new(device)).unwrap_or_else(|| device.to_owned());
    let mut disks: Vec<String> = aliases(context, &holder).into_iter().flat_map(pvs_of).collect();
    if disks.is_empty() {
        disks.push(holder);
    }

    let (sessions, imported) = context.state::<RunningInitiator>().views();
    let access = |disk: String| {
        // A replica completes no request without a lease.
        let names = aliases(context, &disk);
        if names.iter().any(|name| name.starts_with("/dev/drbd")) {
            return None;
        }

        let Some(view) = imported.iter().find(|view| names.iter().any(|name| view.matches_name(name))) else {
            return Some(Access::Direct(kernel_disks(context, &disk)));
        };

        let used = sessions.iter().filter(|session| view.paths.iter().any(|path| path.sid == session.sid));
        Some(Access::Imported(view.clone(), used.cloned().collect()))
    };

    disks.into_iter().filter_map(access).collect()
}

/// Whether `device` lies on the user-space initiator's disk `disk`.
pub fn is_on_imported_disk(context: &NodeContext, device: &str, disk: &str) -> bool {
    let is_disk = |access: &Access| matches!(access, Access::Imported(view, _) if view.device == disk);
    disks_below(context, device).iter().any(is_disk)
}

/// Returns a fence method of this node that is not known to stop its writes to `device`, which is a disk, a file, an active logical
/// volume, or `/dev/VG/` for a whole group.
pub fn unreached_disk(context: &NodeContext, device: &str) -> Result<Option<UnreachedDisk>, SetupError> {
    let Ok(Some(incarnation)) = context.state::<Membership>().for_session() else { return Ok(None) };
    let conf = ha_engine::cluster::configured(&context.root)?;

    Ok(conf
        .node(incarnation.node)
        .and_then(|node| StorageFencing::of(&conf, node).unreached(context, device)))
}

impl StorageFencing {
    /// This node's methods, if it is a cluster member.
    pub fn active(context: &NodeContext) -> Option<StorageFencing> {
        let incarnation = context.state::<Membership>().for_session().ok()??;
        let conf = ha_conf::parse(&super::running::cluster::configuration(context)?).ok()?;

        Some(StorageFencing::of(&conf, conf.node(incarnation.node)?))
    }

    /// The methods that `conf` gives to `node`.
    pub fn of(conf: &ClusterConf, node: &ClusterNode) -> StorageFencing {
        let methods = ha_services::manager::storage_methods(conf, node).map(|method| {
            let devices = method.devices.iter().filter_map(|device| conf.parameters(device).ok());
            (method.name.clone(), devices.collect())
        });

        StorageFencing { cluster: conf.name.clone(), methods: methods.collect() }
    }

    fn check(
        &self,
        context: &NodeContext,
        device: &str,
        access: &Access,
        evidence: Evidence,
    ) -> Option<UnreachedDisk> {
        self.methods.iter().find_map(|(method, devices)| {
            let gap = access.check_method(context, &self.cluster, devices, evidence).err()?;
            Some(UnreachedDisk { method: method.clone(), disk: device.to_owned(), gap })
        })
    }

    /// Like [`unreached_disk`], for a node that has these methods, and reaches the disk as this one does.
    pub fn unreached(&self, context: &NodeContext, device: &str) -> Option<UnreachedDisk> {
        self.methods.first()?;

        disks_below(context, device)
            .iter()
            .find_map(|access| self.check(context, device, access, Evidence::Current))
    }

    /// Whether any method leaves the node running.
    pub fn has_methods(&self) -> bool {
        !self.methods.is_empty()
    }

    /// Like [`Self::unreached`], for one path of the user-space initiator.
    pub fn unreached_session(&self, context: &NodeContext, path: &HeldPath) -> Option<UnreachedDisk> {
        let (sessions, disks) = context.state::<RunningInitiator>().views();
        let session = sessions.into_iter().find(|session| session.sid == path.sid);
        let disk = disks.into_iter().find(|disk| disk.device == path.device);

        // A path that cannot be examined counts as one that no method reaches.
        let access = match disk.zip(session) {
            Some((disk, session)) => Access::Imported(disk, vec![session]),
            None => Access::Direct(BTreeSet::new()),
        };

        self.check(context, &path.device, &access, Evidence::Recorded)
    }

    /// The kernel's paths to `device` that a method does not reach, if their disk has another path that all methods reach. Each is a
    /// directory in /sys.
    pub fn unreached_paths(&self, context: &NodeContext, device: &str) -> Vec<(PathBuf, UnreachedDisk)> {
        let mut found = Vec::new();

        for access in disks_below(context, device) {
            let Access::Direct(paths) = access else { continue };
            if paths.len() < 2 {
                continue;
            }

            let check = |path: &PathBuf| {
                let alone = Access::Direct([path.clone()].into());
                Some((path.clone(), self.check(context, device, &alone, Evidence::Recorded)?))
            };
            let unreached = Vec::from_iter(paths.iter().filter_map(check));

            // A path that is down is judged when it returns, because its server may be down too.
            let is_up = |path: &Path| kernel_path(&context.root, path).is_none_or(|path| path.is_connected);
            if unreached.len() < paths.len() {
                found.extend(unreached.into_iter().filter(|(path, _)| is_up(path)));
            }
        }

        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAS: &str = "/sys/devices/pci0000:00/host0/port-0:0/block/sdb";
    const ISCSI: &str = "/sys/devices/platform/host3/session1/target3:0:0/3:0:0:1/block/sdc";
    const FIBRE_CHANNEL: &str = "/sys/devices/pci0000:00/host5/rport-5:0-0/target5:0:0/5:0:0:1/block/sdd";

    fn direct(disks: &[&str]) -> Access {
        Access::Direct(disks.iter().map(PathBuf::from).collect())
    }

    #[test]
    fn switches_and_reservations_reach_only_the_disks_that_they_are_known_to() {
        let unknown = |agent: &str| Err(Gap::SwitchPort(agent.to_owned()));

        assert_eq!(direct(&[SAS]).check_agent(SCSI_AGENT, false), Err(Gap::NoDevice));
        assert_eq!(direct(&[SAS]).check_agent(SCSI_AGENT, true), Ok(()));
        assert_eq!(direct(&[FIBRE_CHANNEL]).check_agent("fence_brocade", false), Ok(()));
        assert_eq!(
            direct(&[FIBRE_CHANNEL, ISCSI]).check_agent("fence_brocade", false),
            unknown("fence_brocade")
        );
        assert_eq!(direct(&[ISCSI]).check_agent("fence_ifmib", false), unknown("fence_ifmib"));
        assert_eq!(direct(&[ISCSI]).check_agent("fence_ifmib", true), Ok(()));
    }

    #[test]
    fn storage_fence_reaches_a_kernel_disk_only_through_its_own_portals() {
        let directory = world::TestDir::new();
        directory.write_file("/sys/class/iscsi_connection/connection1:0/persistent_address", "10.0.0.7\n");
        directory.write_file("/sys/class/iscsi_connection/connection1:0/persistent_port", "3260\n");
        directory.write_file("/sys/class/iscsi_session/session1/targetname", "iqn.2001-04.com.example:a\n");
        let check = |disks: &[&str], server: &str| {
            check_paths(&direct(disks).iscsi_paths(directory.root()), |path| path.portal.host == server)
        };

        assert_eq!(check(&[ISCSI], "10.0.0.7"), Ok(()));
        assert_eq!(check(&[ISCSI], "10.0.0.3"), Err(Gap::Portal("10.0.0.7 port 3260".into())));
        assert_eq!(check(&[ISCSI, SAS], "10.0.0.7"), Err(Gap::NoDevice));
        assert_eq!(check(&[], "10.0.0.7"), Err(Gap::NoDevice));
    }
}
