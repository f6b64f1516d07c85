//! The integration tests of ha/lvs/core, with one module for each part.

mod conf;
mod director;
mod packet;
mod sync;
mod table;
mod vrrp;
