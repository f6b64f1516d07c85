//! `plinth unit`, which target/cli implements.

pub use target_cli::unit::main;
