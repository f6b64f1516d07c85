//! The connection table, implemented by the kernel's ip_vs if the kernel has it.

mod connections;
mod ipvs_netlink;
mod plane;

pub use connections::ServersByService;
pub use plane::Ipvs;
