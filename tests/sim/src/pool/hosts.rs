//! The hosts' writes and edits, and the checks of what they read.

use std::sync::atomic::Ordering;

use base::Entropy;
use block::{IoError, IoErrorKind};
use pool_catalog::api::{Edit, NewSnapshot, NewVolume, SnapshotName, VolumeUpdate};
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::{DiskIo, OpenPool};
use world::RandomExt;

use super::machine::BLOCK_BYTES;
use super::model::{CHUNK_BYTES, OFFSETS, encode};
use super::{HOST, Mutation, PoolSim, Stop};
use crate::{Failure, fail};

const VOLUME_BYTES: u64 = 1 << 20;
/// A volume that the model does not know. It fills the pool, or shows a snapshot.
const SCRATCH: &str = "scratch";

fn create(name: &str, size_bytes: Option<u64>, source: Option<String>) -> Edit {
    Edit::CreateVolume(NewVolume {
        name: name.into(),
        size_bytes,
        source,
        hosts: vec![HOST.into()],
        ..NewVolume::default()
    })
}

/// A write would wait for the trash to be purged, which needs a second thread. The simulation in pool/store covers that.
fn delete(name: &str) -> Edit {
    Edit::PurgeVolume { name: name.into(), snapshots: true, wwn: None }
}

impl PoolSim {
    fn volume_name(&mut self) -> String {
        format!("v{}", self.random.below(3))
    }

    fn random_edit(&mut self) -> Edit {
        let volume = self.volume_name();
        let snapshot = SnapshotName { volume: volume.clone(), name: format!("s{}", self.random.below(2)) };

        match self.random.below(12) {
            0..3 => create(&volume, Some(VOLUME_BYTES), None),
            3 => create(&self.volume_name(), None, Some(snapshot.to_string())),
            4 => delete(&volume),
            5..8 => Edit::CreateSnapshot(NewSnapshot { name: snapshot.name, volumes: vec![volume] }),
            8 => Edit::PurgeSnapshot(snapshot),
            9 => Edit::Rollback(snapshot),
            _ => Edit::UpdateVolume(
                volume,
                VolumeUpdate { reserved: Some(!self.random.one_in(4)), ..VolumeUpdate::default() },
            ),
        }
    }

    pub(super) fn edit_randomly(&mut self, pool: &mut OpenPool) -> Result<(), Stop> {
        let edit = self.random_edit();
        let before = pool.catalog().clone();
        self.trace.log(base::Mono::ZERO, format_args!("{edit}"));

        let result = match &edit {
            Edit::UpdateVolume(name, _) if self.is_mutated(Mutation::ForgetReservation) => {
                Ok(self.model.0.contains_key(name))
            }
            _ => pool.edit(&edit, None, &mut self.machine.target),
        };
        self.log("edit", &[u64::from(result.is_ok())]);

        match result {
            Ok(true) => self.model.apply(&edit),
            Ok(false) => {}
            Err(error) if matches!(error.kind, ErrorKind::Storage | ErrorKind::Unavailable) => {
                self.unfinished_edit = Some((edit, before));
                return Err(self.stop(error));
            }
            Err(_) => self.summary.outcome_counts[1] += 1,
        }

        Ok(())
    }

    pub(super) fn check_unhealthy(&self, pool: &OpenPool, error: IoError) -> Result<(), Failure> {
        let has_problem = !pool.details().problems.is_empty() && !self.is_mutated(Mutation::HideProblems);
        if !has_problem && pool.check().is_ok() {
            fail!("the status is healthy, but a write fails: {error}");
        }

        Ok(())
    }

    pub(super) fn write_randomly(&mut self, pool: &OpenPool) -> Result<(), Stop> {
        let name = self.volume_name();
        let slot = self.random.below(OFFSETS.len() as u64) as usize;
        let Some(mut object) = self.model.0.get(&name).cloned() else { return Ok(()) };
        self.last_stamp += 1;
        let stamp = self.last_stamp;
        self.log("write", &[slot as u64, stamp]);

        for disk in &self.machine.disks {
            disk.last_long_read.store(0, Ordering::Relaxed);
        }
        let volume = self.machine.volume(&name);
        object.begin_write(slot, stamp);
        let mut result = volume.write(OFFSETS[slot], &encode(stamp));

        if result.is_ok() {
            self.summary.outcome_counts[0] += 1;
            object.acknowledge_write(slot, stamp);
            self.plant_write_bug(&volume, slot);
        }
        if result.is_ok() && self.random.one_in(2) {
            result = if self.is_mutated(Mutation::DropVolumeFlush) { Ok(()) } else { volume.flush() };
            result.inspect(|()| object.acknowledge_flush()).ok();
        }

        let is_reserved = object.is_reserved;
        self.model.0.insert(name.clone(), object);
        match result {
            Ok(()) => Ok(()),
            Err(error) if error.kind != IoErrorKind::NoSpace => Err(self.stop(error)),
            Err(_) if is_reserved => Err(Failure(format!("{name} has a reservation, but no space")).into()),
            Err(error) => Ok(self.check_unhealthy(pool, error)?),
        }
    }

    fn plant_write_bug(&self, volume: &dyn DiskIo, slot: usize) {
        let data = encode(self.last_stamp);

        if self.is_mutated(Mutation::SkipChunkZeroing) && slot == 0 {
            volume.write(OFFSETS[1], &encode(self.last_stamp - 1)).ok();
        }

        for (id, disk) in
            self.machine.disks.iter().enumerate().filter(|_| self.is_mutated(Mutation::WriteSharedChunk))
        {
            let source = disk.last_long_read.load(Ordering::Relaxed) / CHUNK_BYTES * CHUNK_BYTES;
            if source != 0 {
                self.machine.raw(id).write(source + OFFSETS[slot] % CHUNK_BYTES, &data).ok();
            }
        }
    }

    /// Uses up all space that is not reserved, until the next reboot.
    pub(super) fn fill(&mut self, pool: &mut OpenPool) -> Result<(), Stop> {
        if self.machine.has_stopped() {
            return Err(Stop::Crash);
        }

        self.machine.stop_after(None);
        pool.edit(&create(SCRATCH, Some(1 << 30), None), None, &mut self.machine.target)
            .map_err(|error| self.stop(error))?;

        let volume = self.machine.volume(SCRATCH);
        let data = vec![0xf1; 1 << 20];
        let mut offsets = (0..).step_by(data.len());
        let error =
            offsets.find_map(|offset| volume.write(offset, &data).err()).expect("the range has no end");
        self.machine.stop_after(Some(self.random.below(200)));

        if error.kind == IoErrorKind::NoSpace {
            Ok(self.check_unhealthy(pool, error)?)
        } else {
            Err(self.stop(error))
        }
    }

    fn read_object(&mut self, pool: &mut OpenPool, name: &str) -> PoolResult<Vec<block::Buf>> {
        let is_snapshot = name.contains('@');
        if is_snapshot {
            pool.edit(&create(SCRATCH, None, Some(name.to_owned())), None, &mut self.machine.target)?;
        }

        let volume = self.machine.volume(if is_snapshot { SCRATCH } else { name });
        let blocks = OFFSETS.iter().map(|offset| volume.read(*offset, BLOCK_BYTES)).collect::<Result<_, _>>();

        pool.edit(&delete(SCRATCH), None, &mut self.machine.target)?;
        blocks.map_err(|error| ErrorKind::Storage.error(error))
    }

    /// Compares a pool that has just been opened with the model.
    pub(super) fn verify(&mut self, pool: &mut OpenPool) -> Result<(), Failure> {
        if let Some((edit, _)) = self.unfinished_edit.take().filter(|(_, before)| before != pool.catalog()) {
            self.model.apply(&edit);
        }

        let cleaned = pool.edit(&delete(SCRATCH), None, &mut self.machine.target).and_then(|_| {
            while pool.work_in_background(0)? {}
            Ok(())
        });
        cleaned.map_err(|error| Failure(format!("cannot free space: {error}")))?;

        let catalog = pool.catalog();
        let snapshots = catalog.snapshots.keys().map(|(volume, name)| format!("{volume}@{name}"));
        let names = std::collections::BTreeSet::from_iter(catalog.volumes.keys().cloned().chain(snapshots));
        if !names.iter().eq(self.model.0.keys()) {
            fail!("the pool has {names:?}, not {:?}", self.model.0.keys());
        }

        for name in names {
            let blocks = self
                .read_object(pool, &name)
                .map_err(|error| Failure(format!("cannot read {name}: {error}")))?;
            let object = self.model.0.entry(name.clone()).or_default();

            for (slot, block) in blocks.iter().enumerate() {
                object.observe(&name, slot, block)?;
            }
        }

        pool.flush().map_err(|error| Failure(format!("cannot flush: {error}")))
    }
}
