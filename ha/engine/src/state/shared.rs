//! What the state's thread publishes to the handles and enforcers. No lock here is held during I/O.

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::lock;
use ha_state::{NotCurrent, State};

use crate::cluster::Group;

/// How long a commit waits for a derived copy, which then stops admitting logins.
pub(super) const ENFORCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a waiting login checks again. A lease is renewed without a notification.
const ADMISSION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The progress of an enforcer. Generations count the published states, because versions can fall when a host joins a cluster.
struct DerivedCopy {
    name: String,
    sections: Vec<String>,
    /// The last generation that changed its sections.
    wanted: u64,
    /// The generation that it needs to admit anyone.
    required: u64,
    applied: u64,
    error: Option<String>,
}

/// When the node admits logins.
pub(super) enum Verdict {
    Always,
    WithLease(Arc<Group>),
    Refuse(NotCurrent),
}

impl Default for Verdict {
    fn default() -> Self {
        Verdict::Refuse(NotCurrent::NoQuorum)
    }
}

#[derive(Default)]
struct Published {
    state: Arc<State>,
    verdict: Verdict,
    is_active: bool,
    /// Whether enforcers may apply `state`. They must not write a stale state to a pool.
    is_current: bool,
    storage_error: Option<String>,
    generation: u64,
    copies: BTreeMap<u64, DerivedCopy>,
    last_copy_id: u64,
}

#[derive(Default)]
pub(super) struct Shared {
    published: Mutex<Published>,
    changed: Condvar,
}

impl Shared {
    /// Checks the node, and then the given derived copy.
    pub fn admission_of(&self, copy: Option<u64>) -> Result<(), NotCurrent> {
        let published = lock(&self.published);
        match &published.verdict {
            Verdict::Refuse(cause) => return Err(cause.clone()),
            Verdict::WithLease(group) if !group.has_lease() => return Err(NotCurrent::NoQuorum),
            Verdict::WithLease(_) | Verdict::Always => {}
        }

        let copy = copy.filter(|_| published.is_active).and_then(|id| published.copies.get(&id));
        copy.map_or(Ok(()), DerivedCopy::check)
    }

    pub fn set_verdict(&self, verdict: Verdict) {
        lock(&self.published).verdict = verdict;
    }

    pub fn set_active(&self, is_active: bool) {
        lock(&self.published).is_active = is_active;
    }

    pub fn set_storage_error(&self, error: Option<&str>) {
        lock(&self.published).storage_error = error.map(str::to_owned);
    }

    /// Omits a lack of quorum, which the cluster reports, and whatever ends without help.
    pub fn problems(&self) -> Vec<String> {
        let published = lock(&self.published);
        let refusal = match &published.verdict {
            Verdict::Refuse(cause) if !cause.is_transient() => {
                Some(format!("this node admits no new logins: {cause}"))
            }
            _ => None,
        };

        let storage = published.storage_error.iter().map(|error| {
            format!(
                "the cluster's configuration cannot be changed, because this node cannot store it: {error}"
            )
        });
        let copies = published.copies.values().filter(|copy| copy.error.is_some());
        refusal
            .into_iter()
            .chain(storage)
            .chain(copies.filter_map(|copy| Some(copy.check().err()?.to_string())))
            .collect()
    }

    pub fn read(&self) -> Arc<State> {
        Arc::clone(&lock(&self.published).state)
    }

    pub fn is_active(&self) -> bool {
        lock(&self.published).is_active
    }

    /// Repeats `check` until it succeeds, fails for a lasting reason, or `timeout` has passed.
    pub fn wait_for(
        &self,
        timeout: Duration,
        check: impl Fn() -> Result<(), NotCurrent>,
    ) -> Result<(), NotCurrent> {
        let start = Instant::now();
        loop {
            match check() {
                Err(cause) if cause.is_transient() && start.elapsed() < timeout => {
                    std::thread::sleep(ADMISSION_POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }

    /// Makes `state` the one that consumers read. If it is current, wakes the enforcers of the sections that have changed.
    pub fn publish(&self, state: &Arc<State>, is_current: bool) {
        let published = &mut *lock(&self.published);
        if Arc::ptr_eq(state, &published.state) && is_current == published.is_current {
            return;
        }

        published.generation += 1;
        for copy in published.copies.values_mut() {
            if copy.sections.iter().any(|section| !state.has_same_section(&published.state, section)) {
                copy.wanted = published.generation;
            }
        }

        published.is_current = is_current;
        published.is_active |= is_current;
        published.state = Arc::clone(state);
        self.changed.notify_all();
    }

    /// Waits up to `timeout` for the enforcers to apply the published state. Those that have not done so stop admitting.
    pub fn enforce(&self, timeout: Duration) {
        // A copy that is already behind refuses logins, so a hung pool delays only one commit.
        let is_busy =
            |copy: &DerivedCopy| (copy.required..copy.wanted).contains(&copy.applied) && copy.error.is_none();
        let waited = self.changed.wait_timeout_while(lock(&self.published), timeout, |published| {
            published.copies.values().any(is_busy)
        });

        for copy in waited.unwrap_or_else(PoisonError::into_inner).0.copies.values_mut() {
            copy.required = copy.wanted;
        }
    }

    pub fn add_copy(&self, name: &str, sections: &[&str]) -> u64 {
        let published = &mut *lock(&self.published);
        let copy = DerivedCopy {
            name: name.to_owned(),
            sections: sections.iter().map(|&section| section.to_owned()).collect(),
            wanted: published.generation.max(1),
            required: published.generation.max(1),
            applied: 0,
            error: None,
        };

        published.last_copy_id += 1;
        published.copies.insert(published.last_copy_id, copy);
        published.last_copy_id
    }

    pub fn remove_copy(&self, id: u64) {
        lock(&self.published).copies.remove(&id);
        self.changed.notify_all();
    }

    /// Waits until the copy lacks a change, and returns the state to apply. Returns `None` once the copy has been removed.
    pub fn next_work(&self, id: u64) -> Option<(u64, Arc<State>)> {
        let is_idle = |published: &mut Published| {
            published.copies.get(&id).is_some_and(|copy| copy.applied >= copy.wanted || !published.is_current)
        };
        let published =
            self.changed.wait_while(lock(&self.published), is_idle).unwrap_or_else(PoisonError::into_inner);
        published.copies.contains_key(&id).then(|| (published.generation, Arc::clone(&published.state)))
    }

    pub fn finish_work(&self, id: u64, generation: u64, result: Result<(), String>) {
        if let Some(copy) = lock(&self.published).copies.get_mut(&id) {
            if result.is_ok() {
                copy.applied = generation;
            }
            copy.error = result.err();
        }
        self.changed.notify_all();
    }
}

impl DerivedCopy {
    fn check(&self) -> Result<(), NotCurrent> {
        if self.applied >= self.required {
            return Ok(());
        }

        let reason = self.error.clone().unwrap_or_else(|| "it is still busy".into());
        Err(NotCurrent::NotEnforced { enforcer: self.name.clone(), reason })
    }
}
