//! The space that only one volume or snapshot uses, and the free space that volumes reserve.
//!
//! A volume with a reservation may still need its size, less the chunks that it alone owns. The thin pool tracks that number from write to
//! write. A snapshot resets it to the size. Only a new count shows how much a deletion has lowered it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use base::invariant::require;
use base::shell_command;
use clvm_core::thin::{ExclusiveBlocks, Reservation};
use pool_catalog::{Catalog, Change, ErrorKind, PoolResult, Transaction, Volume};

use crate::layout::Layout;
use crate::thin_devices::ThinDevices;

/// The number of metadata leaves that one request or background step reads.
const STEPS_MAX: u64 = 64;
/// The number of background steps that run before a pool opens.
const OPENING_COUNTS_MAX: usize = 16;
/// A count that took more steps is repeated only after this many seconds.
const RECOUNT_SECONDS: u64 = 60;

#[derive(Clone, Copy)]
struct Count {
    chunks: ExclusiveBlocks,
    steps: u64,
    /// The thin pool's generation and the time when it began. A count without a generation is provisional.
    generation: Option<u64>,
    time: u64,
}

/// A count in progress.
struct Counting {
    device: u32,
    count: Count,
    next: u64,
    /// [`Reservation::returned`] when it began.
    returned: u64,
}

impl Counting {
    fn begin(thin: &ThinDevices, device: u32, now: u64) -> Counting {
        let count = Count {
            chunks: ExclusiveBlocks::default(),
            steps: 0,
            generation: (!thin.pool.is_counting_bases()).then(|| thin.pool.generation()),
            time: now,
        };
        let returned = thin.pool.reservations().get(&device).map_or(0, |reservation| reservation.returned);

        Counting { device, count, next: 0, returned }
    }
}

#[derive(Default)]
pub(crate) struct SpaceCounts {
    counts: RefCell<BTreeMap<u32, Count>>,
    wanted: RefCell<BTreeSet<u32>>,
    current: Option<Counting>,
}

/// The work that one request may still do.
pub(crate) struct CountBudget {
    steps: u64,
    pub now: u64,
}

impl CountBudget {
    pub fn new(now: u64) -> CountBudget {
        CountBudget { steps: 4 * STEPS_MAX, now }
    }
}

fn reserving_volumes(catalog: &Catalog) -> impl Iterator<Item = &Volume> {
    catalog.reservations.iter().filter_map(|name| catalog.volumes.get(name))
}

fn chunks(thin: &ThinDevices, volume: &Volume) -> u64 {
    volume.size_bytes / thin.chunk_bytes
}

/// What the reservations would be after a transaction.
pub(crate) struct ReservationPlan {
    /// The chunks that each reserving volume's device needs, in addition to its current reservation.
    additions: BTreeMap<u32, u64>,
    /// The chunks that all of them need in addition.
    needed: u64,
    /// The metadata that they need in all.
    metadata_blocks: u64,
}

impl ReservationPlan {
    /// Fails unless the pool has the space, once it has freed `freeable` more chunks.
    pub fn check(&self, thin: &ThinDevices, freeable: u64) -> PoolResult {
        let &ReservationPlan { needed, metadata_blocks, .. } = self;
        let (used, total) = thin.status().data;
        let available = total.saturating_sub(used.saturating_sub(freeable) + thin.reserved_chunks());
        if needed > available {
            let [needed, available] = [needed, available].map(|chunks| (chunks * thin.chunk_bytes) >> 20);
            return Err(ErrorKind::NoSpace.error(format!(
                "reservations would need {needed} MiB more, but only {available} MiB are free; free space, run `plinth pool grow`, or use `plinth volume reserve --off`"
            )));
        }

        let held: u64 = thin.pool.reservations().values().map(Reservation::metadata_blocks).sum();
        let (used, total) = thin.status().metadata;
        if needed > 0 && used + metadata_blocks > total + held {
            return Err(ErrorKind::NoSpace.error(
                "the pool's metadata is too full for the reservations; delete snapshots, run `plinth pool grow`, or use `plinth volume reserve --off`",
            ));
        }

        Ok(())
    }
}

impl SpaceCounts {
    /// Returns whether the count is complete.
    fn continue_count(&self, thin: &ThinDevices, counting: &mut Counting, steps: u64) -> PoolResult<bool> {
        for _ in 0..steps {
            let (chunks, next) =
                thin.run(|pool, io| pool.exclusive_blocks(counting.device, counting.next, io))?;
            counting.count.chunks.owned += chunks.owned;
            counting.count.chunks.freeable += chunks.freeable;
            counting.count.steps += 1;
            counting.next = next;

            if next == u64::MAX {
                self.counts.borrow_mut().insert(counting.device, counting.count);
                return Ok(true);
            }
        }

        Ok(false)
    }

    /// What deleting a device would free. A large one is counted in the background, and gets its previous result.
    pub fn exclusive_bytes(
        &self,
        thin: &ThinDevices,
        device: u32,
        budget: &mut CountBudget,
    ) -> PoolResult<Option<u64>> {
        let known = || self.counts.borrow().get(&device).copied();
        let is_small = known().is_none_or(|count| count.steps <= STEPS_MAX);
        let is_due = known().is_none_or(|count| {
            count.generation != Some(thin.pool.generation())
                && (is_small || count.time.abs_diff(budget.now) >= RECOUNT_SECONDS)
        });

        if is_due {
            let mut counting = Counting::begin(thin, device, budget.now);
            let steps = if is_small { budget.steps.min(STEPS_MAX) } else { 0 };
            let is_complete = self.continue_count(thin, &mut counting, steps)?;
            if !is_complete {
                self.wanted.borrow_mut().insert(device);
            }

            budget.steps -= counting.count.steps;
        }

        Ok(known().map(|count| count.chunks.freeable * thin.chunk_bytes))
    }

    /// Counts the reserving volumes again, because they may share less than before.
    pub fn recount_reservations(&mut self, catalog: &Catalog) {
        self.wanted.borrow_mut().extend(reserving_volumes(catalog).map(|volume| volume.device));
    }

    /// Takes the count in progress, or begins the next one that is wanted.
    fn take_next_count(&mut self, thin: &ThinDevices, now: u64) -> Option<Counting> {
        if let Some(counting) = self.current.take() {
            return Some(counting);
        }

        let device = self.wanted.borrow_mut().pop_first()?;
        Some(Counting::begin(thin, device, now))
    }

    /// Continues the background counts. Returns whether more remain.
    pub fn count_step(&mut self, thin: &ThinDevices, catalog: &Catalog, now: u64) -> PoolResult<bool> {
        let mut steps_left = STEPS_MAX;

        while steps_left > 0 {
            let Some(mut counting) = self.take_next_count(thin, now) else { return Ok(false) };
            let is_deleted = !catalog.devices().any(|device| device == counting.device);
            if is_deleted {
                steps_left -= 1;
                continue;
            }

            let steps_before = counting.count.steps;
            if !self.continue_count(thin, &mut counting, steps_left)? {
                self.current = Some(counting);
                return Ok(true);
            }

            steps_left -= counting.count.steps - steps_before;
            SpaceCounts::adjust_reservation(thin, catalog, &counting);
        }

        Ok(!self.wanted.borrow().is_empty())
    }

    /// Applies a complete count to its volume's reservation, if it has one.
    fn adjust_reservation(thin: &ThinDevices, catalog: &Catalog, counting: &Counting) {
        if let Some(volume) = reserving_volumes(catalog).find(|volume| volume.device == counting.device) {
            // A discard may have freed chunks that were already counted.
            let update = |old: Reservation| {
                let freed = old.returned.saturating_sub(counting.returned);
                let owned = counting.count.chunks.owned.saturating_sub(freed);
                Reservation { blocks: chunks(thin, volume).saturating_sub(owned), ..old }
            };
            thin.pool.update_reservation(volume.device, |old| old.map(update));
        }
    }

    /// Gives a pool that was just opened its reservations. Large volumes seem to share nothing until they have been counted.
    pub fn restore_reservations(&mut self, thin: &ThinDevices, catalog: &Catalog) -> PoolResult {
        for volume in reserving_volumes(catalog) {
            let used = thin.used_bytes(volume.device)? / thin.chunk_bytes;
            let size = chunks(thin, volume);
            let reservation = Reservation { blocks: size.saturating_sub(used), returned: 0, size };
            thin.pool.update_reservation(volume.device, |_| Some(reservation));
        }

        self.recount_reservations(catalog);
        for _ in 0..OPENING_COUNTS_MAX {
            self.count_step(thin, catalog, 0)?;
        }

        Ok(())
    }

    /// Computes what the reservations would be after a transaction.
    pub fn plan_reservations(
        &self,
        thin: &ThinDevices,
        catalog: &Catalog,
        layout: &Layout,
        transaction: &Transaction,
    ) -> PoolResult<ReservationPlan> {
        let mut names = catalog.reservations.clone();
        let mut changed = BTreeMap::new();
        for change in &transaction.changes {
            match change {
                Change::Reservation(name, true) => _ = names.insert(name.clone()),
                Change::Reservation(name, false) => _ = names.remove(name),
                Change::Volume(name, Some(volume)) => _ = changed.insert(name, volume),
                _ => {}
            }
        }

        if !names.is_empty() && layout.labels.is_none() {
            return Err(ErrorKind::Refused.error(format!(
                "reservations need format 2; run `{}` first",
                shell_command!("plinth pool upgrade {}", layout.name())
            )));
        }

        let current = thin.pool.reservations();
        let mut additions = BTreeMap::new();
        let mut needed = 0;
        let mut metadata_blocks = 0;
        for name in &names {
            let namesake = catalog.volumes.get(name);
            let Some(volume) = changed.get(name).copied().or(namesake) else { continue };
            // A renamed volume keeps what it holds.
            let old = namesake.or_else(|| catalog.volumes.values().find(|old| old.id == volume.id));
            let held = old.and_then(|old| current.get(&old.device)).map(|reservation| reservation.blocks);
            let is_copied =
                |volume: &Volume| transaction.devices.iter().any(|new| new.origin == Some(volume.device));

            let addition = match (old.filter(|old| old.device == volume.device), held) {
                // A new device owns nothing.
                (None, _) => chunks(thin, volume),
                (Some(_), _) if is_copied(volume) => chunks(thin, volume),
                (Some(old), Some(_)) => {
                    require(chunks(thin, volume).checked_sub(chunks(thin, old)), "a device never shrinks")?
                }
                (Some(_), None) => {
                    let mut counting = Counting::begin(thin, volume.device, 0);
                    self.continue_count(thin, &mut counting, u64::MAX)?;
                    chunks(thin, volume).saturating_sub(counting.count.chunks.owned)
                }
            };

            needed += match old.zip(held) {
                // A replaced device frees what it owned, unless a new snapshot keeps that.
                Some((old, _)) if old.device != volume.device && !is_copied(old) => {
                    chunks(thin, volume).saturating_sub(chunks(thin, old))
                }
                Some((_, held)) => chunks(thin, volume).min(held + addition).saturating_sub(held),
                None => addition,
            };
            additions.insert(volume.device, addition);

            let size = chunks(thin, volume);
            let blocks = size.min(held.unwrap_or(0) + addition);
            metadata_blocks += Reservation { blocks, returned: 0, size }.metadata_blocks();
        }

        Ok(ReservationPlan { additions, needed, metadata_blocks })
    }

    /// Applies the result of [`SpaceCounts::plan_reservations`], after the transaction is committed and before its volumes resume.
    pub fn apply_reservations(
        &mut self,
        thin: &ThinDevices,
        catalog: &Catalog,
        ReservationPlan { additions, .. }: &ReservationPlan,
    ) {
        for device in thin.pool.reservations().into_keys() {
            if !additions.contains_key(&device) {
                thin.pool.update_reservation(device, |_| None);
            }
        }

        for volume in reserving_volumes(catalog) {
            let addition = additions.get(&volume.device).copied().unwrap_or(0);
            thin.pool.update_reservation(volume.device, |old| {
                // Without a reservation, a host's copy may have shared chunks since they were counted.
                self.wanted.borrow_mut().extend(old.is_none().then_some(volume.device));

                let old = old.unwrap_or_default();
                let size = chunks(thin, volume);
                Some(Reservation { blocks: size.min(old.blocks + addition), size, ..old })
            });
        }

        // A snapshot invalidates what has been counted of its volume.
        let has_addition = |device: u32| additions.get(&device).is_some_and(|chunks| *chunks > 0);
        if let Some(counting) = self.current.take_if(|counting| has_addition(counting.device)) {
            self.wanted.borrow_mut().insert(counting.device);
        }
    }

    /// Forgets the counts of deleted devices.
    pub fn forget_counts(&mut self, thin: &ThinDevices) {
        self.counts.get_mut().retain(|device, _| !thin.garbage().contains(device));
    }
}
