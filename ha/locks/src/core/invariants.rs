//! The invariants of the lock table. They hold between events, and the simulators check them after each one.

use base::invariant::{Checked, ensure};

use super::{LockQueue, LockTable, NONE, Resource};

impl LockTable {
    pub fn check_invariants(&self) -> Checked {
        let mut waiting = 0;
        for (r, resource) in (0..).zip(&self.resources) {
            waiting += self.check_resource(r, resource)?;
        }

        ensure(waiting == self.waiting_count, "all waiting and converting locks are counted")?;
        ensure(
            self.lock_count == self.local_lock_count + self.copies.len(),
            "another node's lock is found by its ID",
        )?;
        ensure(self.idle_count <= self.resource_count, "an idle resource exists")
    }

    /// Returns the number of the resource's locks that are waiting or converting.
    fn check_resource(&self, r: u32, resource: &Resource) -> Checked<usize> {
        let mut granted_counts = [0; 6];
        let mut waiting = 0;

        for queue in [LockQueue::Granted, LockQueue::Converting, LockQueue::Waiting] {
            let list = resource.lists[queue as usize];
            let mut previous = NONE;
            let mut l = list.head;

            while l != NONE {
                let lock = self.lock(l);
                ensure(lock.resource == r && lock.queue == queue, "a lock knows its resource and its queue")?;
                ensure(lock.previous == previous, "a queue is linked in both directions")?;

                if let Some(mode) = lock.mode {
                    granted_counts[mode as usize] += 1;
                }
                waiting += usize::from(queue != LockQueue::Granted);
                previous = l;
                l = lock.next;
            }

            ensure(list.tail == previous, "a queue ends at its tail")?;
        }

        // Grants are decided from these counts alone.
        ensure(granted_counts == resource.granted_counts, "a resource counts the modes that its locks hold")?;
        Ok(waiting)
    }
}
