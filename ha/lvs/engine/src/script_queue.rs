//! Runs scripts and other jobs sequentially. They run outside the director's reconciliation rounds, so that a hung script cannot keep
//! a dead server in the table.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use lvs_core::model::desired::Script;
use runtime::task;

/// Enough for all servers of a large table to go down at once.
const QUEUED_JOBS_MAX: usize = 4096;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub struct ScriptQueue(Option<SyncSender<Job>>);

impl ScriptQueue {
    pub fn run(&mut self, script: Script) {
        let name = script.args.first().cloned().unwrap_or_default();
        self.enqueue(&name, || crate::checks::notify("lvs", script));
    }

    pub fn enqueue(&mut self, name: &str, job: impl FnOnce() + Send + 'static) {
        if self.0.is_none() {
            let (sender, jobs) = sync_channel::<Job>(QUEUED_JOBS_MAX);
            match task::detach("lvs-scripts", || jobs.into_iter().for_each(|job| job())) {
                Ok(()) => self.0 = Some(sender),
                Err(e) => {
                    return tracing::error!(
                        job = %name,
                        error = %e,
                        "lvs: cannot start the script thread; skipping the job"
                    );
                }
            }
        }
        if self.0.as_ref().is_some_and(|sender| sender.try_send(Box::new(job)).is_err()) {
            tracing::error!(
                job = %name,
                queued = QUEUED_JOBS_MAX,
                "lvs: the script queue is full; skipping the job"
            );
        }
    }

    /// Waits up to `limit` for the queued jobs to finish.
    pub fn finish(&mut self, limit: Duration) {
        if self.0.is_some() {
            let (done_sender, done_receiver) = sync_channel(1);
            self.enqueue("wait for queued scripts", move || done_sender.send(()).unwrap_or_default());

            if done_receiver.recv_timeout(limit).is_err() {
                tracing::warn!("lvs: timed out waiting for running scripts; skipping the queued ones");
            }
        }
    }
}
