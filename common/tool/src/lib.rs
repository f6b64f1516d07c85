//! Helpers for command-line tools: streams and environment, options, tables, JSON, sizes, times, progress bars, and requests to
//! the node daemon.
//!
//! A command is a function from its arguments, starting with its name, to its exit code. The binary runs it with
//! [`Terminal::run`], and tests run it with [`Terminal::capture`]:
//!
//! ```
//! use plinth_tool::getopt::{OptionSpec, JSON, LongOption};
//! use plinth_tool::{ParsedArgs, ExitError, Table, Terminal, query, size};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! pub struct Volume {
//!     name: String,
//!     size_bytes: u64,
//! }
//!
//! runtime::control::operations! {
//!     ListVolumes = "volumes": () => Vec<Volume>;
//! }
//!
//! const SPEC: OptionSpec = OptionSpec { long: &[LongOption::flag("noheadings", 'n')], ..OptionSpec::short("h") };
//!
//! fn volumes(args: &[String], t: &mut Terminal<'_>) -> i32 {
//!     let Some(parsed) = ParsedArgs::read(args, &SPEC, t) else { return 2 };
//!     let result = show(&parsed, t);
//!     t.finish("volumes", result.map(|()| 0))
//! }
//!
//! fn show(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<(), ExitError> {
//!     // If no daemon is running, `?` ends the command with the corresponding exit code.
//!     let all = query::<ListVolumes>(&t.root)?;
//!     if parsed.has(JSON) {
//!         return Ok(t.json(&all)?);
//!     }
//!     let mut table = if parsed.has('n') { Table::default() } else { Table::new(["VOLUME", "SIZE"]) };
//!     all.into_iter().for_each(|v| table.row([v.name, size::text(v.size_bytes)]));
//!     t.print(&table.align_right(1).to_string());
//!     Ok(())
//! }
//!
//! let root = base::Root::new("/nonexistent");
//! let (code, out, err) = Terminal::capture(&root, "", |t| volumes(&["volumes".into()], t));
//! assert_eq!((code, out.as_str()), (20, ""));
//! assert!(err.starts_with("volumes: cannot connect to the node daemon at /nonexistent/run/plinth/control"));
//! ```

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod exit;
pub mod getopt;
pub mod ocf;
mod options;
pub mod output;
mod private_output;
mod progress;
mod request;
pub mod secret;
pub mod size;
mod table;
mod terminal;
pub mod time;
pub mod typed_secrets;
pub mod uring_diagnosis;
mod wait;

pub use exit::ExitError;
pub use options::{ParsedArgs, arguments};
pub use private_output::private_output;
pub use progress::Progress;
pub use request::{LONG_REQUEST_TIMEOUT, POLL_INTERVAL, SHORT_REQUEST_TIMEOUT, query, request};
pub use table::Table;
pub use terminal::{Terminal, root, variables};
pub use wait::{WaitOptions, WaitTimeout, retry, wait_for, wait_until};
