//! Runs the commands' code in a helper process: while the client waits, or as a job.

use std::sync::Mutex;
use std::time::Duration;

use pool_api::procedures::{
    HELPER_ARGUMENTS, HelperRequest, Job, JobState, MirrorTask, PoolProcedure, PoolTask, Task, TaskAction,
    TaskFlags,
};
use pool_catalog::api::ObjectName;
use pool_catalog::{ErrorKind, PoolResult, names};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use super::endpoint::{Call, CallError, CallResult};
use crate::jobs::{CREATE_POOL, StartError, conflict};
use crate::lock;
use crate::status_cache::StatusCache;

/// Shorter than the timeout of the commands' HTTP client.
const HELPER_TIMEOUT: Duration = Duration::from_secs(80);
/// Leaves half of the concurrent calls to requests that need no helper.
static AWAITED_HELPERS: Semaphore = Semaphore::const_new(8);
/// Checks of the network listen on the cluster's ports, so they disturb each other and the creation of a cluster.
static PORT_CHECK: Mutex<()> = Mutex::new(());

/// Runs a task, and waits for its end.
pub(crate) fn run_helper(cache: &StatusCache, task: Task) -> PoolResult<Job> {
    let unavailable =
        |reason: String| ErrorKind::Unavailable.error(format!("the helper process has failed: {reason}"));
    let input =
        serde_json::to_string(&HelperRequest::V2(Box::new(task))).map_err(|e| unavailable(e.to_string()))?;
    let (_, output) = cache
        .run_with_input(&HELPER_ARGUMENTS, &input, HELPER_TIMEOUT)
        .map_err(|error| unavailable(format!("{error:#}")))?;

    // A damaged record may contain a key, so only other output is quoted.
    let last_line = output.lines().next_back().unwrap_or_default();
    let quoted = if last_line.starts_with('{') { "invalid reply" } else { last_line };
    serde_json::from_str(last_line).map_err(|_| unavailable(quoted.to_owned()))
}

impl Call {
    fn task(&self, title: String, action: TaskAction) -> CallResult<Task> {
        // The helper's edit checks them again. This check also covers the tasks that do not edit the mirror.
        let mut preconditions = Vec::new();
        if let TaskAction::Pool(pool, PoolTask::Mirror(name, task)) = &action {
            preconditions = self.preconditions(ObjectName::Mirror(name.clone()));
            if let MirrorTask::Create(source) = task {
                preconditions.extend(self.volume_preconditions(&source.volumes)?);
            }

            self.client.check_preconditions(pool, &preconditions)?;
        }

        let job = Job {
            node: self.app.cache.name(),
            operation: self.operation.to_owned(),
            title,
            pool: if let TaskAction::Pool(pool, _) = &action { Some(pool.clone()) } else { None },
            mirror: self.optional("mirror").map(str::to_owned),
            caller: self.caller.clone(),
            started: tool::time::now(),
            ..Job::default()
        };
        let flags = TaskFlags {
            confirm: self.flag("confirm"),
            dry_run: self.flag("dry_run"),
            ignore_checks: self.flag("ignore_checks"),
        };

        Ok(Task { action, flags, preconditions, job, job_file: None })
    }

    fn wait_for(&self, task: Task) -> CallResult<Job> {
        let _permit = AWAITED_HELPERS.try_acquire().map_err(|_| CallError::Overloaded)?;
        let checks_ports = task.flags.dry_run || matches!(task.action, TaskAction::Doctor);
        let _guard = checks_ports.then(|| lock(&PORT_CHECK));

        if checks_ports
            && let Some(job) = self.app.cache.jobs.running()?.iter().find(|job| job.operation == CREATE_POOL)
        {
            return Err(conflict(job).into());
        }

        Ok(run_helper(&self.app.cache, task)?)
    }

    /// Runs a short task, and returns its result.
    pub fn run<R: DeserializeOwned>(&self, action: TaskAction) -> CallResult<R> {
        let job = self.wait_for(self.task(String::new(), action)?)?;
        if let Some(failure) = job.error {
            return Err(CallError::Failed(failure));
        }

        debug_assert_eq!(job.state, JobState::Done);
        serde_json::from_value(job.result.unwrap_or_default()).map_err(|e| {
            ErrorKind::Unavailable.error(format!("invalid reply from the helper process: {e}")).into()
        })
    }

    /// The name in the path, if that pool exists.
    pub fn existing_pool(&self) -> CallResult<String> {
        Ok(self.client.own_definition(&self.get("pool"))?.name)
    }

    /// Runs a short task on the pool in the path.
    pub fn run_on_pool<R: DeserializeOwned>(&self, task: PoolTask) -> CallResult<R> {
        task.check()?;
        self.run(TaskAction::Pool(self.existing_pool()?, task))
    }

    /// Starts a job, or performs its dry run. The title is `verb` and the object's name.
    pub fn start(&self, verb: &str, pool: String, task: PoolTask) -> CallResult<Job> {
        names::check_pool(&pool)?;
        task.check()?;

        let title = match self.optional("mirror") {
            Some(mirror) => format!("{verb} mirror {pool}/{mirror}"),
            None => format!("{verb} pool {pool}"),
        };

        self.start_job(title, TaskAction::Pool(pool, task))
    }

    /// Starts a job, or performs its dry run.
    pub fn start_job(&self, title: String, action: TaskAction) -> CallResult<Job> {
        let task = self.task(title, action)?;
        if task.flags.dry_run {
            return self.wait_for(task);
        }

        let _guard = (self.operation == CREATE_POOL).then(|| lock(&PORT_CHECK));
        self.app.cache.jobs.start_helper(task).map_err(|error| match error {
            StartError::Conflict(job) => conflict(&job).into(),
            StartError::Overloaded => CallError::Overloaded,
            StartError::Failed(error) => error.into(),
        })
    }

    /// Like [`Self::start`], for a procedure.
    pub fn start_procedure(&self, verb: &str, pool: String, procedure: PoolProcedure) -> CallResult<Job> {
        self.start(verb, pool, PoolTask::Procedure(Box::new(procedure)))
    }
}
