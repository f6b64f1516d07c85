//! What each volume and snapshot may contain.

use std::collections::{BTreeMap, BTreeSet};

use pool_catalog::api::Edit;

use super::machine::BLOCK_BYTES;
use crate::{Failure, fail};

pub(super) const CHUNK_BYTES: u64 = 64 << 10;
/// The offsets that hosts use. Some share a chunk, and the last is far enough away to be on another disk.
pub(super) const OFFSETS: [u64; 5] = [0, 8192, 3 * CHUNK_BYTES, 3 * CHUNK_BYTES + 8192, 9 * CHUNK_BYTES];

/// Identifies one write. Unwritten blocks have 0.
pub(super) type Stamp = u64;

pub(super) fn encode(stamp: Stamp) -> Vec<u8> {
    stamp.to_le_bytes().repeat(BLOCK_BYTES / size_of::<Stamp>())
}

#[derive(Clone, Debug, Default)]
struct Block {
    acknowledged: Stamp,
    /// What else a crash may leave.
    possible: Vec<Stamp>,
    /// Everything that it has ever held.
    history: BTreeSet<Stamp>,
}

/// A volume or snapshot.
#[derive(Clone, Debug, Default)]
pub(super) struct Object {
    blocks: [Block; OFFSETS.len()],
    pub is_reserved: bool,
}

impl Object {
    pub fn begin_write(&mut self, slot: usize, stamp: Stamp) {
        self.blocks[slot].possible.push(stamp);
        self.blocks[slot].history.insert(stamp);
    }

    pub fn acknowledge_write(&mut self, slot: usize, stamp: Stamp) {
        let block = &mut self.blocks[slot];

        block.possible.push(std::mem::replace(&mut block.acknowledged, stamp));
    }

    pub fn acknowledge_flush(&mut self) {
        for block in &mut self.blocks {
            block.possible.clear();
        }
    }

    fn copy(&self) -> Object {
        let mut copy = Object { is_reserved: false, ..self.clone() };
        copy.acknowledge_flush();
        copy
    }

    /// Checks a block after a restart, and expects it to stay as it is.
    pub fn observe(&mut self, name: &str, slot: usize, data: &[u8]) -> Result<(), Failure> {
        let block = &mut self.blocks[slot];
        let stamp = Stamp::from_le_bytes(*data.first_chunk().expect("a block is longer than a stamp"));
        let place = format!("{name} has write {stamp} at {}, not {}", OFFSETS[slot], block.acknowledged);

        if data != encode(stamp) || (stamp != 0 && !block.history.contains(&stamp) && !name.contains('@')) {
            fail!("foreign data: {place}");
        }
        if stamp != block.acknowledged && name.contains('@') {
            fail!("a snapshot has changed: {place}");
        }
        if stamp != block.acknowledged && !block.possible.contains(&stamp) {
            fail!("a flushed write is lost: {place}");
        }

        block.acknowledged = stamp;
        block.possible.clear();
        Ok(())
    }
}

/// The objects, by `VOLUME` or `VOLUME@SNAPSHOT`.
#[derive(Debug, Default)]
pub(super) struct Model(pub BTreeMap<String, Object>);

impl Model {
    /// Applies an edit that has changed the pool.
    pub fn apply(&mut self, edit: &Edit) {
        match edit {
            Edit::CreateVolume(new) => {
                let contents = new.source.as_ref().map(|source| self.0[source].copy()).unwrap_or_default();
                self.0.insert(new.name.clone(), contents);
            }
            Edit::UpdateVolume(name, update) => {
                self.0.entry(name.clone()).or_default().is_reserved = update.reserved == Some(true);
            }
            Edit::PurgeVolume { name, .. } => self.0.retain(|key, _| key.split('@').next() != Some(name)),
            Edit::CreateSnapshot(new) => {
                for volume in &new.volumes {
                    self.0.insert(format!("{volume}@{}", new.name), self.0[volume].copy());
                }
            }
            Edit::PurgeSnapshot(name) => _ = self.0.remove(&name.to_string()),
            Edit::Rollback(name) => {
                let is_reserved = self.0[&name.volume].is_reserved;
                self.0
                    .insert(name.volume.clone(), Object { is_reserved, ..self.0[&name.to_string()].copy() });
            }
            other => unreachable!("the simulation never sends {other}"),
        }
    }
}
