//! Directory entries: records that fill the rest of a dinode's block or of a leaf, without gaps.
//!
//! A record may be longer than its name needs, and new entries use that slack. Only the first record of a block may be unused.

use base::crc32::crc32;

use crate::ondisk::dinode::InodeType;
use crate::ondisk::fault::FieldFault;
use crate::ondisk::record::{FieldCodec, Inum, record};

/// The maximum length of a name in bytes.
pub const NAME_BYTES_MAX: usize = 255;

record! {
    /// The header of a record. The name follows it.
    Dirent, 40 {
        /// The inode that the entry refers to. If either number is 0, the record is unused.
        inum: Inum = 0 "de_inum";
        /// The [`hash`] of the name.
        hash: u32 = 16 "de_hash";
        /// The distance to the next record in bytes.
        record_len: u16 = 20 "de_rec_len";
        /// The length of the name in bytes.
        name_len: u16 = 22 "de_name_len";
        /// The inode's [`InodeType`].
        kind: u16 = 24 "de_type";
        /// A hint for how many blocks after the inode to read ahead.
        ahead: u16 = 26 "de_rahead";
    }
}

/// The hash by which a hashed directory is ordered.
pub fn hash(name: &[u8]) -> u32 {
    crc32(name)
}

/// The record size that a name of this length needs.
pub fn needed(name_len: usize) -> usize {
    (Dirent::BYTES + name_len).next_multiple_of(8)
}

/// A parsed directory record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParsedDirent<'a> {
    /// The record's offset in the block.
    pub at: usize,
    /// The record's header.
    pub dirent: Dirent,
    /// The file name.
    pub name: &'a [u8],
}

impl ParsedDirent<'_> {
    /// Whether the record refers to an inode.
    pub fn is_used(&self) -> bool {
        self.dirent.inum.addr != 0 && self.dirent.inum.formal != 0
    }

    /// The size of the record without its slack.
    fn used_bytes(&self) -> usize {
        if self.is_used() { needed(self.name.len()) } else { 0 }
    }
}

/// Iterates over the records of a block, and stops at the first invalid one.
#[derive(Clone, Debug)]
pub struct DirentIter<'a> {
    number: u64,
    block: &'a [u8],
    start: usize,
    next: usize,
}

/// Iterates over the records of block `number`. `start` is the offset of the first record: [`crate::ondisk::Dinode::BYTES`] or
/// [`crate::ondisk::Leaf::BYTES`].
pub fn entries(number: u64, block: &[u8], start: usize) -> DirentIter<'_> {
    DirentIter { number, block, start, next: start }
}

impl<'a> Iterator for DirentIter<'a> {
    type Item = Result<ParsedDirent<'a>, FieldFault>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let at = self.next;
        let rest = self.block.get(at..).filter(|rest| !rest.is_empty())?;
        let dirent = Dirent::read(rest);
        let length = usize::from(dirent.record_len);
        let name_len = usize::from(dirent.name_len);
        let name = rest.get(Dirent::BYTES..Dirent::BYTES + name_len);
        let entry = ParsedDirent { at, dirent, name: name.unwrap_or_default() };

        let error = if length < Dirent::BYTES || !length.is_multiple_of(8) || length > rest.len() {
            DirentError::Length
        } else if at > self.start && !entry.is_used() {
            DirentError::Unused
        } else if entry.is_used() && (name.is_none() || entry.used_bytes() > length || name_len == 0) {
            DirentError::Name
        } else {
            self.next = at + length;
            return Some(Ok(entry));
        };

        Some(Err(self.stop_with_fault(error)))
    }
}

/// What is wrong with a record.
#[derive(Clone, Copy)]
enum DirentError {
    Length,
    Unused,
    Name,
}

impl DirentIter<'_> {
    #[cold]
    fn stop_with_fault(&mut self, error: DirentError) -> FieldFault {
        let at = std::mem::replace(&mut self.next, self.block.len());
        let Dirent { record_len, name_len, inum, .. } = Dirent::read(&self.block[at..]);
        let (field, found, expected) = match error {
            DirentError::Length => (
                "de_rec_len",
                record_len.into(),
                format!("must be a multiple of 8 from 40 to {}", self.block.len() - at),
            ),
            DirentError::Unused => {
                ("de_inum.no_addr", inum.addr, "may be 0 only in the first record of a block".into())
            }
            DirentError::Name => (
                "de_name_len",
                name_len.into(),
                format!("must be 1 to {}", usize::from(record_len) - Dirent::BYTES),
            ),
        };

        FieldFault { block: self.number, field, found, expected: format!("{expected} (record at byte {at})") }
    }
}

/// Turns the block from `start` on into one unused record.
pub fn clear(block: &mut [u8], start: usize) {
    block[start..].fill(0);
    let length = (block.len() - start) as u16;
    Dirent { record_len: length, ..Dirent::default() }.write(&mut block[start..]);
}

/// Whether a block of valid records has space for a name of `name_len` bytes.
pub fn has_space(block: &[u8], start: usize, name_len: usize) -> bool {
    let needed = needed(name_len);
    entries(0, block, start)
        .flatten()
        .any(|entry| usize::from(entry.dirent.record_len) >= entry.used_bytes() + needed)
}

/// Inserts an entry into a block of valid records. Returns false if there is no space.
pub fn insert(block: &mut [u8], start: usize, inum: Inum, kind: InodeType, name: &[u8]) -> bool {
    let length = needed(name.len());
    let mut records = entries(0, block, start).flatten();
    let found = records.find(|entry| usize::from(entry.dirent.record_len) >= entry.used_bytes() + length);
    let Some(ParsedDirent { at, dirent, .. }) = found else { return false };
    let keep = found.map_or(0, |entry| entry.used_bytes());

    if keep > 0 {
        (keep as u16).write(block, at + 20);
    }

    let record = &mut block[at + keep..at + usize::from(dirent.record_len)];
    record.fill(0);

    let new = Dirent {
        inum,
        hash: hash(name),
        record_len: record.len() as u16,
        name_len: name.len() as u16,
        kind: kind as u16,
        ahead: 0,
    };

    new.write(record);
    record[Dirent::BYTES..Dirent::BYTES + name.len()].copy_from_slice(name);
    true
}

/// Removes the record at byte `at` from a block of valid records.
pub fn remove(block: &mut [u8], start: usize, at: usize) {
    let length: u16 = FieldCodec::read(block, at + 20);
    let before = entries(0, block, start).flatten().take_while(|entry| entry.at < at).last();
    match before {
        Some(before) => (before.dirent.record_len + length).write(block, before.at + 20),
        None => Inum::default().write(block, at),
    }
}

/// Points the record at byte `at` at another inode.
pub fn replace(block: &mut [u8], at: usize, inum: Inum, kind: InodeType) {
    inum.write(block, at);
    (kind as u16).write(block, at + 24);
}
