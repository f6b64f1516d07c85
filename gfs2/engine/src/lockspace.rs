//! Counts the users of each lockspace in this daemon, so that the node leaves a lockspace only after its last mount or claim.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use ha_engine::locks::LockManager;

/// The number of retries for leaving a lockspace. Leaving fails until the lock masters have confirmed the release of this node's last
/// locks.
const LEAVE_TRIES: u32 = 50;
const LEAVE_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The number of users of each lockspace. A count's mutex is held while the node leaves that lockspace.
static USERS: Mutex<BTreeMap<String, Arc<Mutex<usize>>>> = Mutex::new(BTreeMap::new());

/// A lockspace of this node's cluster.
#[derive(Clone)]
pub struct Lockspace {
    pub locks: Arc<LockManager>,
    pub name: String,
}

/// One user of a lockspace. Create it before a session is opened there, and drop it after the session.
pub struct LockspaceUser {
    lockspace: Lockspace,
    count: Arc<Mutex<usize>>,
}

impl Lockspace {
    pub fn add_user(&self) -> LockspaceUser {
        let mut all = lock(&USERS);
        all.retain(|_, count| Arc::strong_count(count) > 1);

        let count = Arc::clone(all.entry(self.name.clone()).or_default());
        drop(all);
        *lock(&count) += 1;

        LockspaceUser { lockspace: self.clone(), count }
    }

    /// Leaves the lockspace. Otherwise this node would remain a lock master, and if it failed, the other nodes would have to wait
    /// until it was fenced.
    fn leave(&self) -> Result<(), ha_engine::locks::LockManagerError> {
        for _ in 0..LEAVE_TRIES {
            if self.locks.leave(&self.name).is_ok() {
                return Ok(());
            }
            std::thread::sleep(LEAVE_RETRY_DELAY);
        }
        self.locks.leave(&self.name)
    }
}

impl Drop for LockspaceUser {
    fn drop(&mut self) {
        let mut count = lock(&self.count);
        *count -= 1;

        if *count == 0
            && let Err(e) = self.lockspace.leave()
        {
            tracing::info!(lockspace = %self.lockspace.name, error = %e, "cannot leave the lockspace");
        }
    }
}
