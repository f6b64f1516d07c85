//! The conventions by which the node runs a handler through `drbdadm`.

/// The environment variable that marks a call from the node daemon. The daemon must distinguish a handler's exit code from a
/// failure to run the handler.
pub const NODE_CALLER_VARIABLE: &str = "PLINTH_ASKS_HANDLER";
/// The exit code that the daemon receives if no handler could run, because the configuration is unreadable or lacks the device.
pub const EXIT_HANDLER_NOT_RUN: i32 = 233;
