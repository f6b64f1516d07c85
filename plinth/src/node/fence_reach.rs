//! Works out whether this node's storage fences stop its writes to a disk.

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use base::Root;
use ha_conf::{ClusterConf, ClusterNode, Parameters, SCSI_AGENT, STORAGE_AGENT, agent_name};
use ha_engine::SetupError;
use initiator_engine::api::DiskView;

use super::context::NodeContext;
use super::initiator::RunningInitiator;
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
        "if the disk's portal {0} is a Plinth server, add it to the `ipaddr` of fence_plinth, or if it is another address of a listed \
         server, open that server's fencing port there; otherwise add a power switch to that method, or fence_scsi with this disk in \
         `devices`"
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

/// The target's end of an iSCSI path.
#[derive(Clone, Debug)]
struct Portal {
    host: String,
    is_connected: bool,
}

/// How this node accesses a disk.
enum Access {
    /// Through Plinth's user-space initiator.
    Imported(DiskView),
    /// Through these whole kernel disks, as directories in /sys. There are none for a file or a Ceph image.
    Direct(BTreeSet<PathBuf>),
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

/// The portal of a kernel disk, if it is an iSCSI disk.
fn kernel_portal(root: &Root, disk: &Path) -> Option<Portal> {
    let session = disk.iter().find_map(|part| part.to_str()?.strip_prefix("session"))?;
    let connection = root.join(format!("/sys/class/iscsi_connection/connection{session}:0"));
    let read = |name| Some(std::fs::read_to_string(connection.join(name)).ok()?.trim().to_owned());

    // The kernel has a current address only while the connection is up.
    let current = read("address");
    Some(Portal { is_connected: current.is_some(), host: current.or_else(|| read("persistent_address"))? })
}

fn addresses(host: &str) -> impl Iterator<Item = IpAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip().to_canonical())
}

/// Whether `host` is the `fence_plinth` server `server`. A server may have more addresses than cluster.conf lists.
fn is_same_server(root: &Root, cluster: &str, server: &str, host: &str) -> bool {
    let Some((listed, _)) = ha_conf::server(server) else { return false };

    addresses(listed).any(|listed| addresses(host).any(|address| address == listed))
        || ha_engine::witness::is_address_of(root, cluster, server, host)
}

/// Checks that a disk's portals belong to fence servers. One that is down cannot be asked, so the disk's other portals vouch for it.
fn check_portals(portals: &[Portal], is_fence_server: impl Fn(&str) -> bool) -> Result<(), Gap> {
    let is_any_connected = portals.iter().any(|portal| portal.is_connected);
    let mut checked = portals.iter().filter(|portal| portal.is_connected || !is_any_connected);

    match checked.find(|portal| !is_fence_server(&portal.host)) {
        Some(portal) => Err(Gap::Portal(portal.host.clone())),
        None if portals.is_empty() => Err(Gap::NoDevice),
        None => Ok(()),
    }
}

impl Access {
    /// The portals of all paths, or none if a path is not iSCSI.
    fn portals(&self, root: &Root) -> Vec<Portal> {
        let portals: Option<_> = match self {
            Access::Imported(disk) => disk
                .paths
                .iter()
                .map(|path| {
                    let host = path.portal.rsplit_once(':')?.0.trim_matches(['[', ']']);
                    Some(Portal { host: host.to_owned(), is_connected: path.is_usable() })
                })
                .collect(),
            Access::Direct(disks) => disks.iter().map(|disk| kernel_portal(root, disk)).collect(),
        };

        portals.unwrap_or_default()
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
            Access::Imported(_) if listed.is_empty() => agent_name(device) == SCSI_AGENT,
            Access::Imported(disk) => {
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

    /// Checks that the devices of one fence method stop the writes.
    fn check_method(&self, context: &NodeContext, cluster: &str, devices: &[Parameters]) -> Result<(), Gap> {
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

        let servers =
            storage.iter().filter_map(|device| device.get("ipaddr")).flat_map(|list| list.split(','));
        check_portals(&self.portals(&context.root), |host| {
            servers.clone().any(|server| is_same_server(&context.root, cluster, server.trim(), host))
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

/// Returns a fence method of this node that is not known to stop its writes to `device`, which is a disk, a file, an active logical
/// volume, or `/dev/VG/` for a whole group.
pub fn unreached_disk(context: &NodeContext, device: &str) -> Result<Option<UnreachedDisk>, SetupError> {
    let Ok(Some(incarnation)) = context.state::<Membership>().for_session() else { return Ok(None) };
    let conf = ha_engine::configured(&context.root)?;

    Ok(conf.node(incarnation.node).and_then(|node| unreached_by_methods(context, &conf, node, device)))
}

/// Like [`unreached_disk`], for the fence methods that `conf` gives to `node`, if that node reaches the disk as this one does.
pub fn unreached_by_methods(
    context: &NodeContext,
    conf: &ClusterConf,
    node: &ClusterNode,
    device: &str,
) -> Option<UnreachedDisk> {
    ha_manager::storage_methods(conf, node).next()?;

    let volumes = super::running::volumes::running_engine(context);
    let pvs_of = |name: String| volumes.iter().flat_map(move |engine| engine.pvs_of_group_with(&name));
    let holder = device_of_file(Path::new(device)).unwrap_or_else(|| device.to_owned());
    let mut disks: Vec<String> = aliases(context, &holder).into_iter().flat_map(pvs_of).collect();
    if disks.is_empty() {
        disks.push(holder);
    }

    let (_, imported) = context.state::<RunningInitiator>().views();

    for disk in disks {
        // A replica completes no request without a lease.
        let names = aliases(context, &disk);
        if names.iter().any(|name| name.starts_with("/dev/drbd")) {
            continue;
        }

        let view = imported.iter().find(|view| names.iter().any(|name| view.matches_name(name)));
        let access =
            view.cloned().map_or_else(|| Access::Direct(kernel_disks(context, &disk)), Access::Imported);

        for method in ha_manager::storage_methods(conf, node) {
            let devices: Vec<_> =
                method.devices.iter().filter_map(|device| conf.parameters(device).ok()).collect();

            if let Err(gap) = access.check_method(context, &conf.name, &devices) {
                return Some(UnreachedDisk { method: method.name.clone(), disk: device.to_owned(), gap });
            }
        }
    }

    None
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
        directory.write_file("/sys/class/iscsi_connection/connection1:0/address", "10.0.0.7\n");
        let check = |disks: &[&str], server: &str| {
            check_portals(&direct(disks).portals(directory.root()), |host| host == server)
        };

        assert_eq!(check(&[ISCSI], "10.0.0.7"), Ok(()));
        assert_eq!(check(&[ISCSI], "10.0.0.3"), Err(Gap::Portal("10.0.0.7".into())));
        assert_eq!(check(&[ISCSI, SAS], "10.0.0.7"), Err(Gap::NoDevice));
        assert_eq!(check(&[], "10.0.0.7"), Err(Gap::NoDevice));
    }

    #[test]
    fn failed_path_does_not_prevent_a_mount() {
        let check = |paths: [(&str, bool); 2]| {
            let portals = paths.map(|(host, is_connected)| Portal { host: host.into(), is_connected });
            check_portals(&portals, |host| host == "san")
        };

        assert_eq!(check([("san", true), ("other", false)]), Ok(()));
        assert_eq!(check([("san", true), ("other", true)]), Err(Gap::Portal("other".into())));
        assert_eq!(check([("san", false), ("other", false)]), Err(Gap::Portal("other".into())));
    }
}
