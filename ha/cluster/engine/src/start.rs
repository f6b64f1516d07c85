//! Starts a node from its files. The future cluster thread waits for any prerequisite that is only temporarily missing.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::{NodeIncarnation, Root};

use super::driver::{Driver, Inbox, InboxCloser};
use super::setup::{NodeSettings, Setup, SetupError};
use super::{DaemonServices, NodeUnavailable, hurry};

/// How long the caller waits for the node to start, which is usually enough.
const START_TIMEOUT: Duration = Duration::from_secs(1);
/// The retry delay.
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
enum StartPhase {
    /// The first attempt is in progress.
    #[default]
    Begins,
    /// An attempt failed for this reason, and will be retried.
    Waits(String),
    Runs,
    /// The start has failed permanently.
    Failed(SetupError),
    /// The start was cancelled.
    Over,
}

/// The startup progress, shared between the cluster thread and its callers.
#[derive(Debug, Default)]
pub(super) struct StartProgress {
    state: Mutex<(StartPhase, Option<NodeIncarnation>)>,
    changed: Condvar,
}

impl StartProgress {
    fn state(&self) -> MutexGuard<'_, (StartPhase, Option<NodeIncarnation>)> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks that the node can accept requests.
    pub fn look(&self) -> Result<(), NodeUnavailable> {
        match &self.state().0 {
            StartPhase::Begins => Err(NodeUnavailable::Waits("it is about to begin".into())),
            StartPhase::Waits(why) => Err(NodeUnavailable::Waits(format!("{why}. It is tried again"))),
            StartPhase::Runs => Ok(()),
            StartPhase::Failed(why) => Err(NodeUnavailable::Waits(why.to_string())),
            StartPhase::Over => Err(NodeUnavailable::Left),
        }
    }

    pub fn life(&self) -> Option<NodeIncarnation> {
        self.state().1.clone()
    }

    /// Cancels an unfinished start. Returns false if there is no start in progress.
    pub fn give_up(&self) -> bool {
        let mut state = self.state();
        let waits = matches!(state.0, StartPhase::Begins | StartPhase::Waits(_));
        if waits {
            state.0 = StartPhase::Over;
            self.changed.notify_all();
        }
        waits
    }

    /// Marks the node as running. Returns false if the start was cancelled.
    fn runs(&self, life: NodeIncarnation) -> bool {
        let mut state = self.state();
        if matches!(state.0, StartPhase::Over) {
            return false;
        }
        *state = (StartPhase::Runs, Some(life));
        self.changed.notify_all();
        true
    }

    /// Records a failed attempt and waits for the retry. Returns false if there will be none.
    fn goes_on(&self, why: SetupError) -> bool {
        let mut state = self.state();
        match state.0 {
            StartPhase::Over => return false,
            // Only on the first attempt is the caller still waiting to receive a permanent error.
            StartPhase::Begins if !why.passes() => {
                state.0 = StartPhase::Failed(why);
                self.changed.notify_all();
                return false;
            }
            _ => {}
        }
        let why = why.to_string();
        if !matches!(&state.0, StartPhase::Waits(before) if *before == why) {
            tracing::error!("this node is not in its cluster yet: {why}; it is tried again");
        }
        state.0 = StartPhase::Waits(why);
        self.changed.notify_all();
        let over = |(phase, _): &mut (StartPhase, _)| !matches!(phase, StartPhase::Over);
        let waited = self.changed.wait_timeout_while(state, RETRY_DELAY, over);
        !matches!(waited.unwrap_or_else(PoisonError::into_inner).0.0, StartPhase::Over)
    }
}

impl StartProgress {
    fn end(&self, phase: StartPhase) {
        self.state().0 = phase;
        self.changed.notify_all();
    }

    /// Retries until the setup is complete. Returns `None` if the start was cancelled or has failed permanently.
    fn complete(&self, mut settings: NodeSettings) -> Option<Setup> {
        loop {
            // Sessions that are created before the setup finishes use this incarnation.
            let begun = settings.begin();
            self.state().1 = settings.life();
            let mut trouble = match begun.and_then(|()| settings.complete()) {
                Ok(setup) => return Some(setup),
                Err(why) => Some(why),
            };
            // An administrator may fix cluster.conf in the meantime.
            while let Some(why) = trouble {
                if !self.goes_on(why) {
                    return None;
                }
                trouble = settings.reload_cluster_conf().err();
            }
        }
    }
}

/// Starts the cluster thread. Returns once the node is running or has to wait, and fails if it can never start.
pub(super) fn begin(
    root: &Root,
    inbox: &Arc<Inbox>,
    around: DaemonServices,
) -> Result<(Arc<StartProgress>, task::Task), SetupError> {
    let settings = NodeSettings::read(root)?;
    let start = Arc::new(StartProgress::default());
    let (inbox, teller) = (Arc::clone(inbox), Arc::clone(&start));
    let body = move || {
        let _closer = InboxCloser(Arc::clone(&inbox));
        let Some(setup) = teller.complete(settings) else { return };
        match Driver::new(setup, inbox, around) {
            Ok(driver) if teller.runs(driver.node.life()) => {
                hurry();
                driver.run();
            }
            Ok(_) => {}
            Err(why) => {
                tracing::error!("{why}");
                teller.end(StartPhase::Failed(why));
            }
        }
    };
    let thread = task::spawn("cluster", body).map_err(SetupError::Thread)?;
    let begins = |(phase, _): &mut (StartPhase, _)| matches!(phase, StartPhase::Begins);
    let state = start.changed.wait_timeout_while(start.state(), START_TIMEOUT, begins);
    let mut state = state.unwrap_or_else(PoisonError::into_inner).0;
    if let StartPhase::Failed(_) = &state.0
        && let StartPhase::Failed(why) = std::mem::replace(&mut state.0, StartPhase::Over)
    {
        return Err(why);
    }
    drop(state);
    Ok((start, thread))
}
