//! The catalog's journal. The disk has two copies, each with this layout:
//!
//! ```text
//!   | anchor | region 0 | region 1 |        region: checkpoint, transaction, transaction ...  (each padded to whole blocks)
//! ```
//!
//! The anchor fits in one sector, and has the length and checksum of the current region's contents. A commit writes beyond that length,
//! or a checkpoint to the other region, and then replaces the anchors. Corruption can therefore not be mistaken for a torn last write,
//! which would drop volumes from the catalog and get their data deleted.

use pool_catalog::{Catalog, Change, ErrorKind, PoolResult};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::disk::{BLOCK_BYTES, DiskIo, io_error};
use crate::encryption::{Area, Cipher};

/// The size of both copies together.
pub(crate) const JOURNAL_BYTES: u64 = 16 << 20;
const COPY_BYTES: u64 = JOURNAL_BYTES / 2;
const REGION_BYTES: u64 = COPY_BYTES / 2 - BLOCK_BYTES;
/// What remains of a region when the catalog counts as full. That is enough to mark every volume as written.
const HEADROOM_BYTES: u64 = 256 << 10;
/// The number of transactions between checkpoints, which limits what a failover has to read. The simulation needs frequent checkpoints.
const CHECKPOINT_INTERVAL: u64 = if cfg!(test) { 5 } else { 256 };
const MAGIC: [u8; 8] = *b"PLINTHCJ";
/// A journal gets a later version with its first record of that version.
const VERSION: u32 = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Anchor {
    /// The CRC-32C of the rest of the anchor.
    checksum: U32,
    magic: [u8; 8],
    version: U32,
    sequence: U64,
    region: U32,
    log_bytes: U32,
    log_checksum: U32,
}

impl Anchor {
    fn sealed(self) -> Anchor {
        Anchor { checksum: crc32c::crc32c(&self.as_bytes()[4..]).into(), ..self }
    }

    fn region_offset(&self) -> u64 {
        BLOCK_BYTES + u64::from(self.region.get() & 1) * REGION_BYTES
    }
}

fn padded(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES as usize), 0);
    bytes
}

/// Where the journal is on the disks, and how it is encrypted.
struct JournalArea {
    start: u64,
    cipher: Cipher,
}

impl JournalArea {
    /// The offsets of the copies.
    fn copies(&self) -> [u64; 2] {
        [self.start, self.start + COPY_BYTES]
    }

    fn read(&self, io: &dyn DiskIo, offset: u64, len: u64) -> PoolResult<block::Buf> {
        let stored = io.read(offset, len as usize).map_err(io_error)?;

        Ok(self.cipher.decrypt(Area::Journal, offset - self.start, stored))
    }

    fn write(&self, io: &dyn DiskIo, offset: u64, bytes: &[u8]) -> PoolResult {
        io.write(offset, &self.cipher.encrypt(Area::Journal, offset - self.start, bytes)).map_err(io_error)
    }
}

pub(crate) struct Journal {
    area: JournalArea,
    anchor: Anchor,
    /// The catalog's size without the audit log, if that has been measured since the last commit.
    catalog_bytes: Option<u64>,
}

/// A journal as it was found.
pub(crate) struct StoredJournal {
    journal: Journal,
    pub catalog: Catalog,
    log: Vec<u8>,
    /// The offsets of the copies that need a repair.
    pub corrupt_copies: Vec<u64>,
}

impl Journal {
    /// Writes the journal of a new pool at `start`.
    pub fn format(io: &dyn DiskIo, start: u64, cipher: Cipher, changes: &[Change]) -> PoolResult {
        let anchor = Anchor { magic: MAGIC, version: 1.into(), ..zerocopy::FromZeros::new_zeroed() };
        let mut journal = Journal { area: JournalArea { start, cipher }, anchor, catalog_bytes: None };

        journal.commit(io, changes, &Catalog::default())
    }

    /// Reads the latest intact copy, and makes both copies durable and identical.
    pub fn open(io: &dyn DiskIo, start: u64, cipher: Cipher) -> PoolResult<(Journal, Catalog)> {
        let StoredJournal { mut journal, catalog, log, corrupt_copies } = Journal::read(io, start, cipher)?;

        for copy in corrupt_copies {
            tracing::warn!(offset = copy, "repairing a corrupt copy of the pool's catalog");
            journal.area.write(io, copy + journal.anchor.region_offset(), &log)?;
        }
        journal.write_anchors(io, journal.anchor)?;

        Ok((journal, catalog))
    }

    /// Reads the latest intact copy.
    pub fn read(io: &dyn DiskIo, start: u64, cipher: Cipher) -> PoolResult<StoredJournal> {
        let area = JournalArea { start, cipher };
        let copies = area.copies();
        let anchors = copies.map(|copy| read_anchor(io, &area, copy));
        if let Some(newer) = anchors.iter().flatten().find(|anchor| anchor.version > VERSION) {
            let version = newer.version;
            return Err(ErrorKind::Storage.error(format!(
                "the catalog has version {version}, but this release reads {VERSION}; upgrade Plinth"
            )));
        }

        // Both logs are durable before either anchor is written, so the latest anchor describes both.
        let has_anchor = anchors.each_ref().map(Result::is_ok);
        let anchor = match anchors {
            [Ok(a), Ok(b)] => std::cmp::max_by_key(a, b, |anchor| anchor.sequence.get()),
            [a, b] => a.or(b)?,
        };
        let logs = copies.map(|copy| read_log(io, &area, copy, &anchor));
        let log = logs[0].as_ref().or(logs[1].as_ref()).map_err(Clone::clone)?;

        let mut catalog = Catalog::default();
        let mut rest = &log[..];
        while !rest.is_empty() {
            let (changes, next) = Change::decode_all(rest).ok_or_else(|| corrupt("a record is invalid"))?;
            for change in changes {
                drop(catalog.apply(change));
            }

            let padding = next.len() % BLOCK_BYTES as usize;
            rest = &next[padding..];
        }

        let corrupt_copies = (0..2)
            .filter(|copy| !has_anchor[*copy] || logs[*copy].is_err())
            .map(|copy| copies[copy])
            .collect();

        Ok(StoredJournal {
            journal: Journal { area, anchor, catalog_bytes: None },
            catalog,
            log: log.to_vec(),
            corrupt_copies,
        })
    }

    /// The blocks that hold the anchors and the current log.
    pub fn used_ranges(&self) -> impl Iterator<Item = std::ops::Range<u64>> {
        self.area.copies().into_iter().flat_map(|copy| {
            let log = copy + self.anchor.region_offset();
            [copy..copy + BLOCK_BYTES, log..log + u64::from(self.anchor.log_bytes.get())]
        })
    }

    /// The number of the last transaction.
    pub fn sequence(&self) -> u64 {
        self.anchor.sequence.get()
    }

    /// Fails if `changes` would make the catalog grow into its headroom. The catalog is unchanged afterwards.
    pub fn check_headroom(&mut self, changes: &[Change], catalog: &mut Catalog) -> PoolResult {
        let fits = |bytes: u64| bytes <= REGION_BYTES - HEADROOM_BYTES;
        let added = encoded_bytes(changes)?;
        if changes.is_empty() || fits(u64::from(self.anchor.log_bytes.get()) + added) {
            return Ok(());
        }

        let undo = Vec::from_iter(changes.iter().map(|change| catalog.apply(change.clone())));
        for change in undo.iter().rev() {
            drop(catalog.apply(change.clone()));
        }
        let growth = added.saturating_sub(encoded_bytes(&undo)?);

        let current = match self.catalog_bytes {
            Some(bytes) => bytes,
            None => {
                let records = catalog.checkpoint();
                *self.catalog_bytes.insert(encoded_bytes(&records[..records.len() - catalog.audit.len()])?)
            }
        };

        if growth == 0 || fits(current + growth) { Ok(()) } else { Err(catalog_full()) }
    }

    /// Commits `changes`, which `catalog` already includes. After an error other than `Limit`, the outcome is unknown.
    pub fn commit(&mut self, io: &dyn DiskIo, changes: &[Change], catalog: &Catalog) -> PoolResult {
        let mut record = padded(Change::encode_all(changes)?);
        let mut next = Anchor { sequence: self.sequence().saturating_add(1).into(), ..self.anchor };
        next.version = changes.iter().map(Change::journal_version).fold(next.version.get(), u32::max).into();

        let fits = u64::from(next.log_bytes.get()) + record.len() as u64 <= REGION_BYTES;
        let is_checkpoint_due = next.sequence.get().is_multiple_of(CHECKPOINT_INTERVAL);
        if !fits || is_checkpoint_due {
            record = checkpoint(catalog)?;
            next = Anchor { region: next.region ^ 1, log_bytes: U32::ZERO, log_checksum: U32::ZERO, ..next };
        }

        // Both logs must be durable before either anchor refers to the record.
        for copy in self.area.copies() {
            self.area.write(io, copy + next.region_offset() + u64::from(next.log_bytes.get()), &record)?;
        }
        io.flush().map_err(io_error)?;

        next.log_bytes += record.len() as u32;
        next.log_checksum = crc32c::crc32c_append(next.log_checksum.get(), &record).into();
        self.write_anchors(io, next.sealed())
    }

    fn write_anchors(&mut self, io: &dyn DiskIo, anchor: Anchor) -> PoolResult {
        let block = padded(anchor.as_bytes().to_vec());
        for copy in self.area.copies() {
            self.area.write(io, copy, &block)?;
        }
        io.flush().map_err(io_error)?;

        self.anchor = anchor;
        self.catalog_bytes = None;
        Ok(())
    }
}

fn corrupt(reason: &str) -> pool_catalog::PoolError {
    ErrorKind::Storage.error(format!("both copies of the pool's catalog are corrupt: {reason}"))
}

fn read_anchor(io: &dyn DiskIo, area: &JournalArea, copy: u64) -> PoolResult<Anchor> {
    let block = area.read(io, copy, BLOCK_BYTES)?;
    match Anchor::read_from_prefix(&block) {
        Ok((anchor, _)) if anchor.magic == MAGIC && anchor == anchor.sealed() => Ok(anchor),
        _ => Err(corrupt("the anchor is invalid")),
    }
}

fn read_log(io: &dyn DiskIo, area: &JournalArea, copy: u64, anchor: &Anchor) -> PoolResult<block::Buf> {
    let len = u64::from(anchor.log_bytes.get());
    if !(1..=REGION_BYTES).contains(&len) || !len.is_multiple_of(BLOCK_BYTES) {
        return Err(corrupt("the length is invalid"));
    }

    let log = area.read(io, copy + anchor.region_offset(), len)?;
    if anchor.log_checksum == crc32c::crc32c(&log) {
        Ok(log)
    } else {
        Err(corrupt("the checksum does not match"))
    }
}

/// Encodes the whole catalog. The audit log is omitted if necessary, so that a deletion always fits.
fn checkpoint(catalog: &Catalog) -> PoolResult<Vec<u8>> {
    let changes = catalog.checkpoint();
    for len in [changes.len(), changes.len() - catalog.audit.len()] {
        let record = padded(Change::encode_all(&changes[..len])?);
        if record.len() as u64 > REGION_BYTES {
            continue;
        }

        if len < changes.len() {
            tracing::warn!("the pool's catalog is too large to store its audit log");
        }
        return Ok(record);
    }

    Err(catalog_full())
}

fn encoded_bytes(changes: &[Change]) -> PoolResult<u64> {
    Ok(Change::encode_all(changes)?.len() as u64)
}

fn catalog_full() -> pool_catalog::PoolError {
    ErrorKind::Limit.error(
        "the pool's catalog of 4 MiB is full; delete snapshots or mappings, and see `plinth host stale-luns`",
    )
}
