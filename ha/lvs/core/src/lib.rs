//! The load balancer's formats and state machines. All of them share the types of [`model`].

pub mod conf;
pub mod director;
pub mod model;
pub mod packet;
pub mod sync;
pub mod table;
pub mod vrrp;
