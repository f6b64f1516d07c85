//! Simulates a pool on one disk with checksums. The disk is corrupted while a power failure keeps the server off.
//!
//! - A read returns what was flushed or a later write, or it fails. The catalog never goes back either.
//! - A crash alone makes no read fail, and neither does one corrupt copy of something that the pool stores twice.
//!
//! Only flushed blocks are corrupted, because nothing tells corruption from an interrupted write. On a busy disk, a flush leaves blocks
//! in doubt, so only one block of the write log is corrupted then.

use std::rc::Rc;
use std::sync::Arc;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::Buf;
use checksums::{Access, ChecksumDevice, Devices};
use pool_catalog::api::{AccessEdit, Edit, NewSnapshot, NewVolume};
use pool_catalog::{Host, PoolResult};
use pool_store::layout::{self, DISK_BYTES_MIN, NewPool};
use pool_store::{DiskIo, DiskSet, MemberDisk, OpenPool, Service};
use world::{RandomExt, Trace};

use super::machine::{BLOCK_BYTES, DiskId, Machine};
use super::model::{CHUNK_BYTES, OFFSETS, Object, Stamp, encode};
use super::{HOST, Mutation};
use crate::run::RunSummary;
use crate::{Failure, fail};

/// The scenario's name.
pub const NAME: &str = "pool-corruption";
/// The scenario's description.
pub const DESCRIPTION: &str =
    "a pool with checksums: corrupt data, log records and metadata after a power failure";

/// Only the second one is written between the last flush and a crash.
const VOLUMES: [&str; 2] = ["idle", "busy"];
const LOG_MAGIC: &[u8] = b"PLINTH WRITE LOG";
/// LVM2's metadata ends here.
const POOL_START: u64 = 4 << 20;

/// The blocks to corrupt, each with its offset and its flushed contents.
#[derive(Default)]
struct Corruption {
    blocks: Vec<(u64, Buf)>,
    /// No intact copy may remain.
    excuses_errors: bool,
    is_in_log: bool,
}

fn is_log_header(block: &[u8]) -> bool {
    block[4..].starts_with(LOG_MAGIC)
}

fn unexpected(error: impl std::fmt::Display) -> Failure {
    Failure(format!("unexpected error: {error}"))
}

/// A simulation of corruption and crashes.
pub struct CorruptionSim {
    random: SeededRandom,
    trace: Trace,
    mutation: Option<Mutation>,
    machine: Machine,
    disk: DiskId,
    store: DiskId,
    volumes: [Object; VOLUMES.len()],
    snapshots: usize,
    last_stamp: Stamp,
    summary: RunSummary,
}

impl CorruptionSim {
    /// Creates the simulation for a seed.
    pub fn new(seed: u64, mutation: Option<Mutation>, verbose: bool) -> CorruptionSim {
        let mut machine = Machine::new(seed);

        CorruptionSim {
            random: SeededRandom::new(seed),
            trace: Trace::new(verbose.into()),
            mutation,
            disk: machine.new_disk(DISK_BYTES_MIN),
            store: machine.new_disk(checksums::store_bytes(DISK_BYTES_MIN)),
            machine,
            volumes: Default::default(),
            snapshots: 0,
            last_stamp: 0,
            summary: RunSummary::default(),
        }
    }

    fn load_checksums(&self) -> ChecksumDevice {
        let [disk, store] = [self.disk, self.store].map(|id| Arc::clone(&self.machine.disks[id]) as _);
        let raw = self.machine.raw(self.store);
        let device =
            ChecksumDevice::load(Devices { disk, uncached: None, store }, DISK_BYTES_MIN, 64, |offset| {
                raw.read(offset, BLOCK_BYTES)
            });

        device.mutate(match self.mutation {
            Some(Mutation::DoubtWholeRegions) => Some(checksums::Mutation::DoubtWholeRegions),
            Some(Mutation::SkipWriteIntent) => Some(checksums::Mutation::SkipIntent),
            _ => None,
        });
        device
    }

    fn member(&self, checksums: &ChecksumDevice, access: Access) -> MemberDisk {
        let device = checksums.with_access(access);
        let io = self.machine.raw(self.disk).open(Arc::clone(&device)).expect("a simulated device opens");

        MemberDisk { io: Rc::from(io), device }
    }

    fn open(&mut self, checksums: &ChecksumDevice) -> PoolResult<OpenPool> {
        let disks = DiskSet::new(vec![self.member(checksums, Access::SoleCopy)])?;
        let mut pool = OpenPool::open(disks, Service::default(), &mut self.machine.target)?;

        if self.mutation == Some(Mutation::ServeLostChunk) {
            pool.accept_lost_writes()?;
        }
        Ok(pool)
    }

    fn create(&mut self, checksums: &ChecksumDevice) -> PoolResult<OpenPool> {
        let io = self.machine.raw(self.disk);
        let uuid = layout::claim(&io, &mut self.random)?;
        let new = NewPool {
            name: "tank",
            uuid: &uuid,
            block_bytes: BLOCK_BYTES as u32,
            is_clustered: false,
            has_label: true,
            disk_count: 1,
            key: None,
        };
        layout::format(&io, new, DISK_BYTES_MIN, 1, &mut self.random)?;

        let mut pool = self.open(checksums)?;
        let host = Host { initiators: ["iqn.2026-01.com.example:host".to_owned()].into(), ..Host::default() };
        pool.edit(&Edit::Access(AccessEdit::CreateHost(HOST.into(), host)), None, &mut self.machine.target)?;

        for name in VOLUMES {
            let hosts = vec![HOST.into()];
            let new =
                NewVolume { name: name.into(), size_bytes: Some(1 << 20), hosts, ..NewVolume::default() };
            pool.edit(&Edit::CreateVolume(new), None, &mut self.machine.target)?;
        }

        Ok(pool)
    }

    /// Writes a block, or its whole chunk. Returns whether that has succeeded.
    fn write(&mut self, volume: usize) -> bool {
        let offset = self.random.pick(&OFFSETS);
        let len = if self.random.one_in(4) { CHUNK_BYTES } else { BLOCK_BYTES as u64 };
        let bytes = offset / len * len..offset / len * len + len;
        let slots = (0..OFFSETS.len()).filter(|slot| bytes.contains(&OFFSETS[*slot]));

        // The stamps of the idle volume are even.
        self.last_stamp = (self.last_stamp + 1).next_multiple_of(2) + volume as u64;
        let stamp = self.last_stamp;
        self.trace.record(Mono::ZERO, "write", &[volume as u64, bytes.start, len, stamp]);

        let data = encode(stamp).repeat(len as usize / BLOCK_BYTES);
        let is_written = self.machine.volume(VOLUMES[volume]).write(bytes.start, &data).is_ok();
        self.summary.outcome_counts[if is_written { 0 } else { 2 }] += 1;

        for slot in slots {
            self.volumes[volume].begin_write(slot, stamp);
            if is_written {
                self.volumes[volume].acknowledge_write(slot, stamp);
            }
        }
        is_written
    }

    /// Ends with a flushed write to the idle volume.
    fn run_workload(&mut self, pool: &mut OpenPool, checksums: &ChecksumDevice) -> Result<(), Failure> {
        for remaining in (0..=self.random.below(12)).rev() {
            match if remaining == 0 { 0 } else { self.random.below(8) } {
                2 => {
                    self.snapshots += 1;
                    let new = NewSnapshot {
                        name: format!("s{}", self.snapshots),
                        volumes: vec![VOLUMES[0].into()],
                    };
                    pool.edit(&Edit::CreateSnapshot(new), None, &mut self.machine.target)
                        .map_err(unexpected)?;
                }
                3 => pool.tick(&mut self.machine.target).map_err(unexpected)?,
                4 => self.member(checksums, Access::Scan).io.flush().map_err(unexpected)?,
                step if self.write(step as usize % VOLUMES.len()) => {}
                _ => fail!("a write has failed without a fault"),
            }
        }

        for (name, volume) in VOLUMES.iter().zip(&mut self.volumes) {
            self.machine.volume(name).flush().map_err(unexpected)?;
            volume.acknowledge_flush();
        }
        Ok(())
    }

    fn read_medium(&self, offset: u64) -> Buf {
        let mut block = Buf::zeroed(BLOCK_BYTES);
        self.machine.disks[self.disk].medium.medium(offset, &mut block);
        block
    }

    /// The blocks that the pool uses, unless they are zeroes.
    fn used_blocks(&self, pool: &OpenPool) -> Result<Vec<(u64, Buf)>, Failure> {
        let mut blocks = Vec::new();
        let mut next = POOL_START;

        while next < DISK_BYTES_MIN {
            let used;
            (used, next) = pool.allocation(0, next, 1000).map_err(unexpected)?;

            let offsets = used.into_iter().flat_map(|range| range.step_by(BLOCK_BYTES));
            let contents = offsets.map(|offset| (offset, self.read_medium(offset)));
            blocks.extend(contents.filter(|(_, block)| !base::bytes::is_zero(block)));
        }

        Ok(blocks)
    }

    fn choose_corruption(&mut self, used: &[(u64, Buf)], is_busy: bool) -> Corruption {
        let headers =
            Vec::from_iter(used.iter().filter(|(_, block)| is_log_header(block)).map(|(offset, _)| *offset));
        let log = headers.first().copied().unwrap_or(0)..headers.last().map_or(0, |last| last + 1);
        let is_data = |block: &[u8]| block[8..] == block[..BLOCK_BYTES - 8];
        let last_write = encode(self.last_stamp);

        let kind = self.random.below(if is_busy { 2 } else { 4 });
        let is_candidate = |(offset, block): &&(u64, Buf)| match kind {
            0 => is_log_header(block),
            1 => log.contains(offset) && **block == *last_write,
            2 => is_data(block) && block[0].is_multiple_of(2),
            _ => !is_data(block) && !log.contains(offset),
        };
        let candidates = Vec::from_iter(used.iter().filter(is_candidate));
        if candidates.is_empty() {
            return Corruption::default();
        }

        let (offset, contents) = self.random.pick(&candidates);
        let hits_all_copies = !is_busy && self.random.one_in(2);
        let is_hit = |(other, block): &&(u64, Buf)| {
            other == offset || hits_all_copies && (**block == **contents || kind == 0 && is_log_header(block))
        };

        self.trace.record(Mono::ZERO, "corrupt", &[kind, *offset, hits_all_copies.into(), is_busy.into()]);
        Corruption {
            blocks: used
                .iter()
                .filter(is_hit)
                .map(|(offset, block)| (*offset, Buf::copy_of(block)))
                .collect(),
            excuses_errors: hits_all_copies || kind == 2,
            is_in_log: kind < 2,
        }
    }

    /// Loses power at some request of the next writes.
    fn crash(&mut self) {
        self.machine.stop_after(Some(self.random.below(30)));
        for _ in 0..self.random.below(4) {
            self.write(1);
        }

        self.machine.crash(true);
        self.summary.crashes += 1;
    }

    fn corrupt(&self, corruption: &Corruption) {
        for (offset, flushed) in &corruption.blocks {
            if *self.read_medium(*offset) == **flushed {
                self.machine.disks[self.disk].medium.inject_bit_rot(*offset, BLOCK_BYTES as u64);
            }
        }
    }

    /// Makes the log's records look as if they had never been written.
    fn drop_records(&self, used: &[(u64, Buf)], checksums: &ChecksumDevice) -> Result<(), Failure> {
        let io = self.member(checksums, Access::Normal).io;
        let mut headers = used.iter().filter(|(_, block)| is_log_header(block));

        headers.try_for_each(|(offset, _)| io.write(*offset, &[0; BLOCK_BYTES])).map_err(unexpected)
    }

    fn verify(&mut self, pool: &OpenPool, excuses_errors: bool) -> Result<(), Failure> {
        let catalog = pool.catalog();
        if (catalog.volumes.len(), catalog.snapshots.len()) != (VOLUMES.len(), self.snapshots) {
            fail!("the catalog has gone back to an older state");
        }

        for (name, object) in VOLUMES.iter().zip(&mut self.volumes) {
            let volume = self.machine.volume(name);

            for (slot, offset) in OFFSETS.into_iter().enumerate() {
                match volume.read(offset, BLOCK_BYTES) {
                    Ok(data) => object.observe(name, slot, &data)?,
                    Err(_) if excuses_errors => self.summary.outcome_counts[2] += 1,
                    Err(error) => fail!("a false alarm: {name} has an intact copy of {offset}, but: {error}"),
                }
            }
        }

        // What a read has seen must not change in the next crash.
        match pool.flush() {
            Err(error) if !excuses_errors => Err(unexpected(error)),
            _ => Ok(()),
        }
    }

    fn run_rounds(&mut self) -> Result<(), Failure> {
        let mut checksums = self.load_checksums();
        let mut pool = self.create(&checksums).map_err(unexpected)?;

        for _ in 0..self.random.below(3) {
            checksums.simulate_load(self.random.pick(&[0, 0, 300]));
            self.run_workload(&mut pool, &checksums)?;
            self.crash();

            checksums = self.load_checksums();
            pool = self.open(&checksums).map_err(|error| Failure(format!("a false alarm: {error}")))?;
            self.verify(&pool, false)?;
            self.resolve_doubts(&pool, &checksums)?;
        }

        let is_busy = self.random.one_in(3);
        checksums.simulate_load(if is_busy { 2048 } else { 0 });
        self.run_workload(&mut pool, &checksums)?;

        let used = self.used_blocks(&pool)?;
        let corruption = self.choose_corruption(&used, is_busy);
        self.crash();
        self.corrupt(&corruption);

        // The second start shows that the first has not made the corruption look like good data.
        for is_first_start in [true, false] {
            checksums = self.load_checksums();
            if is_first_start && corruption.is_in_log && self.mutation == Some(Mutation::TakeCorruptLogAsTorn)
            {
                self.drop_records(&used, &checksums)?;
            }

            match self.open(&checksums) {
                Ok(pool) => self.verify(&pool, corruption.excuses_errors)?,
                Err(_) if corruption.excuses_errors => self.summary.outcome_counts[1] += 1,
                Err(error) => fail!("a false alarm: {error}"),
            }
            self.machine.crash(true);
        }

        Ok(())
    }

    /// Resolves the blocks in doubt, as the scrubber does.
    fn resolve_doubts(&self, pool: &OpenPool, checksums: &ChecksumDevice) -> Result<(), Failure> {
        let [scans, resolves] =
            [Access::Scan, Access::Resolve].map(|access| self.member(checksums, access).io);

        for (offset, _) in self.used_blocks(pool)? {
            resolves.read(offset, BLOCK_BYTES).map_err(|error| Failure(format!("a false alarm: {error}")))?;
        }
        scans.flush().map_err(unexpected)
    }

    /// Runs the simulation to its end, or to the first violated invariant.
    pub fn run(mut self) -> Result<RunSummary, (Failure, RunSummary)> {
        let result = self.run_rounds();
        let summary = RunSummary { hash: self.trace.hash(), events: self.trace.events(), ..self.summary };

        result.map(|()| summary).map_err(|failure| (failure, summary))
    }
}
