//! Why a value in a configuration file is rejected. The parser adds the location.

use std::net::{IpAddr, SocketAddr};

use super::SECONDS_MAX;
use crate::conf::diagnostics::quoted;
use crate::conf::host_access::FileError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    /// The bounds are text because they can have any integer type.
    #[error("invalid value {}: expected an integer from {min} to {max}", quoted(text))]
    Number { text: String, min: String, max: String },
    #[error("invalid duration {}: expected {min} to {SECONDS_MAX} seconds", quoted(text))]
    Seconds { text: String, min: f64 },
    #[error("invalid value {}: expected one of {}{hint}", quoted(text), choices.join(", "))]
    Choice { text: String, choices: Vec<String>, hint: String },
    /// The text may be a misspelled keyword instead of a value.
    #[error("{error}{hint}")]
    WithHint { error: Box<ValueError>, hint: String },
    #[error("unclosed quote at the end of the line")]
    UnclosedQuote,

    #[error("{} is not an IP address", quoted(.0))]
    IpAddress(String),
    #[error("{} is not an IPv4 address", quoted(.0))]
    Ipv4Address(String),
    #[error("{0} is not a multicast group")]
    NotMulticast(IpAddr),
    #[error("invalid range {first} to {last}: the lower address must come first")]
    InvalidRange { first: IpAddr, last: IpAddr },
    #[error("the range {first} to {last} exceeds the limit of {max} addresses")]
    RangeTooLarge { first: IpAddr, last: IpAddr, max: usize },
    #[error("{address} is not the first address of a /{prefix} network")]
    HostBitsSet { address: IpAddr, prefix: u8 },
    #[error("invalid mask {}: expected a netmask such as 255.255.255.0 or, for IPv6, a prefix length from 1 to 128", quoted(.0))]
    Netmask(String),
    #[error("separate the address and the port with a space: {} {}", .0.ip(), .0.port())]
    AttachedPort(SocketAddr),

    #[error("invalid interface name {}: expected 1 to 15 characters", quoted(.0))]
    InterfaceName(String),
    #[error("invalid DNS name {}", quoted(.0))]
    DomainName(String),
    #[error("invalid host name {}", quoted(.0))]
    HostName(String),
    #[error("invalid iSCSI name {}", quoted(.0))]
    IscsiName(String),
    #[error("invalid MD5 digest {}: expected 32 hexadecimal digits", quoted(.0))]
    Md5Digest(String),

    #[error("{}: an IPv6 address must be in brackets", quoted(.0))]
    MissingBrackets(String),
    #[error("cannot resolve host {}", quoted(.0))]
    UnknownHost(String),
    #[error("{0} has no IPv4 address; for IPv6, use virtual6, real6 and fallback6")]
    HostNotIpv4(String),
    #[error("{0} has no IPv6 address; for IPv4, use virtual, real and fallback")]
    HostNotIpv6(String),
    #[error("port {} is not listed in /etc/services; use its number", quoted(.0))]
    UnknownPort(String),
    #[error("cannot read /etc/services to look up port {}: {error}", quoted(name))]
    ServicesUnreadable { name: String, error: FileError },
    #[error("invalid value {}: expected HOST:PORT or a firewall mark above 0", quoted(.0))]
    VirtualService(String),
    #[error("port 0 (all ports) requires persistent=")]
    PortZeroNotPersistent,
    #[error("expected gate, masq or ipip after the address")]
    MissingForwardMethod,
    #[error("invalid options {}: expected a weight, \"REQUEST\", \"RECEIVE\", l:N or u:N", quoted(.0))]
    RealServerOptions(String),
    #[error("a DNS check requires a request with a name or an address")]
    MissingDnsRequest,
}
