//! `plinth unit`, which target/ctl implements.

use control::Operation;
pub use target_ctl::unit::main;
use target_daemon::operations::ListUnits;

/// The name of the operation [`ListUnits`].
pub const LIST: &str = ListUnits::NAME;
