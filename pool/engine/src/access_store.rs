//! Reads and changes the [`Directory`] of hosts and tokens in the replicated state.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base::{Entropy, lock};
use ha_engine::state::{CommitError, Enforcer, Key, SectionRules, State, StateHandle, Transaction};
use pool_catalog::api::{HostView, Revision};
use pool_catalog::directory::{ChangeContext, Directory, HOSTS, SECTIONS, TOKENS};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use reactor::SystemEntropy;

/// The directory at one version.
pub(crate) struct Snapshot {
    state: Arc<State>,
    pub directory: Directory,
}

impl Snapshot {
    pub fn host_revision(&self, name: &str) -> Revision {
        let version = self.state.get(HOSTS, name).map(|entry| entry.version.to_string());

        Revision { id: self.directory.host_id(name), version }
    }

    pub fn with_revisions(&self, hosts: Vec<HostView>) -> Vec<HostView> {
        hosts.into_iter().map(|host| HostView { revision: self.host_revision(&host.name), ..host }).collect()
    }

    /// The transaction that replaces the directory with `new`, unless it has changed meanwhile.
    fn transaction(&self, new: &Directory) -> Transaction {
        let mut entries = new.encode();
        let mut transaction = Transaction::default();

        for section in SECTIONS {
            transaction = transaction.require_section(section, self.state.section_version(section));

            for (name, old) in self.state.section(section) {
                match entries.remove(&(section, name.to_owned())) {
                    Some(value) if value == old.value => {}
                    Some(value) => transaction = transaction.put(Key::new(section, name), value),
                    None => transaction = transaction.delete(Key::new(section, name)),
                }
            }
        }

        transaction
            .puts
            .extend(entries.into_iter().map(|((section, name), value)| (Key::new(section, name), value)));
        transaction
    }
}

/// A node's access to the directory.
pub struct AccessStore {
    state: StateHandle,
    latest: Mutex<Option<Arc<Snapshot>>>,
}

fn commit_error(error: &CommitError) -> PoolError {
    let kind = match error {
        CommitError::Invalid(_) => ErrorKind::Limit,
        CommitError::Storage(_) => ErrorKind::Storage,
        _ => ErrorKind::Unavailable,
    };

    kind.error(format!("cannot change the hosts and tokens: {error}"))
}

impl AccessStore {
    /// Creates the store, and makes hosts and tokens part of `plinth config`.
    pub fn new(state: StateHandle) -> AccessStore {
        state.register_section(SectionRules {
            section: HOSTS,
            validate: |name, value, state| {
                let others = state.section(HOSTS).map(|(name, entry)| (name, &entry.value));
                Ok(Directory::validate_host(name, value, others)?)
            },
        });
        state.register_section(SectionRules {
            section: TOKENS,
            validate: |name, value, _| Ok(Directory::validate_token(name, value)?),
        });

        AccessStore { state, latest: Mutex::default() }
    }

    /// Calls `apply` after each change of the directory, which waits for it. See [`StateHandle::enforce`].
    pub(crate) fn enforce(
        &self,
        name: &str,
        apply: impl Fn() -> PoolResult + Send + 'static,
    ) -> PoolResult<Enforcer> {
        self.state
            .enforce(name, &SECTIONS, move |_| Ok(apply()?))
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot start a thread: {e}")))
    }

    /// The directory as this node last knew it. It is `None` while a node of release 0.4 may be in the cluster, and each pool's
    /// catalog is therefore its own authority.
    pub(crate) fn last_known(&self) -> PoolResult<Option<Arc<Snapshot>>> {
        if !self.state.is_active() {
            return Ok(None);
        }

        let mut latest = lock(&self.latest);
        let state = self.state.read();
        let is_same =
            |old: &&Arc<Snapshot>| SECTIONS.iter().all(|section| old.state.has_same_section(&state, section));
        if let Some(snapshot) = latest.as_ref().filter(is_same) {
            return Ok(Some(Arc::clone(snapshot)));
        }

        let directory = Directory::decode(|section| {
            state.section(section).map(|(name, entry)| (name, &entry.value)).collect()
        })?;
        *latest = Some(Arc::new(Snapshot { state, directory }));
        Ok(latest.clone())
    }

    /// The same, but fails unless this node has every acknowledged change within `timeout`.
    pub(crate) fn current(&self, timeout: Duration) -> PoolResult<Option<Arc<Snapshot>>> {
        let admission =
            if timeout.is_zero() { self.state.admission() } else { self.state.wait_for_admission(timeout) };
        admission.map_err(|cause| {
            ErrorKind::Unavailable.error(format!("hosts and tokens may have changed: {cause}"))
        })?;

        self.last_known()
    }

    /// Commits what `change` does to the directory, and starts again after a conflict.
    pub(crate) fn update<T>(
        &self,
        timeout: Duration,
        change: impl Fn(&mut Directory, &Snapshot, ChangeContext) -> PoolResult<T>,
    ) -> PoolResult<T> {
        let deadline = Instant::now() + timeout;
        let remaining = || deadline.saturating_duration_since(Instant::now());

        loop {
            let old = self.current(remaining())?.ok_or_else(|| commit_error(&CommitError::NodesTooOld))?;
            let time = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);

            let mut new = old.directory.clone();
            let result = change(&mut new, &old, ChangeContext { time, id: SystemEntropy.next_u64() })?;
            if new == old.directory {
                return Ok(result);
            }

            match self.state.commit_within(old.transaction(&new), remaining()) {
                Ok(_) => return Ok(result),
                Err(CommitError::Conflict(_)) if !remaining().is_zero() => {}
                Err(error) => return Err(commit_error(&error)),
            }
        }
    }
}
