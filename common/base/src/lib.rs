//! Basics for all crates: time and randomness as arguments, identifiers, limits, the configuration root, command-line switches,
//! spelling suggestions, untrusted text, printed commands, URL passwords, the format of persisted values, byte and hex helpers,
//! globs, a checksum, percentages, sorting, locks and the latency histogram. Nothing here reads a clock, a file or the environment.

mod boolean;
pub mod bytes;
pub mod cluster;
pub mod crc32;
pub mod glob;
pub mod hex;
pub mod histogram;
mod incarnation;
pub mod invariant;
mod json_error;
pub mod limits;
mod lock;
pub mod percent;
pub mod random;
pub mod root;
pub mod shell;
mod sort;
mod spelling;
pub mod stored;
pub mod text;
pub mod time;
pub mod url;

pub use boolean::parse_bool;
pub use cluster::{Epoch, Incarnation, NODES_MAX, NodeId, ViewId};
pub use histogram::Histogram;
pub use incarnation::{INCARNATION_FENCED, INCARNATION_KEY, NodeIncarnation, ParseIncarnationError};
pub use json_error::json_error;
pub use lock::lock;
pub use percent::basis_points;
pub use random::Entropy;
pub use root::Root;
pub use shell::ShellCommand;
pub use sort::SharedSort;
pub use spelling::nearest;
pub use time::Mono;
