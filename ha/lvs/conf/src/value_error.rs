//! Why a value in a configuration file is rejected. The parser adds the location.

use std::net::{IpAddr, SocketAddr};

use crate::diagnostics::quoted;
use crate::value::SECONDS_MAX;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    /// The bounds are text because they can have any integer type.
    #[error("{} is not a whole number from {min} to {max}", quoted(text))]
    Number { text: String, min: String, max: String },
    #[error("{} is not a number of seconds from {min} to {SECONDS_MAX}", quoted(text))]
    Seconds { text: String, min: f64 },
    #[error("{} is none of {}{hint}", quoted(text), choices.join(", "))]
    Choice { text: String, choices: Vec<String>, hint: String },
    /// The text may be a misspelled keyword instead of a value.
    #[error("{error}{hint}")]
    WithHint { error: Box<ValueError>, hint: String },
    #[error("its quote is not closed at the end of the line")]
    UnclosedQuote,

    #[error("{} is not an IP address", quoted(.0))]
    IpAddress(String),
    #[error("{} is not an IPv4 address", quoted(.0))]
    Ipv4Address(String),
    #[error("{0} is no multicast group")]
    NotMulticast(IpAddr),
    #[error("{first} to {last} is no range: the lower address comes first")]
    InvalidRange { first: IpAddr, last: IpAddr },
    #[error("{first} to {last} are more than the {max} addresses that there is room for")]
    RangeTooLarge { first: IpAddr, last: IpAddr, max: usize },
    #[error("{address} is not the first address of a /{prefix}")]
    HostBitsSet { address: IpAddr, prefix: u8 },
    #[error("{} is neither a mask like 255.255.255.0 nor, for IPv6, a length from 1 to 128", quoted(.0))]
    Netmask(String),
    #[error("write {} {}, with a space", .0.ip(), .0.port())]
    AttachedPort(SocketAddr),

    #[error("{} is no name of an interface: that has 1 to 15 characters", quoted(.0))]
    InterfaceName(String),
    #[error("{} is no name of the DNS", quoted(.0))]
    DomainName(String),
    #[error("{} is no name of a host", quoted(.0))]
    HostName(String),
    #[error("{} is no iSCSI name", quoted(.0))]
    IscsiName(String),
    #[error("{} is not an MD5 sum of 32 hexadecimal digits", quoted(.0))]
    Md5Digest(String),

    #[error("{}: an IPv6 address stands in brackets", quoted(.0))]
    MissingBrackets(String),
    #[error("no address is known for the host {}", quoted(.0))]
    UnknownHost(String),
    #[error("{0} is not of IPv4: IPv6 has virtual6, real6 and fallback6")]
    HostNotIpv4(String),
    #[error("{0} is not of IPv6: IPv4 has virtual, real and fallback")]
    HostNotIpv6(String),
    #[error("/etc/services has no port {}: give its number", quoted(.0))]
    UnknownPort(String),
    #[error("{} is neither HOST:PORT nor a mark above 0", quoted(.0))]
    VirtualService(String),
    #[error("port 0, which stands for all, needs persistent=")]
    PortZeroNotPersistent,
    #[error("gate, masq or ipip must follow the address")]
    MissingForwardMethod,
    #[error("{} is neither a weight, nor \"REQUEST\", \"RECEIVE\", nor l:N or u:N", quoted(.0))]
    RealServerOptions(String),
    #[error("a check of the DNS needs a request: a name or an address")]
    MissingDnsRequest,
}
