//! Tests nodes that share a snapshot. Any node may perform a whole write between any two steps of another node.

use std::cell::RefCell;

use base::Entropy;
use base::random::SeededRandom;
use block::Buf;

use crate::snapshot::StoreRequest;
use crate::snapshot::clustered::{CHUNK_BYTES, InvalidationCause, SavedChunkIndex, SnapshotLayout};

const CHUNK: usize = CHUNK_BYTES as usize;
const SIZE: usize = 5 * CHUNK + 512;

struct SimCluster {
    /// The volume and the snapshot's store.
    disks: [RefCell<Vec<u8>>; 2],
    nodes: Vec<RefCell<SavedChunkIndex>>,
    random: RefCell<SeededRandom>,
    layout: SnapshotLayout,
}

impl SimCluster {
    fn new(seed: u64, store_bytes: usize) -> SimCluster {
        let layout = SnapshotLayout {
            snapshot: seed,
            size_bytes: SIZE as u64,
            store_bytes: store_bytes as u64,
            areas: 3,
        };

        // The first chunk contains zeroes.
        let mut volume: Vec<u8> = (0..6).flat_map(|chunk| vec![chunk; CHUNK]).collect();
        volume.truncate(SIZE);
        SimCluster {
            disks: [volume, vec![0x77; store_bytes]].map(RefCell::new),
            nodes: (0..3).map(|_| RefCell::new(SavedChunkIndex::new(layout))).collect(),
            random: RefCell::new(SeededRandom::new(seed)),
            layout,
        }
    }

    fn random_below(&self, bound: usize) -> usize {
        self.random.borrow_mut().below(bound as u64) as usize
    }

    /// Performs the I/O in two halves. Other nodes may write before each half.
    fn io(&self, disk: usize, request: StoreRequest<'_>) -> Buf {
        let (StoreRequest::Read(at, _) | StoreRequest::Write(at, _)) = request;
        let mut buf = match request {
            StoreRequest::Read(_, len) => Buf::zeroed(len),
            StoreRequest::Write(_, bytes) => Buf::copy_of(bytes),
        };

        let half = buf.len() / 2;
        for (at, part) in (at as usize..).step_by(half).zip(buf.chunks_mut(half)) {
            if self.random_below(8) == 0 {
                self.write(self.random_below(3), self.random_below(6)).unwrap();
            }

            let on_disk = &mut self.disks[disk].borrow_mut()[at..at + half];
            if let StoreRequest::Read(..) = request {
                part.copy_from_slice(on_disk);
            } else {
                on_disk.copy_from_slice(part);
            }
        }

        buf
    }

    fn write(&self, node: usize, chunk: usize) -> Result<(), InvalidationCause> {
        let Ok(mut index) = self.nodes[node].try_borrow_mut() else { return Ok(()) };
        let chunks: Vec<u64> = (chunk as u64..6).take(1 + self.random_below(2)).collect();
        index.save_chunks(node as u32, &chunks, &mut |request| Ok(self.io(0, request)), &mut |request| {
            Ok(self.io(1, request))
        })?;
        self.disks[0].borrow_mut()[chunk * CHUNK..SIZE.min((chunk + chunks.len()) * CHUNK)].fill(0xf0);
        Ok(())
    }

    fn read(&self, index: &mut SavedChunkIndex, at: usize) -> Result<Buf, InvalidationCause> {
        let len = (SIZE - at).min(2 * CHUNK);
        index.read(at as u64, len, &mut |request| Ok(self.io(0, request)), &mut |request| {
            Ok(self.io(1, request))
        })
    }
}

#[test]
fn snapshot_stays_consistent_when_nodes_race_for_chunk() {
    for seed in 0..300 {
        let cluster = SimCluster::new(seed, 20 * CHUNK);
        let before = cluster.disks[0].borrow().clone();
        let mut reader = SavedChunkIndex::new(cluster.layout);
        cluster.write(cluster.random_below(3), cluster.random_below(6)).unwrap();

        for (at, expected) in (0..).step_by(2 * CHUNK).zip(before.chunks(2 * CHUNK)) {
            assert!(*cluster.read(&mut reader, at).unwrap() == *expected, "seed {seed}, byte {at}");
        }

        assert!(*cluster.disks[0].borrow() != before);
    }
}

#[test]
fn overflow_and_corruption_are_reported_and_old_snapshot_is_ignored() {
    let cluster = SimCluster::new(1, 4 * CHUNK);

    // Keep the other nodes from writing.
    let _busy: Vec<_> = cluster.nodes.iter().map(RefCell::borrow_mut).collect();
    let mut index = SavedChunkIndex::new(cluster.layout);
    let mut save_chunk = |chunk| {
        index.save_chunks(0, &[chunk], &mut |request| Ok(cluster.io(0, request)), &mut |request| {
            Ok(cluster.io(1, request))
        })
    };

    assert_eq!([save_chunk(1), save_chunk(1), save_chunk(2)], [Ok(()), Ok(()), Err(InvalidationCause::Full)]);
    cluster.disks[1].borrow_mut()[CHUNK] ^= 1;
    assert_eq!(
        cluster.read(&mut SavedChunkIndex::new(cluster.layout), 0).err(),
        Some(InvalidationCause::Corrupt(CHUNK_BYTES))
    );
    assert!(
        cluster.read(&mut SavedChunkIndex::new(SnapshotLayout { snapshot: 2, ..cluster.layout }), 0).is_ok()
    );
}
