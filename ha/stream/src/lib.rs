//! An encrypted stream between two cluster nodes, for example over TCP. The nodes authenticate each other with the cluster key. This
//! crate is sans-IO: it consumes and produces bytes.
//!
//! ```text
//!   initiator                                       responder
//!     │ ── initiation: version, Noise (identity) ───▶ │   the key and the node are correct, but this may be a replay
//!     │ ◀───────────── response: Noise (identity) ─── │
//!     │ ── records ─────────────────────────────────▶ │   the first record proves that the initiator is live
//!     │ ◀────────────────────────────────── records ─ │
//! ```
//!
//! The session keys come from a handshake with ephemeral keys, so an attacker who later learns the cluster key cannot read recorded
//! traffic. The stream ends if a record is not the next in its direction's sequence. Nothing can therefore be modified, dropped,
//! replayed or reordered. An observer sees only when data is sent, and how much.
//!
//! If the handshake fails, both ends learn why. Until the peer has proven that it has the key, the reason that it states is only a
//! hint for the log. In particular, that reason never causes a fallback to plaintext.
//!
//! Unknown handshake fields and record kinds are skipped, so that later versions can add them.
//!
//! | module | purpose |
//! |---|---|
//! | `identity` | the identity that each end presents |
//! | `handshake` | the handshake |
//! | `keys` | ciphers, sequence numbers and rekeying |
//! | `records` | conversion between bytes and records |

mod error;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod handshake;
mod identity;
mod keys;
mod records;
/// The protocol version of this implementation.
const VERSION: u8 = 1;

#[cfg(test)]
mod tests;

pub use error::SecureStreamError;
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use handshake::{EstablishedStream, HandshakeParams, HandshakeStep, StreamHandshake, is_encrypted};
pub use identity::NodeIdentity;
pub use keys::Cipher;
pub use records::{Opener, RECORD_BYTES_MAX, Sealer, SendableOpener, SendableSealer};
