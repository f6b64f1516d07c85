//! The parameter list of EXTENDED COPY(LID1) (SPC-4 5.16.7 and 6.4).

use std::sync::Arc;

use block::Bufs;

use crate::scsi::LogicalUnit;
use crate::scsi::cdb::{be16, be24, be32, be64, flag, u8_at};
use crate::scsi::inventory::LunInventory;
use crate::scsi::sense::{Asc, Sense};

/// Segment descriptor: block device to block device (SPC-4 6.4.6.4).
/// Maximum number of CSCD descriptors per command.
pub(crate) const CSCDS_MAX: usize = 16;

/// Maximum number of segment descriptors per command.
pub(crate) const SEGMENTS_MAX: usize = 64;

/// Maximum total size of one command's CSCD and segment descriptors.
pub(crate) const DESCRIPTOR_BYTES_MAX: usize = 4096;

pub(crate) const BLOCK_TO_BLOCK: u8 = 0x02;
/// Segment descriptor: block device to block device with offset (SPC-4 6.4.6.8).
pub(crate) const BLOCK_TO_BLOCK_OFFSET: u8 = 0x0a;
/// CSCD descriptor: identification descriptor (SPC-4 6.4.5.3).
pub(crate) const IDENTIFICATION: u8 = 0xe4;
/// CSCD ID of the logical unit that contains the copy manager.
pub(crate) const THIS_UNIT: u16 = 0xffff;

const HEADER_BYTES: usize = 16;
const CSCD_BYTES: usize = 32;

const TOO_MANY_CSCDS: Asc = Asc(0x2606);
const UNSUPPORTED_CSCD: Asc = Asc(0x2607);
const TOO_MANY_SEGMENTS: Asc = Asc(0x2608);
const UNSUPPORTED_SEGMENT: Asc = Asc(0x2609);
const INLINE_DATA_LENGTH_EXCEEDED: Asc = Asc(0x260b);

/// A copy source or destination.
#[derive(Debug)]
pub(crate) struct Cscd {
    designator_type: u8,
    designator: Vec<u8>,
    /// PERIPHERAL DEVICE TYPE.
    pub(crate) device_type: u8,
    /// DISK BLOCK LENGTH.
    pub(crate) block_bytes: u32,
    /// The LUN with this designator. `None` if there is no such LUN that the nexus may use.
    pub(crate) unit: Option<Arc<LogicalUnit>>,
}

/// How much a segment copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentLength {
    /// A number of blocks, in the destination's block size if DC is set, and otherwise in the source's.
    Blocks {
        /// The number of blocks.
        count: u16,
        /// DC.
        of_destination: bool,
    },
    /// A number of bytes, starting at an offset within a block on each side.
    Bytes {
        /// The number of bytes.
        count: u32,
        /// The offset in the source's first block.
        source_offset: u16,
        /// The offset in the destination's first block.
        destination_offset: u16,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentDescriptor {
    pub(crate) source: u16,
    pub(crate) destination: u16,
    pub(crate) source_lba: u64,
    pub(crate) destination_lba: u64,
    pub(crate) amount: SegmentLength,
}

#[derive(Debug)]
pub(crate) struct CopyParameterList {
    /// LIST IDENTIFIER, if the results can be queried.
    pub(crate) id: Option<u8>,
    /// Whether held data is discarded (LIST ID USAGE 10b or 11b).
    pub(crate) discards: bool,
    pub(crate) cscds: Vec<Cscd>,
    pub(crate) segments: Vec<SegmentDescriptor>,
}

/// Copies the parameter list into one contiguous buffer.
pub(crate) fn gather(bufs: &Bufs, len: usize) -> Result<Vec<u8>, Sense> {
    if len > HEADER_BYTES + DESCRIPTOR_BYTES_MAX {
        return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH));
    }

    let mut out = Vec::with_capacity(len);
    for b in bufs {
        out.extend_from_slice(&b[..b.len().min(len - out.len())]);
    }

    if out.len() < len { Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH)) } else { Ok(out) }
}

/// Sense data that points at a byte of the list.
fn parameter_error(asc: Asc, byte: usize) -> Sense {
    Sense { asc, ..Sense::parameter(byte) }
}

impl CopyParameterList {
    /// The LUNs that the list names.
    pub(crate) fn units(&self) -> impl Iterator<Item = &Arc<LogicalUnit>> {
        self.cscds.iter().filter_map(|cscd| cscd.unit.as_ref())
    }

    /// Parses a list. Each segment is checked against its LUNs only when it is executed.
    pub(crate) fn parse(bytes: &[u8]) -> Result<CopyParameterList, Sense> {
        let length_error = Sense::illegal(Asc::PARAMETER_LIST_LENGTH);
        if bytes.len() < HEADER_BYTES {
            return Err(length_error);
        }

        let cscd_len = usize::from(be16(bytes, 2));
        let segment_len = be32(bytes, 8) as usize;
        let descriptors = cscd_len.saturating_add(segment_len);
        if descriptors > DESCRIPTOR_BYTES_MAX || HEADER_BYTES + descriptors > bytes.len() {
            return Err(length_error);
        }

        // No supported descriptor type has inline data.
        if be32(bytes, 12) != 0 {
            return Err(parameter_error(INLINE_DATA_LENGTH_EXCEEDED, 12));
        }

        let (id, discards) = match (u8_at(bytes, 1) >> 3 & 3, u8_at(bytes, 0)) {
            (0, id) => (Some(id), false),
            (2, id) => (Some(id), true),
            (3, 0) => (None, true),
            (3, _) => return Err(Sense::parameter(0)),
            _ => return Err(Sense::parameter_bit(1, 4)),
        };

        let split = HEADER_BYTES + cscd_len;
        let cscds = parse_cscds(&bytes[HEADER_BYTES..split])?;
        let segments = parse_segments(&bytes[split..split + segment_len], split)?;
        Ok(CopyParameterList { id, discards, cscds, segments })
    }

    /// Resolves the CSCD descriptors to LUNs.
    pub(crate) fn resolve(&mut self, inventory: &dyn LunInventory) {
        for c in &mut self.cscds {
            c.unit = inventory
                .unit_by_designator(&|u| is_disk(u) && u.has_designator(c.designator_type, &c.designator));
        }
    }
}

fn parse_cscds(bytes: &[u8]) -> Result<Vec<Cscd>, Sense> {
    if bytes.len() > CSCDS_MAX * CSCD_BYTES {
        return Err(parameter_error(TOO_MANY_CSCDS, 2));
    }

    let mut out = Vec::with_capacity(bytes.len() / CSCD_BYTES);
    for (i, d) in bytes.chunks(CSCD_BYTES).enumerate() {
        let offset = HEADER_BYTES + i * CSCD_BYTES;
        if u8_at(d, 0) != IDENTIFICATION {
            return Err(parameter_error(UNSUPPORTED_CSCD, offset));
        }
        if d.len() < CSCD_BYTES {
            return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH));
        }

        let len = usize::from(d[7]);

        // Only a logical unit's designators are accepted. LU ID TYPE and NUL in byte 1 are obsolete and ignored.
        if len > 20 || d[5] & 0x30 != 0 {
            return Err(Sense::parameter(offset + if len > 20 { 7 } else { 5 }));
        }

        out.push(Cscd {
            designator_type: d[5] & 0x0f,
            designator: d[8..8 + len].to_vec(),
            device_type: d[1] & 0x1f,
            block_bytes: be24(d, 29),
            unit: None,
        });
    }

    Ok(out)
}

fn parse_segments(bytes: &[u8], base: usize) -> Result<Vec<SegmentDescriptor>, Sense> {
    let mut out = Vec::new();
    let mut offset = 0;
    while offset < bytes.len() {
        if out.len() == SEGMENTS_MAX {
            return Err(parameter_error(TOO_MANY_SEGMENTS, 8));
        }

        let d = &bytes[offset..];
        let expected = match d[0] {
            BLOCK_TO_BLOCK => 0x18,
            BLOCK_TO_BLOCK_OFFSET => 0x1c,
            _ => return Err(parameter_error(UNSUPPORTED_SEGMENT, base + offset)),
        };
        if d.len() < 4 + expected {
            return Err(Sense::illegal(Asc::PARAMETER_LIST_LENGTH));
        }
        if usize::from(be16(d, 2)) != expected {
            return Err(Sense::parameter(base + offset + 2));
        }

        let amount = match d[0] {
            BLOCK_TO_BLOCK => SegmentLength::Blocks { count: be16(d, 10), of_destination: flag(d, 1, 1) },
            _ => SegmentLength::Bytes {
                count: be32(d, 8),
                source_offset: be16(d, 28),
                destination_offset: be16(d, 30),
            },
        };

        out.push(SegmentDescriptor {
            source: be16(d, 4),
            destination: be16(d, 6),
            source_lba: be64(d, 12),
            destination_lba: be64(d, 20),
            amount,
        });

        offset += 4 + expected;
    }

    Ok(out)
}

/// Whether a disk descriptor may name this LUN.
pub(crate) fn is_disk(unit: &LogicalUnit) -> bool {
    unit.kind == crate::scsi::LuKind::Disk
}
