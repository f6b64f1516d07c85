//! The jobs of this node: their admission, their records, and their entries in the timeline.
//!
//! A pool's job is a helper process that outlives the daemon. The daemon writes the job's first record, and the helper writes all later
//! ones. The helper's output is a locked file, so the kernel tells whether a job that has recorded no result is still running.
//!
//! A cluster action runs in the daemon and ends with it. Its record stays in memory, so that it can start even if the disk is full.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind as IoErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};

use base::SharedSort;
use base::root::ROOT_VARIABLE;
use pool_api::procedures::{HELPER_ARGUMENTS, HelperRequest, Job, JobState, Task};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use runtime::{service, state, task};

use crate::api::{self, HealthLevel};
use crate::timeline::{ActionSource, Timeline};
use crate::{STATE_DIR, WebOptions, lock, now_ms};

/// The operation that may also create a cluster.
pub const CREATE_POOL: &str = "create_pool";
/// The operation that may run during another one on the same pool.
pub const SCRUB_POOL: &str = "scrub_pool";
/// The operation of all cluster actions.
const ACTION: &str = "action";
/// The maximum number of helpers' jobs that a node retains.
pub const JOBS_MAX: usize = 50;
/// The maximum number of actions that a node retains.
const ACTIONS_MAX: usize = 20;
/// The maximum number of helpers that run concurrently on a node, and likewise of actions.
pub const RUNNING_MAX: usize = 8;
const RESULT_CHARS_MAX: usize = 8000;
/// Only reads a snapshot, so it can run alongside a pool's other jobs.
pub const EXPORT_VOLUME: &str = "export_volume";
const RECORD_EXTENSION: &str = "job";
const LOG_EXTENSION: &str = "log";

/// Why a job has not started.
pub enum StartError {
    /// This job must end first.
    Conflict(Box<Job>),
    /// [`RUNNING_MAX`] others are running.
    Overloaded,
    Failed(PoolError),
}

/// The error for a request that must wait for `job`.
pub fn conflict(job: &Job) -> PoolError {
    ErrorKind::InUse
        .error(format!("wait for job {} ({}), which {} has started", job.id, job.title, job.caller))
}

fn conflicts(running: &Job, new: &Job) -> bool {
    if new.operation == ACTION || [running, new].iter().any(|job| job.operation == EXPORT_VOLUME) {
        return running.title == new.title;
    }

    let subject = |job: &Job| (job.pool.clone(), job.mirror.clone(), job.operation == SCRUB_POOL);
    subject(running) == subject(new) || running.operation == CREATE_POOL && new.operation == CREATE_POOL
}

/// Checks that `new` may start alongside `jobs`, which are newest first, and gives it its ID. Returns the IDs of the finished jobs that
/// must go, so that at most `retained` remain.
fn admit(jobs: &[Job], new: &mut Job, retained: usize) -> Result<Vec<String>, StartError> {
    let (running, finished): (Vec<&Job>, Vec<&Job>) =
        jobs.iter().partition(|job| job.state == JobState::Running);
    if let Some(&job) = running.iter().find(|job| conflicts(job, new)) {
        return Err(StartError::Conflict(Box::new(job.clone())));
    }
    if running.len() >= RUNNING_MAX {
        return Err(StartError::Overloaded);
    }

    // The time identifies the job on this node, and the random part among all nodes.
    let mut at_ms = now_ms();
    while jobs.iter().any(|job| started_ms(job) == at_ms) {
        at_ms += 1;
    }
    let random = crate::token().map_err(|error| StartError::Failed(ErrorKind::Unavailable.error(error)))?;
    new.id = format!("{at_ms:013}-{}", &random[..8]);

    Ok(finished.iter().skip(retained - 1 - running.len()).map(|job| job.id.clone()).collect())
}

fn started_ms(job: &Job) -> u64 {
    job.id.split_once('-').and_then(|(at_ms, _)| at_ms.parse().ok()).unwrap_or_default()
}

/// An action as the status API shows it.
fn action_view(job: &Job) -> api::Job {
    api::Job {
        id: started_ms(job),
        at_ms: started_ms(job),
        user: job.caller.clone(),
        title: job.title.clone(),
        state: match job.state {
            JobState::Running => api::JobState::Running,
            JobState::Done => api::JobState::Done,
            JobState::Failed | JobState::Interrupted => api::JobState::Failed,
        },
        result: job.result.as_ref().and_then(|result| result.as_str()).unwrap_or_default().to_owned(),
    }
}

fn is_locked(log: &Path) -> io::Result<bool> {
    match File::open(log).map(|file| file.try_lock_shared()) {
        Ok(Ok(())) => Ok(false),
        Ok(Err(TryLockError::WouldBlock)) => Ok(true),
        Err(error) if error.kind() == IoErrorKind::NotFound => Ok(false),
        Ok(Err(TryLockError::Error(error))) | Err(error) => Err(error),
    }
}

/// This node's jobs.
pub struct JobStore {
    options: WebOptions,
    directory: PathBuf,
    timeline: Arc<Timeline>,
    /// Makes the check of the running helpers and the start of a new one atomic.
    admission: Mutex<()>,
    /// The actions, newest first.
    actions: Mutex<Vec<Job>>,
}

impl JobStore {
    pub fn new(options: &WebOptions, timeline: Arc<Timeline>) -> JobStore {
        JobStore {
            options: options.clone(),
            directory: options.root.join(STATE_DIR).join("jobs"),
            timeline,
            admission: Mutex::default(),
            actions: Mutex::default(),
        }
    }

    fn path(&self, id: &str, extension: &str) -> PathBuf {
        self.directory.join(format!("{id}.{extension}"))
    }

    fn error(&self, error: &io::Error) -> PoolError {
        ErrorKind::Unavailable.error(format!("cannot use the jobs in {}: {error}", self.directory.display()))
    }

    /// The IDs, newest first.
    fn ids(&self) -> io::Result<Vec<String>> {
        let entries = match std::fs::read_dir(&self.directory) {
            Err(error) if error.kind() == IoErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };

        let mut ids = Vec::new();
        for entry in entries {
            let name = entry?.file_name();
            let id = name.to_str().and_then(|name| name.strip_suffix(RECORD_EXTENSION)?.strip_suffix('.'));
            ids.extend(id.map(str::to_owned));
        }

        ids.shared_sort_by(|a, b| b.cmp(a));
        Ok(ids)
    }

    fn read(&self, id: &str) -> io::Result<Option<Job>> {
        // The lock is tested first, because a helper records its result before it exits.
        let is_alive = is_locked(&self.path(id, LOG_EXTENSION))?;
        let mut job = match state::read::<Job>(&self.path(id, RECORD_EXTENSION)) {
            Ok(Some(job)) => job,
            Ok(None) => return Ok(None),
            // One unreadable record must not hide the others, or keep new jobs from starting.
            Err(error) => Job { id: id.to_owned(), title: format!("Unknown job: {error}"), ..Job::default() },
        };

        if job.state == JobState::Running && !is_alive {
            let message = "its process has ended without recording a result; completed steps are kept, so repeat the request";
            job.state = JobState::Interrupted;
            job.error = Some(ErrorKind::Unavailable.error(message).into());
        }
        Ok(Some(job))
    }

    pub fn get(&self, id: &str) -> PoolResult<Option<Job>> {
        self.read(id).map_err(|error| self.error(&error))
    }

    /// The helpers' jobs, newest first.
    pub fn list(&self) -> PoolResult<Vec<Job>> {
        let read =
            || self.ids()?.iter().filter_map(|id| self.read(id).transpose()).collect::<io::Result<_>>();
        read().map_err(|error| self.error(&error))
    }

    pub fn running(&self) -> PoolResult<Vec<Job>> {
        Ok(self.list()?.into_iter().filter(|job| job.state == JobState::Running).collect())
    }

    fn remove(&self, id: &str) -> io::Result<()> {
        for extension in [LOG_EXTENSION, RECORD_EXTENSION] {
            match std::fs::remove_file(self.path(id, extension)) {
                Err(error) if error.kind() != IoErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn spawn(&self, mut task: Task) -> io::Result<Child> {
        let record = self.path(&task.job.id, RECORD_EXTENSION);
        state::make_dir(&self.directory)?;

        let log = File::options()
            .append(true)
            .create_new(true)
            .mode(0o600)
            .open(self.path(&task.job.id, LOG_EXTENSION))?;
        log.lock()?;
        state::write(&record, &task.job, 0o600)?;

        task.job_file = Some(record);
        let input = service::program::scratch(&serde_json::to_string(&HelperRequest::V2(Box::new(task)))?)?;

        Command::new(&self.options.program)
            .args(HELPER_ARGUMENTS)
            .env(ROOT_VARIABLE, self.options.root.dir())
            .current_dir("/")
            .process_group(0)
            .stdin(input)
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
    }

    /// Starts a helper. Its record is on stable storage before its first step.
    pub fn start_helper(self: &Arc<Self>, mut task: Task) -> Result<Job, StartError> {
        let _guard = lock(&self.admission);
        let failed = |error: io::Error| StartError::Failed(self.error(&error));
        for id in admit(&self.list().map_err(StartError::Failed)?, &mut task.job, JOBS_MAX)? {
            self.remove(&id).map_err(failed)?;
        }

        let job = task.job.clone();
        tracing::info!(id = %job.id, caller = %job.caller, request = ?task.action, flags = ?task.flags, "starting a job");
        let child = self.spawn(task).map_err(|error| {
            // If the record stays, it shows an interrupted job.
            drop(self.remove(&job.id));
            failed(error)
        })?;

        let store = Arc::clone(self);
        let id = job.id.clone();
        if let Err(error) = task::detach("web-job", move || store.await_helper(&id, child)) {
            tracing::error!(id = %job.id, %error, "cannot wait for a job, so its end is not added to the timeline");
        }
        Ok(job)
    }

    fn await_helper(&self, id: &str, mut child: Child) {
        match child.wait().and_then(|_| self.read(id)) {
            Ok(Some(job)) => match &job.error {
                None => self.audit(&job, HealthLevel::Ok, "done"),
                Some(error) => self.audit(&job, HealthLevel::Bad, &format!("failed: {error}")),
            },
            Ok(None) => tracing::warn!(id, "the record of a job was deleted"),
            Err(error) => tracing::error!(id, %error, "cannot read the result of a job"),
        }
    }

    /// The actions, newest first.
    pub fn actions(&self) -> Vec<api::Job> {
        lock(&self.actions).iter().map(action_view).collect()
    }

    /// Starts an action that `user` has confirmed. `work` returns the text of its result.
    pub fn start_action(
        self: &Arc<Self>,
        title: &str,
        user: &str,
        from: IpAddr,
        work: impl Future<Output = anyhow::Result<String>> + Send + 'static,
    ) -> Result<api::Job, StartError> {
        let mut job =
            Job { operation: ACTION.into(), title: title.into(), caller: user.into(), ..Job::default() };
        {
            let mut actions = lock(&self.actions);
            let expired = admit(&actions, &mut job, ACTIONS_MAX)?;
            actions.retain(|known| !expired.contains(&known.id));
            actions.insert(0, job.clone());
        }
        self.audit(&job, HealthLevel::Ok, &format!("confirmed from {from}"));

        let view = action_view(&job);
        let store = Arc::clone(self);
        tokio::spawn(async move { store.finish_action(&job, work.await) });
        Ok(view)
    }

    fn finish_action(&self, job: &Job, result: anyhow::Result<String>) {
        let (state, level, outcome, text) = match result {
            Ok(text) => (JobState::Done, HealthLevel::Ok, "done", text),
            Err(error) => (JobState::Failed, HealthLevel::Bad, "failed", format!("{error:#}")),
        };
        self.audit(job, level, &format!("{outcome}. {}", text.trim().lines().last().unwrap_or_default()));

        for known in lock(&self.actions).iter_mut().filter(|known| known.id == job.id) {
            known.state = state;
            known.result = Some(String::from_iter(text.trim().chars().take(RESULT_CHARS_MAX)).into());
        }
    }

    fn audit(&self, job: &Job, level: HealthLevel, outcome: &str) {
        let source = if job.operation == ACTION { ActionSource::WebUi } else { ActionSource::Api };
        self.timeline.audit(source, &job.caller, level, &format!("{}: {outcome}", job.title));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn action(title: usize) -> Job {
        Job { operation: ACTION.into(), title: title.to_string(), ..Job::default() }
    }

    #[test]
    fn admission_refuses_duplicates_and_excess_and_expires_only_finished_jobs() {
        let mut jobs = Vec::new();
        for title in 0..RUNNING_MAX {
            let mut job = action(title);
            assert!(admit(&jobs, &mut job, RUNNING_MAX).is_ok_and(|expired| expired.is_empty()));
            assert!(jobs.iter().all(|known| started_ms(known) != started_ms(&job)));
            jobs.insert(0, job);
        }

        assert!(matches!(admit(&jobs, &mut action(0), RUNNING_MAX), Err(StartError::Conflict(_))));
        assert!(matches!(admit(&jobs, &mut action(99), RUNNING_MAX), Err(StartError::Overloaded)));

        jobs[1].state = JobState::Done;
        jobs[2].state = JobState::Failed;
        assert!(
            admit(&jobs, &mut action(99), RUNNING_MAX).is_ok_and(|expired| expired == [jobs[2].id.clone()])
        );
    }
}
