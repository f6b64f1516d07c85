//! The jobs of this node, and of the other nodes.
//!
//! A job is a helper process that outlives the daemon. The daemon writes the job's first record, and the helper writes all later ones.
//! The helper's output is a locked file, so the kernel tells whether a job that has recorded no result is still running.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind as IoErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};

use base::root::ROOT_VARIABLE;
use base::{Root, SharedSort};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_client::procedures::{HELPER_ARGUMENTS, HelperRequest, Job, JobState, Task};
use schemars::JsonSchema;
use serde::Serialize;

use super::audit;
use super::endpoint::{Call, CallError, CallResult};
use crate::api::HealthLevel;
use crate::facts::HostRole;
use crate::peer_channel::PeerRequest;
use crate::status_cache::StatusCache;
use crate::{STATE_DIR, lock, now_ms};

/// The operation that may also create a cluster.
pub const CREATE_POOL: &str = "create_pool";
/// The operation that may run during another one on the same pool.
pub const SCRUB_POOL: &str = "scrub_pool";
/// The maximum number of jobs that a node retains.
const JOBS_MAX: usize = 50;
/// The maximum number of jobs that run concurrently on a node.
const RUNNING_MAX: usize = 8;
const RECORD_EXTENSION: &str = "job";
const LOG_EXTENSION: &str = "log";

/// Makes the check of the running jobs and the start of a new one atomic.
static ADMISSION: Mutex<()> = Mutex::new(());

/// The jobs of all nodes.
#[derive(Serialize, JsonSchema)]
pub struct JobList {
    /// The jobs, newest first. Each node retains its latest 50.
    items: Vec<Job>,
    /// The nodes whose jobs are missing, because they do not reply or run an earlier release.
    unreachable: Vec<String>,
}

/// The error for a request that must wait for `job`.
pub fn conflict(job: &Job) -> PoolError {
    ErrorKind::InUse
        .error(format!("wait for job {} ({}), which {} has started", job.id, job.title, job.caller))
}

fn conflicts(running: &Job, new: &Job) -> bool {
    let subject = |job: &Job| (job.pool.clone(), job.mirror.clone(), job.operation == SCRUB_POOL);
    subject(running) == subject(new) || running.operation == CREATE_POOL && new.operation == CREATE_POOL
}

fn is_locked(log: &Path) -> io::Result<bool> {
    match File::open(log).map(|file| file.try_lock_shared()) {
        Ok(Ok(())) => Ok(false),
        Ok(Err(TryLockError::WouldBlock)) => Ok(true),
        Err(error) if error.kind() == IoErrorKind::NotFound => Ok(false),
        Ok(Err(TryLockError::Error(error))) | Err(error) => Err(error),
    }
}

/// The directory of this node's jobs.
#[derive(Clone)]
pub struct JobStore {
    directory: PathBuf,
}

impl JobStore {
    pub fn new(root: &Root) -> JobStore {
        JobStore { directory: root.join(STATE_DIR).join("jobs") }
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

    /// This node's jobs, newest first.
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

    /// Checks that `new` may start, and deletes the oldest finished jobs to make space for it.
    fn admit(&self, new: &Job) -> CallResult<()> {
        let (running, finished): (Vec<_>, Vec<_>) =
            self.list()?.into_iter().partition(|job| job.state == JobState::Running);

        if let Some(job) = running.iter().find(|job| conflicts(job, new)) {
            return Err(conflict(job).into());
        }
        if running.len() >= RUNNING_MAX {
            return Err(CallError::Overloaded);
        }

        for job in finished.iter().skip(JOBS_MAX - 1 - running.len()) {
            self.remove(&job.id).map_err(|error| self.error(&error))?;
        }
        Ok(())
    }

    fn spawn(&self, cache: &StatusCache, mut task: Task) -> io::Result<Child> {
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

        Command::new(&cache.options.program)
            .args(HELPER_ARGUMENTS)
            .env(ROOT_VARIABLE, cache.options.root.dir())
            .current_dir("/")
            .process_group(0)
            .stdin(input)
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
    }

    /// Starts a job. Its record is on stable storage before its first step.
    pub fn start(&self, cache: &Arc<StatusCache>, mut task: Task) -> CallResult<Job> {
        let _guard = lock(&ADMISSION);
        self.admit(&task.job)?;

        let random = crate::token().map_err(|error| self.error(&error))?;
        task.job.id = format!("{:013}-{}", now_ms(), &random[..8]);
        let job = task.job.clone();
        tracing::info!(id = %job.id, caller = %job.caller, request = ?task.action, flags = ?task.flags, "starting a job");

        let child = self.spawn(cache, task).map_err(|error| {
            // If the record stays, it shows an interrupted job.
            drop(self.remove(&job.id));
            self.error(&error)
        })?;

        let store = self.clone();
        let cache = Arc::clone(cache);
        let id = job.id.clone();
        if let Err(error) = task::detach("web-job", move || store.audit_end(&cache, &id, child)) {
            tracing::error!(id = %job.id, %error, "cannot wait for a job, so its end is not added to the timeline");
        }
        Ok(job)
    }

    fn audit_end(&self, cache: &StatusCache, id: &str, mut child: Child) {
        match child.wait().and_then(|_| self.read(id)) {
            Ok(Some(Job { caller, title, error: None, .. })) => {
                audit(cache, &caller, HealthLevel::Ok, &format!("{title}: done"));
            }
            Ok(Some(Job { caller, title, error: Some(error), .. })) => {
                audit(cache, &caller, HealthLevel::Bad, &format!("{title}: failed: {error}"));
            }
            Ok(None) => tracing::warn!(id, "the record of a job was deleted"),
            Err(error) => tracing::error!(id, %error, "cannot read the result of a job"),
        }
    }
}

/// The jobs of all nodes.
pub fn list(call: &Call) -> PoolResult<JobList> {
    let mut list = JobList { items: call.jobs().list()?, unreachable: Vec::new() };
    let peers = &call.app.peers;
    let runtime = tokio::runtime::Handle::current();
    runtime.block_on(peers.register_viewer());

    for node in peers.snapshots().into_iter().skip(1).filter(|host| host.role == HostRole::Node) {
        let request = || runtime.block_on(peers.request::<Vec<Job>>(&node.name, PeerRequest::Jobs)).ok();

        match node.received_report().and_then(|_| request()) {
            Some(jobs) => list.items.extend(jobs.into_iter().take(JOBS_MAX)),
            None => list.unreachable.push(node.name),
        }
    }

    list.items.shared_sort_by(|a, b| b.id.cmp(&a.id));
    Ok(list)
}

/// The job in the path, from whichever node has it.
pub fn get(call: &Call) -> PoolResult<Job> {
    let id = call.get("job");
    let store = call.jobs();
    if let Some(job) = store.read(&id).map_err(|error| store.error(&error))? {
        return Ok(job);
    }

    let JobList { items, unreachable } = list(call)?;
    items.into_iter().find(|job| job.id == id).ok_or_else(|| match unreachable.is_empty() {
        true => ErrorKind::NotFound
            .error(format!("job {id} does not exist; each node retains its latest {JOBS_MAX}")),
        false => ErrorKind::Unavailable.error(format!(
            "the state of job {id} is unknown, because {} cannot be asked",
            unreachable.join(", ")
        )),
    })
}
