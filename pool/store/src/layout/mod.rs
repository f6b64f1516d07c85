//! How a pool's disks are divided, and what a disk holds.
//!
//! An LVM2 volume group describes the areas. In format 2, it is derived from the disks' labels, and rewritten if it is damaged.

mod group;
mod planning;

use std::fmt::Display;
use std::ops::Range;

use base::Entropy;
use checksums::{LABEL_OFFSETS, Placement, SIGNATURE_BYTES};
use clvm_formats::metadata::{SECTOR_BYTES, Uuid};
use pool_catalog::{Change, ErrorKind, PoolError, PoolResult, SIZE_STEP_BYTES};
use pool_crypto::{DataKey, KeySlots};

pub(crate) use self::group::{Layout, has_lvm_metadata, scan_recording, write_pv};
use crate::disk::{BLOCK_BYTES, DiskIo, io_error, patch, read_range};
use crate::disk_set::DiskSet;
use crate::encryption::Cipher;
use crate::journal::Journal;
use crate::label::{Areas, ENCRYPTION, JOURNAL, Label};
use crate::labels::Labels;
pub use crate::labels::member_order;

/// The minimum size of a pool's disk.
pub const DISK_BYTES_MIN: u64 = 64 << 20;
/// A disk counts as empty if this many bytes at its start are zero.
pub const EMPTY_CHECK_BYTES: u64 = 1 << 20;

/// The names of internal LVs start with an underscore, which a volume's name cannot.
const CATALOG_LV: &str = "_catalog";
const POOL_LV: &str = "_pool";
const METADATA_LV: &str = "_pool_tmeta";
const DATA_LV: &str = "_pool_tdata";
const EXTENT_BYTES: u64 = SIZE_STEP_BYTES;
/// Starts the first sector until a disk is a complete part of its pool.
const CLAIM_PREFIX: &str = "PLINTH POOL CLAIM 1 ";
/// In the first sector of a single-machine pool, this precedes the stamp of its checksum file.
const STAMP_PREFIX: &[u8] = b"PLINTH CHECKSUMS 1 ";
const CLUSTERED_TAG: &str = "plinth.clustered";
const AUTHOR: &str = "plinth";

/// What a disk holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskContents {
    /// It starts with zeroes.
    Empty,
    /// It is claimed for the pool with this UUID, which is not completely formatted.
    Claimed(String),
    /// A pool.
    Pool {
        /// Its name.
        name: String,
        /// The UUID of its volume group.
        uuid: String,
        /// See [`NewPool::is_clustered`].
        is_clustered: bool,
    },
    /// Anything else.
    Other,
}

fn lvm_error(cause: impl Display) -> PoolError {
    ErrorKind::Storage.error(format!("the pool's LVM metadata is unusable: {cause}"))
}

/// Reads the label of a disk of format 2.
pub fn read_label(io: &dyn DiskIo) -> PoolResult<Option<Label>> {
    group::current_label(io, 0)
}

/// Whether the disk's LVM metadata describes a pool, with or without a label.
pub fn has_pool_group(io: &dyn DiskIo) -> PoolResult<bool> {
    group::has_pool_group(io)
}

fn read_claim(io: &dyn DiskIo, base: u64) -> Option<String> {
    claim_owner(&read_range(io, &(base..base + SECTOR_BYTES)).ok()?)
}

/// Whom a disk that starts with these bytes is claimed for.
pub fn claim_owner(start: &[u8]) -> Option<String> {
    let owner = start.strip_prefix(CLAIM_PREFIX.as_bytes())?;

    Some(String::from_utf8_lossy(owner).trim_end_matches('\0').to_owned())
}

/// The first block of a disk that is claimed for `owner`.
pub fn claim_block(owner: &str) -> Vec<u8> {
    let mut block = format!("{CLAIM_PREFIX}{owner}").into_bytes();

    block.resize(BLOCK_BYTES as usize, 0);
    block
}

/// Examines a disk.
pub fn probe(io: &dyn DiskIo) -> PoolResult<DiskContents> {
    if let Some(uuid) = read_claim(io, 0) {
        return Ok(DiskContents::Claimed(uuid));
    }
    if let Some(Label { name, uuid, is_clustered, .. }) = read_label(io)? {
        return Ok(DiskContents::Pool { name, uuid, is_clustered });
    }

    Ok(match Layout::find(io, 1)? {
        Some(layout) => DiskContents::Pool {
            name: layout.name().to_owned(),
            uuid: layout.uuid(),
            is_clustered: layout.is_clustered(),
        },
        None if base::bytes::is_zero(&read_range(io, &(0..EMPTY_CHECK_BYTES))?) => DiskContents::Empty,
        None => DiskContents::Other,
    })
}

fn existing_layout(io: &dyn DiskIo, count: usize) -> PoolResult<Layout> {
    Layout::find(io, count)?.ok_or_else(|| lvm_error("it is missing"))
}

/// Returns the end of the pool on a disk, and its label if it has format 2.
pub fn describe(io: &dyn DiskIo) -> PoolResult<(u64, Option<Label>)> {
    match read_label(io)? {
        Some(label) => Ok((label.bytes, Some(label))),
        None => Ok((existing_layout(io, 1)?.disk_bytes()[0], None)),
    }
}

/// Fails unless these are all current disks of one pool, in order.
pub fn check_members(disks: &DiskSet) -> PoolResult {
    existing_layout(disks, disks.count()).map(drop)
}

/// Changes [`NewPool::is_clustered`] on an existing pool.
pub fn set_clustered(disks: &DiskSet, is_clustered: bool, now: u64) -> PoolResult {
    existing_layout(disks, disks.count())?.set_clustered(disks, is_clustered, now)
}

/// Identifies the checksum file that has seen every write to a single-machine pool. It is 0 if there is none.
pub fn checksum_stamp(io: &dyn DiskIo) -> PoolResult<u64> {
    let sector = read_range(io, &(0..SECTOR_BYTES))?;
    Ok(sector
        .strip_prefix(STAMP_PREFIX)
        .and_then(<[u8]>::first_chunk)
        .map_or(0, |stamp| u64::from_le_bytes(*stamp)))
}

/// Changes the [`checksum_stamp`] durably.
pub fn set_checksum_stamp(io: &dyn DiskIo, stamp: u64) -> PoolResult {
    patch(io, 0, &[STAMP_PREFIX, &stamp.to_le_bytes()].concat())?;
    io.flush().map_err(io_error)
}

/// Zeroes a range durably.
pub fn erase(io: &dyn DiskIo, range: Range<u64>) -> PoolResult {
    let zeroes = vec![0; EMPTY_CHECK_BYTES as usize];
    for offset in range.clone().step_by(zeroes.len()) {
        io.write(offset, &zeroes[..(range.end - offset).min(EMPTY_CHECK_BYTES) as usize])
            .map_err(io_error)?;
    }

    io.flush().map_err(io_error)
}

/// Destroys a disk's contents, and claims it for a new pool. Returns that pool's UUID.
pub fn claim(io: &dyn DiskIo, entropy: &mut dyn Entropy) -> PoolResult<String> {
    let uuid = Uuid::random(entropy).to_string();
    claim_for(io, &uuid)?;

    Ok(uuid)
}

/// Destroys a disk's contents, and claims it for the pool with this UUID.
pub fn claim_for(io: &dyn DiskIo, uuid: &str) -> PoolResult {
    io.write(0, &claim_block(uuid)).and_then(|()| io.flush()).map_err(io_error)
}

/// Destroys a disk's contents, and marks it as the incomplete copy of a disk with these checksums.
pub fn claim_as_replacement(io: &dyn DiskIo, placement: &Placement) -> PoolResult {
    claim_for(io, "replacement")?;
    erase_earlier_pool(io, Some(placement))
}

/// Removes the claim from the disk that starts at `base`, if it has one.
pub(crate) fn release_claim(io: &dyn DiskIo, base: u64) -> PoolResult {
    if read_claim(io, base).is_some() {
        patch(io, base, &[0; SECTOR_BYTES as usize])?;
        io.flush().map_err(io_error)?;
    }

    Ok(())
}

/// Erases whatever an earlier pool has left on a claimed disk: its LVM metadata, its labels and the checksums at `placement`.
pub(crate) fn erase_earlier_pool(io: &dyn DiskIo, placement: Option<&Placement>) -> PoolResult {
    erase(io, BLOCK_BYTES..EMPTY_CHECK_BYTES)?;
    for offset in LABEL_OFFSETS {
        erase(io, offset..offset + BLOCK_BYTES)?;
    }

    if let Some(placement) = placement {
        erase_checksums(io, placement)?;
    }

    Ok(())
}

/// Zeroes a new write log, because a scrub expects both disks of a pair to have the same contents there.
pub(crate) fn erase_log(io: &dyn DiskIo, log: &[Range<u64>]) -> PoolResult {
    for range in log {
        io.zero(range.start, range.end - range.start).map_err(io_error)?;
    }

    io.flush().map_err(io_error)
}

pub(crate) fn erase_checksums(io: &dyn DiskIo, placement: &Placement) -> PoolResult {
    erase(io, placement.locate(0)..placement.locate(0) + SIGNATURE_BYTES)
}

/// Where a new disk of `bytes` keeps its checksums.
pub(crate) fn new_placement(bytes: u64, entropy: &mut dyn Entropy) -> Placement {
    let base_bytes = bytes / EXTENT_BYTES * EXTENT_BYTES;
    let store = JOURNAL.end..JOURNAL.end + checksums::store_bytes(base_bytes).next_multiple_of(EXTENT_BYTES);

    Placement { id: entropy.next_u64(), base_bytes, extents: Vec::from_iter(Some(store)) }
}

/// The permanent properties of a pool.
#[derive(Clone, Copy, Debug)]
pub struct NewPool<'a> {
    /// Its name.
    pub name: &'a str,
    /// The UUID from [`claim`].
    pub uuid: &'a str,
    /// The logical block size of its volumes, which must not change if the pool is copied to another disk.
    pub block_bytes: u32,
    /// The pool is on a replica or a shared disk, so one host alone must not serve it.
    pub is_clustered: bool,
    /// Whether it gets format 2.
    pub has_label: bool,
    /// How many disks it will have, which decides the size of its chunks.
    pub disk_count: u64,
    /// With a key, it is encrypted.
    pub key: Option<&'a NodeKey>,
}

/// The key with which the nodes unlock a new pool.
#[derive(Clone, Debug)]
pub struct NodeKey {
    /// The key.
    pub key: pool_crypto::Key,
    /// The systemd credential that it comes from.
    pub credential: Option<String>,
}

/// Creates an empty pool in the first `bytes` of a claimed disk. If it is interrupted, the claim remains.
pub fn format(
    io: &dyn DiskIo,
    pool: NewPool<'_>,
    bytes: u64,
    now: u64,
    entropy: &mut dyn Entropy,
) -> PoolResult {
    base::invariant::ensure(pool.has_label || pool.key.is_none(), "an encrypted pool has labels")?;
    let cipher = Cipher::new(pool.key.map(|_| DataKey::generate(entropy)));

    let mut layout = Layout::plan(pool, Uuid::random(entropy), bytes, now, entropy)?;
    let placement = pool.has_label.then(|| new_placement(bytes, entropy));
    erase_earlier_pool(io, placement.as_ref())?;

    if let Some(placement) = placement {
        let mut labels = Labels::single(Label {
            bytes: JOURNAL.end,
            areas: Areas::default(),
            ..layout.new_label(placement, Vec::new(), Vec::new())?
        });
        if let Some((data_key, NodeKey { key, credential })) = cipher.key().zip(pool.key) {
            labels.update(|label| {
                label.features.insert(ENCRYPTION.to_owned());
                label.encryption = Some(KeySlots::new(data_key, key, credential.clone()));
            });
        }

        labels.extend(0, bytes);
        labels.write(io)?;
        layout = Layout::of_labels(labels)?;
    }
    layout.write_new(io, now)?;

    let version_mark = pool.has_label.then(|| Change::ReservedDevices(Some(Vec::new())));
    Journal::format(io, layout.journal_offset()?, cipher, version_mark.as_slice())?;

    let areas = layout.areas()?;
    for range in areas.metadata.iter().chain(&areas.metadata_copy) {
        erase(io, range.start..range.start + BLOCK_BYTES)?;
    }

    erase_log(io, &areas.log)?;

    // The claim goes last, so that an interrupted format is never taken for a pool.
    release_claim(io, 0)
}
