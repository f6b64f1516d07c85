//! Purges the trash when its items expire, and before the pool runs short of space.
//!
//! A write that finds no space waits while a purge can still make some. Only the pool's thread purges, so it must end that wait before
//! it waits for a volume's requests.

use std::collections::BTreeSet;

use pool_catalog::{AuditEntry, Change, PoolResult};

use crate::fill_level::WARNING_PERCENT;
use crate::space::CountBudget;
use crate::storage::Storage;

/// From this share of used and reserved space on, the trash is purged. That is before schedules and transfers are refused.
const COMMITTED_PERCENT: u64 = 90;
/// From this share on, a purge no longer waits to see how much the previous one frees.
const URGENT_PERCENT: u64 = 95;
/// The number of background steps that may delay one request.
const FOREGROUND_STEPS_MAX: usize = 64;

impl Storage {
    fn has_committed(&self, percent: u64) -> bool {
        let (used, total) = self.thin().status().data;

        (used + self.thin().reserved_chunks()) * 100 >= total * percent
    }

    /// Whether the pool is far enough from any shortage to keep what is deleted.
    pub fn has_spare_space(&self) -> bool {
        let status = self.thin().status();
        let is_low = |(used, total): (u64, u64)| used * 100 < total * WARNING_PERCENT;

        is_low(status.data) && is_low(status.metadata) && !self.has_committed(COMMITTED_PERCENT)
    }

    /// Whether the space of a deletion is still being freed.
    pub fn is_freeing(&self) -> bool {
        !self.thin().garbage().is_empty() || self.thin().pool.has_pending_merges()
    }

    /// An estimate of what purging the trash frees. It keeps an impossible request from emptying the trash.
    ///
    /// A snapshot or a clone usually shares most of its chunks with a volume that remains, so only its exclusive ones count.
    pub fn trash_chunks(&self, now: u64) -> PoolResult<u64> {
        let catalog = self.catalog();
        let thin = self.thin();
        let mut budget = CountBudget::new(now);
        let mut freeable = 0;

        for item in catalog.trash.values() {
            let mut exclusive = 0;
            let mut largest = 0;
            for device in item.devices() {
                exclusive += self.exclusive_bytes(device, &mut budget)?.unwrap_or(0);
                largest = largest.max(thin.used_bytes(device)?);
            }

            freeable += if item.is_original_volume() { exclusive.max(largest) } else { exclusive };
        }

        // The largest volume keeps its chunks, whatever it shares with the trash.
        let mut remaining = 0;
        for volume in catalog.volumes.values() {
            remaining = remaining.max(thin.used_bytes(volume.device)?);
        }

        Ok((freeable / thin.chunk_bytes)
            .min(thin.status().data.0.saturating_sub(remaining / thin.chunk_bytes)))
    }

    /// Purges the oldest item, and records that in the audit log.
    pub fn purge_oldest(&mut self, now: u64) -> PoolResult {
        let Some((id, item)) = self.catalog().trash.first_key_value() else { return Ok(()) };
        tracing::warn!(pool = %self.layout().name(), item = %item.name(), "purging the trash early, because space is short");

        let entry = AuditEntry {
            sequence: self.sequence().saturating_add(1),
            time: now,
            caller: "plinthd".to_owned(),
            action: format!("purge item {id} of the trash ({}), because space is short", item.name()),
        };
        let mut changes = self.catalog().purge_changes(&[*id].into());
        changes.push(Change::Audit(entry));

        self.commit(&changes).map(drop)
    }

    /// Frees what has been deleted, within bounds. Returns whether that is complete.
    pub fn free_in_foreground(&mut self, now: u64) -> PoolResult<bool> {
        for _ in 0..FOREGROUND_STEPS_MAX {
            if !self.work_in_background(now)? {
                break;
            }
        }

        Ok(!self.is_freeing())
    }
}

#[derive(Default)]
pub(crate) struct TrashPurger {
    /// The space of a purged item may not be free yet.
    is_freeing: bool,
}

impl TrashPurger {
    /// Whether the pool may still gain space that the trash has held.
    pub fn may_free_space(&self, storage: &Storage) -> bool {
        !storage.catalog().trash.is_empty() || self.is_freeing
    }

    /// Lets writes wait for space, if the trash can make some.
    pub fn update_expectation(&self, storage: &Storage) {
        storage.thin().pool.set_expects_free_space(self.may_free_space(storage) && storage.check().is_ok());
    }

    /// Purges what is due, and does a step of the storage's background work. Returns whether more remains.
    pub fn work(&mut self, storage: &mut Storage, now: u64) -> PoolResult<bool> {
        let result = self.purge_due(storage, now).and_then(|()| storage.work_in_background(now));
        self.is_freeing &= storage.is_freeing();

        // After an error, writes could wait forever.
        storage.thin().pool.set_expects_free_space(result.is_ok() && self.may_free_space(storage));
        Ok(result? || self.is_needed(storage))
    }

    fn is_needed(&self, storage: &Storage) -> bool {
        self.may_free_space(storage) && !storage.has_spare_space()
    }

    fn purge_due(&mut self, storage: &mut Storage, now: u64) -> PoolResult {
        storage.check()?;

        let expired = storage.catalog().trash.iter().filter(|(_, item)| item.expires() <= now);
        let expired = BTreeSet::from_iter(expired.map(|(id, _)| *id));
        if !expired.is_empty() {
            self.is_freeing = true;
            return storage.commit(&storage.catalog().purge_changes(&expired)).map(drop);
        }

        let is_previous_done = !storage.is_freeing()
            || storage.thin().garbage().is_empty() && storage.has_committed(URGENT_PERCENT);
        if is_previous_done && !storage.catalog().trash.is_empty() && !storage.has_spare_space() {
            self.is_freeing = true;
            storage.purge_oldest(now)?;
        }

        Ok(())
    }

    /// Makes space for work during which the trash cannot be purged.
    pub fn make_space(&mut self, storage: &mut Storage, now: u64) {
        for step in 0.. {
            // In a full pool, writes would fail during that work.
            let is_urgent = !storage.catalog().trash.is_empty() && storage.has_committed(URGENT_PERCENT);
            if step >= FOREGROUND_STEPS_MAX && !is_urgent {
                break;
            }

            // The work may be a deletion, which must not depend on this. The next tick reports an error that persists.
            if !self.is_needed(storage) || self.work(storage, now).is_err() {
                break;
            }
        }
    }
}
