//! The thread that runs the health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lvs_core::model::check::{Check, CheckHealth};
use reactor::clock::now;
use runtime::task::{self, Task};
use runtime::{health, service};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::checks::probe;
use crate::checks::schedule::{CheckOutcome, CheckSchedule, DueCheck};

/// Time allowed at shutdown for running scripts to be killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum interval between log lines about checks that cannot be run.
const ERROR_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Runs health checks until it is dropped.
pub struct Checker {
    shared: Arc<CheckerShared>,
    thread: Option<Task>,
}

struct CheckerShared {
    schedule: Mutex<CheckSchedule>,
    schedule_changed: Notify,
    is_stopping: AtomicBool,
    on_change: Box<dyn Fn() + Send + Sync>,
    last_warning_at: Mutex<Option<base::Mono>>,
}

impl Checker {
    /// Starts the checker thread, which calls `on_change` whenever a verdict or a weight changes.
    pub fn start(on_change: Box<dyn Fn() + Send + Sync>) -> io::Result<Checker> {
        let (schedule, schedule_changed, is_stopping, last_warning_at) = Default::default();
        let shared =
            Arc::new(CheckerShared { schedule, schedule_changed, is_stopping, on_change, last_warning_at });
        let runtime = runtime()?;
        let thread_shared = shared.clone();

        let thread = task::spawn("lvs-checks", move || {
            service::panics::isolate_thread();
            runtime.block_on(serve(thread_shared));
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        })?;

        Ok(Checker { shared, thread: Some(thread) })
    }

    /// Replaces the set of checks. New checks run immediately, and existing checks keep their state.
    pub fn set(&self, checks: &BTreeSet<Check>) {
        self.shared.lock_schedule().set(checks, now());
        self.shared.schedule_changed.notify_one();
    }

    /// Returns the current state of each check.
    pub fn health(&self) -> BTreeMap<Check, CheckHealth> {
        self.shared.lock_schedule().health()
    }
}

impl Drop for Checker {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        self.shared.schedule_changed.notify_one();
        self.thread.take().and_then(Task::join);
    }
}

/// Runs one check once, on the calling thread.
pub fn run_check_once(check: &Check) -> CheckOutcome {
    match runtime() {
        Ok(runtime) => runtime.block_on(probe::run(check, 0)),
        Err(error) => CheckOutcome::NotRun(error.to_string()),
    }
}

fn runtime() -> io::Result<Runtime> {
    let mut builder = Builder::new_current_thread();
    builder
        .enable_io()
        .enable_time()
        .thread_name("lvs-script")
        .on_thread_start(service::panics::isolate_thread)
        .build()
}

async fn serve(shared: Arc<CheckerShared>) {
    let mut tasks: BTreeMap<u64, AbortHandle> = BTreeMap::new();
    let probe = health::Probe::new(health::ProbeSubject {
        name: "the load balancer's health check thread".into(),
        scope: health::FailureScope::Device(lvs_core::model::HEALTH_SCOPE.into()),
        stall_timeout: lvs_core::model::STALL_TIMEOUT,
        remedy: "failed real servers are not detected; run `systemctl restart plinthd`".into(),
    });

    while !shared.is_stopping.load(Ordering::SeqCst) {
        let due = {
            let mut schedule = shared.lock_schedule();
            tasks.retain(|id, task| {
                let is_wanted = schedule.is_run_in_flight(*id);
                if !is_wanted {
                    task.abort();
                }
                is_wanted
            });

            let now = now();
            while let Some(run) = schedule.pop_due(now) {
                tasks.insert(run.id, tokio::spawn(run_due_check(shared.clone(), run)).abort_handle());
            }

            schedule.next_deadline()
        };

        // The loop is late if any task blocks this thread beyond the next deadline.
        probe.set_oldest(due.and_then(|due| std::time::Instant::now().checked_add(due.since(now()))));
        match due {
            Some(due) => {
                drop(tokio::time::timeout(due.since(now()), shared.schedule_changed.notified()).await);
            }
            None => shared.schedule_changed.notified().await,
        }
    }
}

async fn run_due_check(shared: Arc<CheckerShared>, run: DueCheck) {
    let outcome = probe::run(&run.check, run.successes).await;
    if let CheckOutcome::NotRun(reason) = &outcome {
        shared.warn_not_run(&run.check, reason);
    }

    let has_changed = shared.lock_schedule().done(run.id, outcome, now());
    shared.schedule_changed.notify_one();

    if has_changed {
        (shared.on_change)();
    }
}

impl CheckerShared {
    fn lock_schedule(&self) -> MutexGuard<'_, CheckSchedule> {
        base::lock(&self.schedule)
    }

    fn warn_not_run(&self, check: &Check, reason: &str) {
        let mut last = base::lock(&self.last_warning_at);
        if last.is_none_or(|last| now().since(last) >= ERROR_LOG_INTERVAL) {
            *last = Some(now());
            tracing::warn!(
                check = %check.describe(),
                error = %reason,
                "lvs: cannot run health check; the real server keeps its current state"
            );
        }
    }
}
