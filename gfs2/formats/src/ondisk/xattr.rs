//! Extended attributes: records that fill a block after its header, without gaps.
//!
//! A value that fits follows its name. A larger value has its own blocks, each with a header.

use crate::ondisk::fault::FieldFault;
use crate::ondisk::geometry::Geometry;
use crate::ondisk::header::HEADER_BYTES;
use crate::ondisk::record::{FieldCodec, record};
use crate::ondisk::superblock::FORMAT_OLD;

/// The maximum size of a value in bytes.
pub const VALUE_BYTES_MAX: usize = 65536;
/// The maximum length of a name in bytes, without the prefix of its [`XattrNamespace`].
pub const NAME_BYTES_MAX: usize = 255;
/// `GFS2_EAFLAG_LAST`: the last record of a block.
const EAFLAG_LAST: u8 = 1;

record! {
    /// The header of a record. The name and the value follow it.
    Attribute, 16 {
        /// The distance to the next record in bytes.
        record_len: u32 = 0 "ea_rec_len";
        /// The length of the value in bytes.
        value_len: u32 = 4 "ea_data_len";
        /// The length of the name in bytes.
        name_len: u8 = 8 "ea_name_len";
        /// A [`XattrNamespace`], or 0 for an unused record.
        kind: u8 = 9 "ea_type";
        /// 1 in the last record of a block.
        flags: u8 = 10 "ea_flags";
        /// The number of blocks that hold the value, or 0 if the value follows the name.
        pointers: u8 = 11 "ea_num_ptrs";
    }
}

/// The namespace of an attribute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum XattrNamespace {
    /// `user.`
    User = 1,
    /// `system.`
    System = 2,
    /// `security.`
    Security = 3,
    /// `trusted.`, since format 1802.
    Trusted = 4,
}

impl XattrNamespace {
    /// All namespaces.
    pub const ALL: [XattrNamespace; 4] =
        [XattrNamespace::User, XattrNamespace::System, XattrNamespace::Security, XattrNamespace::Trusted];

    /// The prefix that users see in front of the name.
    pub fn prefix(self) -> &'static str {
        match self {
            XattrNamespace::User => "user.",
            XattrNamespace::System => "system.",
            XattrNamespace::Security => "security.",
            XattrNamespace::Trusted => "trusted.",
        }
    }

    /// Whether file systems of this format support the namespace.
    pub fn is_in(self, format: u32) -> bool {
        self != XattrNamespace::Trusted || format > FORMAT_OLD
    }
}

/// A parsed attribute record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct XattrEntry<'a> {
    /// The record's offset in the block.
    pub at: usize,
    /// The record's header.
    pub attribute: Attribute,
    /// The namespace, or `None` for an unused record.
    pub space: Option<XattrNamespace>,
    /// The name, without the namespace's prefix.
    pub name: &'a [u8],
    /// The value, or the pointers to its blocks.
    payload: &'a [u8],
}

impl<'a> XattrEntry<'a> {
    /// The value, if it is in the record.
    pub fn value(&self) -> Option<&'a [u8]> {
        (self.attribute.pointers == 0).then_some(self.payload)
    }

    /// The blocks that hold the value. Empty if the value is in the record.
    pub fn blocks(&self) -> impl Iterator<Item = u64> + 'a {
        let rest = if self.attribute.pointers == 0 { &[][..] } else { self.payload };
        rest.chunks_exact(8).map(|pointer| u64::read(pointer, 0))
    }

    fn used_bytes(&self) -> usize {
        let Attribute { name_len, pointers, value_len, .. } = self.attribute;
        match (self.space, pointers) {
            (None, _) => 0,
            (_, 0) => stuffed_record_bytes(name_len.into(), value_len as usize),
            _ => unstuffed_record_bytes(name_len.into(), pointers.into()),
        }
    }
}

fn stuffed_record_bytes(name_len: usize, value_len: usize) -> usize {
    (Attribute::BYTES + name_len + value_len).next_multiple_of(8)
}

fn unstuffed_record_bytes(name_len: usize, pointers: usize) -> usize {
    (Attribute::BYTES + name_len).next_multiple_of(8) + pointers * 8
}

/// Iterates over the records of a block, and stops at the first invalid one.
#[derive(Clone, Debug)]
pub struct XattrEntries<'a> {
    number: u64,
    block: &'a [u8],
    next: usize,
    format: u32,
}

/// The records of block `number`, in a file system of this format.
pub fn entries(number: u64, block: &[u8], format: u32) -> XattrEntries<'_> {
    XattrEntries { number, block, next: HEADER_BYTES, format }
}

impl<'a> Iterator for XattrEntries<'a> {
    type Item = Result<XattrEntry<'a>, FieldFault>;

    fn next(&mut self) -> Option<Self::Item> {
        let at = self.next;
        let rest = self.block.get(at..).filter(|rest| !rest.is_empty())?;
        let attribute = Attribute::read(rest);
        let length = attribute.record_len as usize;

        let fault = |field, found: u64, expected: String| {
            Some(Err(FieldFault {
                block: self.number,
                field,
                found,
                expected: format!("{expected} (record at byte {at})"),
            }))
        };

        self.next = self.block.len();
        if length < Attribute::BYTES || !length.is_multiple_of(8) || length > rest.len() {
            let expected = format!("must be a multiple of 8 from 16 to {}", rest.len());
            return fault("ea_rec_len", length as u64, expected);
        }

        let space = XattrNamespace::ALL.into_iter().find(|space| *space as u8 == attribute.kind);
        if attribute.kind != 0 && !space.is_some_and(|space| space.is_in(self.format)) {
            let max = if self.format > FORMAT_OLD { 4 } else { 3 };
            return fault("ea_type", attribute.kind.into(), format!("must be 0 to {max}"));
        }

        let is_last = attribute.flags & EAFLAG_LAST != 0;
        if is_last != (length == rest.len()) {
            return fault(
                "ea_flags",
                attribute.flags.into(),
                "must have the last-record flag (1) set in the last record of a block, and in no other"
                    .into(),
            );
        }

        let name_end = Attribute::BYTES + usize::from(attribute.name_len);
        let (from, to) = match attribute.pointers {
            0 => (name_end, name_end.saturating_add(attribute.value_len as usize)),
            pointers => (
                name_end.next_multiple_of(8),
                unstuffed_record_bytes(attribute.name_len.into(), pointers.into()),
            ),
        };

        let (name, payload) = match (space, rest[..length].get(from..to)) {
            (None, _) => (&[][..], &[][..]),
            (_, Some(payload)) => (&rest[Attribute::BYTES..name_end], payload),
            _ => {
                return fault("ea_data_len", attribute.value_len.into(), "must fit in its record".into());
            }
        };

        self.next = at + length;
        Some(Ok(XattrEntry { at, attribute, space, name, payload }))
    }
}

/// Turns everything after the block's header into one unused record.
pub fn clear(block: &mut [u8]) {
    let records = &mut block[HEADER_BYTES..];
    records.fill(0);
    let record_len = records.len() as u32;
    Attribute { record_len, flags: EAFLAG_LAST, ..Attribute::default() }.write(records);
}

/// How a record stores its value.
#[derive(Clone, Copy, Debug)]
pub enum XattrStorage<'a> {
    /// The value is in the record.
    Stuffed(&'a [u8]),
    /// The value has this many bytes, stored in these blocks.
    Blocks(u32, &'a [u64]),
}

/// The number of separate blocks that a value needs, given the lengths of name and value. 0 if the value fits in a record.
pub fn value_blocks(geometry: Geometry, name_len: usize, value_len: usize) -> usize {
    match stuffed_record_bytes(name_len, value_len) <= geometry.bytes_after_header() as usize {
        true => 0,
        false => value_len.div_ceil(geometry.bytes_after_header() as usize),
    }
}

/// Inserts an attribute into a block of valid records. Returns false if there is no space.
pub fn insert(
    block: &mut [u8],
    format: u32,
    space: XattrNamespace,
    name: &[u8],
    storage: XattrStorage<'_>,
) -> bool {
    let length = match storage {
        XattrStorage::Stuffed(value) => stuffed_record_bytes(name.len(), value.len()),
        XattrStorage::Blocks(_, blocks) => unstuffed_record_bytes(name.len(), blocks.len()),
    };

    let mut records = entries(0, block, format).flatten();
    let found = records.find(|entry| entry.attribute.record_len as usize >= entry.used_bytes() + length);
    let Some((at, old, keep)) = found.map(|entry| (entry.at, entry.attribute, entry.used_bytes())) else {
        return false;
    };

    if keep > 0 {
        Attribute { record_len: keep as u32, flags: old.flags & !EAFLAG_LAST, ..old }.write(&mut block[at..]);
    }

    let record = &mut block[at + keep..at + old.record_len as usize];
    record.fill(0);

    let mut new = Attribute {
        record_len: record.len() as u32,
        name_len: name.len() as u8,
        kind: space as u8,
        flags: old.flags & EAFLAG_LAST,
        ..Attribute::default()
    };

    let end = Attribute::BYTES + name.len();
    record[Attribute::BYTES..end].copy_from_slice(name);

    match storage {
        XattrStorage::Stuffed(value) => {
            new.value_len = value.len() as u32;
            record[end..end + value.len()].copy_from_slice(value);
        }
        XattrStorage::Blocks(bytes, blocks) => {
            new.value_len = bytes;
            new.pointers = blocks.len() as u8;

            let pointers = end.next_multiple_of(8);
            for (i, block) in blocks.iter().enumerate() {
                block.write(record, pointers + i * 8);
            }
        }
    }

    new.write(record);
    true
}

/// Removes the record at byte `at` from a block of valid records.
pub fn remove(block: &mut [u8], format: u32, at: usize) {
    let removed = Attribute::read(&block[at..]);
    let before = entries(0, block, format).flatten().take_while(|entry| entry.at < at).last();
    match before.map(|before| (before.at, before.attribute)) {
        Some((at, before)) => Attribute {
            record_len: before.record_len + removed.record_len,
            flags: before.flags | removed.flags & EAFLAG_LAST,
            ..before
        }
        .write(&mut block[at..]),
        None => {
            Attribute {
                record_len: removed.record_len,
                flags: removed.flags & EAFLAG_LAST,
                ..Attribute::default()
            }
            .write(&mut block[at..]);
        }
    }
}
