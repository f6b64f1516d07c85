//! Access to the engines that other subsystems use. These modules know only the context, so that subsystems need not import each other.
pub mod attachments;
pub mod client_keys;
pub mod cluster;
pub mod restart;
pub mod settings;
pub mod state;
pub mod target;
pub mod volumes;
