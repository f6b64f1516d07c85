//! Works out whether this node's storage fences stop its writes to a disk.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use ha_conf::{Parameters, SCSI_AGENT, STORAGE_AGENT};
use ha_engine::SetupError;
use initiator_engine::api::DiskView;

use super::context::NodeContext;
use super::initiator::RunningInitiator;
use super::membership::Membership;
use super::running::attachments::aliases;

/// The vendor that Plinth's LUNs report by default.
const PLINTH_VENDOR: &str = "IET";

/// Whether a fence stops the writes to a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    Misses,
    /// This node cannot tell, for example which disks lie behind a switch port.
    Unknown,
    Reaches,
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

fn is_iscsi(disk: &Path) -> bool {
    disk.iter().any(|part| part.as_encoded_bytes().starts_with(b"session"))
}

/// Whether a `fence_plinth` device with these servers reaches `disk`. A server may have addresses that the device does not list, so
/// only another vendor's disk is known to be elsewhere.
fn reach_of_servers(disk: &DiskView, servers: &str) -> Reach {
    let hosts = servers.split(',').filter_map(|server| ha_conf::server(server.trim()));
    let addresses = hosts.filter_map(|(host, _)| (host, 0).to_socket_addrs().ok()).flatten();
    let addresses: Vec<IpAddr> = addresses.map(|address| address.ip()).collect();

    let portals = disk.paths.iter().filter_map(|path| path.portal.parse::<SocketAddr>().ok());
    let matching = portals.clone().filter(|portal| addresses.contains(&portal.ip())).count();
    let is_comparable = !addresses.is_empty() && portals.count() == disk.paths.len();

    match matching {
        _ if disk.paths.is_empty() => Reach::Unknown,
        0 if is_comparable && disk.vendor.trim() != PLINTH_VENDOR => Reach::Misses,
        _ if matching == disk.paths.len() => Reach::Reaches,
        _ => Reach::Unknown,
    }
}

impl Access {
    fn reach(&self, context: &NodeContext, device: &Parameters) -> Reach {
        let listed = ha_conf::reserved_disks(device);
        let is_reserved = match self {
            Access::Imported(disk) => {
                let names = listed.iter().map(|name| name.replacen("/by-id/wwn-0x", "/by-id/scsi-3", 1));
                listed.is_empty()
                    || names.flat_map(|name| aliases(context, &name)).any(|name| disk.matches_name(&name))
            }
            Access::Direct(disks) => {
                !disks.is_empty()
                    && disks.is_subset(&listed.iter().flat_map(|name| kernel_disks(context, name)).collect())
            }
        };

        self.reach_of_agent(device, is_reserved)
    }

    fn reach_of_agent(&self, device: &Parameters, is_reserved: bool) -> Reach {
        match (ha_conf::agent_name(device), self) {
            (SCSI_AGENT | "fence_mpath", _) if is_reserved => Reach::Reaches,
            (SCSI_AGENT, _) => Reach::Misses,
            (STORAGE_AGENT, Access::Imported(disk)) => {
                reach_of_servers(disk, device.get("ipaddr").map_or("", String::as_str))
            }
            (STORAGE_AGENT, Access::Direct(disks))
                if disks.is_empty() || !disks.iter().all(|disk| is_iscsi(disk)) =>
            {
                Reach::Misses
            }
            _ => Reach::Unknown,
        }
    }
}

/// Returns the weakest reach among this node's fence methods, and that method's name. `device` is a disk, an active logical volume, or
/// `/dev/VG/` for a whole group. Returns `None` if every method stops all writes to it.
pub fn weakest_method(context: &NodeContext, device: &str) -> Result<Option<(Reach, String)>, SetupError> {
    let Ok(Some(incarnation)) = context.state::<Membership>().for_session() else { return Ok(None) };
    let conf = ha_engine::configured(&context.root)?;
    let Some(node) = conf.node(incarnation.node) else { return Ok(None) };
    if ha_manager::storage_methods(&conf, node).next().is_none() {
        return Ok(None);
    }

    let volumes = super::running::volumes::running_engine(context);
    let pvs_of = |name: String| volumes.iter().flat_map(move |engine| engine.pvs_of_group_with(&name));
    let mut disks: Vec<String> = aliases(context, device).into_iter().flat_map(pvs_of).collect();
    if disks.is_empty() {
        disks.push(device.to_owned());
    }

    let (_, imported) = context.state::<RunningInitiator>().views();
    let mut weakest = Vec::new();

    for disk in disks {
        // A replica completes no request without a lease.
        let names = aliases(context, &disk);
        if names.iter().any(|name| name.starts_with("/dev/drbd")) {
            continue;
        }

        let view = imported.iter().find(|view| names.iter().any(|name| view.matches_name(name)));
        let access =
            view.cloned().map_or_else(|| Access::Direct(kernel_disks(context, &disk)), Access::Imported);

        for method in ha_manager::storage_methods(&conf, node) {
            let devices = method.devices.iter().filter_map(|device| conf.parameters(device).ok());
            let reach = devices.map(|device| access.reach(context, &device)).max();

            weakest.push((reach.unwrap_or(Reach::Misses), method.name.clone()));
        }
    }

    Ok(weakest.into_iter().min().filter(|(reach, _)| *reach != Reach::Reaches))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_fences_miss_disks_that_they_do_not_serve_or_list() {
        let reach = |agent: &str, disks: &[&str], is_reserved| {
            let device = Parameters::from([("agent".to_owned(), agent.to_owned())]);
            Access::Direct(disks.iter().map(PathBuf::from).collect()).reach_of_agent(&device, is_reserved)
        };
        let sas = "/sys/devices/pci0000:00/host0/port-0:0/block/sdb";
        let iscsi = "/sys/devices/platform/host3/session1/target3:0:0/3:0:0:1/block/sdc";

        assert_eq!(reach(STORAGE_AGENT, &[sas], false), Reach::Misses);
        assert_eq!(reach(STORAGE_AGENT, &[], false), Reach::Misses);
        assert_eq!(reach(STORAGE_AGENT, &[iscsi], false), Reach::Unknown);
        assert_eq!(reach(SCSI_AGENT, &[sas], false), Reach::Misses);
        assert_eq!(reach(SCSI_AGENT, &[sas], true), Reach::Reaches);
        assert_eq!(reach("fence_brocade", &[sas], false), Reach::Unknown);
    }
}
