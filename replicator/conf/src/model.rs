//! The data model of a parsed configuration.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::options::{Section, Spec};
use crate::problem::Place;

/// A complete configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Configuration {
    /// The name of the first file, as given.
    pub file: String,
    /// The section `global`.
    pub global: Global,
    /// The section `common`, if present.
    pub common: Option<Sections>,
    /// The resources, in file order.
    pub resources: Vec<Resource>,
}

/// Settings for drbdadm itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Global {
    /// Do not check that addresses belong to this host.
    pub disable_ip_verification: bool,
    /// A hint of how many devices there will be.
    pub minor_count: Option<u8>,
    /// Refresh interval of the countdown dialog.
    pub dialog_refresh_seconds: u16,
    /// Whether LINBIT may count this installation. Plinth never sends anything.
    pub usage_count: Option<bool>,
    /// udev links include the volume number even if the file specifies none.
    pub udev_always_use_vnr: bool,
    /// Timeout for commands that should be quick.
    pub cmd_timeout_short_seconds: u16,
    /// Timeout for other commands.
    pub cmd_timeout_medium_seconds: u16,
    /// Timeout for commands that wait for an event; 0 means no limit.
    pub cmd_timeout_long_seconds: u16,
}

impl Default for Global {
    fn default() -> Self {
        Global {
            disable_ip_verification: false,
            minor_count: None,
            dialog_refresh_seconds: 1,
            usage_count: None,
            udev_always_use_vnr: false,
            cmd_timeout_short_seconds: 5,
            cmd_timeout_medium_seconds: 600,
            cmd_timeout_long_seconds: 0,
        }
    }
}

/// An option that the file sets, with its value as written.
#[derive(Clone, Debug, PartialEq)]
pub struct Setting {
    /// The option.
    pub option: &'static Spec,
    /// Its value; `yes` or `no` for a boolean option.
    pub value: String,
    /// Where it is set.
    pub place: Place,
}

/// Options of one section, in the file's order.
pub type Settings = Vec<Setting>;

/// The sections of a resource, and of `common`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Sections {
    /// `options`
    pub options: Settings,
    /// `net`
    pub net: Settings,
    /// `disk`
    pub disk: Settings,
    /// `startup`
    pub startup: Settings,
    /// `startup`: the timeouts also apply to stacked resources.
    pub stacked_timeouts: bool,
    /// `startup`: the nodes that the init script promotes; `both` means all.
    pub become_primary_on: Vec<String>,
    /// `handlers`
    pub handlers: Settings,
    /// `proxy`
    pub proxy: Settings,
    /// `proxy`: each line of `plugin`.
    pub plugins: Vec<String>,
}

impl Sections {
    /// The options of a section.
    pub fn of(&self, section: Section) -> &Settings {
        match section {
            Section::Options => &self.options,
            Section::Net => &self.net,
            Section::Disk => &self.disk,
            Section::Startup => &self.startup,
            Section::Handlers => &self.handlers,
            Section::Proxy => &self.proxy,
        }
    }

    /// The options of a section, mutably.
    pub(crate) fn of_mut(&mut self, section: Section) -> &mut Settings {
        match section {
            Section::Options => &mut self.options,
            Section::Net => &mut self.net,
            Section::Disk => &mut self.disk,
            Section::Startup => &mut self.startup,
            Section::Handlers => &mut self.handlers,
            Section::Proxy => &mut self.proxy,
        }
    }
}

/// A resource.
#[derive(Clone, Debug, PartialEq)]
pub struct Resource {
    /// Its name.
    pub name: String,
    /// Where its definition starts.
    pub place: Place,
    /// Its options.
    pub sections: Sections,
    /// Its nodes.
    pub hosts: Vec<Host>,
}

/// A host section: one node of a resource, or several nodes that take over from each other.
#[derive(Clone, Debug, PartialEq)]
pub struct Host {
    /// How the host is identified.
    pub identity: Identity,
    /// Where the section starts.
    pub place: Place,
    /// The address on which it listens.
    pub address: Address,
    /// Parsed and printed, but otherwise unused.
    pub alternate_link_address: Option<Address>,
    /// The proxy between this host and its peer.
    pub proxy: Option<HostProxy>,
    /// Whether the file numbers the volumes. If not, there is at most one.
    pub explicit: bool,
    /// The volumes, sorted by number.
    pub volumes: Vec<Volume>,
}

/// How a host recognizes its own section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// `on`: by its name.
    Names(Vec<String>),
    /// `floating`: by the address.
    Address,
    /// `stacked-on-top-of`: the node that is primary for a lower resource.
    Stacked {
        /// The lower resource.
        lower: String,
        /// Its nodes.
        names: Vec<String>,
    },
}

/// A host's `proxy` section, which routes the connection through an external program.
#[derive(Clone, Debug, PartialEq)]
pub struct HostProxy {
    /// The host on which the proxy runs.
    pub names: Vec<String>,
    /// The address to which this node connects.
    pub inside: Address,
    /// The address to which the peer's proxy connects.
    pub outside: Address,
    /// Its options.
    pub options: Settings,
    /// Each line of `plugin`.
    pub plugins: Vec<String>,
}

/// An address with its port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Address {
    /// The address family.
    pub family: Family,
    /// The IP address as written, without brackets.
    pub ip: String,
    /// The port.
    pub port: u16,
}

/// An address family, which selects the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Family {
    /// TCP over IPv4.
    Ipv4,
    /// TCP over IPv6.
    Ipv6,
    /// Dolphin SuperSockets.
    Ssocks,
    /// Sockets over InfiniBand.
    Sdp,
}

impl Family {
    /// The keyword in drbd.conf.
    pub fn name(self) -> &'static str {
        match self {
            Family::Ipv4 => "ipv4",
            Family::Ipv6 => "ipv6",
            Family::Ssocks => "ssocks",
            Family::Sdp => "sdp",
        }
    }
}

/// As drbdadm prints it: `ipv4 10.0.0.1:7789`.
impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { family, ip, port } = self;
        match family {
            Family::Ipv6 => write!(f, "{} [{ip}]:{port}", family.name()),
            _ => write!(f, "{} {ip}:{port}", family.name()),
        }
    }
}

/// A replicated device on one host.
#[derive(Clone, Debug, PartialEq)]
pub struct Volume {
    /// The volume number, which is the same on both hosts.
    pub number: u16,
    /// Disk options specific to this volume.
    pub disk_options: Settings,
    /// The device that is replicated.
    pub device: Device,
    /// The backing disk.
    pub disk: String,
    /// Where it keeps its metadata.
    pub meta_disk: MetaDisk,
}

/// A device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// Its name, if the file specifies one.
    pub name: Option<String>,
    /// Its minor number.
    pub minor: u32,
}

impl Device {
    /// Its path.
    pub fn path(&self) -> String {
        self.name.clone().unwrap_or_else(|| format!("/dev/drbd{}", self.minor))
    }
}

/// The location of a volume's metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaDisk {
    /// At the end of the disk.
    Internal,
    /// On a dedicated disk.
    Whole(String),
    /// In a numbered 128 MiB slot of a disk.
    Indexed(String, u32),
}

impl Resource {
    /// Whether one of its hosts is stacked on another resource.
    pub fn is_stacked(&self) -> bool {
        self.hosts.iter().any(|host| matches!(host.identity, Identity::Stacked { .. }))
    }
}
