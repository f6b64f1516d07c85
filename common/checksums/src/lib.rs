//! A block device that keeps a CRC-32C for each 4 KiB of another device, in a separate store or in reserved extents of that device.
//!
//! ```text
//!   write:       lock blocks ─▶ region is durably dirty ─▶ blocks are durably declared ─▶ disk ─▶ update the cached page
//!   read:        disk ─▶ compare with the cached page ─ mismatch ─▶ lock blocks, and repeat
//!   checkpoint:  flush the disk ─▶ write pages ─▶ flush the store ─▶ mark idle regions clean
//! ```
//!
//! After a crash, the checksums of the declared blocks are *in doubt*: a match still verifies a block, but a mismatch may be an interrupted
//! write. A replica resolves that with its peer's copy, and a single disk trusts its data.
//!
//! Invariants, which tests.rs and the replicator's simulation check:
//! 1. Data or checksums change only while their region is dirty in the stored map. It becomes clean only when both are durable.
//! 2. A page that is corrupt or misplaced is in doubt, so it never condemns good data. So is a stale page of a clean region, because the map
//!    has each page's version.
//! 3. A block that is known to be damaged stays so until it is rewritten or accepted, even in a dirty region or a torn page.
//!    Only the loss of the sector that lists it ends that.
//! 4. A crash puts only declared blocks in doubt (intents.rs).
//!
//! # Design decisions
//!
//! - **The store has its own map of dirty regions.** The activity log would not do: a secondary and a single-host pool have none,
//!   and its extents stay active while they are idle.
//! - **Declarations are exact under any load.** Old and new checksums cannot tell an interrupted write from corruption, because both leave
//!   contents that match neither. Only a record that is durable before the data can. A record for a larger range would either bless
//!   corruption or fail reads of unflushed writes, so an overwrite waits for the store, unless its block is still declared or has no checksum.
//! - **Only a pool's write log is declared ahead.** The blocks after its last write hold nothing, so doubt about them costs nothing.
//! - **A flush waits for checksums only while the disk is not busy** (budget.rs). Otherwise, the next checkpoint stores them.
//! - **A plain replica's checksums are in a local file,** because its disk has no space for them. A stamp in a metadata field that
//!   DRBD clears ties the file to its disk. The stamp counts up as the disk changes, which exposes a restored file.
//! - **A pool reserves extents for them** within the replicated space, and the checksum layer hides those from the replicator.
//!   DRBD's metadata and its resize therefore stay as they are, and an upgrade needs only free chunks.
//! - **Only the running pool knows its free space.** Scrubs and resyncs ask its thread, through the replication link if necessary
//!   (replicator/engine/src/integrity). Without an answer, they cover everything.

mod access;
mod budget;
mod cache;
mod comparison;
mod device;
mod executor;
mod format;
#[cfg(feature = "fuzzing")]
mod fuzz;
pub mod integrity;
mod intents;
mod locks;
mod placement;
mod regions;
mod state;
mod store;
#[cfg(test)]
mod tests;

pub use access::{Access, Devices, MoveStep, PeerCopy};
use block::{IoError, IoErrorKind};
pub use comparison::{WINDOW_BYTES, WindowSums};
pub use device::{ChecksumDevice, records_damage};
pub use format::{
    BLOCK_BYTES, HEADER_OFFSETS, Header, PAGE_DATA_BYTES, REGION_DATA_BYTES, SIGNATURE_BYTES,
    new_map_offsets, store_bytes,
};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz;
pub use placement::{
    LABEL_OFFSETS, LABEL_UNIT_BYTES, LabelGenerations, Placement, decode_label, encode_label,
};
pub use regions::{distrust, recover_salt};
pub use state::{ARCHIVE_REQUESTS_MAX, ArchiveFn, ArchiveRequest, Counters, Mutation};

/// Linux reports a failed integrity check with this number too.
const EILSEQ: i32 = 84;

fn mismatch(block: u64) -> IoError {
    IoError { errno: Some(EILSEQ), ..IoError::at(IoErrorKind::Medium, block * BLOCK_BYTES) }
}

/// Whether the disk has completed the request, but its data is not acceptable.
pub fn is_mismatch(error: &IoError) -> bool {
    error.kind == IoErrorKind::Medium && error.errno == Some(EILSEQ)
}
