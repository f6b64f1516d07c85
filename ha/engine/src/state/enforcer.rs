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

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use ha_state::{Key, Transaction};
    use serde_json::json;

    use super::*;
    use crate::state::StateHandle;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn hung_copy_stops_admitting_and_blocks_neither_commits_nor_other_copies() {
        let dir = world::TestDir::new();
        let handle = StateHandle::standalone(dir.root());
        let (resume, resumed) = mpsc::channel();
        let (report, applied) = mpsc::channel();
        let hung = handle.enforce("hung", &["s"], move |_| Ok(resumed.recv()?)).unwrap();
        let healthy =
            handle.enforce("healthy", &["s"], move |state| Ok(report.send(state.version())?)).unwrap();

        resume.send(()).unwrap();
        hung.wait_for_admission(TIMEOUT).unwrap();
        handle.commit(Transaction::default().put(Key::new("other", "a"), json!(1))).unwrap();
        assert_eq!(hung.admission(), Ok(()));

        let version = handle.commit(Transaction::default().put(Key::new("s", "a"), json!(1))).unwrap();
        assert!(matches!(hung.admission(), Err(NotCurrent::NotEnforced { .. })));
        healthy.wait_for_admission(TIMEOUT).unwrap();
        assert_eq!((handle.admission(), applied.try_iter().last()), (Ok(()), Some(version)));

        resume.send(()).unwrap();
        hung.wait_for_admission(TIMEOUT).unwrap();
        drop(handle);
        assert_eq!(StateHandle::standalone(dir.root()).read().version(), version);
    }
}
