//! Imports, which copy a disk from elsewhere into a new volume.
//!
//! The record says what to read, so that whichever node serves the pool can continue. The data is a stream into a hidden device, and the
//! volume exists only once that is complete. The volume of a live import exists at once, and reads from the source what it lacks.

use serde::{Deserialize, Serialize};

use crate::stream::{StreamHeader, StreamVolume};
use crate::{SIZE_STEP_BYTES, ScsiIdentity, Secret};

/// The maximum number of imports in a pool, including those that have failed.
pub const IMPORTS_MAX: usize = 16;

/// Where an import reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportSource {
    /// An absolute path, or a URL without a password.
    pub location: String,
    /// `raw`, or a format that qemu-nbd reads.
    pub format: String,
    /// For an iSCSI URL: the initiator's name, which must not depend on the node.
    pub initiator: Option<String>,
    /// For an iSCSI URL with a user: the CHAP secret.
    pub secret: Option<Secret>,
}

/// An import that is running, or has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// Where it reads.
    pub source: ImportSource,
    /// The node that has examined the source.
    pub node: String,
    /// Tells the source from another one at its location. Its last word is a digest of the first bytes.
    pub fingerprint: String,
    /// The size of the source.
    pub source_bytes: u64,
    /// The logical sector size of the source.
    pub sector_bytes: u32,
    /// The identity that the volume takes over.
    pub identity: Option<ScsiIdentity>,
    /// Hosts can use the volume during the copy.
    pub is_live: bool,
    /// For a live import: the [digest](crate::stream::Batch::extend_digest) of the source up to the stream's durable position.
    pub digest: u32,
    /// A random number that tells it from an earlier import of the same source.
    pub ticket: u64,
    /// Why it has failed.
    pub error: Option<String>,
}

impl Import {
    /// The size of its volume.
    pub fn volume_bytes(&self) -> u64 {
        self.source_bytes.checked_next_multiple_of(SIZE_STEP_BYTES).unwrap_or(u64::MAX)
    }

    /// The stream that it writes.
    pub fn header(&self, volume: &str) -> StreamHeader {
        let size_bytes = self.volume_bytes();

        StreamHeader {
            snapshot: "import".to_owned(),
            taken: 0,
            block_bytes: self.sector_bytes,
            volumes: vec![StreamVolume { name: volume.to_owned(), size_bytes, id: self.ticket, base: None }],
        }
    }
}
