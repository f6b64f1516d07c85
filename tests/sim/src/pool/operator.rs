//! What an operator does to a pool's disks, on purpose and by mistake.

use base::Entropy;
use checksums::LABEL_OFFSETS;
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::layout::{self, DISK_BYTES_MIN, EMPTY_CHECK_BYTES};
use pool_store::{DiskIo, OpenPool, Service};
use world::RandomExt;

use super::machine::{BLOCK_BYTES, DiskId};
use super::{Mutation, PoolSim, Stop};
use crate::{Failure, fail};

const DISKS_MAX: usize = 4;
const REMOVAL_STEPS_MAX: u64 = 24;
const GROWTH_BYTES: u64 = 16 << 20;
/// Larger pools take too long to fill.
const FILLED_BYTES_MAX: u64 = 100 << 20;

impl PoolSim {
    pub(super) fn operate(&mut self, pool: &mut OpenPool) -> Result<(), Stop> {
        let index = self.random.below(self.record.len() as u64) as usize;
        let action = self.random.below(16);
        let is_labeled = !pool.labels().is_empty();
        let usage = pool.details().usage;
        let is_filled =
            pool.catalog().volumes.len() > self.model.0.keys().filter(|name| !name.contains('@')).count();
        self.log("operate", &[action, index as u64]);

        if pool.catalog().disk_removal.is_some() && !matches!(action, 1 | 4) {
            return self.continue_removal(pool);
        }

        let result = match action {
            0 => self.grow(pool, index),
            1 if usage.size_bytes <= FILLED_BYTES_MAX && !is_filled => return self.fill(pool),
            2 => pool.update_lvm_metadata(&mut self.machine.target).map(drop),
            3 => {
                self.backup.clone_from(&self.record);
                Ok(())
            }
            _ if is_filled => Ok(()),
            4 => return self.rebuild(pool, index),
            5..8 if !is_labeled => self.upgrade(pool),
            12 => self.upgrade(pool),
            5 | 6 if self.record.len() < DISKS_MAX => self.add_disk(pool),
            7 | 8 if is_labeled => return self.replace(pool, index),
            9 | 10 if self.record.len() > 1 => self.clone_disk(pool, index),
            11 if self.record.len() > 1 && self.random.one_in(2) => return self.unplug(pool, index),
            14 | 15 if self.record.len() > 1 => match pool.begin_removal(index, "disk", "operator", 0) {
                Ok(_) => return self.continue_removal(pool),
                Err(error) if error.kind == ErrorKind::Refused => Ok(()),
                Err(error) => Err(error),
            },
            _ => pool.work_in_background(0).map(drop),
        };

        result.or_else(|error| if error.kind == ErrorKind::NoSpace { Ok(()) } else { Err(self.stop(error)) })
    }

    fn upgrade(&mut self, pool: &mut OpenPool) -> PoolResult {
        self.machine.target.has_old_node = false;

        pool.upgrade(false, &mut self.machine.target).map(drop)
    }

    fn grow(&mut self, pool: &mut OpenPool, index: usize) -> PoolResult {
        let bytes = self.machine.size(self.record[index]) + GROWTH_BYTES;
        self.machine.disks[self.record[index]].medium.resize(bytes);

        pool.grow(index, bytes, &mut self.machine.target).map(drop)
    }

    fn add_disk(&mut self, pool: &mut OpenPool) -> PoolResult {
        let disk = self.machine.new_disk(DISK_BYTES_MIN);
        self.record.push(disk);

        let member = self.machine.member(disk)?;
        let formatted = pool.format_member(&member, DISK_BYTES_MIN, &mut self.random)?;
        pool.add_member(member, formatted)
    }

    /// Follows the daemon's steps, while hosts write.
    fn replace(&mut self, pool: &mut OpenPool, index: usize) -> Result<(), Stop> {
        let old = self.record[index];
        let bytes = self.machine.size(old);
        let new = self.machine.new_disk(bytes);

        let begun = self.machine.member(new).and_then(|member| {
            let label = pool.check_replacement(index, &member, bytes)?;
            layout::claim_as_replacement(&*member.io, &label.checksums)?;
            pool.begin_replacement(index, member)
        });
        begun.map_err(|error| self.stop(error))?;

        loop {
            let is_complete = pool
                .continue_replacement()
                .and_then(|_| pool.complete_replacement())
                .map_err(|error| self.stop(error))?;

            self.write_randomly(pool)?;
            if is_complete {
                break;
            }
        }

        self.record[index] = new;
        let finished = pool.finish_replacement();
        self.retire(index, old);
        finished.map_err(|error| self.stop(error))
    }

    /// Does some steps of a removal while hosts write, and sometimes cancels it.
    fn continue_removal(&mut self, pool: &mut OpenPool) -> Result<(), Stop> {
        for _ in 0..self.random.below(REMOVAL_STEPS_MAX) {
            if let Some(index) = pool.continue_removal(0).map_err(|error| self.stop(error))? {
                self.log("removed", &[index as u64]);
                let mut rest = self.record.clone();
                rest.remove(index);
                self.adopt(rest);
            }

            pool.work_in_background(0).map_err(|error| self.stop(error))?;
            self.write_randomly(pool)?;
        }

        if pool.is_removing() && !self.random.one_in(8) {
            return Ok(());
        }

        let is_complete = pool.details().disk_removal.is_some_and(|removal| removal.index.is_none());
        pool.end_removal(is_complete, "operator", 0).map(drop).map_err(|error| self.stop(error))
    }

    /// Only another disk can show that a copy is stale, so the old disk of a pool without one is erased.
    fn retire(&mut self, index: usize, disk: DiskId) {
        if self.record.len() == 1 {
            layout::erase(&self.machine.raw(disk), 0..EMPTY_CHECK_BYTES).expect("the disk works");
        }

        self.leftovers.push((index, disk));
    }

    /// Copies a disk's allocated space to a new disk, as a replica's rebuild does.
    fn copy_allocation(&mut self, pool: &OpenPool, index: usize, skips_one: bool) -> PoolResult<DiskId> {
        pool.flush()?;
        let mut ranges = Vec::new();
        let mut from = 0;
        while from != u64::MAX {
            let used;
            (used, from) = pool.allocation(index, from, 8)?;
            ranges.extend(used);
        }
        ranges.truncate(ranges.len() - usize::from(skips_one));

        let copy = self.machine.new_disk(self.machine.size(self.record[index]));
        let source = self.machine.raw(self.record[index]);
        let destination = self.machine.raw(copy);
        for range in ranges {
            let data = source.read(range.start, (range.end - range.start) as usize).expect("the disk works");
            destination.write(range.start, &data).expect("the disk works");
        }
        destination.flush().expect("the disk works");

        Ok(copy)
    }

    /// Continues on the copy, as after a failover.
    fn rebuild(&mut self, pool: &OpenPool, index: usize) -> Result<(), Stop> {
        let skips_one = self.is_mutated(Mutation::SkipAllocatedRange);
        let copy = self.copy_allocation(pool, index, skips_one).map_err(|error| self.stop(error))?;

        let old = std::mem::replace(&mut self.record[index], copy);
        self.retire(index, old);
        Err(Stop::Crash)
    }

    /// The daemon outdates such copies once a minute.
    fn clone_disk(&mut self, pool: &mut OpenPool, index: usize) -> PoolResult {
        let clone = self.copy_allocation(pool, index, false)?;
        self.leftovers.push((index, clone));

        pool.outdate_copies()
    }

    fn unplug(&mut self, pool: &mut OpenPool, index: usize) -> Result<(), Stop> {
        let medium = self.machine.disks[self.record[index]].medium.clone();

        medium.set_unplugged(true);
        let noticed = pool.outdate_copies();
        medium.set_unplugged(false);

        match noticed.or_else(|_| pool.check()) {
            Ok(()) => Err(Failure(format!("the status is healthy without disk {index}")).into()),
            Err(_) => Err(Stop::Crash),
        }
    }

    /// Opens the pool as the daemon does: the labels say which of the recorded disks belong to it. Also returns those.
    fn open(&mut self, disks: &[DiskId]) -> PoolResult<(OpenPool, Vec<DiskId>)> {
        let missing = || ErrorKind::NotFound.error("a disk is missing");
        let read = |disk: &DiskId| layout::read_label(&*self.machine.member(*disk)?.io);
        let mut labels = vec![read(disks.first().ok_or_else(missing)?)?];
        labels.extend(disks[1..].iter().map(|disk| read(disk).ok().flatten()));

        let count = labels[0].as_ref().map_or(1, |label| label.members.len());
        let order = layout::member_order(&labels).unwrap_or_else(|| (0..count).map(Some).collect());
        let used = order
            .into_iter()
            .map(|slot| disks.get(slot?).copied())
            .collect::<Option<Vec<_>>>()
            .ok_or_else(missing)?;

        Ok((
            OpenPool::open(self.machine.disk_set(&used)?, Service::default(), &mut self.machine.target)?,
            used,
        ))
    }

    /// Orders disks by their labels, as an import on a new system disk does.
    fn import(&mut self) -> Vec<DiskId> {
        let mut disks = self.record.clone();
        disks.reverse();

        disks.sort_by_key(|disk| {
            layout::read_label(&self.machine.raw(*disk)).ok().flatten().map_or(DISKS_MAX, |label| label.index)
        });
        disks
    }

    fn substitute_leftover(&mut self, disks: &mut [DiskId]) {
        let (index, leftover) = self.random.pick(&self.leftovers);
        let Some(current) = disks.get_mut(index).map(|disk| std::mem::replace(disk, leftover)) else {
            return;
        };

        for offset in LABEL_OFFSETS.into_iter().filter(|_| self.is_mutated(Mutation::RefreshStaleLabels)) {
            let label = self.machine.raw(current).read(offset, BLOCK_BYTES).expect("the disk works");
            self.machine.raw(leftover).write(offset, &label).expect("the disk works");
        }
    }

    /// The disks that the server finds at its first attempt.
    fn disks_at_boot(&mut self) -> Vec<DiskId> {
        let mut disks = self.record.clone();
        let index = self.random.below(disks.len() as u64) as usize;
        let event = self.random.below(8);
        self.log("boot", &[event, index as u64]);

        match event {
            0 => disks.swap(0, index),
            1 => _ = disks.remove(index),
            2 => disks.clone_from(&self.backup),
            3 => disks = self.import(),
            4 | 5 if !self.leftovers.is_empty() => self.substitute_leftover(&mut disks),
            _ => {}
        }

        disks
    }

    /// Crashes the server until the pool opens. If it accepts other disks than the recorded ones, they must have all the data.
    pub(super) fn reboot(&mut self) -> Result<OpenPool, Failure> {
        loop {
            let loses_power = self.random.one_in(2);
            self.summary.crashes += 1;
            self.machine.crash(loses_power);

            let disks = self.disks_at_boot();
            let is_interrupted = disks == self.record && self.random.one_in(3);
            self.machine.stop_after(is_interrupted.then(|| self.random.below(100)));

            match self.open(&disks) {
                Ok((pool, used)) => {
                    self.machine.stop_after(None);
                    self.adopt(used);
                    return Ok(pool);
                }
                Err(error) if disks == self.record && !self.machine.has_stopped() => {
                    fail!("the pool does not open with its current disks: {error}");
                }
                Err(_) => {}
            }
        }
    }

    fn adopt(&mut self, disks: Vec<DiskId>) {
        let replaced = std::mem::replace(&mut self.record, disks);
        self.leftovers.retain(|(_, disk)| !self.record.contains(disk));

        for (index, disk) in replaced.into_iter().enumerate() {
            if !self.record.contains(&disk) {
                self.retire(index, disk);
            }
        }

        // These were whole pools, which nothing could tell from the current one.
        for (_, disk) in self.leftovers.iter().filter(|_| self.record.len() == 1) {
            layout::erase(&self.machine.raw(*disk), 0..EMPTY_CHECK_BYTES).expect("the disk works");
        }
    }
}
