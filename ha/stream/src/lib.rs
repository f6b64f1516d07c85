//! A stream between two nodes of a cluster, such as a TCP connection: mutually authenticated by the cluster's key, and encrypted.
//! Sans-IO: bytes in, bytes out.
//!
//! ```text
//!   caller                                         the node that is called
//!     │ ── Call: version, Noise (who calls) ────────▶ │   the key is right, and so is the node: it may be a replay
//!     │ ◀──────────── Answer: Noise (who answers) ─── │
//!     │ ── records ─────────────────────────────────▶ │   the first one proves that the caller is there now
//!     │ ◀────────────────────────────────── records ─ │
//! ```
//!
//! The keys are those of a handshake with ephemeral ones: who learns the cluster's key later reads nothing of what was recorded
//! before. Each record is the next one of its direction, or the stream ends: nothing can be changed, left out, repeated or put
//! elsewhere. What others see is when something is sent, and how much.
//!
//! Two ends that cannot meet both know why. Until the keys are proven, what the other end gives as its reason is a hint for the log,
//! and nothing else follows from it: least of all that something would be sent in the clear.
//!
//! What a later version adds is skipped by this one: unknown words of a handshake, and unknown kinds of records.
//!
//! | part | what it is |
//! |---|---|
//! | `card` | what the ends say of themselves |
//! | `meeting` | the handshake |
//! | `keys` | ciphers, numbers, and new keys |
//! | `records` | bytes to records and back |

mod card;
mod fault;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod keys;
mod meeting;
mod records;
#[cfg(test)]
mod tests;

pub use card::Card;
pub use fault::Fault;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use keys::Cipher;
pub use meeting::{Meeting, Met, Step, Terms, is_sealed};
pub use records::{LooseOpener, LooseSealer, Opener, RECORD_BYTES_MAX, Sealer};
