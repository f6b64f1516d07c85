//! The configuration of virtual routers, with keepalived's defaults, and their status.

mod error;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use error::BlockProblem;
pub use error::{InvalidVrrpBlock, VrrpConfigError};
use serde::{Deserialize, Serialize};

use crate::model::script::Script;

/// Maximum number of instances per host.
pub const INSTANCES_MAX: usize = 1024;
/// Maximum number of addresses in an advert.
pub const ADDRESSES_MAX: usize = 255;
/// Maximum number of unicast peers per instance.
pub const PEERS_MAX: usize = 64;
/// Maximum number of tracked scripts, files and processes.
pub const TRACKERS_MAX: usize = 256;
/// The priority of the router that owns the addresses.
pub const OWNER_PRIORITY: u8 = 255;
/// RTPROT_KEEPALIVED, which marks the routes and rules of virtual routers.
pub const KEEPALIVED_PROTOCOL: u8 = 18;
/// The IPv4 multicast group for adverts.
pub const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);
/// The IPv6 multicast group for adverts.
pub const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);

/// The VRRP configuration of a file. The parser copies the settings from `global_defs` into each instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VrrpConfig {
    /// `vrrp_instance`
    pub instances: Vec<Instance>,
    /// `vrrp_sync_group`
    pub groups: Vec<SyncGroup>,
    /// `vrrp_script`, by name.
    pub scripts: BTreeMap<String, TrackedScript>,
    /// `track_file`, by name.
    pub files: BTreeMap<String, TrackedFile>,
    /// `vrrp_track_process`, by name.
    pub processes: BTreeMap<String, TrackedProcess>,
    /// `static_ipaddress`: addresses that the host has in every VRRP state. Each names its interface.
    pub static_addresses: Vec<Address>,
    /// `static_routes`
    pub static_routes: Vec<Route>,
    /// `static_rules`
    pub static_rules: Vec<Rule>,
}

impl VrrpConfig {
    /// Merges another file's configuration. Nothing changes if the two conflict.
    pub fn merge(&mut self, other: VrrpConfig) -> Result<(), VrrpConfigError> {
        let mut merged = self.clone();
        merged.instances.extend(other.instances);
        merged.groups.extend(other.groups);
        merged.static_addresses.extend(other.static_addresses);
        merged.static_routes.extend(other.static_routes);
        merged.static_rules.extend(other.static_rules);
        merge_definitions(&mut merged.scripts, other.scripts, "vrrp_script")?;
        merge_definitions(&mut merged.files, other.files, "track_file")?;
        merge_definitions(&mut merged.processes, other.processes, "vrrp_track_process")?;
        merged.check()?;
        *self = merged;
        Ok(())
    }

    /// Checks that the configuration is consistent.
    pub fn check(&self) -> Result<(), VrrpConfigError> {
        if let Some(instance) = self.instances.get(INSTANCES_MAX) {
            return Err(VrrpConfigError::TooManyInstances(instance.location.clone()));
        }
        if self.scripts.len() + self.files.len() + self.processes.len() > TRACKERS_MAX {
            return Err(VrrpConfigError::TooManyTrackers);
        }
        if let Some(address) = self.static_addresses.iter().find(|address| address.interface.is_none()) {
            return Err(VrrpConfigError::StaticAddressWithoutInterface(address.ip));
        }

        for (at, instance) in self.instances.iter().enumerate() {
            let refuse = |problem| {
                VrrpConfigError::block(&instance.location, "vrrp_instance", &instance.name, problem)
            };
            instance.check().and_then(|()| self.check_tracks(&instance.tracks)).map_err(refuse)?;

            self.instances[..at]
                .iter()
                .try_for_each(|earlier| instance.check_conflicts(earlier))
                .map_err(refuse)?;
        }

        for (at, group) in self.groups.iter().enumerate() {
            self.check_group(group, &self.groups[..at]).map_err(|problem| {
                VrrpConfigError::block(&group.location, "vrrp_sync_group", &group.name, problem)
            })?;
        }
        Ok(())
    }

    fn check_group(&self, group: &SyncGroup, earlier: &[SyncGroup]) -> Result<(), BlockProblem> {
        if let Some(other) = earlier.iter().find(|other| other.name == group.name) {
            return Err(BlockProblem::DuplicateName { location: other.location.clone() });
        }

        for member in &group.members {
            if !self.instances.iter().any(|instance| instance.name == *member) {
                return Err(BlockProblem::UnknownMember(member.clone()));
            }
            if let Some(other) = earlier.iter().find(|other| other.members.contains(member)) {
                return Err(BlockProblem::MemberOfOtherGroup {
                    member: member.clone(),
                    group: other.name.clone(),
                });
            }
        }

        self.check_tracks(&group.tracks)
    }

    fn check_tracks(&self, tracks: &[Track]) -> Result<(), BlockProblem> {
        let is_known = |tracked: &Tracked| match tracked {
            Tracked::Interface(_) => true,
            Tracked::Script(name) => self.scripts.contains_key(name),
            Tracked::File(name) => self.files.contains_key(name),
            Tracked::Process(name) => self.processes.contains_key(name),
        };
        match tracks.iter().find(|track| !is_known(&track.object)) {
            Some(track) => Err(BlockProblem::UndefinedTracker(track.object.clone())),
            None => Ok(()),
        }
    }
}

fn merge_definitions<T: PartialEq>(
    target: &mut BTreeMap<String, T>,
    source: BTreeMap<String, T>,
    keyword: &'static str,
) -> Result<(), VrrpConfigError> {
    for (name, definition) in source {
        if target.get(&name).is_some_and(|other| *other != definition) {
            return Err(VrrpConfigError::ConflictingDefinitions { keyword, name });
        }
        target.insert(name, definition);
    }
    Ok(())
}

/// `vrrp_instance`
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Instance {
    /// The instance's name.
    pub name: String,
    /// `FILE:LINE`
    pub location: String,
    /// `interface`
    pub interface: String,
    /// `virtual_router_id`: 1 to 255.
    pub id: u8,
    /// `version`, `vrrp_version`: 2 or 3. IPv6 always uses version 3.
    pub version: u8,
    /// `state MASTER`
    pub starts_as_master: bool,
    /// `priority`: 1 to 255.
    pub priority: u8,
    /// `advert_int`. Version 2 allows whole seconds up to 255 s. Version 3 allows multiples of 10 ms up to 40.95 s.
    pub advert_ms: u32,
    /// `down_timer_adverts`: the number of adverts that must be missed before the master counts as down.
    pub down_adverts: u8,
    /// The inverse of `nopreempt`, which has no effect with `state MASTER`.
    pub preempts: bool,
    /// `preempt_delay`, which also has no effect with `state MASTER`.
    pub preempt_delay_ms: u32,
    /// `vrrp_startup_delay`
    pub startup_delay_ms: u32,
    /// `auth_pass` for `auth_type PASS`, padded with zeros. Only version 2 has a password.
    pub password: Option<[u8; 8]>,
    /// `mcast_src_ip`, `unicast_src_ip`. Defaults to the interface's first address.
    pub source: Option<IpAddr>,
    /// `mcast_dst_ip`, `vrrp_mcast_group4`, `vrrp_mcast_group6`. Defaults to the standard group.
    pub group: Option<IpAddr>,
    /// `unicast_peer`. If empty, multicast is used.
    pub peers: Vec<IpAddr>,
    /// `check_unicast_src`: accept adverts only from the peers.
    pub checks_source: bool,
    /// The inverse of `skip_check_adv_addr`: log an advert that lists different addresses.
    pub checks_addresses: bool,
    /// `v3_checksum_as_v2`: for IPv4, the checksum excludes the pseudo header.
    pub checksum_as_v2: bool,
    /// `virtual_ipaddress`: all of one address family. May be empty in version 2.
    pub addresses: Vec<Address>,
    /// `virtual_ipaddress_excluded`: not listed in adverts, and of any address family.
    pub excluded: Vec<Address>,
    /// `virtual_routes`
    pub routes: Vec<Route>,
    /// `virtual_rules`
    pub rules: Vec<Rule>,
    /// `use_vmac`: the interface's name, which is `vrrp.ID` unless the file specifies another.
    pub vmac: Option<String>,
    /// `vmac_xmit_base`: send adverts with the base interface's own MAC address.
    pub vmac_xmit_base: bool,
    /// The inverse of `dont_track_primary`: the instance is in FAULT while its interface is down.
    pub tracks_interface: bool,
    /// `track_interface`, `track_script`, `track_file`, `track_process`
    pub tracks: Vec<Track>,
    /// `garp_*`
    pub announcements: GarpSettings,
    /// The inverse of `lower_prio_no_advert`: a master immediately answers an advert with a lower priority.
    pub replies_to_lower_prio: bool,
    /// `higher_prio_send_advert`: a master sends a last advert before it yields.
    pub replies_to_higher_prio: bool,
    /// `notify*`
    pub notify: NotifyScripts,
}

impl Instance {
    /// Creates an instance with default settings. It still needs its interface, ID and addresses.
    pub fn new(name: String, location: String) -> Instance {
        Instance {
            name,
            location,
            version: 2,
            priority: 100,
            advert_ms: 1000,
            down_adverts: 3,
            preempts: true,
            checks_addresses: true,
            tracks_interface: true,
            replies_to_lower_prio: true,
            ..Instance::default()
        }
    }

    /// Whether the instance sends its adverts over IPv6.
    pub fn is_v6(&self) -> bool {
        self.addresses.first().is_some_and(|address| address.ip.is_ipv6())
    }

    /// The VRRP version of the instance's adverts.
    pub fn advert_version(&self) -> u8 {
        if self.is_v6() { 3 } else { self.version }
    }

    /// The destination of adverts if the instance has no unicast peers.
    pub fn multicast_group(&self) -> IpAddr {
        self.group.unwrap_or(if self.is_v6() { GROUP_V6.into() } else { GROUP_V4.into() })
    }

    fn check(&self) -> Result<(), BlockProblem> {
        let listed = self.addresses.iter().map(|address| address.ip);
        let mut all = listed.chain(self.peers.iter().copied()).chain(self.source).chain(self.group);
        let (step, max) = if self.advert_version() == 2 { (1000, 255_000) } else { (10, 40_950) };

        let problem = if self.interface.is_empty() {
            BlockProblem::NoInterface
        } else if self.id == 0 {
            BlockProblem::NoRouterId
        } else if self.priority == 0 {
            BlockProblem::ZeroPriority
        } else if !matches!(self.version, 2 | 3) {
            BlockProblem::UnknownVersion
        } else if self.down_adverts == 0 {
            BlockProblem::ZeroDownAdverts
        } else if self.addresses.len() > ADDRESSES_MAX {
            BlockProblem::TooManyAddresses
        } else if self.addresses.is_empty() && (self.version == 3 || all.clone().any(|ip| ip.is_ipv6())) {
            // RFC 9568 5.2.5
            BlockProblem::NoAddress
        } else if self.peers.len() > PEERS_MAX {
            BlockProblem::TooManyPeers
        } else if let Some(ip) = all.find(|ip| ip.is_ipv6() != self.is_v6()) {
            BlockProblem::MixedFamilies(ip)
        } else if !(step..=max).contains(&self.advert_ms) || !self.advert_ms.is_multiple_of(step) {
            BlockProblem::InvalidAdvertInterval
        } else {
            return Ok(());
        };

        Err(problem)
    }

    fn check_conflicts(&self, other: &Instance) -> Result<(), BlockProblem> {
        let can_run_in_parallel = !self.peers.is_empty()
            && !other.peers.is_empty()
            && !self.peers.iter().any(|peer| other.peers.contains(peer));
        let key = |instance: &Instance| (instance.interface.clone(), instance.id, instance.multicast_group());

        if self.name == other.name {
            Err(BlockProblem::DuplicateName { location: other.location.clone() })
        } else if key(self) == key(other) && !can_run_in_parallel {
            let Instance { name, location, id, interface, .. } = other.clone();
            Err(BlockProblem::DuplicateRouterId { name, location, id, interface })
        } else if let Some(vmac) = self.vmac.as_ref().filter(|_| self.vmac == other.vmac) {
            Err(BlockProblem::DuplicateVmac { instance: other.name.clone(), vmac: vmac.clone() })
        } else {
            Ok(())
        }
    }
}

/// A line of `virtual_ipaddress`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// The address.
    pub ip: IpAddr,
    /// The prefix length.
    pub prefix: u8,
    /// `dev`. Defaults to the instance's interface.
    pub interface: Option<String>,
    /// `label`
    pub label: Option<String>,
    /// `brd`
    pub broadcast: Option<Ipv4Addr>,
    /// `scope`, in the kernel's numbering: 0 global, 200 site, 253 link, 254 host.
    pub scope: u8,
    /// `noprefixroute`
    pub no_prefix_route: bool,
    /// `preferred_lft 0`: the host does not choose it as a source address.
    pub is_deprecated: bool,
    /// The inverse of `no_track`: the instance is in FAULT while `interface` is down or missing.
    pub tracks_interface: bool,
}

impl Address {
    /// Creates a host address with default options.
    pub fn new(ip: IpAddr) -> Address {
        let prefix = if ip.is_ipv6() { 128 } else { 32 };
        Address {
            ip,
            prefix,
            interface: None,
            label: None,
            broadcast: None,
            scope: 0,
            no_prefix_route: false,
            is_deprecated: false,
            tracks_interface: true,
        }
    }
}

/// A line of `virtual_routes`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// `to`; `default` is the unspecified address with prefix 0.
    pub to: IpAddr,
    /// The destination's prefix length.
    pub prefix: u8,
    /// `via`, `gw`
    pub via: Option<IpAddr>,
    /// `dev`
    pub interface: Option<String>,
    /// `src`
    pub source: Option<IpAddr>,
    /// `metric`
    pub metric: Option<u32>,
    /// `table`
    pub table: u32,
    /// `scope`, numbered as for an address. If `None`, it is chosen as `ip route` would.
    pub scope: Option<u8>,
    /// `blackhole`
    pub is_blackhole: bool,
    /// `onlink`: the gateway is on the link, although it is in none of the link's subnets.
    pub is_onlink: bool,
    /// `protocol`, in the kernel's numbering. A route of any other protocol is never removed.
    pub protocol: u8,
    /// The inverse of `no_track`, as for an address.
    pub tracks_interface: bool,
}

impl Route {
    /// Creates a route in the main table with default options.
    pub fn new(to: IpAddr, prefix: u8) -> Route {
        let via = None;
        let interface = None;
        let source = None;
        let metric = None;
        let scope = None;

        Route {
            to,
            prefix,
            via,
            interface,
            source,
            metric,
            table: 254,
            scope,
            is_blackhole: false,
            is_onlink: false,
            protocol: KEEPALIVED_PROTOCOL,
            tracks_interface: true,
        }
    }
}

/// A line of `virtual_rules`: a policy routing rule that selects a routing table.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// Whether the rule applies to IPv6 instead of IPv4.
    pub is_v6: bool,
    /// `from`: the source network and its prefix length.
    pub from: Option<(IpAddr, u8)>,
    /// `to`: the destination network and its prefix length.
    pub to: Option<(IpAddr, u8)>,
    /// `fwmark`: the mark and its mask.
    pub mark: Option<(u32, u32)>,
    /// `iif`
    pub input_interface: Option<String>,
    /// `oif`
    pub output_interface: Option<String>,
    /// `table`, `lookup`
    pub table: u32,
    /// `priority`, `preference`
    pub priority: u32,
}

/// When a master announces its addresses to its neighbours.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GarpSettings {
    /// `garp_master_repeat`: the number of announcements per burst after becoming master.
    pub repeat: u32,
    /// `garp_master_delay`: the delay before a second burst, or 0 for none.
    pub delay_ms: u32,
    /// `garp_master_refresh`: the interval between periodic bursts, or 0 for none.
    pub refresh_ms: u32,
    /// `garp_master_refresh_repeat`: the number of announcements per periodic burst.
    pub refresh_repeat: u32,
    /// `garp_lower_prio_repeat`: the number of announcements after an advert from another master. Defaults to `repeat`.
    pub lower_repeat: Option<u32>,
    /// `garp_lower_prio_delay`: the delay before that burst is repeated. Defaults to `delay_ms`.
    pub lower_delay_ms: Option<u32>,
}

impl Default for GarpSettings {
    fn default() -> GarpSettings {
        let lower_repeat = None;
        let lower_delay_ms = None;
        GarpSettings {
            repeat: 5,
            delay_ms: 5000,
            refresh_ms: 0,
            refresh_repeat: 1,
            lower_repeat,
            lower_delay_ms,
        }
    }
}

/// The scripts to run on a state change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NotifyScripts {
    /// `notify_master`
    pub master: Option<Script>,
    /// `notify_backup`
    pub backup: Option<Script>,
    /// `notify_fault`
    pub fault: Option<Script>,
    /// `notify_stop`
    pub stop: Option<Script>,
    /// `notify`: runs after the other scripts, with `INSTANCE` or `GROUP`, the name, the state and the priority as additional
    /// arguments.
    pub any: Option<Script>,
    /// `notify_master_rx_lower_pri`, for instances only.
    pub lower_prio_received: Option<Script>,
}

/// `vrrp_sync_group`: either all of its instances are master, or none is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SyncGroup {
    /// The group's name.
    pub name: String,
    /// `FILE:LINE`
    pub location: String,
    /// `group`
    pub members: Vec<String>,
    /// The objects that every member tracks in addition to its own list.
    pub tracks: Vec<Track>,
    /// `sync_group_tracking_weight`. Without it, weights are ignored in a group of several instances: a weighted interface is
    /// tracked as if it had no weight, and any other weighted object is not tracked.
    pub tracks_weights: bool,
    /// `notify*`
    pub notify: NotifyScripts,
}

/// An entry of `track_script` or a similar list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Track {
    /// The tracked object.
    pub object: Tracked,
    /// The entry's weight, which defaults to the definition's weight. With weight 0, a failure causes a fault. A positive weight is
    /// added to the priority while the object is healthy. A negative weight is added while the object is failing. For a file, the
    /// number in the file is multiplied by the weight.
    pub weight: i32,
    /// `reverse`: swaps success and failure.
    pub is_reversed: bool,
}

/// A tracked object, identified by name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tracked {
    /// An interface, which must be up and have a carrier.
    Interface(String),
    /// One of [`VrrpConfig::scripts`].
    Script(String),
    /// One of [`VrrpConfig::files`].
    File(String),
    /// One of [`VrrpConfig::processes`].
    Process(String),
}

impl std::fmt::Display for Tracked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Tracked::Interface(name) => write!(f, "interface {name}"),
            Tracked::Script(name) => write!(f, "script {name}"),
            Tracked::File(name) => write!(f, "file {name}"),
            Tracked::Process(name) => write!(f, "process {name}"),
        }
    }
}

/// `vrrp_script`. Its `weight` (default 0) is copied into each [`Track`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackedScript {
    /// `script`, `user`
    pub script: Script,
    /// `interval`
    pub interval_ms: u32,
    /// `timeout`. Defaults to the interval.
    pub timeout_ms: Option<u32>,
    /// `rise`
    pub rise: u32,
    /// `fall`
    pub fall: u32,
    /// `init_fail`: the script counts as failed initially. Without it, the first run determines the script's state, and instances wait
    /// for that run.
    pub starts_failed: bool,
}

impl TrackedScript {
    /// Creates a tracked script with default settings.
    pub fn new(script: Script) -> TrackedScript {
        TrackedScript { script, interval_ms: 1000, timeout_ms: None, rise: 1, fall: 1, starts_failed: false }
    }
}

/// `track_file`. Its `weight` (default 1) is copied into each [`Track`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackedFile {
    /// `file`
    pub path: String,
    /// `init_file`: the value to write if the file does not exist.
    pub initial: Option<i64>,
    /// `overwrite`: write the value even if the file exists.
    pub overwrites: bool,
}

/// `vrrp_track_process`. Its `weight` (default 0) is copied into each [`Track`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackedProcess {
    /// `process`: the name and arguments.
    pub args: Vec<String>,
    /// `full_command`: the name is compared with the command line's first word.
    pub full_command: bool,
    /// `param_match`. If `None`, arguments are ignored.
    pub arguments: Option<ArgumentMatch>,
    /// `quorum`: the minimum number of running processes.
    pub quorum: u32,
    /// `quorum_max`: the maximum number of running processes.
    pub quorum_max: u32,
    /// `fork_delay`, `delay`: the delay before the process counts as up.
    pub up_delay_ms: u32,
    /// `terminate_delay`, `delay`: the delay before the process counts as down.
    pub down_delay_ms: u32,
}

impl TrackedProcess {
    /// Creates a tracked process with default settings.
    pub fn new(args: Vec<String>) -> TrackedProcess {
        let quorum = 1;
        let quorum_max = u32::MAX;
        let up_delay_ms = 0;
        let down_delay_ms = 0;

        TrackedProcess {
            args,
            full_command: false,
            arguments: None,
            quorum,
            quorum_max,
            up_delay_ms,
            down_delay_ms,
        }
    }
}

/// `param_match`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgumentMatch {
    /// The arguments must match exactly.
    Exact,
    /// The process's arguments must start with these.
    Initial,
    /// Like `Initial`, but the last argument need only be a prefix.
    Partial,
}

/// The state of an instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VrrpState {
    /// Waiting for the first results of the tracked objects.
    #[default]
    Init,
    /// Listening for the master's adverts.
    Backup,
    /// Holding the addresses.
    Master,
    /// Unable to hold the addresses.
    Fault,
    /// Stopped.
    Stop,
}

impl VrrpState {
    /// The name passed to notify scripts.
    pub fn as_str(self) -> &'static str {
        match self {
            VrrpState::Init => "INIT",
            VrrpState::Backup => "BACKUP",
            VrrpState::Master => "MASTER",
            VrrpState::Fault => "FAULT",
            VrrpState::Stop => "STOP",
        }
    }
}

/// The status of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VrrpInstanceView {
    /// The instance's name.
    pub name: String,
    /// The instance's sync group.
    pub group: Option<String>,
    /// The interface that the instance runs on.
    pub interface: String,
    /// The virtual router ID.
    pub id: u8,
    /// The VRRP version of the adverts.
    pub version: u8,
    /// All addresses, including the excluded addresses.
    pub addresses: Vec<IpAddr>,
    /// The current state.
    pub state: VrrpState,
    /// The time spent in the current state.
    pub since_ms: u64,
    /// The configured priority.
    pub priority: u8,
    /// The priority after the weights of tracked objects are applied.
    pub effective_priority: u8,
    /// The other router that is master.
    pub master: Option<MasterView>,
    /// Event counters.
    pub counters: VrrpCounters,
    /// Current problems.
    pub problems: Vec<String>,
    /// Why this host has the addresses, or does not.
    #[serde(rename = "why")]
    pub reasons: Vec<String>,
}

/// A master whose adverts are being received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterView {
    /// The source address of its adverts.
    pub address: IpAddr,
    /// The priority in its last advert.
    pub priority: u8,
    /// The age of its last advert.
    pub age_ms: u64,
}

/// The event counters of an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VrrpCounters {
    /// Adverts sent.
    pub sent: u64,
    /// Adverts accepted.
    pub received: u64,
    /// Adverts rejected, by reason.
    pub refused: BTreeMap<String, u64>,
    /// Transitions to master.
    pub became_master: u64,
    /// Transitions out of master, by reason.
    pub released: BTreeMap<String, u64>,
    /// Bursts of announcements.
    pub announced: u64,
    /// How often another host claimed an address while this instance was master.
    #[serde(rename = "second_owners")]
    pub address_conflicts: u64,
}
