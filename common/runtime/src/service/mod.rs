//! Daemon infrastructure: backgrounding, logging, signals, the supervisor protocol and the pid file.
//!
//! ```text
//!   foreground ── run ──▶ the same program in a new session ── StartingDaemon::ready ──▶ the foreground process exits
//!                                  │
//!                                  └── ShutdownReceiver::wait ◀── signals, an administrator, a failed component
//! ```

mod background;
pub mod host_shutdown;
pub mod lock;
mod log_queue;
pub mod logging;
pub mod mounts;
pub mod notify;
pub mod panics;
mod pid_file;
pub mod program;
pub mod sandbox;
mod shutdown;
pub mod socket_activation;
mod syslog;
pub mod watchdog;
mod watchdog_feeder;

pub use background::{StartOptions, StartingDaemon, run};
pub use pid_file::{PidFile, PidFileError};
pub use shutdown::{ShutdownReason, ShutdownReceiver, ShutdownSender};
pub use watchdog_feeder::WatchdogFeeder;
