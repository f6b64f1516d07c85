//! The operations in flight: a typed key for each kind, and the tables in which the parts keep them.

use std::marker::PhantomData;

use base::invariant::{Checked, require};
use replicator_formats::wire::BlockId;
use slab::Slab;

/// The ID of a read whose reply shows that the peer has flushed the earlier epochs.
pub const EPOCH_PROBE_ID: BlockId = BlockId::from_u64(0);
/// The ID of a read whose reply shows that the peer has processed the STATE packet before it.
pub const DISK_LOSS_PROBE_ID: BlockId = BlockId::from_u64(1);
/// The ID of the empty write with which a flush opens an epoch.
pub const EMPTY_WRITE_ID: BlockId = BlockId::from_u64(1 << 30);

/// A table's slot in the lower half, and a serial number in the upper half. The key of a finished operation therefore never finds
/// a later one. The serial number is never 0, so no key equals one of the IDs above.
pub trait Key: Copy + From<u64> + Into<u64> {
    /// The ID that identifies the operation to the peer.
    fn block_id(self) -> BlockId {
        BlockId::from_u64(self.into())
    }

    /// The peer may have sent any ID, so look the result up with [`Table::find`].
    fn from_block_id(id: BlockId) -> Self {
        id.to_u64().into()
    }
}

macro_rules! keys {
    ($($key:ident $(=> $variant:ident)?,)*) => {$(
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $key(u64);

        impl Key for $key {}

        impl From<u64> for $key {
            fn from(number: u64) -> $key {
                $key(number)
            }
        }

        impl From<$key> for u64 {
            fn from(key: $key) -> u64 {
                key.0
            }
        }

        $(impl From<$key> for OperationId {
            fn from(key: $key) -> OperationId {
                OperationId::$variant(key)
            }
        })?
    )*};
}

keys! {
    WriteKey => Write,
    SplitKey,
    ReadKey => Read,
    FlushKey => Flush,
    PeerWriteKey => PeerWrite,
    PeerReadKey => PeerRead,
    EpochFlushKey,
    RepairKey => Repair,
    FetchKey => Fetch,
    SourceKey => Source,
    VerifyKey => Verify,
}

/// The owner of a disk request or a range lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OperationId {
    Write(WriteKey),
    Read(ReadKey),
    Flush(FlushKey),
    PeerWrite(PeerWriteKey),
    PeerRead(PeerReadKey),
    Repair(RepairKey),
    Fetch(FetchKey),
    Source(SourceKey),
    Verify(VerifyKey),
    InternalFlush(InternalFlush),
}

/// A flush that no application has requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InternalFlush {
    /// For one of the peer's epochs.
    Epoch(EpochFlushKey),
    /// Of the local writes that supersede the peer's writes of this connection.
    Superseding { connection: u32 },
    /// Frees the activity log extents of this many completed writes.
    Log { covers: u64 },
    /// Of the blocks that this resync has written.
    Resync { resync: u32 },
    /// Before a resync from this node.
    Source { number: u32 },
    /// Before a detach.
    Final,
}

impl OperationId {
    /// Sorts before every other ID.
    pub const MIN: OperationId = OperationId::Write(WriteKey(0));
}

/// Operations of one kind.
#[derive(Debug)]
pub struct Table<K, T> {
    slots: Slab<(u32, T)>,
    last_serial: u32,
    key: PhantomData<K>,
}

impl<K, T> Default for Table<K, T> {
    fn default() -> Self {
        Table { slots: Slab::new(), last_serial: 0, key: PhantomData }
    }
}

fn join<K: Key>(serial: u32, slot: usize) -> K {
    (u64::from(serial) << 32 | slot as u64).into()
}

fn split(key: impl Key) -> (u32, usize) {
    let number: u64 = key.into();

    ((number >> 32) as u32, number as u32 as usize)
}

const MUST_EXIST: &str = "an operation exists while something refers to it";

impl<K: Key, T> Table<K, T> {
    pub fn insert(&mut self, operation: T) -> K {
        self.last_serial = self.last_serial.wrapping_add(1).max(1);

        join(self.last_serial, self.slots.insert((self.last_serial, operation)))
    }

    /// Looks up an operation that may have finished, or whose key came from the peer.
    pub fn find(&self, key: K) -> Option<&T> {
        let (serial, slot) = split(key);

        self.slots.get(slot).filter(|entry| entry.0 == serial).map(|entry| &entry.1)
    }

    pub fn find_mut(&mut self, key: K) -> Option<&mut T> {
        let (serial, slot) = split(key);

        self.slots.get_mut(slot).filter(|entry| entry.0 == serial).map(|entry| &mut entry.1)
    }

    /// Looks up an operation that must exist.
    #[track_caller]
    pub fn get(&self, key: K) -> Checked<&T> {
        require(self.find(key), MUST_EXIST)
    }

    #[track_caller]
    pub fn get_mut(&mut self, key: K) -> Checked<&mut T> {
        require(self.find_mut(key), MUST_EXIST)
    }

    #[track_caller]
    pub fn remove(&mut self, key: K) -> Checked<T> {
        self.get(key)?;

        Ok(self.slots.remove(split(key).1).1)
    }

    pub fn contains(&self, key: K) -> bool {
        self.find(key).is_some()
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        self.slots.iter().map(|(slot, (serial, operation))| (join(*serial, slot), operation))
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().map(|(_, (_, operation))| operation)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.slots.iter_mut().map(|(_, (_, operation))| operation)
    }

    /// The keys of the operations that `selects` accepts, for a loop that changes the table.
    pub fn keys_where(&self, selects: impl Fn(&T) -> bool) -> Vec<K> {
        self.iter().filter(|(_, operation)| selects(operation)).map(|(key, _)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_of_a_finished_operation_does_not_find_its_successor() {
        let mut table = Table::<WriteKey, &str>::default();
        let first = table.insert("first");
        assert_eq!(table.remove(first), Ok("first"));

        let second = table.insert("second");

        assert_eq!(split(first).1, split(second).1);
        assert!(table.get(first).is_err() && table.remove(first).is_err());
        assert_eq!(table.get(second), Ok(&"second"));
    }

    #[test]
    fn keys_skip_the_reserved_ids_when_the_serial_number_wraps() {
        let mut table = Table::<ReadKey, ()> { last_serial: u32::MAX, ..Table::default() };

        assert_ne!(table.insert(()).block_id(), EPOCH_PROBE_ID);
    }
}
