//! Health checks: their schedule (`schedule`), the thread that runs them (`checker`), and the protocols that they speak (`probe`).
//!
//! Every reply is treated as untrusted. Its size and duration are limited, and quotations from it are short and sanitised.

mod blocking;
mod checker;
mod failure;
mod notify;
mod probe;
pub mod schedule;
mod script;
mod socket;
mod stream;
mod sys;
mod system_files;
mod tls;

pub use checker::{Checker, run_check_once};
pub use notify::notify;
pub use script::{ScriptError, run_script};
pub use system_files::SystemFiles;
