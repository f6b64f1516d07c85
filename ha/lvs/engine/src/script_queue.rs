//! Runs scripts and other jobs sequentially, outside the director's rounds, so that a hung script cannot keep a dead server in
//! the table.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use lvs_model::desired::Script;

/// Enough for all servers of a large table to go down at once.
const QUEUED_JOBS_MAX: usize = 4096;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub struct ScriptQueue(Option<SyncSender<Job>>);

impl ScriptQueue {
    pub fn run(&mut self, script: Script) {
        let name = script.words.first().cloned().unwrap_or_default();
        self.later(&name, || lvs_checks::notify("lvs", script));
    }

    pub fn later(&mut self, name: &str, job: impl FnOnce() + Send + 'static) {
        if self.0.is_none() {
            let (sender, jobs) = sync_channel::<Job>(QUEUED_JOBS_MAX);
            match task::detach("lvs-scripts", || jobs.into_iter().for_each(|job| job())) {
                Ok(()) => self.0 = Some(sender),
                Err(e) => return tracing::error!("lvs: {name} is left out: no thread for it: {e}"),
            }
        }
        if self.0.as_ref().is_some_and(|sender| sender.try_send(Box::new(job)).is_err()) {
            tracing::error!("lvs: {name} is left out: {QUEUED_JOBS_MAX} scripts wait already");
        }
    }

    /// Waits up to `limit` for the queued jobs to finish.
    pub fn finish(&mut self, limit: Duration) {
        if self.0.is_some() {
            let (tell, told) = sync_channel(1);
            self.later("the last script", move || tell.send(()).unwrap_or_default());
            if told.recv_timeout(limit).is_err() {
                tracing::warn!("lvs: scripts are still at work, and those behind them are left out");
            }
        }
    }
}
