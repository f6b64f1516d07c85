//! VRRP versions 2 and 3 (RFC 3768, RFC 9568) as keepalived implements them, without any I/O.
//!
//! ```text
//!   config, links, readings, adverts, claims ─▶ VrrpStateMachine::tick ─▶ masters(): the routers whose addresses this host should hold
//!                                                                      └▶ actions(): adverts, announcements, scripts, log lines
//! ```
//!
//! The driver of a [`VrrpStateMachine`] passes it all pending input, ticks it, reconciles the addresses, and only then performs its
//! actions.

mod address_claim;
pub mod advert;
mod announcements;
mod router;
mod state_machine;
mod tracking;
mod view;

use std::net::IpAddr;
use std::time::Duration;

pub use address_claim::AddressClaim;
pub use state_machine::VrrpStateMachine;
pub use tracking::{TrackedLink, TrackerReading};

use crate::model::desired::Script;
use crate::model::vrrp::Instance;

/// A packet of IP protocol 112.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VrrpPacket {
    /// The interface that the packet arrived on, or is sent on.
    pub interface: String,
    /// The source address.
    pub source: IpAddr,
    /// The destination address.
    pub destination: IpAddr,
    /// The TTL or hop limit.
    pub ttl: u8,
    /// The payload after the IP header.
    pub bytes: Vec<u8>,
}

/// An action to perform for an instance or a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VrrpAction {
    /// Send an advert.
    Send(VrrpPacket),
    /// Announce all of the instance's addresses this many times.
    Announce(u32),
    /// Run a script, after those requested earlier for the same instance or group.
    Run(Script),
    /// Log an informational message.
    LogInfo(String),
    /// Log a warning.
    Warn(String),
}

/// How long addresses stay configured without renewal: roughly until another router takes them over.
pub fn lease(instance: &Instance) -> Duration {
    let seconds = (u64::from(instance.advert_ms) * u64::from(instance.down_adverts)).div_ceil(1000);
    Duration::from_secs(seconds.max(3))
}

fn ms(count: u32) -> Duration {
    Duration::from_millis(count.into())
}
