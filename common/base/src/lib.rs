//! Basics for all crates: time and randomness as arguments, identifiers, limits, the configuration root, command-line switches,
//! spelling suggestions, untrusted text, the format of persisted values, a checksum, percentages, locks and the latency
//! histogram. Nothing here reads a clock, a file or the environment.

pub mod cluster;
pub mod crc32;
pub mod histogram;
mod life;
pub mod limits;
mod lock;
mod nearest;
pub mod random;
pub mod root;
pub mod share;
pub mod stored;
mod switch;
pub mod text;
pub mod time;

pub use cluster::{Epoch, Incarnation, NODES_MAX, NodeId, ViewId};
pub use histogram::Histogram;
pub use life::{LIFE_FENCED, LIFE_KEY, Life, NoLife};
pub use lock::lock;
pub use nearest::nearest;
pub use random::Entropy;
pub use root::Root;
pub use share::share;
pub use switch::switch;
pub use time::Mono;
