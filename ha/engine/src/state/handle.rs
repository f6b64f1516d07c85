//! The interface of the replicated state for the daemon's subsystems.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use base::{Root, lock};
use ha_api::state::COMMIT_TIMEOUT;
use ha_state::{CommitError, Consent, Key, NotCurrent, State, Transaction, Version};
use runtime::task::{self, Worker};
use serde_json::{Value, json};

use super::ConsumerError;
use super::driver::{self, ClusterSource, Request};
use super::enforcer::Enforcer;
use super::shared::Shared;

/// The section with one entry for each source that has been migrated.
const MIGRATIONS: &str = "migrations";
/// How often a job of [`StateHandle::when_current`] checks whether it can run.
const JOB_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long after its deadline the state's thread may take to reply to a commit.
const REPLY_GRACE: Duration = Duration::from_secs(5);
const JOB_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Makes a section part of `plinth config export` and `apply`. Sections without rules, such as sessions, are not exported.
#[derive(Clone, Copy, Debug)]
pub struct SectionRules {
    /// The section's name.
    pub section: &'static str,
    /// Checks an entry that `plinth config apply` would write, given its name, its value and the whole resulting state. The error
    /// must not quote secrets.
    pub validate: fn(&str, &Value, &State) -> Result<(), ConsumerError>,
}

/// A handle to this node's state. All clones refer to the same state.
#[derive(Clone)]
pub struct StateHandle {
    shared: Arc<Shared>,
    requests: Arc<Requests>,
    rules: Arc<std::sync::Mutex<Vec<SectionRules>>>,
}

/// Stops the state's thread when the last handle is dropped.
struct Requests {
    sender: Sender<Request>,
    thread: Option<task::Task>,
}

impl Drop for Requests {
    fn drop(&mut self) {
        // Waiting for the thread releases the files before the state can be opened again.
        if self.sender.send(Request::Stop).is_ok() {
            self.thread.take().and_then(task::Task::join);
        }
    }
}

impl std::fmt::Debug for StateHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateHandle").finish_non_exhaustive()
    }
}

impl StateHandle {
    /// Opens the state of a host without a cluster. It is active and current at once, which suits tests.
    pub fn standalone(root: &Root) -> StateHandle {
        StateHandle::start(root, Box::new(|| None))
    }

    /// Opens this host's state, which follows the cluster whenever cluster.conf exists. It must be opened before the cluster engine
    /// first starts. Any failure is reported by [`StateHandle::admission`].
    pub fn start(root: &Root, cluster: ClusterSource) -> StateHandle {
        let shared = Arc::new(Shared::default());
        let (sender, thread) = driver::start(root, cluster, &shared);
        StateHandle { shared, requests: Arc::new(Requests { sender, thread }), rules: Arc::default() }
    }

    /// Lets the members continue with the best state that they have. It has no effect if this node is current, and otherwise lasts
    /// until it is, or until the cluster engine stops.
    pub fn accept(&self, consent: Consent) {
        // If the thread has ended, `admission` says so.
        let _ = self.requests.sender.send(Request::Accept(consent));
    }

    /// Describes what needs an operator: why this node refuses logins, or cannot store changes.
    pub fn problems(&self) -> Vec<String> {
        self.shared.problems()
    }

    /// Returns the registered sections.
    pub fn sections(&self) -> Vec<SectionRules> {
        lock(&self.rules).clone()
    }

    /// Returns this node's latest state, which may be outdated unless [`StateHandle::admission`] has just succeeded. It is cheap.
    pub fn read(&self) -> Arc<State> {
        self.shared.read()
    }

    /// Whether the state is in use. It is not while a node of release 0.4 may be in the cluster: the state is then empty, and
    /// consumers use their old data. Once it is active, it stays active.
    pub fn is_active(&self) -> bool {
        self.shared.is_active()
    }

    /// Whether this node has every acknowledged change right now. It never blocks, and checks the lease. It also succeeds if the
    /// state is known not to be active.
    pub fn admission(&self) -> Result<(), NotCurrent> {
        self.shared.admission_of(None)
    }

    /// Like [`StateHandle::admission`], but waits up to `timeout` while the cause is transient, such as a view change.
    pub fn wait_for_admission(&self, timeout: Duration) -> Result<(), NotCurrent> {
        self.shared.wait_for(timeout, || self.admission())
    }

    /// Applies a transaction, and returns its version once every member has stored and enforces it. Blocks for up to
    /// [`COMMIT_TIMEOUT`]. An enforcer's callback must not call it.
    pub fn commit(&self, transaction: Transaction) -> Result<Version, CommitError> {
        self.commit_within(transaction, COMMIT_TIMEOUT)
    }

    /// Like [`StateHandle::commit`], with another timeout.
    pub fn commit_within(&self, transaction: Transaction, timeout: Duration) -> Result<Version, CommitError> {
        let (reply, result) = task::reply_channel(1);
        let request = Request::Commit { transaction, deadline: Instant::now() + timeout, reply };
        if self.requests.sender.send(request).is_err() {
            return Err(CommitError::Storage("the state's thread is not running".into()));
        }

        let hung = |_| CommitError::UnknownOutcome("this node's system disk is not responding".into());
        result.recv_timeout(timeout + REPLY_GRACE).map_err(hung)?
    }

    /// Commits the transaction that `build` derives from the current state, and starts again after a conflict. The transaction
    /// needs a condition for everything that it relies on.
    pub fn update<E: From<CommitError>>(
        &self,
        mut build: impl FnMut(&State) -> Result<Transaction, E>,
    ) -> Result<Version, E> {
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        let remaining = || deadline.saturating_duration_since(Instant::now());

        loop {
            self.wait_for_admission(remaining()).map_err(CommitError::NotCurrent)?;
            let state = self.read();
            match self.commit_within(build(&state)?, remaining()) {
                // If the state has not changed, the same conflict would repeat.
                Err(CommitError::Conflict(_))
                    if self.read().version() != state.version() && !remaining().is_zero() => {}
                result => return Ok(result?),
            }
        }
    }

    /// Whether [`StateHandle::migrate`] has committed `source`.
    pub fn is_migrated(&self, source: &str) -> bool {
        self.read().get(MIGRATIONS, source).is_some()
    }

    /// Commits the transaction of `build` together with a marker for `source`, unless that marker exists. The name of a source
    /// that each node has, such as a file, must include the node's name. See [`State::has_or_had`].
    pub fn migrate<E: From<CommitError>>(
        &self,
        source: &str,
        mut build: impl FnMut(&State) -> Result<Transaction, E>,
    ) -> Result<(), E> {
        let marker = Key::new(MIGRATIONS, source);
        let build_once = |state: &State| match state.version_of(&marker) {
            Some(_) => Ok(Transaction::default()),
            None => Ok(build(state)?.require(marker.clone(), None).put(marker.clone(), json!(true))),
        };
        self.update(build_once).map(drop)
    }

    /// Runs `job` on its own thread once the state is active and this node is current, and again until it succeeds or the result
    /// is dropped. It suits migrations. `name` is the thread's name.
    pub fn when_current(
        &self,
        name: &'static str,
        mut job: impl FnMut(&StateHandle) -> Result<(), ConsumerError> + Send + 'static,
    ) -> io::Result<Worker> {
        let handle = self.clone();
        Worker::start(name, move |stop| {
            let mut last_error = String::new();
            loop {
                let is_ready = handle.is_active() && handle.admission().is_ok();
                let delay = match is_ready.then(|| job(&handle)) {
                    Some(Ok(())) => return,
                    Some(Err(error)) => {
                        if std::mem::replace(&mut last_error, error.to_string()) != last_error {
                            tracing::warn!(job = name, %error, "cannot update the configuration; retrying");
                        }
                        JOB_RETRY_DELAY
                    }
                    None => JOB_POLL_INTERVAL,
                };

                if stop.wait(delay) {
                    return;
                }
            }
        })
    }

    /// Registers a derived copy of `sections`, until the result is dropped. `name` describes the copy in messages, as in
    /// "pool tank".
    ///
    /// `apply` runs on its own thread: first as soon as the state is active and this node is current, and then after each
    /// change of these sections. It never starts with a state that may be stale. It may
    /// skip versions, and is retried after an error. A commit waits a few seconds for it. If `apply` takes longer or fails, the
    /// commit is acknowledged anyway, and [`Enforcer::admission`] fails until the copy has caught up.
    pub fn enforce(
        &self,
        name: &str,
        sections: &[&str],
        apply: impl FnMut(&Arc<State>) -> Result<(), ConsumerError> + Send + 'static,
    ) -> io::Result<Enforcer> {
        Enforcer::start(&self.shared, name, sections, Box::new(apply))
    }

    /// Registers a section's rules. Call it in `Subsystem::prepare`, so that it happens on every node.
    pub fn register_section(&self, rules: SectionRules) {
        let mut all = lock(&self.rules);
        all.retain(|other| other.section != rules.section);
        all.push(rules);
    }
}
