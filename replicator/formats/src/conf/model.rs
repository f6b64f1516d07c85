//! The data model of a parsed configuration.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::conf::diagnostics::SourceLocation;
use crate::conf::options::{OptionSection, OptionSpec};

/// A complete configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Configuration {
    /// The name of the first file, as given.
    pub file: String,
    /// The section `global`.
    pub global: GlobalSection,
    /// The section `common`, if present.
    pub common: Option<OptionSections>,
    /// The resources, in file order.
    pub resources: Vec<ResourceSection>,
}

/// Settings for drbdadm itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GlobalSection {
    /// Do not check that addresses belong to this host.
    pub disable_ip_verification: bool,
    /// A hint of how many devices there will be.
    pub minor_count: Option<u8>,
    /// Refresh interval of the countdown dialog.
    pub dialog_refresh_seconds: u16,
    /// Whether LINBIT may count this installation. Plinth never sends anything.
    pub usage_count: Option<bool>,
    /// Whether udev links include the volume number even if the file specifies none.
    pub udev_always_use_vnr: bool,
    /// Timeout for commands that should be quick.
    pub cmd_timeout_short_seconds: u16,
    /// Timeout for other commands.
    pub cmd_timeout_medium_seconds: u16,
    /// Timeout for commands that wait for an event; 0 means no limit.
    pub cmd_timeout_long_seconds: u16,
}

impl Default for GlobalSection {
    fn default() -> Self {
        GlobalSection {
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
    pub option: &'static OptionSpec,
    /// Its value; `yes` or `no` for a boolean option.
    pub value: String,
    /// Where it is set.
    pub location: SourceLocation,
}

/// Options of one section, in the file's order.
pub type Settings = Vec<Setting>;

/// The sections of a resource, and of `common`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OptionSections {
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

impl OptionSections {
    /// The options of a section.
    pub fn of(&self, section: OptionSection) -> &Settings {
        match section {
            OptionSection::Options => &self.options,
            OptionSection::Net => &self.net,
            OptionSection::Disk => &self.disk,
            OptionSection::Startup => &self.startup,
            OptionSection::Handlers => &self.handlers,
            OptionSection::Proxy => &self.proxy,
        }
    }

    pub(crate) fn section_options_mut(&mut self, section: OptionSection) -> &mut Settings {
        match section {
            OptionSection::Options => &mut self.options,
            OptionSection::Net => &mut self.net,
            OptionSection::Disk => &mut self.disk,
            OptionSection::Startup => &mut self.startup,
            OptionSection::Handlers => &mut self.handlers,
            OptionSection::Proxy => &mut self.proxy,
        }
    }
}

/// A resource.
#[derive(Clone, Debug, PartialEq)]
pub struct ResourceSection {
    /// Its name.
    pub name: String,
    /// Where its definition starts.
    pub location: SourceLocation,
    /// Its options.
    pub sections: OptionSections,
    /// Its nodes.
    pub hosts: Vec<HostSection>,
    /// The names of its hosts with `disk none`. They do not take part in replication.
    pub diskless_hosts: Vec<String>,
}

/// A host section: one node of a resource, or several nodes that take over from each other.
#[derive(Clone, Debug, PartialEq)]
pub struct HostSection {
    /// How the host is identified.
    pub identity: HostIdentity,
    /// Where the section starts.
    pub location: SourceLocation,
    /// The address on which it listens.
    pub address: HostAddress,
    /// Parsed and printed, but otherwise unused.
    pub alternate_link_address: Option<HostAddress>,
    /// The proxy between this host and its peer.
    pub proxy: Option<HostProxy>,
    /// Whether the file numbers the volumes. If not, there is at most one.
    pub explicit: bool,
    /// The volumes, sorted by number.
    pub volumes: Vec<VolumeSection>,
}

/// How a host recognizes its own section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostIdentity {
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
    pub inside: HostAddress,
    /// The address to which the peer's proxy connects.
    pub outside: HostAddress,
    /// Its options.
    pub options: Settings,
    /// Each line of `plugin`.
    pub plugins: Vec<String>,
}

/// An address with its port.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HostAddress {
    /// The address family.
    pub family: TransportFamily,
    /// The IP address as written, without brackets.
    pub ip: String,
    /// The port.
    pub port: u16,
}

/// An address family, which selects the transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TransportFamily {
    /// TCP over IPv4.
    Ipv4,
    /// TCP over IPv6.
    Ipv6,
    /// Dolphin SuperSockets.
    Ssocks,
    /// Sockets over InfiniBand.
    Sdp,
}

impl TransportFamily {
    /// The keyword in drbd.conf.
    pub fn name(self) -> &'static str {
        match self {
            TransportFamily::Ipv4 => "ipv4",
            TransportFamily::Ipv6 => "ipv6",
            TransportFamily::Ssocks => "ssocks",
            TransportFamily::Sdp => "sdp",
        }
    }
}

/// As drbdadm prints it: `ipv4 10.0.0.1:7789`.
impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let HostAddress { family, ip, port } = self;
        match family {
            TransportFamily::Ipv6 => write!(f, "{} [{ip}]:{port}", family.name()),
            _ => write!(f, "{} {ip}:{port}", family.name()),
        }
    }
}

/// A replicated device on one host.
#[derive(Clone, Debug, PartialEq)]
pub struct VolumeSection {
    /// The volume number, which is the same on both hosts.
    pub number: u16,
    /// Disk options specific to this volume.
    pub disk_options: Settings,
    /// The replicated device that users open.
    pub device: DeviceSetting,
    /// The backing disk.
    pub disk: String,
    /// The location of its metadata.
    pub meta_disk: MetaDisk,
}

/// A volume's `device` statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceSetting {
    /// Its name, if the file specifies one.
    pub name: Option<String>,
    /// Its minor number.
    pub minor: u32,
}

impl DeviceSetting {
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
    #[serde(rename = "Whole")]
    Dedicated(String),
    /// In a numbered 128 MiB slot of a disk.
    Indexed(String, u32),
}

impl ResourceSection {
    /// Whether one of its hosts is stacked on another resource.
    pub fn is_stacked(&self) -> bool {
        self.hosts.iter().any(|host| matches!(host.identity, HostIdentity::Stacked { .. }))
    }
}
