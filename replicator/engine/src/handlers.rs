//! Runs the drbd.conf handlers: external programs that react to events. Each runs on its own thread, and operations that depend
//! on it continue when it exits.

use std::sync::{Arc, Mutex};

use replicator_core::peer::sync_decision::{ConnectRefusal, SplitBrainResolution, SyncDecision};
use replicator_formats::conf::options::{AfterSb1Pri, AfterSb2Pri, NetOptions, RrConflict};
use runtime::task;

use crate::event_log::{EventLog, unix_us};
use crate::show;

/// Runs a drbd.conf handler for a device and returns its exit code.
pub type HandlerFn = dyn Fn(&str, u32) -> Option<i32> + Send + Sync;

/// Runs handlers, and reports them to event listeners.
#[derive(Clone)]
pub(crate) struct HandlerRunner {
    run: Arc<HandlerFn>,
    event_log: Arc<EventLog>,
}

impl HandlerRunner {
    pub fn new(run: Arc<HandlerFn>, event_log: Arc<EventLog>) -> HandlerRunner {
        HandlerRunner { run, event_log }
    }

    /// Runs a handler, and calls `then` with its exit code on the handler's thread.
    ///
    /// `subject` is the resource and volume of `minor`. The minor may have been deleted while an earlier handler ran. The handler then
    /// still runs, but emits no events.
    pub fn run(
        &self,
        name: &'static str,
        minor: u32,
        subject: Option<(String, u16)>,
        then: impl FnOnce(Option<i32>) + Send + 'static,
    ) {
        let HandlerRunner { run, event_log } = self.clone();
        let then = Mutex::new(Some(then));
        let finish = Arc::new(move |code| {
            if let Some(then) = base::lock(&then).take() {
                then(code);
            }
        });
        let fail = Arc::clone(&finish);

        let body = move || {
            if let Some((resource, volume)) = &subject {
                event_log.append(vec![show::handler_call_event(resource, (*volume, minor), name, unix_us())]);
            }
            let code = run(name, minor);
            if let Some((resource, volume)) = &subject {
                event_log.append(vec![show::response(resource, (*volume, minor), name, code, unix_us())]);
            }

            match code {
                Some(0) => {}
                Some(code) => {
                    tracing::info!(
                        "block drbd{minor}: helper command: drbdadm {name} minor-{minor} exit code {code}"
                    );
                }
                None => tracing::error!(minor, handler = name, "handler did not exit normally"),
            }
            finish(code);
        };

        if let Err(e) = task::detach(name, body) {
            tracing::error!(minor, handler = name, error = %e, "cannot start the handler");
            fail(None);
        }
    }
}

/// The handlers that notify an administrator of the decision that a handshake reached, in the order in which they run.
pub(crate) fn handlers_for_decision(decision: &SyncDecision, net: &NetOptions) -> Vec<&'static str> {
    let mut names = Vec::new();
    let split =
        decision.split_brain_resolution.is_some() || decision.verdict == Err(ConnectRefusal::SplitBrain);
    if split {
        names.push("initial-split-brain");
    }

    match decision.verdict {
        Err(ConnectRefusal::SplitBrain) => names.push("split-brain"),
        Err(ConnectRefusal::LocalPrimaryHasOlderData) => {
            let calls = net.after_sb_1pri == AfterSb1Pri::CallPriLostAfterSb
                || net.after_sb_2pri == AfterSb2Pri::CallPriLostAfterSb;
            if decision.split_brain_resolution == Some(SplitBrainResolution::Automatically) && calls {
                // The split brain remains until that handler has made this node secondary.
                names.extend(["pri-lost-after-sb", "split-brain"]);
            } else if net.rr_conflict == RrConflict::CallPriLost {
                names.push("pri-lost");
            }
        }
        _ => {}
    }

    names
}

#[cfg(test)]
mod tests {
    use replicator_core::peer::generation::{GenerationComparison, GenerationRelation};
    use replicator_core::peer::sync_decision::SyncVerdict;

    use super::*;

    #[test]
    fn split_brain_outcome_selects_the_notify_handlers() {
        let comparison =
            GenerationComparison { relation: GenerationRelation::Split, rule: 100, corrected_local: None };
        let names = |verdict, split_brain_resolution, net: &NetOptions| {
            handlers_for_decision(&SyncDecision { comparison, verdict, split_brain_resolution }, net)
        };
        let plain = NetOptions::default();

        let split_brain_resolution = Some(SplitBrainResolution::Automatically);
        assert_eq!(names(Ok(SyncVerdict::Equal), None, &plain), Vec::<&str>::new());
        assert_eq!(names(Ok(SyncVerdict::Equal), split_brain_resolution, &plain), ["initial-split-brain"]);

        let unsolved = Err(ConnectRefusal::SplitBrain);
        assert_eq!(names(unsolved, None, &plain), ["initial-split-brain", "split-brain"]);

        let calls = NetOptions {
            after_sb_1pri: AfterSb1Pri::CallPriLostAfterSb,
            rr_conflict: RrConflict::CallPriLost,
            ..NetOptions::default()
        };

        let loses = Err(ConnectRefusal::LocalPrimaryHasOlderData);
        assert_eq!(
            names(loses, split_brain_resolution, &calls),
            ["initial-split-brain", "pri-lost-after-sb", "split-brain"]
        );
        assert_eq!((names(loses, None, &calls), names(loses, None, &plain)), (vec!["pri-lost"], vec![]));
    }
}
