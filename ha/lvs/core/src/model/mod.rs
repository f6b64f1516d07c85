//! The types shared by all parts of the load balancer: services and their real servers, connections, checks, and the planes that
//! store them.
//!
//! ```text
//!   files, ipvsadm ─▶ director ─▶ Plane: the daemon's table │ kernel maps │ ip_vs
//!                        ▲          │ ▲                  ▲
//!                      checks       ▼ │ other directors  └─ Flows: packets that reach the daemon
//! ```

pub mod api;
pub mod check;
mod connection;
pub mod desired;
mod plane;
mod script;
mod service;
pub mod sync;
pub mod vrrp;

pub use connection::{Connection, Direction, FlowState, TcpFlags, Timeouts, Tuple};
pub use plane::{
    ConnectionChanges, Counters, ExpireScope, FlowMatch, Flows, ForwardingInfo, PacketInfo, PacketVerdict,
    PathView, Plane, PlaneError, PredictedServer, Scheduling, ServerStats, ServiceStats, SharedPlane,
};
pub use service::{
    Family, ForwardMethod, Persistence, Protocol, Scheduler, SchedulerFlags, Server, Service, ServiceKey,
    Tunnel, TunnelChecksum,
};

/// Maximum number of services per director.
pub const SERVICES_MAX: usize = 16_384;
/// Maximum number of real servers per service.
pub const SERVERS_MAX: usize = 1024;
/// Maximum number of real servers across all services.
pub const ALL_SERVERS_MAX: usize = 32_768;
/// Maximum number of source addresses for a full NAT service.
pub const LOCAL_ADDRESSES_MAX: usize = 16;
/// The largest weight, as in ipvsadm.
pub const WEIGHT_MAX: u32 = i32::MAX as u32;
/// The default capacity for connections and templates.
pub const CONNECTIONS_DEFAULT: u32 = 1 << 18;
/// The largest capacity that can be configured.
pub const CONNECTIONS_MAX: u32 = 1 << 25;
/// The health scope (a device name) of the director's threads. If one of them stalls, the monitor operation of `ocf:plinth:LVS`
/// fails.
pub const HEALTH_SCOPE: &str = "load balancer";
/// A thread of the director counts as stalled after this long. Its slowest step is nft(8), which is limited to 60 s.
pub const STALL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(90);
