//! `plinth unit`, which target/ctl implements.

pub use target_ctl::unit::main;
