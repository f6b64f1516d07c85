//! The ways in which a VRRP configuration can be inconsistent.

use std::net::IpAddr;

use super::{ADDRESSES_MAX, INSTANCES_MAX, PEERS_MAX, TRACKERS_MAX, Tracked};

/// Why a VRRP configuration is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VrrpConfigError {
    /// There are too many instances. Holds the location of the first excess instance.
    #[error("{0}: too many instances (the limit is {INSTANCES_MAX})")]
    TooManyInstances(String),
    /// There are too many tracked objects.
    #[error("too many tracked scripts, files and processes (the limit is {TRACKERS_MAX})")]
    TooManyTrackers,
    /// A static address has no interface.
    #[error("static_ipaddress: {0} requires a dev")]
    StaticAddressWithoutInterface(IpAddr),
    /// Two files define the same tracked object differently.
    #[error("two files define {keyword} {name} differently; rename one")]
    ConflictingDefinitions {
        /// The keyword that defines the object.
        keyword: &'static str,
        /// The object's name.
        name: String,
    },
    /// An instance or a sync group is invalid.
    #[error("{location}: {block}")]
    Block {
        /// `FILE:LINE`
        location: String,
        /// The block and its problem.
        block: Box<InvalidVrrpBlock>,
    },
}

impl VrrpConfigError {
    pub(crate) fn block(location: &str, keyword: &'static str, name: &str, problem: BlockProblem) -> Self {
        let block = Box::new(InvalidVrrpBlock { keyword, name: name.into(), problem });
        VrrpConfigError::Block { location: location.into(), block }
    }
}

/// An invalid `vrrp_instance` or `vrrp_sync_group`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{keyword} {name}: {problem}")]
pub struct InvalidVrrpBlock {
    keyword: &'static str,
    name: String,
    problem: BlockProblem,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BlockProblem {
    #[error("the name is already used at {location}")]
    DuplicateName { location: String },
    #[error("vrrp_instance {0} is not defined")]
    UnknownMember(String),
    #[error("{member} is already in {group}; an instance can be in only one group")]
    MemberOfOtherGroup { member: String, group: String },
    #[error("tracked {0} is not defined")]
    UndefinedTracker(Tracked),
    #[error("interface is missing")]
    NoInterface,
    #[error("a virtual_router_id from 1 to 255 is required")]
    NoRouterId,
    #[error("priority must be from 1 to 255")]
    ZeroPriority,
    #[error("version must be 2 or 3")]
    UnknownVersion,
    #[error("down_timer_adverts must be at least 1")]
    ZeroDownAdverts,
    #[error("too many addresses in virtual_ipaddress (the limit is {ADDRESSES_MAX})")]
    TooManyAddresses,
    #[error("VRRP version 3 and IPv6 require a virtual_ipaddress; an otherwise unused address is sufficient")]
    NoAddress,
    #[error("too many unicast peers (the limit is {PEERS_MAX})")]
    TooManyPeers,
    #[error(
        "{0} is not in the same address family as the first virtual address; only virtual_ipaddress_excluded may mix families"
    )]
    MixedFamilies(IpAddr),
    #[error("advert_int must be whole seconds up to 255 in version 2, or 0.01 to 40.95 in version 3")]
    InvalidAdvertInterval,
    #[error("{name} ({location}) already uses virtual_router_id {id} on {interface}")]
    DuplicateRouterId { name: String, location: String, id: u8, interface: String },
    #[error("{instance} already uses interface {vmac}; give use_vmac a different name")]
    DuplicateVmac { instance: String, vmac: String },
}
