//! The ways in which a VRRP configuration can be inconsistent.

use std::net::IpAddr;

use crate::vrrp::{ADDRESSES_MAX, INSTANCES_MAX, PEERS_MAX, TRACKERS_MAX, Tracked};

/// Why a VRRP configuration is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VrrpConfigError {
    /// There are too many instances. Holds the location of the first excess instance.
    #[error("{0}: there is room for {INSTANCES_MAX} instances")]
    TooManyInstances(String),
    /// There are too many tracked objects.
    #[error("there is room for {TRACKERS_MAX} tracked scripts, files and processes")]
    TooManyTrackers,
    /// A static address has no interface.
    #[error("static_ipaddress: {0} needs a dev")]
    StaticAddressWithoutInterface(IpAddr),
    /// Two files define the same tracked object differently.
    #[error("two files have a {keyword} {name}, and they differ: rename one")]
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
    #[error("{location} has that name already")]
    DuplicateName { location: String },
    #[error("there is no vrrp_instance {0}")]
    UnknownMember(String),
    #[error("{member} is in {group} already, and can be in one group only")]
    MemberOfOtherGroup { member: String, group: String },
    #[error("it tracks the {0}, which is not defined")]
    UndefinedTracker(Tracked),
    #[error("it needs an interface")]
    NoInterface,
    #[error("it needs a virtual_router_id from 1 to 255")]
    NoRouterId,
    #[error("its priority must be from 1 to 255")]
    ZeroPriority,
    #[error("its version must be 2 or 3")]
    UnknownVersion,
    #[error("down_timer_adverts must be at least 1")]
    ZeroDownAdverts,
    #[error("there is room for {ADDRESSES_MAX} addresses in virtual_ipaddress")]
    TooManyAddresses,
    #[error("in version 3 and in IPv6 it needs a virtual_ipaddress: one that nobody uses will do")]
    NoAddress,
    #[error("there is room for {PEERS_MAX} unicast peers")]
    TooManyPeers,
    #[error("{0} is not of its first address's family, as only virtual_ipaddress_excluded may be")]
    MixedFamilies(IpAddr),
    #[error("advert_int must be whole seconds up to 255 in version 2, or 0.01 to 40.95 in version 3")]
    InvalidAdvertInterval,
    #[error("{name} ({location}) has virtual_router_id {id} on {interface} already")]
    DuplicateRouterId { name: String, location: String, id: u8, interface: String },
    #[error("{instance} has the interface {vmac} already: give use_vmac another name")]
    DuplicateVmac { instance: String, vmac: String },
}
