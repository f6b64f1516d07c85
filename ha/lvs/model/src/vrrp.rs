//! Virtual routers: what files say of them, with keepalived's defaults, and how they are.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::wanted::Script;

/// Instances of a machine.
pub const INSTANCES_MAX: usize = 1024;
/// Addresses of an advert.
pub const ADDRESSES_MAX: usize = 255;
/// Unicast peers of an instance.
pub const PEERS_MAX: usize = 64;
/// Scripts, files and processes that are tracked.
pub const TRACKERS_MAX: usize = 256;
/// The priority of the router whose own the addresses are.
pub const OWNER: u8 = 255;
/// Where adverts go.
pub const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);
/// The same in IPv6.
pub const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);

/// All that a file says of them. What `global_defs` says is put into each instance by who reads the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Setup {
    /// `vrrp_instance`
    pub instances: Vec<Instance>,
    /// `vrrp_sync_group`
    pub groups: Vec<Group>,
    /// `vrrp_script`, by name.
    pub scripts: BTreeMap<String, TrackedScript>,
    /// `track_file`, by name.
    pub files: BTreeMap<String, TrackedFile>,
    /// `vrrp_track_process`, by name.
    pub processes: BTreeMap<String, TrackedProcess>,
    /// `static_ipaddress`: the machine's own, whatever the states. Each names its interface.
    pub static_addresses: Vec<Address>,
    /// `static_routes`
    pub static_routes: Vec<Route>,
}

impl Setup {
    /// Takes in what another file says. Nothing changes where the two contradict each other.
    pub fn merge(&mut self, other: Setup) -> Result<(), String> {
        let mut both = self.clone();
        both.instances.extend(other.instances);
        both.groups.extend(other.groups);
        both.static_addresses.extend(other.static_addresses);
        both.static_routes.extend(other.static_routes);
        join(&mut both.scripts, other.scripts, "vrrp_script")?;
        join(&mut both.files, other.files, "track_file")?;
        join(&mut both.processes, other.processes, "vrrp_track_process")?;
        both.check()?;
        *self = both;
        Ok(())
    }

    /// Whether its parts fit together. An error begins with the place.
    pub fn check(&self) -> Result<(), String> {
        if let Some(instance) = self.instances.get(INSTANCES_MAX) {
            return Err(format!("{}: there is room for {INSTANCES_MAX} instances", instance.place));
        }
        if self.scripts.len() + self.files.len() + self.processes.len() > TRACKERS_MAX {
            return Err(format!("there is room for {TRACKERS_MAX} tracked scripts, files and processes"));
        }
        if let Some(address) = self.static_addresses.iter().find(|address| address.interface.is_none()) {
            return Err(format!("static_ipaddress: {} needs a dev", address.ip));
        }
        for (at, instance) in self.instances.iter().enumerate() {
            let refuse = |why| format!("{}: vrrp_instance {}: {why}", instance.place, instance.name);
            instance.check().and_then(|()| self.check_tracks(&instance.tracks)).map_err(refuse)?;
            self.instances[..at].iter().try_for_each(|earlier| instance.beside(earlier)).map_err(refuse)?;
        }
        for (at, group) in self.groups.iter().enumerate() {
            self.check_group(group, &self.groups[..at])
                .map_err(|why| format!("{}: vrrp_sync_group {}: {why}", group.place, group.name))?;
        }
        Ok(())
    }

    fn check_group(&self, group: &Group, earlier: &[Group]) -> Result<(), String> {
        if let Some(other) = earlier.iter().find(|other| other.name == group.name) {
            return Err(format!("{} has that name already", other.place));
        }
        for member in &group.members {
            if !self.instances.iter().any(|instance| instance.name == *member) {
                return Err(format!("there is no vrrp_instance {member}"));
            }
            if let Some(other) = earlier.iter().find(|other| other.members.contains(member)) {
                return Err(format!("{member} is in {} already, and can be in one group only", other.name));
            }
        }
        self.check_tracks(&group.tracks)
    }

    fn check_tracks(&self, tracks: &[Track]) -> Result<(), String> {
        let is_known = |tracked: &Tracked| match tracked {
            Tracked::Interface(_) => true,
            Tracked::Script(name) => self.scripts.contains_key(name),
            Tracked::File(name) => self.files.contains_key(name),
            Tracked::Process(name) => self.processes.contains_key(name),
        };
        match tracks.iter().find(|track| !is_known(&track.what)) {
            Some(track) => Err(format!("it tracks the {}, which is not defined", track.what)),
            None => Ok(()),
        }
    }
}

fn join<T: PartialEq>(
    ours: &mut BTreeMap<String, T>,
    theirs: BTreeMap<String, T>,
    word: &str,
) -> Result<(), String> {
    for (name, one) in theirs {
        if ours.get(&name).is_some_and(|other| *other != one) {
            return Err(format!("two files have a {word} {name}, and they differ: rename one"));
        }
        ours.insert(name, one);
    }
    Ok(())
}

/// `vrrp_instance`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Its name.
    pub name: String,
    /// `FILE:LINE`
    pub place: String,
    /// `interface`
    pub interface: String,
    /// `virtual_router_id`: 1 to 255.
    pub id: u8,
    /// `version`, `vrrp_version`: 2 or 3. IPv6 speaks 3 whatever this says.
    pub version: u8,
    /// `state MASTER`
    pub starts_as_master: bool,
    /// `priority`: 1 to 255.
    pub priority: u8,
    /// `advert_int`: whole seconds up to 255 in version 2, hundredths up to 40.95 in version 3.
    pub advert_ms: u32,
    /// `down_timer_adverts`: so many must be missed.
    pub down_adverts: u8,
    /// Not `nopreempt`, which has no effect beside `state MASTER`.
    pub preempts: bool,
    /// `preempt_delay`, which has none there either.
    pub preempt_delay_ms: u32,
    /// `vrrp_startup_delay`
    pub startup_delay_ms: u32,
    /// `auth_pass` of `auth_type PASS`, filled with zeros; only version 2 has one.
    pub password: Option<[u8; 8]>,
    /// `mcast_src_ip`, `unicast_src_ip`; none: the interface's first address.
    pub source: Option<IpAddr>,
    /// `mcast_dst_ip`, `vrrp_mcast_group4`, `vrrp_mcast_group6`; none: the standard's.
    pub group: Option<IpAddr>,
    /// `unicast_peer`; none: multicast.
    pub peers: Vec<IpAddr>,
    /// `check_unicast_src`: only these are heard.
    pub checks_source: bool,
    /// Not `skip_check_adv_addr`: an advert with other addresses is named in the log.
    pub checks_addresses: bool,
    /// `v3_checksum_as_v2`: in IPv4 the sum is without the pseudo header.
    pub checksum_as_v2: bool,
    /// `virtual_ipaddress`: of one family. Version 2 can do without.
    pub addresses: Vec<Address>,
    /// `virtual_ipaddress_excluded`: not in adverts, and of any family.
    pub excluded: Vec<Address>,
    /// `virtual_routes`
    pub routes: Vec<Route>,
    /// `use_vmac`: the name of the interface, which is `vrrp.ID` unless the file gives one.
    pub vmac: Option<String>,
    /// `vmac_xmit_base`: adverts leave with the interface's own MAC address.
    pub vmac_xmit_base: bool,
    /// Not `dont_track_primary`: it is at fault while its interface is down.
    pub tracks_interface: bool,
    /// `track_interface`, `track_script`, `track_file`, `track_process`
    pub tracks: Vec<Track>,
    /// `garp_*`
    pub announcements: Announcements,
    /// Not `lower_prio_no_advert`: a master answers a lower priority at once.
    pub answers_lower: bool,
    /// `higher_prio_send_advert`: a master sends a last advert before it gives way.
    pub answers_higher: bool,
    /// `notify*`
    pub notify: Notify,
}

impl Instance {
    /// One of which nothing is said yet: it lacks its interface, id and addresses.
    pub fn new(name: String, place: String) -> Instance {
        Instance {
            name,
            place,
            interface: String::new(),
            id: 0,
            version: 2,
            starts_as_master: false,
            priority: 100,
            advert_ms: 1000,
            down_adverts: 3,
            preempts: true,
            preempt_delay_ms: 0,
            startup_delay_ms: 0,
            password: None,
            source: None,
            group: None,
            peers: Vec::new(),
            checks_source: false,
            checks_addresses: true,
            checksum_as_v2: false,
            addresses: Vec::new(),
            excluded: Vec::new(),
            routes: Vec::new(),
            vmac: None,
            vmac_xmit_base: false,
            tracks_interface: true,
            tracks: Vec::new(),
            announcements: Announcements::default(),
            answers_lower: true,
            answers_higher: false,
            notify: Notify::default(),
        }
    }

    /// Whether its adverts are IPv6.
    pub fn is_v6(&self) -> bool {
        self.addresses.first().is_some_and(|address| address.ip.is_ipv6())
    }

    /// The version of its adverts.
    pub fn spoken_version(&self) -> u8 {
        if self.is_v6() { 3 } else { self.version }
    }

    /// Where its adverts go if it has no peers.
    pub fn multicast_group(&self) -> IpAddr {
        self.group.unwrap_or(if self.is_v6() { GROUP_V6.into() } else { GROUP_V4.into() })
    }

    fn check(&self) -> Result<(), String> {
        let listed = self.addresses.iter().map(|address| address.ip);
        let mut all = listed.chain(self.peers.iter().copied()).chain(self.source).chain(self.group);
        let (step, most) = if self.spoken_version() == 2 { (1000, 255_000) } else { (10, 40_950) };
        let why = if self.interface.is_empty() {
            "it needs an interface".into()
        } else if self.id == 0 {
            "it needs a virtual_router_id from 1 to 255".into()
        } else if self.priority == 0 {
            "its priority must be from 1 to 255".into()
        } else if !matches!(self.version, 2 | 3) {
            "its version must be 2 or 3".into()
        } else if self.down_adverts == 0 {
            "down_timer_adverts must be at least 1".into()
        } else if self.addresses.len() > ADDRESSES_MAX {
            format!("there is room for {ADDRESSES_MAX} addresses in virtual_ipaddress")
        } else if self.addresses.is_empty() && (self.version == 3 || all.clone().any(|ip| ip.is_ipv6())) {
            // RFC 9568 5.2.5
            "in version 3 and in IPv6 it needs a virtual_ipaddress: one that nobody uses will do".into()
        } else if self.peers.len() > PEERS_MAX {
            format!("there is room for {PEERS_MAX} unicast peers")
        } else if let Some(ip) = all.find(|ip| ip.is_ipv6() != self.is_v6()) {
            format!("{ip} is not of its first address's family, as only virtual_ipaddress_excluded may be")
        } else if !(step..=most).contains(&self.advert_ms) || !self.advert_ms.is_multiple_of(step) {
            "advert_int must be whole seconds up to 255 in version 2, or 0.01 to 40.95 in version 3".into()
        } else {
            return Ok(());
        };
        Err(why)
    }

    fn beside(&self, other: &Instance) -> Result<(), String> {
        let are_apart = !self.peers.is_empty()
            && !other.peers.is_empty()
            && !self.peers.iter().any(|peer| other.peers.contains(peer));
        let key = |one: &Instance| (one.interface.clone(), one.id, one.multicast_group());
        if self.name == other.name {
            Err(format!("{} has that name already", other.place))
        } else if key(self) == key(other) && !are_apart {
            let Instance { name, place, id, interface, .. } = other;
            Err(format!("{name} ({place}) has virtual_router_id {id} on {interface} already"))
        } else if let Some(vmac) = self.vmac.as_ref().filter(|_| self.vmac == other.vmac) {
            Err(format!("{} has the interface {vmac} already: give use_vmac another name", other.name))
        } else {
            Ok(())
        }
    }
}

/// A line of `virtual_ipaddress`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    /// Itself.
    pub ip: IpAddr,
    /// The length of its network.
    pub prefix: u8,
    /// `dev`; none: the instance's.
    pub interface: Option<String>,
    /// `label`
    pub label: Option<String>,
    /// `brd`
    pub broadcast: Option<Ipv4Addr>,
    /// `scope`, as the kernel counts: 0 global, 200 site, 253 link, 254 host.
    pub scope: u8,
    /// `noprefixroute`
    pub no_prefix_route: bool,
    /// `preferred_lft 0`: the host does not choose it as a source address.
    pub is_deprecated: bool,
}

impl Address {
    /// One of which nothing else is said.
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
        }
    }
}

/// A line of `virtual_routes`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// `to`; `default` is the unspecified address with prefix 0.
    pub to: IpAddr,
    /// The length of that network.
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
    /// `scope`, as of an address; none: as `ip route` chooses it.
    pub scope: Option<u8>,
    /// `blackhole`
    pub is_blackhole: bool,
    /// `onlink`: the gateway is on the link, though in none of its networks.
    pub is_onlink: bool,
}

impl Route {
    /// One in the main table, of which nothing else is said.
    pub fn new(to: IpAddr, prefix: u8) -> Route {
        let (via, interface, source, metric, scope) = (None, None, None, None, None);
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
        }
    }
}

/// When a master tells its neighbours where the addresses are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announcements {
    /// `garp_master_repeat`: so many at a time when it becomes master.
    pub repeat: u32,
    /// `garp_master_delay`: and again after this; 0: not.
    pub delay_ms: u32,
    /// `garp_master_refresh`: and always after this; 0: not.
    pub refresh_ms: u32,
    /// `garp_master_refresh_repeat`: so many then.
    pub refresh_repeat: u32,
    /// `garp_lower_prio_repeat`: so many when another master is heard; none: as `repeat`.
    pub lower_repeat: Option<u32>,
    /// `garp_lower_prio_delay`: and again after this; none: as `delay_ms`.
    pub lower_delay_ms: Option<u32>,
}

impl Default for Announcements {
    fn default() -> Announcements {
        let (lower_repeat, lower_delay_ms) = (None, None);
        Announcements {
            repeat: 5,
            delay_ms: 5000,
            refresh_ms: 0,
            refresh_repeat: 1,
            lower_repeat,
            lower_delay_ms,
        }
    }
}

/// Who is told of a new state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Notify {
    /// `notify_master`
    pub master: Option<Script>,
    /// `notify_backup`
    pub backup: Option<Script>,
    /// `notify_fault`
    pub fault: Option<Script>,
    /// `notify_stop`
    pub stop: Option<Script>,
    /// `notify`: after those, with `INSTANCE` or `GROUP`, the name, the state and the priority as further arguments.
    pub any: Option<Script>,
    /// `notify_master_rx_lower_pri`, of an instance.
    pub lower_heard: Option<Script>,
}

/// `vrrp_sync_group`: its instances are all master, or none is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// Its name.
    pub name: String,
    /// `FILE:LINE`
    pub place: String,
    /// `group`
    pub members: Vec<String>,
    /// What each of them tracks besides its own.
    pub tracks: Vec<Track>,
    /// `sync_group_tracking_weight`. Without it, weights do not count in a group of several: an interface that has one is
    /// tracked as without, and anything else that has one is not tracked.
    pub tracks_weights: bool,
    /// `notify*`
    pub notify: Notify,
}

/// A line of `track_script` and its like.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Track {
    /// What.
    pub what: Tracked,
    /// The line's, or else the definition's. 0: a failure is a fault. Above: added to the priority while all is well. Below:
    /// added while it fails. A file's number is multiplied by it.
    pub weight: i32,
    /// `reverse`: success and failure change places.
    pub is_reversed: bool,
}

/// What is tracked, by its name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tracked {
    /// Whether it is up and has a carrier.
    Interface(String),
    /// One of [`Setup::scripts`].
    Script(String),
    /// One of [`Setup::files`].
    File(String),
    /// One of [`Setup::processes`].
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

/// `vrrp_script`; its `weight` (0) goes into each [`Track`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackedScript {
    /// `script`, `user`
    pub script: Script,
    /// `interval`
    pub interval_ms: u32,
    /// `timeout`; none: the interval.
    pub timeout_ms: Option<u32>,
    /// `rise`
    pub rise: u32,
    /// `fall`
    pub fall: u32,
    /// `init_fail`: it counts as failed from the start. Otherwise its first run decides, and instances wait for that.
    pub starts_failed: bool,
}

impl TrackedScript {
    /// One of which nothing else is said.
    pub fn new(script: Script) -> TrackedScript {
        TrackedScript { script, interval_ms: 1000, timeout_ms: None, rise: 1, fall: 1, starts_failed: false }
    }
}

/// `track_file`; its `weight` (1) goes into each [`Track`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackedFile {
    /// `file`
    pub path: String,
    /// `init_file`: written where there is no file.
    pub initial: Option<i64>,
    /// `overwrite`: also where there is one.
    pub overwrites: bool,
}

/// `vrrp_track_process`; its `weight` (0) goes into each [`Track`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackedProcess {
    /// `process`: the name, and arguments.
    pub words: Vec<String>,
    /// `full_command`: the name is compared with the command line's first word.
    pub full_command: bool,
    /// `param_match`; none: arguments do not count.
    pub arguments: Option<ArgumentMatch>,
    /// `quorum`: at least so many run.
    pub quorum: u32,
    /// `quorum_max`: and at most so many.
    pub quorum_max: u32,
    /// `fork_delay`, `delay`: for so long before it counts as up.
    pub up_delay_ms: u32,
    /// `terminate_delay`, `delay`: and before it counts as down.
    pub down_delay_ms: u32,
}

impl TrackedProcess {
    /// One of which nothing else is said.
    pub fn new(words: Vec<String>) -> TrackedProcess {
        let (quorum, quorum_max, up_delay_ms, down_delay_ms) = (1, u32::MAX, 0, 0);
        TrackedProcess {
            words,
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
    /// These and no others.
    Exact,
    /// These first.
    Initial,
    /// These first, and of the last one its beginning.
    Partial,
}

/// The state of an instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It waits for the first verdict of what it tracks.
    #[default]
    Init,
    /// It listens.
    Backup,
    /// It has the addresses.
    Master,
    /// It cannot have them.
    Fault,
    /// It has ended.
    Stop,
}

impl State {
    /// As notify scripts hear it.
    pub fn word(self) -> &'static str {
        match self {
            State::Init => "INIT",
            State::Backup => "BACKUP",
            State::Master => "MASTER",
            State::Fault => "FAULT",
            State::Stop => "STOP",
        }
    }
}

/// How an instance is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct View {
    /// Its name.
    pub name: String,
    /// Its sync group.
    pub group: Option<String>,
    /// Where it speaks.
    pub interface: String,
    /// Its virtual router's.
    pub id: u8,
    /// Of its adverts.
    pub version: u8,
    /// Also the excluded ones.
    pub addresses: Vec<IpAddr>,
    /// Its state.
    pub state: State,
    /// For how long it has been in it.
    pub since_ms: u64,
    /// As the file says.
    pub priority: u8,
    /// With the weights of what it tracks.
    pub effective_priority: u8,
    /// The other router that is master.
    pub master: Option<MasterView>,
    /// What has happened.
    pub counters: Counters,
    /// What is not as it should be.
    pub problems: Vec<String>,
    /// Why the addresses are here, or are not.
    pub why: Vec<String>,
}

/// A master that is heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MasterView {
    /// Where it sends from.
    pub address: IpAddr,
    /// Of its last advert.
    pub priority: u8,
    /// Since then.
    pub age_ms: u64,
}

/// What has happened to an instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Adverts that it sent.
    pub sent: u64,
    /// Adverts that it took.
    pub received: u64,
    /// Adverts that it refused, by a word for the reason.
    pub refused: BTreeMap<String, u64>,
    /// How often it became master.
    pub became_master: u64,
    /// How often it ceased to be, by a word for the reason.
    pub released: BTreeMap<String, u64>,
    /// Rounds of announcements.
    pub announced: u64,
    /// How often somebody else claimed an address while it was master.
    pub second_owners: u64,
}
