//! The thread that opens a pool, performs its jobs, and reopens it after a failure.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use base::lock;
use pool_api::operations::PoolKind;
use pool_catalog::api::{Command, PoolDetails};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use runtime::task;
use target_config::service_targets::ServiceTargetOp;

use crate::config::PoolConfig;
use crate::disk_claim::{self, Claim};
use crate::host::PoolHost;
use crate::members::open_first;
use crate::mirrors::Listeners;
use crate::router::Router;
use crate::served_pool::ServedPool;
use crate::subsystems::NvmeService;
use crate::worker::{Job, PoolWorker, TICK_INTERVAL, Work, WorkerState};

/// The delay between steps of background work, in which the volumes have the disks to themselves.
const BACKGROUND_DELAY: Duration = Duration::from_millis(10);
const REOPEN_DELAY: Duration = Duration::from_millis(200);

struct PoolThread {
    worker: Arc<PoolWorker>,
    listeners: Arc<Listeners>,
    router: Arc<Router>,
    nvme: Arc<NvmeService>,
}

pub(crate) fn start(
    host: Arc<dyn PoolHost>,
    config: PoolConfig,
    listeners: Arc<Listeners>,
    router: Arc<Router>,
    nvme: Arc<NvmeService>,
) -> PoolResult<Arc<PoolWorker>> {
    let (worker, jobs) = PoolWorker::new(config);
    let thread = PoolThread { worker: Arc::clone(&worker), listeners, router, nvme };

    task::detach("pool", move || thread.run(&host, &jobs))
        .map_err(|e| ErrorKind::Unavailable.error(format!("cannot start the pool's thread: {e}")))?;
    Ok(worker)
}

impl PoolThread {
    fn run(&self, host: &Arc<dyn PoolHost>, jobs: &Receiver<Option<Job>>) {
        while !self.worker.is_stopping() {
            self.worker.record_progress();
            let Err(error) = self.open_and_serve(host, jobs) else { break };

            let (since, is_new) = match self.worker.state() {
                WorkerState::Offline(since, previous) => (since, previous != error),
                _ => (Instant::now(), true),
            };
            if is_new {
                tracing::warn!(pool = %self.worker.name(), %error, "the pool is offline; retrying");
            }
            self.worker.set_state(WorkerState::Offline(since, error.clone()));

            self.wait_to_reopen(jobs, &error);
        }

        // While the pool was only offline, the fences of its hosts had to fail.
        host.service_targets().keepers.remove(self.worker.name());

        self.drain(&**host, jobs);
        self.worker.probe.set_oldest(None);
        self.worker.set_state(WorkerState::Stopped);
        for job in jobs.try_iter().flatten() {
            job.work.fail(self.worker.stopping());
        }
    }

    fn open_and_serve(&self, host: &Arc<dyn PoolHost>, jobs: &Receiver<Option<Job>>) -> PoolResult {
        let config = self.worker.config();
        let (slot, (path, mut disk)) = open_first(&**host, &config)?;

        let mut claim = None;
        if config.definition.kind == PoolKind::Shared {
            disk = claim.insert(Claim::take(&**host, &config, disk, &self.worker.in_doubt)?).pool_disk()?;
        }

        let is_adopted = claim.as_ref().is_some_and(Claim::is_adopted);
        let mut served = ServedPool::open(
            host,
            &self.worker,
            &self.listeners,
            &self.router,
            &self.nvme,
            (slot, (path, disk)),
            is_adopted,
        )?;
        let adopted = claim.as_mut().map_or(Ok(()), Claim::finish_adoption);
        let result = adopted.and_then(|()| self.serve(&mut served, claim.as_ref(), jobs));
        served.close(result.is_ok());

        if let Some(claim) = claim
            && result.is_ok()
            && config.check_lease(&**host).is_ok()
        {
            claim.release();
        }

        result
    }

    /// Waits until no write of this node can reach a shared LUN. Until then, the pool fails to stop, so the cluster fences the node.
    fn drain(&self, host: &dyn PoolHost, jobs: &Receiver<Option<Job>>) {
        while let Err(cause) = disk_claim::settle(host, &self.worker.config(), &self.worker.in_doubt) {
            let error = ErrorKind::Storage
                .error(format!("the shared disk may still execute failed writes of this node: {cause}"));

            self.worker.set_state(WorkerState::Draining(error.clone()));
            self.wait_to_reopen(jobs, &error);
        }
    }

    /// Fails the jobs that arrive until the next attempt is due. A request to stop ends the wait.
    fn wait_to_reopen(&self, jobs: &Receiver<Option<Job>>, error: &PoolError) {
        let delay = if error.kind == ErrorKind::Unavailable { REOPEN_DELAY } else { REOPEN_DELAY * 10 };
        let retry_at = Instant::now() + delay;

        while let Some(rest) = retry_at.checked_duration_since(Instant::now()) {
            let Ok(Some(job)) = jobs.recv_timeout(rest) else { break };
            job.work.fail(self.worker.offline(error));
        }
    }

    /// Serves an open pool until it is stopped or has failed.
    fn serve(
        &self,
        served: &mut ServedPool,
        claim: Option<&Claim>,
        jobs: &Receiver<Option<Job>>,
    ) -> PoolResult {
        tracing::info!(pool = %self.worker.name(), volumes = served.pool.catalog().volumes.len(), "serving the pool");
        self.worker.set_state(WorkerState::Online(Box::new(served.details())));

        let mut last_tick = Instant::now();
        let mut is_busy = false;
        while !self.worker.is_stopping() {
            served.check()?;
            served.report_progress();
            self.worker.record_progress();

            match jobs.recv_timeout(if is_busy { BACKGROUND_DELAY } else { TICK_INTERVAL }) {
                Ok(None) => continue,
                Ok(Some(job)) if Instant::now() < job.deadline => self.perform(served, job.work),
                Ok(Some(Job { work: work @ Work::Keep(..), .. })) => self.perform(served, work),
                Ok(Some(_)) => {
                    tracing::warn!(pool = %self.worker.name(), "dropping a request whose client has timed out");
                }
                // The next tick reports an error.
                Err(_) => {
                    is_busy = is_busy
                        && served.target.check_lease().is_ok()
                        && served.work_in_background().unwrap_or(false);
                }
            }

            // Without a lease, I/O would block, and so would a request to stop.
            let is_due = last_tick.elapsed() >= TICK_INTERVAL && !self.worker.is_stopping();
            if is_due && served.target.check_lease().is_ok() {
                served.target.check_open()?;
                claim.map_or(Ok(()), Claim::check)?;

                let result = served.maintain();
                self.worker.set_has_clients(served.pool.has_clients());
                is_busy = result == Ok(true);
                served.maintenance_error = result.err();
                self.publish(served.details());
                last_tick = Instant::now();
            }
        }

        self.finish_serving(served)
    }

    /// Brings the disks up to date before an orderly stop.
    fn finish_serving(&self, served: &mut ServedPool) -> PoolResult {
        served.pool.stop_waiting_for_space();

        // The host's addresses keep answering.
        if self.worker.config().definition.kind == PoolKind::Local {
            served.pool.clear_portals();
        }

        if served.target.check_lease().is_ok()
            && let Err(error) = served
                .pool
                .finish_lvm_metadata(&mut served.target)
                .and_then(|()| served.pool.outdate_copies())
        {
            tracing::warn!(pool = %self.worker.name(), %error, "other programs will not see the latest changes to the volumes");
        }

        // The demotion of a replica flushes it.
        let is_replicated = self.worker.config().definition.kind == PoolKind::Replicated;
        if is_replicated || served.target.check_lease().is_err() {
            return Ok(());
        }

        // The pool is flushed even if the target fails to close.
        let closed = served.target.serve(&ServiceTargetOp::Closed);
        let flushed = served.pool.flush();
        closed.and(flushed)
    }

    fn publish(&self, details: PoolDetails) {
        if let WorkerState::Online(previous) = self.worker.state() {
            for problem in details.problems.iter().filter(|problem| !previous.problems.contains(problem)) {
                tracing::warn!(pool = %self.worker.name(), %problem, "the pool needs attention");
            }
        }
        self.worker.set_state(WorkerState::Online(Box::new(details)));
    }

    fn perform(&self, served: &mut ServedPool, work: Work) {
        match work {
            Work::Command(request, reply) => {
                let result = served.execute(&request);

                // The client's next command may read the node's status or metrics before the next tick.
                let may_change_status = matches!(
                    request.command.unconditional(),
                    Command::Edit(_) | Command::Grow | Command::Integrity(_) | Command::Disks(_) | Command::Key(_)
                );
                if result.is_ok() && may_change_status {
                    self.publish(served.details());
                }
                reply(result);
            }
            Work::HandOver(reply) => {
                let result = served.hand_over();
                if result.is_ok() {
                    self.worker.request_stop();
                }

                // The caller may have timed out.
                drop(reply.send(result));
            }
            Work::Keep(state, done) => done(served.keep(state).map_err(|error| {
                tracing::warn!(pool = %self.worker.name(), %error, "cannot store reservations or fences on the pool's disk");
                block::IoErrorKind::Other.into()
            })),
            Work::Allocation(index, from, reply) => {
                // Without a reply, the caller takes all space as used.
                if let Ok(allocation) = served.allocation(index.load(std::sync::atomic::Ordering::Relaxed), from) {
                    drop(reply.send(allocation));
                }
            }
            Work::Transfer(shared, request, reply) => {
                // A step that fails leaves the session unchanged.
                let mut session = lock(&shared).clone();
                let result = served
                    .target
                    .check_lease()
                    .and_then(|()| served.pool.transfer(&mut session, request, &mut served.target));
                if result.is_ok() {
                    *lock(&shared) = session;
                }

                // The caller may have timed out.
                drop(reply.send(result));
            }
        }
    }
}
