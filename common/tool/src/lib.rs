//! Helpers for command-line tools: streams and environment, options, tables, JSON, sizes, times, progress bars, and requests to
//! the node daemon.
//!
//! A command is a function from its arguments, starting with its name, to its exit code. The binary runs it with
//! [`Terminal::run`], and tests run it with [`Terminal::capture`]:
//!
//! ```
//! use plinth_tool::getopt::{Grammar, JSON, Long};
//! use plinth_tool::{Given, QUICK, Stop, Table, Terminal, size};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Volume {
//!     name: String,
//!     size_bytes: u64,
//! }
//!
//! const GRAMMAR: Grammar = Grammar { long: &[Long::flag("noheadings", 'n')], ..Grammar::short("h") };
//!
//! fn volumes(args: &[String], t: &mut Terminal<'_>) -> i32 {
//!     let Some(given) = Given::read(args, &GRAMMAR, t) else { return 2 };
//!     let done = show(&given, t);
//!     t.end("volumes", done.map(|()| 0))
//! }
//!
//! fn show(given: &Given, t: &mut Terminal<'_>) -> Result<(), Stop> {
//!     // Where no daemon answers, `?` ends the command with the exit code for that.
//!     let all: Vec<Volume> = t.ask("volumes", &(), QUICK)?;
//!     if given.has(JSON) {
//!         return Ok(t.json(&all)?);
//!     }
//!     let mut table = if given.has('n') { Table::default() } else { Table::new(["VOLUME", "SIZE"]) };
//!     all.into_iter().for_each(|v| table.row([v.name, size::text(v.size_bytes)]));
//!     t.print(&table.right(1).to_string());
//!     Ok(())
//! }
//!
//! let root = base::Root::new("/nonexistent");
//! let (code, out, err) = Terminal::capture(&root, "", |t| volumes(&["volumes".into()], t));
//! assert_eq!((code, out.as_str()), (20, ""));
//! assert!(err.starts_with("volumes: no node daemon answers at /nonexistent/run/plinth/control"));
//! ```

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod ask;
pub mod getopt;
pub mod ocf;
mod options;
pub mod output;
mod progress;
pub mod secret;
pub mod size;
mod stop;
mod table;
mod terminal;
pub mod time;

pub use ask::{PAUSE, QUICK, SLOW, ask, view};
pub use options::{Given, arguments};
pub use progress::Progress;
pub use stop::Stop;
pub use table::Table;
pub use terminal::{Terminal, root};
