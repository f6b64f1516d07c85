//! Gathers the facts about a host that plans depend on. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::time::Duration;

use anyhow::anyhow;
use base::{Root, shell_command};
pub(crate) use ha_admin::files::{EMPTY_TARGETS_CONF, TARGETS_CONF};
use ha_admin::{daemon, units};
use ha_engine::agents::AddressLocality;
use ha_engine::cluster::witness::KEYS_DIR;
use linux::disks::{self, Bindings, DataSearch, Disk, DiskIdentity, RawDisk, SEARCH_TIMEOUT};
use pool_engine::claims::EarlierTarget;
use replicator_cli::admin;
use replicator_cli::contents::{self, DeviceContents};
use replicator_engine::api;
use replicator_formats::wire::DiskState;
use runtime::control::CallError;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::cluster::networks::InterfaceAddress;
use crate::cluster::resource_file;
use crate::cluster::steps::{DaemonState, Host, Plan, Step};

pub(crate) const CLUSTER_CONF: &str = ha_engine::cluster::CONF_PATH;
pub(crate) const DRBD_CONF: &str = "/etc/drbd.conf";
/// The bytes at each end of a disk that hold its signatures.
pub const EMPTY_CHECK_BYTES: u64 = 1 << 20;
/// The number of disk bytes that one byte of the bitmap covers.
const BYTES_PER_BITMAP_BYTE: u64 = 8 * 4096;
/// The size of the metadata other than the bitmap, plus an allowance for rounding.
const METADATA_BYTES: u64 = 48 << 10;
/// The minimum size of the metadata other than the bitmap.
const METADATA_BYTES_MIN: u64 = 36 << 10;

/// A request for facts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FactsRequest {
    /// The service and its resource.
    pub name: String,
    /// A disk to examine.
    pub disk: Option<String>,
    /// A quorum disk to examine.
    pub quorum_disk: Option<String>,
    /// The peer to which the host must have a route.
    #[serde(rename = "toward")]
    pub route_to: Option<String>,
    /// Host names to resolve.
    pub names: Vec<String>,
    /// The service's addresses.
    pub addresses: Vec<IpAddr>,
    /// A pool has the disk open, so only its size is examined. This is never sent to another host.
    #[serde(skip)]
    pub is_served: bool,
    /// `disk` is a new disk's current name, even if drbd.conf has that path for the old disk.
    #[serde(default)]
    pub is_replacement: bool,
    /// The volume that the facts about the replica and the disk refer to.
    #[serde(default)]
    pub volume: u16,
}

/// The facts about one host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct HostFacts {
    /// The host name.
    pub host: String,
    /// The resolved addresses of each requested name.
    pub resolved: BTreeMap<String, Vec<IpAddr>>,
    /// The requested names that resolve to this host.
    #[serde(rename = "own_names")]
    pub local_names: BTreeSet<String>,
    /// The local and remote addresses of the route to the peer.
    #[serde(rename = "ends")]
    pub route_addresses: Option<(IpAddr, IpAddr)>,
    /// The service addresses that the host already has.
    #[serde(rename = "has_addresses")]
    pub assigned_addresses: Vec<IpAddr>,
    /// The service addresses that are in none of the host's subnets.
    #[serde(rename = "far_addresses")]
    pub off_subnet_addresses: Vec<IpAddr>,
    /// The contents of the configuration files, by path.
    pub files: BTreeMap<String, String>,
    /// Keys by path. A node reports its own cluster key, and a witness reports the fingerprints of the keys of the clusters that it
    /// serves.
    pub keys: BTreeMap<String, Vec<u8>>,
    /// The running engines, or `None` if no daemon is running.
    pub engines: Option<Vec<String>>,
    /// The daemon's process ID.
    pub pid: u32,
    /// The clusters for which the host is the witness.
    pub serves: Vec<String>,
    /// Whether systemd starts the daemon.
    pub has_systemd: bool,
    /// The dump of the whole drbd.conf.
    pub resources: String,
    /// The state of the resource's disk, if the resource is up.
    pub replica: Option<DiskState>,
    /// Whether the resource is up without a disk.
    #[serde(default)]
    pub is_diskless: bool,
    /// The usable size of the replica.
    pub replica_bytes: u64,
    /// The requested disk.
    pub disk: DiskFacts,
    /// The block device of the quorum disk, if the daemon provides that disk.
    #[serde(rename = "quorum_disk_at")]
    pub quorum_disk_device: Option<String>,
    /// Whether the quorum disk contains anything other than the label from an earlier init.
    pub quorum_disk_is_used: bool,
    /// The current name of the resource's disk, if it is attached.
    #[serde(default)]
    pub attached_disk: Option<String>,
    /// Whether systemd has a unit for the daemon, but does not start it at boot.
    #[serde(default)]
    pub is_unit_disabled: bool,
    /// The host's addresses.
    #[serde(default)]
    pub interfaces: Vec<InterfaceAddress>,
    /// The latest format of pools that the host reads.
    #[serde(default)]
    pub pool_format: Option<u32>,
    /// The target names that the host has recorded of pools that were not deleted.
    #[serde(default)]
    pub earlier_targets: BTreeSet<String>,
}

/// The facts about a disk that is to be replicated.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DiskFacts {
    /// Its size.
    pub bytes: u64,
    /// Whether it has a replica's metadata.
    pub has_metadata: bool,
    /// Whether the metadata marks the disk as a consistent copy.
    #[serde(rename = "is_whole")]
    pub is_consistent: bool,
    /// Whether a search has found non-zero data.
    pub has_data: bool,
    /// False if the search has shown that the whole disk is zero. Release 0.4 reads only the ends, and cannot erase the rest.
    #[serde(default)]
    pub may_have_data: bool,
    /// Whether the start of the disk has non-zero data.
    #[serde(rename = "begin_is_used")]
    pub start_is_used: bool,
    /// Whether the future metadata area has non-zero data, or lies within a file system or partition.
    #[serde(rename = "end_is_used")]
    pub is_metadata_area_used: bool,
    /// The name to use instead of the requested one.
    #[serde(default)]
    pub renamed_to: Option<String>,
    /// What it is configured for, unless no disk was requested.
    #[serde(default)]
    pub usage: Option<DiskUsage>,
    /// Its identity, if it is a kernel disk.
    #[serde(default)]
    pub identity: Option<DiskIdentity>,
    /// The data generations in the replica's metadata, newest first.
    #[serde(default)]
    pub generations: Vec<u64>,
    /// The UUID of the physical volume that it starts with.
    #[serde(default)]
    pub pv_uuid: Option<String>,
    /// Its sector size, if it is a block device.
    #[serde(default)]
    pub sector_bytes: u32,
    /// The target name of the pool that it holds.
    #[serde(default)]
    pub earlier_target: EarlierTarget,
    /// A lasting name of the disk that the volume has so far, if that is another one.
    #[serde(default)]
    pub replaces: Option<String>,
}

/// What a disk is configured for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskUsage {
    /// Nothing.
    Unused,
    /// The requested volume.
    Own,
    /// This other user.
    Other(String),
    /// This other volume of the requested resource.
    OtherVolume(u16),
}

impl HostFacts {
    /// Plans to write a file, unless it exists.
    pub(crate) fn plan_file(&self, plan: &mut Plan, host: &Host, path: &str, text: &str, mode: u32) {
        if !self.files.contains_key(path) {
            plan.add(host, Step::WriteFile { path: path.into(), text: text.into(), mode });
        }
    }

    /// Plans that the daemon runs `engines`, now and after a reboot. `must_reload` forces it to reread its files.
    pub fn plan_daemon(&self, plan: &mut Plan, host: &Host, engines: &[&str], must_reload: bool) {
        if self.is_unit_disabled {
            plan.add(host, Step::EnableDaemon);
        }

        let engines: Vec<String> = engines.iter().map(|&engine| engine.to_owned()).collect();
        let state = match &self.engines {
            Some(running) if !must_reload && engines.iter().all(|engine| running.contains(engine)) => return,
            Some(_) => DaemonState::Running(self.pid),
            None if self.has_systemd => DaemonState::StoppedUnit,
            None => DaemonState::Stopped,
        };
        plan.add(host, Step::StartDaemon { state, engines });
    }
}

impl DiskFacts {
    /// The step that erases this disk, which is called `path`.
    pub fn wipe_step(&self, path: &str) -> Step {
        Step::WipeDisk {
            path: path.to_owned(),
            identity: self.identity.clone(),
            has_metadata: self.has_metadata,
        }
    }

    /// An upper bound on the capacity that remains after the metadata.
    pub fn capacity(&self) -> u64 {
        self.bytes.saturating_sub(self.bytes / BYTES_PER_BITMAP_BYTE + METADATA_BYTES_MIN)
    }
}

/// Gathers the facts about this host.
pub fn gather_facts(root: &Root, request: &FactsRequest) -> anyhow::Result<HostFacts> {
    let mut facts = HostFacts {
        host: ha_admin::names::host_name(),
        pool_format: Some(pool_api::operations::LATEST_FORMAT),
        earlier_targets: pool_engine::claims::target_names::recorded(root)?,
        ..HostFacts::default()
    };
    for path in [CLUSTER_CONF, DRBD_CONF, TARGETS_CONF, &resource_file::path(&request.name)] {
        if let Some(bytes) = read(root, path)? {
            facts.files.insert(path.to_owned(), ha_conf::text(&bytes).map_err(|e| anyhow!("{path}: {e}"))?);
        }
    }
    let served = std::fs::read_dir(root.join(KEYS_DIR)).into_iter().flatten().flatten();
    let served = served.map(|entry| format!("{KEYS_DIR}/{}", entry.file_name().to_string_lossy()));
    // A request with a disk is for a node, which reveals only its own key. Any other request is for a witness.
    let keys: Vec<String> =
        if request.disk.is_some() { vec![ha_engine::cluster::KEY_PATH.to_owned()] } else { served.collect() };
    for path in keys {
        facts
            .keys
            .extend(read(root, &path)?.map(|key| (path, fingerprint_or_key(key, request.disk.is_some()))));
    }

    if let Some(status) = daemon::status(root).map_err(|e| anyhow!("cannot get the daemon's status: {e}"))? {
        facts.engines = Some(status.running_engines());
        facts.pid = status.pid;
        facts.serves = status
            .witness
            .into_iter()
            .flat_map(|witness| witness.clusters)
            .map(|cluster| cluster.name)
            .collect();

        let all = tool::query::<api::op::View>(root).map_err(|e| anyhow!("{e}"))?;
        let volume = all
            .into_iter()
            .find(|r| r.name == request.name)
            .and_then(|r| r.volumes.into_iter().nth(request.volume.into()));
        facts.replica_bytes = volume.as_ref().map_or(0, |volume| volume.size_bytes);
        facts.is_diskless = volume.as_ref().is_some_and(|volume| volume.state.disk == DiskState::Diskless);
        facts.attached_disk =
            volume.as_ref().and_then(|volume| volume.disk.clone()).filter(|_| !facts.is_diskless);
        facts.replica = volume
            .filter(|volume| volume.disk.is_some() && !facts.is_diskless)
            .map(|volume| volume.state.disk);
    }

    facts.has_systemd = units::has_daemon_unit(root);
    facts.is_unit_disabled = facts.has_systemd && !units::is_enabled(root, "plinthd");
    gather_network_facts(&mut facts, request)
        .map_err(|e| anyhow!("cannot list the network interfaces: {e}"))?;
    if let Some(peer) = &request.route_to {
        facts.route_addresses =
            Some(route_addresses(peer).map_err(|e| anyhow!("cannot find a route to {peer}: {e}"))?);
    }
    if let Some(path) = &request.disk {
        if facts.files.contains_key(DRBD_CONF) {
            facts.resources = admin::dump(root).map_err(|e| anyhow!("{DRBD_CONF}: {e}"))?;
        }
        facts.disk = gather_disk_facts(root, request, path, &facts)?;
    }

    if let Some(name) = request.quorum_disk.as_ref().filter(|_| !facts.files.contains_key(CLUSTER_CONF)) {
        facts.quorum_disk_device = attached_device_path(root, name)?;
        let path = facts.quorum_disk_device.as_ref().unwrap_or(name);
        facts.quorum_disk_is_used = is_used(path, &request.name).map_err(|e| anyhow!("{name}: {e}"))?;
    }
    Ok(facts)
}

pub(crate) fn is_same_file(a: &str, b: &str) -> bool {
    a == b || std::fs::canonicalize(a).is_ok_and(|a| std::fs::canonicalize(b).is_ok_and(|b| a == b))
}

/// Examines `path`. If the resource has that path in drbd.conf, it stands for the resource's disk, whatever that is called now.
fn gather_disk_facts(
    root: &Root,
    request: &FactsRequest,
    path: &str,
    host: &HostFacts,
) -> anyhow::Result<DiskFacts> {
    let configured = replicator_engine::local::backing_disks(root)?;
    let volumes =
        std::collections::BTreeSet::from_iter(configured.iter().filter_map(|disk| match &disk.user {
            disks::DiskUser::Replica(name, number) if *name == request.name => Some(*number),
            _ => None,
        }));
    let user = volumes
        .iter()
        .nth(request.volume.into())
        .map(|number| disks::DiskUser::Replica(request.name.clone(), *number));
    let (own, others): (Vec<_>, Vec<_>) =
        configured.iter().partition(|disk| Some(&disk.user) == user.as_ref());
    let own_name = host.attached_disk.clone().or_else(|| own.first()?.resolve(root).ok());

    let follows_resource = !request.is_replacement && own.iter().any(|disk| disk.path == path);
    let current = own_name.as_deref().filter(|_| follows_resource).unwrap_or(path);
    let is_own = own_name.as_ref().is_some_and(|name| is_same_file(name, current));

    for other in
        others.iter().filter(|other| other.resolve(root).is_ok_and(|name| is_same_file(&name, current)))
    {
        if let disks::DiskUser::Replica(name, volume) = &other.user
            && *name == request.name
        {
            let position = volumes.range(..volume).count() as u16;
            return Ok(DiskFacts { usage: Some(DiskUsage::OtherVolume(position)), ..DiskFacts::default() });
        }
    }

    let size = || {
        File::open(current)?.seek(SeekFrom::End(0)).map(|bytes| DiskFacts { bytes, ..DiskFacts::default() })
    };
    let facts = if request.is_served {
        size()
    } else {
        examine_disk(current, host.replica.filter(|_| is_own), SEARCH_TIMEOUT)
    };
    let facts = facts.map_err(|e| match e.kind() {
        io::ErrorKind::NotFound if current.starts_with("/dev/") => anyhow!("{current} does not exist; see `plinth disk list`. If it is a logical volume or an iSCSI disk, attach it first: `{}`", shell_command!("plinth provide --attach {}", current)),
        _ => anyhow!("{current}: {e}{}", disks::describe_holders(current)),
    })?;

    let disk = Disk::at(current);
    let bindings = Bindings::load(root)?;
    let replicas = others
        .iter()
        .filter(|other| other.resolve(root).is_ok_and(|name| is_same_file(&name, current)))
        .map(|other| &other.user);
    let bound = disk
        .iter()
        .flat_map(|disk| bindings.on(disk))
        .filter(|binding| binding.is_exclusive)
        .map(|binding| &binding.user);
    let mut pools = bound.filter(|user| user.pool().is_some_and(|name| name != request.name));
    let user = replicas.chain(pools.next()).next().map(ToString::to_string);
    let is_unused = user.is_none() && !request.is_served && !(is_own && host.replica.is_some());
    let (server, earlier_target) =
        if is_unused { examine_pool(current)? } else { (None, EarlierTarget::None) };

    // drbd.conf cannot have one path twice.
    let is_name_taken = others.iter().any(|other| other.path == current);
    Ok(DiskFacts {
        renamed_to: Some(if is_name_taken { disks::stable_path(current) } else { current.to_owned() })
            .filter(|name| name != path),
        earlier_target,
        replaces: own_name.filter(|_| !is_own).map(|name| disks::stable_path(&name)),
        usage: Some(match user.or(server) {
            Some(user) => DiskUsage::Other(user),
            None if is_own => DiskUsage::Own,
            None => DiskUsage::Unused,
        }),
        identity: disk.as_ref().map(|disk| disk.identity.clone()),
        ..facts
    })
}

/// Returns who else serves the pool on a disk, and the pool's target.
fn examine_pool(path: &str) -> anyhow::Result<(Option<String>, EarlierTarget)> {
    let disk = pool_engine::claims::UnusedDisk(RawDisk::inspect(path)?);

    Ok((pool_engine::claims::describe_server(&disk, path)?, EarlierTarget::read(&disk)))
}

fn gather_network_facts(facts: &mut HostFacts, request: &FactsRequest) -> io::Result<()> {
    facts.interfaces = InterfaceAddress::all()?;

    for &ip in &request.addresses {
        match AddressLocality::of(ip)? {
            AddressLocality::Local => facts.assigned_addresses.push(ip),
            AddressLocality::OnLink => {}
            AddressLocality::OffLink => facts.off_subnet_addresses.push(ip),
        }
    }
    for name in &request.names {
        let all: Vec<IpAddr> =
            (name.as_str(), 0).to_socket_addrs().into_iter().flatten().map(|at| at.ip()).collect();
        for &ip in &all {
            facts
                .local_names
                .extend((AddressLocality::of(ip)? == AddressLocality::Local).then(|| name.clone()));
        }

        facts.resolved.insert(name.clone(), all);
    }
    Ok(())
}

fn read(root: &Root, path: &str) -> anyhow::Result<Option<Vec<u8>>> {
    match std::fs::read(root.join(path)) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(anyhow!("{path}: {e}")),
    }
}

/// Returns the local and remote addresses for reaching `peer`. No packet is sent; the kernel only selects a route.
fn route_addresses(peer: &str) -> io::Result<(IpAddr, IpAddr)> {
    let remote = (peer, 1)
        .to_socket_addrs()?
        .next()
        .ok_or_else(|| io::Error::other("the name does not resolve to an address"))?;

    let socket = UdpSocket::bind(if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect(remote)?;
    Ok((socket.local_addr()?.ip(), remote.ip()))
}

fn is_zero(file: &File, mut at: u64, end: u64) -> io::Result<bool> {
    let mut buffer = vec![0; EMPTY_CHECK_BYTES as usize];
    while at < end {
        let part = &mut buffer[..(end - at).min(EMPTY_CHECK_BYTES) as usize];
        file.read_exact_at(part, at)?;

        if !base::bytes::is_zero(part) {
            return Ok(false);
        }

        at += part.len() as u64;
    }

    Ok(true)
}

/// Returns the end offset of the file system or last partition, given a disk's first bytes and its size. Checking for zeroes is
/// not enough, because a file system or partition may end with zeroes.
pub fn used_end_offset(first_bytes: &[u8], bytes: u64) -> u64 {
    const SECTOR_BYTES: u64 = 512;

    if let DeviceContents::Recognized(_, used) = contents::detect_contents(first_bytes) {
        return used.unwrap_or(bytes);
    }

    // Parse only an MBR. A GPT has a backup at the end of the disk, which the check for zeroes detects.
    let table =
        first_bytes.get(446..512).and_then(|table| table.strip_suffix(&[0x55, 0xaa])).unwrap_or_default();
    let end = |entry: &[u8; 16]| {
        let [state, _, _, _, kind, _, _, _, a, b, c, d, e, f, g, h] = *entry;
        let sectors =
            u64::from(u32::from_le_bytes([a, b, c, d])) + u64::from(u32::from_le_bytes([e, f, g, h]));
        (matches!(state, 0 | 0x80) && kind != 0).then_some(sectors * SECTOR_BYTES)
    };

    table.as_chunks().0.iter().filter_map(end).filter(|end| *end <= bytes).max().unwrap_or(0)
}

fn pv_uuid(first_bytes: &[u8]) -> Option<String> {
    let label = first_bytes.get(512..576).filter(|label| label.starts_with(b"LABELONE"))?;

    Some(String::from_utf8_lossy(&label[32..]).into_owned())
}

/// Examines a disk. `attached_state` is its state if the replicator has attached it.
pub(crate) fn examine_disk(
    path: &str,
    attached_state: Option<DiskState>,
    search_timeout: Duration,
) -> io::Result<DiskFacts> {
    let kind = std::fs::metadata(path)?.file_type();
    if !kind.is_block_device() && !kind.is_file() {
        return Err(io::Error::other("not a block device or a regular file"));
    }
    if kind.is_file()
        && attached_state.is_none()
        && let Err(reactor::FileError::InUse { .. }) =
            reactor::FileDevice::open(path.as_ref(), reactor::FileOptions::default())
    {
        return Err(io::Error::new(
            io::ErrorKind::ResourceBusy,
            "a LUN, a replica or a pool is using this file",
        ));
    }
    // The kernel refuses an exclusive open if the device is mounted or is part of another device.
    let exclusive_flag = if kind.is_block_device() && attached_state.is_none() {
        rustix::fs::OFlags::EXCL.bits().cast_signed()
    } else {
        0
    };
    let mut file = OpenOptions::new().read(true).custom_flags(exclusive_flag).open(path)?;
    let bytes = file.seek(SeekFrom::End(0))?;
    if bytes < 4 * EMPTY_CHECK_BYTES {
        return Err(io::Error::other(format!("too small: {bytes} bytes, but the minimum is 4 MiB")));
    }
    let metadata = bytes - (bytes / BYTES_PER_BITMAP_BYTE + METADATA_BYTES);
    let mut first_bytes = vec![0; contents::PROBE_BYTES as usize];
    file.read_exact_at(&mut first_bytes, 0)?;
    let is_metadata_area_used =
        used_end_offset(&first_bytes, bytes) > metadata || !is_zero(&file, metadata, bytes)?;
    let start_is_used = !is_zero(&file, 0, EMPTY_CHECK_BYTES)?;
    let search = RawDisk::inspect(path)?.find_data(search_timeout).map_err(io::Error::other)?;
    let has_data = is_metadata_area_used || start_is_used || matches!(search, DataSearch::Found(_));
    let sector_bytes = if kind.is_block_device() { rustix::fs::ioctl_blksszget(&file)? } else { 0 };
    drop(file);

    let is_consistent =
        attached_state.map(|state| state != DiskState::Inconsistent).or_else(|| admin::is_consistent(path));
    Ok(DiskFacts {
        bytes,
        has_metadata: is_consistent.is_some(),
        generations: admin::generations(path),
        pv_uuid: pv_uuid(&first_bytes),
        sector_bytes,
        is_consistent: is_consistent == Some(true),
        has_data,
        may_have_data: search != DataSearch::Blank,
        start_is_used,
        is_metadata_area_used,
        ..DiskFacts::default()
    })
}

fn attached_device_path(root: &Root, name: &str) -> anyhow::Result<Option<String>> {
    let all = match tool::query::<attach::api::ListDevices>(root) {
        Ok(all) => all,
        // If no daemon is running, or it does not manage devices, the name refers to a kernel block device.
        Err(CallError::NoDaemon { .. } | CallError::Refused(_)) => return Ok(None),
        Err(e) => return Err(anyhow!("cannot look up {name}: {e}")),
    };

    let found = all.into_iter().find(|d| d.name == name || d.aliases.iter().any(|known| known == name));
    let Some(device) = found else { return Ok(None) };
    let path = device.attached.ok_or_else(|| {
        anyhow!(
            "{name} is not attached as a block device; run `{}`",
            shell_command!("plinth attach {}", name)
        )
    })?;

    Ok(Some(path.to_string_lossy().into_owned()))
}

fn is_used(path: &str, label: &str) -> io::Result<bool> {
    let search = RawDisk::inspect(path)?.find_data(SEARCH_TIMEOUT).map_err(io::Error::other)?;

    Ok(matches!(search, DataSearch::Found(_))
        && !ha_engine::cluster::QuorumDevice::open(path.as_ref(), false, false)
            .is_ok_and(|disk| disk.header().is_ok_and(|header| header.label == label)))
}

/// Returns the key if `reveal_key` is set, or else its hash. A witness reveals only the hashes of its clusters' keys, which is enough
/// to compare them.
pub fn fingerprint_or_key(key: Vec<u8>, reveal_key: bool) -> Vec<u8> {
    if reveal_key { key } else { Sha256::digest(&key).to_vec() }
}
