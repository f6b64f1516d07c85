//! Keeps a consumer's derived copy up to date, and stops its logins while the copy lacks an acknowledged change.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ha_state::{NotCurrent, State};
use runtime::task;

use super::ConsumerError;
use super::shared::Shared;

const RETRY_DELAY: Duration = Duration::from_secs(1);

type Apply = Box<dyn FnMut(&Arc<State>) -> Result<(), ConsumerError> + Send>;

/// The registration of a derived copy ([`super::StateHandle::enforce`]). Dropping it does not wait for a running callback.
pub struct Enforcer {
    shared: Arc<Shared>,
    id: u64,
}

impl std::fmt::Debug for Enforcer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Enforcer").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Enforcer {
    pub(super) fn start(
        shared: &Arc<Shared>,
        name: &str,
        sections: &[&str],
        mut apply: Apply,
    ) -> io::Result<Enforcer> {
        let enforcer = Enforcer { shared: Arc::clone(shared), id: shared.add_copy(name, sections) };
        let (shared, id) = (Arc::clone(shared), enforcer.id);

        task::detach("state-enforcer", move || {
            while let Some((generation, state)) = shared.next_work(id) {
                let result = apply(&state).map_err(|error| error.to_string());
                let has_failed = result.is_err();
                shared.finish_work(id, generation, result);
                if has_failed {
                    std::thread::sleep(RETRY_DELAY);
                }
            }
        })?;
        Ok(enforcer)
    }

    /// Whether this node is current, and the copy has every acknowledged change. It never blocks. The consumer must check it for
    /// each login, before it reads the copy.
    pub fn admission(&self) -> Result<(), NotCurrent> {
        self.shared.admission_of(Some(self.id))
    }

    /// Like [`Enforcer::admission`], but waits up to `timeout` while the cause is transient.
    pub fn wait_for_admission(&self, timeout: Duration) -> Result<(), NotCurrent> {
        self.shared.wait_for(timeout, || self.admission())
    }
}

impl Drop for Enforcer {
    fn drop(&mut self) {
        self.shared.remove_copy(self.id);
    }
}
