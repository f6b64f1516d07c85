//! Starts a node from its files. If a prerequisite is only temporarily missing, the cluster thread waits for it before it runs the
//! node.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::{NodeIncarnation, Root};
use runtime::task;

use super::driver::{Driver, Inbox, InboxCloser};
use super::setup::{NodeSettings, Setup};
use super::{DaemonServices, NodeUnavailable, SetupError, enable_realtime};

/// How long the caller waits for the first attempt to start the node. That attempt usually finishes sooner.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between attempts to start the node.
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
enum StartPhase {
    /// The first attempt is in progress.
    #[default]
    FirstAttempt,
    /// An attempt failed for this reason, and will be retried.
    Waiting(String),
    Running,
    /// The start has failed permanently.
    Failed(SetupError),
    /// The start was cancelled.
    Cancelled,
}

/// The startup progress, shared between the cluster thread and its callers.
#[derive(Debug, Default)]
pub(super) struct StartProgress {
    state: Mutex<(StartPhase, Option<NodeIncarnation>)>,
    changed: Condvar,
}

impl StartProgress {
    fn state(&self) -> MutexGuard<'_, (StartPhase, Option<NodeIncarnation>)> {
        base::lock(&self.state)
    }

    /// Checks that the node can accept requests.
    pub fn check_running(&self) -> Result<(), NodeUnavailable> {
        match &self.state().0 {
            StartPhase::FirstAttempt => Err(NodeUnavailable::Waiting("it is still starting".into())),
            StartPhase::Waiting(error) => Err(NodeUnavailable::Waiting(format!("{error}; retrying"))),
            StartPhase::Running => Ok(()),
            StartPhase::Failed(error) => Err(NodeUnavailable::Waiting(error.to_string())),
            StartPhase::Cancelled => Err(NodeUnavailable::Left),
        }
    }

    pub fn incarnation(&self) -> Option<NodeIncarnation> {
        self.state().1.clone()
    }

    /// Cancels an unfinished start. Returns false if there is no start in progress.
    pub fn cancel_start(&self) -> bool {
        let mut state = self.state();
        let is_starting = matches!(state.0, StartPhase::FirstAttempt | StartPhase::Waiting(_));
        if is_starting {
            state.0 = StartPhase::Cancelled;
            self.changed.notify_all();
        }
        is_starting
    }

    /// Marks the node as running. Returns false if the start was cancelled.
    fn mark_running(&self, incarnation: NodeIncarnation) -> bool {
        let mut state = self.state();
        if matches!(state.0, StartPhase::Cancelled) {
            return false;
        }

        *state = (StartPhase::Running, Some(incarnation));
        self.changed.notify_all();
        true
    }

    /// Records a failed attempt and waits for the retry. Returns false if there will be none.
    fn wait_for_retry(&self, error: SetupError) -> bool {
        let mut state = self.state();
        match state.0 {
            StartPhase::Cancelled => return false,
            // A permanent error ends the start only on the first attempt, while the caller is still waiting to receive it.
            StartPhase::FirstAttempt if !error.is_transient() => {
                state.0 = StartPhase::Failed(error);
                self.changed.notify_all();
                return false;
            }
            _ => {}
        }

        let error = error.to_string();
        if !matches!(&state.0, StartPhase::Waiting(before) if *before == error) {
            tracing::error!(%error, "this node cannot join its cluster yet; retrying");
        }

        state.0 = StartPhase::Waiting(error);
        self.changed.notify_all();

        let is_pending = |(phase, _): &mut (StartPhase, _)| !matches!(phase, StartPhase::Cancelled);
        let waited = self.changed.wait_timeout_while(state, RETRY_DELAY, is_pending);
        !matches!(waited.unwrap_or_else(PoisonError::into_inner).0.0, StartPhase::Cancelled)
    }
}

impl StartProgress {
    fn set_phase(&self, phase: StartPhase) {
        self.state().0 = phase;
        self.changed.notify_all();
    }

    /// Retries until the setup is complete. Returns `None` if the start was cancelled or has failed permanently.
    fn complete(&self, mut settings: NodeSettings) -> Option<Setup> {
        loop {
            // Sessions that are created before the setup finishes use this incarnation.
            let begun = settings.begin_incarnation();
            self.state().1 = settings.incarnation();

            let mut failure = match begun.and_then(|()| settings.complete()) {
                Ok(setup) => return Some(setup),
                Err(error) => Some(error),
            };

            // An administrator may fix cluster.conf in the meantime.
            while let Some(error) = failure {
                if !self.wait_for_retry(error) {
                    return None;
                }
                failure = settings.reload_cluster_conf().err();
            }
        }
    }
}

/// Starts the cluster thread. Returns once the node is running or has to wait, and fails if it can never start.
pub(super) fn start_cluster_thread(
    root: &Root,
    inbox: &Arc<Inbox>,
    services: DaemonServices,
) -> Result<(Arc<StartProgress>, task::Task), SetupError> {
    let settings = NodeSettings::read(root)?;
    let start = Arc::new(StartProgress::default());
    let inbox = Arc::clone(inbox);
    let progress = Arc::clone(&start);

    let body = move || {
        let _closer = InboxCloser(Arc::clone(&inbox));
        let Some(setup) = progress.complete(settings) else { return };
        match Driver::new(setup, inbox, services) {
            Ok(driver) if progress.mark_running(driver.node.incarnation()) => {
                enable_realtime();
                driver.run();
            }
            Ok(_) => {}
            Err(error) => {
                tracing::error!(%error, "cannot start the cluster node");
                progress.set_phase(StartPhase::Failed(error));
            }
        }
    };

    let thread = task::spawn("cluster", body).map_err(SetupError::Thread)?;
    let is_first_attempt = |(phase, _): &mut (StartPhase, _)| matches!(phase, StartPhase::FirstAttempt);
    let state = start.changed.wait_timeout_while(start.state(), START_TIMEOUT, is_first_attempt);
    let mut state = state.unwrap_or_else(PoisonError::into_inner).0;
    if let StartPhase::Failed(_) = &state.0
        && let StartPhase::Failed(error) = std::mem::replace(&mut state.0, StartPhase::Cancelled)
    {
        return Err(error);
    }

    drop(state);
    Ok((start, thread))
}
