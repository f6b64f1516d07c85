//! Encodes transactions in the journal's format.

use std::sync::Arc;

use crate::ondisk::log::{Descriptor, JDATA, METADATA, REVOKES};
use crate::ondisk::{Geometry, HEADER_BYTES, MAGIC, MetaType};

/// Blocks that change atomically.
#[derive(Clone, Debug, Default)]
pub struct Transaction {
    /// Metadata blocks, each with its target address.
    pub metadata: Vec<(u64, Arc<[u8]>)>,
    /// Journaled data blocks, each with its target address.
    pub data_blocks: Vec<(u64, Arc<[u8]>)>,
    /// Blocks whose older copies must not be replayed.
    pub revokes: Vec<u64>,
}

/// The number of journal blocks that a transaction of this size needs, including its header.
pub fn needed(geometry: Geometry, metadata: usize, data_blocks: usize, revokes: usize) -> usize {
    let with_descriptors =
        |count: usize, kind| count + count.div_ceil(Descriptor::entries_max(kind, geometry));
    let more = revokes.saturating_sub(Descriptor::entries_max(REVOKES, geometry));
    with_descriptors(metadata, METADATA)
        + with_descriptors(data_blocks, JDATA)
        + usize::from(revokes > 0)
        + more.div_ceil(Descriptor::revokes_per_continuation(geometry))
        + 1
}

impl Transaction {
    /// The journal blocks that precede the transaction's header, in order.
    pub fn encode(&self, geometry: Geometry) -> Vec<Arc<[u8]>> {
        let mut out = Vec::new();
        for (kind, copies) in [(JDATA, &self.data_blocks), (METADATA, &self.metadata)] {
            for copies in copies.chunks(Descriptor::entries_max(kind, geometry)) {
                encode_logged_blocks(geometry, kind, copies, &mut out);
            }
        }

        if !self.revokes.is_empty() {
            self.encode_revokes(geometry, &mut out);
        }
        out
    }

    fn encode_revokes(&self, geometry: Geometry, out: &mut Vec<Arc<[u8]>>) {
        let first = Descriptor::entries_max(REVOKES, geometry).min(self.revokes.len());
        let (in_descriptor, more) = self.revokes.split_at(first);
        let more = more.chunks(Descriptor::revokes_per_continuation(geometry));
        let length = 1 + more.len() as u32;
        let mut block = vec![0; geometry.block_bytes];

        MetaType::LogDescriptor.write_header(&mut block);
        Descriptor { kind: REVOKES, length, count: self.revokes.len() as u32 }.write(&mut block);
        write_entries(&mut block[Descriptor::BYTES..], in_descriptor);
        out.push(block.into());

        for revokes in more {
            let mut block = vec![0; geometry.block_bytes];
            MetaType::LogBlock.write_header(&mut block);
            write_entries(&mut block[HEADER_BYTES..], revokes);
            out.push(block.into());
        }
    }
}

fn write_entries(area: &mut [u8], numbers: &[u64]) {
    for (slot, number) in area.chunks_exact_mut(8).zip(numbers) {
        slot.copy_from_slice(&number.to_be_bytes());
    }
}

fn encode_logged_blocks(
    geometry: Geometry,
    kind: u32,
    copies: &[(u64, Arc<[u8]>)],
    out: &mut Vec<Arc<[u8]>>,
) {
    let mut block = vec![0; geometry.block_bytes];
    MetaType::LogDescriptor.write_header(&mut block);

    let count = copies.len() as u32;
    Descriptor { kind, length: count + 1, count }.write(&mut block);

    let descriptor_index = out.len();
    let mut entries = Vec::new();

    for (target, bytes) in copies {
        entries.push(*target);
        let is_escaped = kind == JDATA && bytes.starts_with(&MAGIC.to_be_bytes());

        if kind == JDATA {
            entries.push(is_escaped.into());
        }

        // Escape data that starts with the magic number, which could be mistaken for a log header.
        out.push(if is_escaped { [&[0; 4], &bytes[4..]].concat().into() } else { Arc::clone(bytes) });
    }

    write_entries(&mut block[Descriptor::BYTES..], &entries);
    out.insert(descriptor_index, block.into());
}
