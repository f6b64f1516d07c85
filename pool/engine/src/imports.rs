//! Runs the imports of an open pool. Each has a process of its own, because its source may hang, and may need a login or qemu-nbd.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::root::ROOT_VARIABLE;
use base::{Root, lock, shell_command};
use pool_api::operations::{IMPORT_WORKER_ARGUMENTS, ImportTask};
use pool_catalog::api::{ImportState, ImportView};
use pool_catalog::{Catalog, ErrorKind, PoolError, PoolResult};
use runtime::service::program;
use runtime::task;

/// The delay after an interruption. It doubles while the next attempts are interrupted too.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);
/// An attempt that has lasted this long has overcome the previous interruption.
const RECOVERY_TIME: Duration = Duration::from_secs(2);
/// An import has no timeout, because it takes as long as its data needs.
const NO_TIMEOUT: Duration = Duration::from_secs(366 * 86_400);

/// Where the result of a process arrives. The process is killed once only its own thread holds this.
type Outcome = Arc<Mutex<Option<PoolResult>>>;

struct Run {
    ticket: u64,
    process: Option<Outcome>,
    /// When the last process started or ended.
    since: Instant,
    interruption: Option<PoolError>,
    retry_delay: Duration,
}

/// Dropping this ends the processes.
pub(crate) struct Imports {
    root: Root,
    pool: String,
    runs: BTreeMap<String, Run>,
}

fn run_worker(root: &Root, task: &ImportTask, is_wanted: impl Fn() -> bool) -> io::Result<PoolResult> {
    let mut output = program::scratch("")?;
    let mut command = Command::new("/proc/self/exe");
    command.args(IMPORT_WORKER_ARGUMENTS).env(ROOT_VARIABLE, root.dir()).current_dir("/").process_group(0);
    command
        .stdin(program::scratch(&serde_json::to_string(task)?)?)
        .stdout(output.try_clone()?)
        .stderr(Stdio::inherit());

    let status = program::run_while(&mut command, Instant::now() + NO_TIMEOUT, is_wanted)?;
    let mut reply = String::new();
    output.rewind()?;
    output.read_to_string(&mut reply)?;

    let status = status.map_or("it was killed".to_owned(), |status| status.to_string());
    serde_json::from_str(&reply).map_err(|_| io::Error::other(status))
}

fn start(root: Root, task: ImportTask) -> Outcome {
    let interrupted =
        |error| ErrorKind::Unavailable.error(format!("its process has ended without a result: {error}"));
    let outcome = Outcome::default();
    let own = Arc::clone(&outcome);

    let body = move || {
        let result = run_worker(&root, &task, || Arc::strong_count(&own) > 1);
        *lock(&own) = Some(result.unwrap_or_else(|error| Err(interrupted(error))));
    };
    if let Err(error) = task::detach("pool-import", body) {
        *lock(&outcome) = Some(Err(interrupted(error)));
    }

    outcome
}

impl Run {
    fn new(ticket: u64) -> Run {
        Run { ticket, process: None, since: Instant::now(), interruption: None, retry_delay: Duration::ZERO }
    }

    /// Takes note of a process that has ended. Returns its error if that is final.
    fn collect(&mut self) -> Option<PoolError> {
        let outcome = lock(self.process.as_ref()?).take();
        if outcome.is_none() && self.since.elapsed() >= RECOVERY_TIME {
            self.interruption = None;
            self.retry_delay = Duration::ZERO;
        }

        let result = outcome?;
        self.process = None;
        self.since = Instant::now();
        self.retry_delay = (self.retry_delay * 2).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);

        let error = result.err()?;
        if error.kind != ErrorKind::Unavailable {
            return Some(error);
        }

        self.interruption = Some(error);
        None
    }
}

impl Imports {
    pub fn new(root: Root, pool: String) -> Imports {
        Imports { root, pool, runs: BTreeMap::new() }
    }

    /// Makes the processes match the catalog. Returns the imports that have failed, each with its error.
    pub fn reconcile(&mut self, catalog: &Catalog) -> Vec<(String, PoolError)> {
        self.runs.retain(|name, run| {
            catalog.running_import(name).is_some_and(|import| import.ticket == run.ticket)
        });
        let mut failures = Vec::new();

        for (name, import) in catalog.imports.iter().filter(|(_, import)| import.error.is_none()) {
            let run = self.runs.entry(name.clone()).or_insert_with(|| Run::new(import.ticket));
            failures.extend(run.collect().map(|error| (name.clone(), error)));

            if run.process.is_none() && run.since.elapsed() >= run.retry_delay {
                let task =
                    ImportTask::V1 { pool: self.pool.clone(), volume: name.clone(), import: import.clone() };
                run.process = Some(start(self.root.clone(), task));
                run.since = Instant::now();
            }
        }

        failures
    }

    pub fn describe(&self, mut views: Vec<ImportView>) -> Vec<ImportView> {
        for view in views.iter_mut().filter(|view| view.state != ImportState::Failed) {
            if let Some(error) = self.runs.get(&view.volume).and_then(|run| run.interruption.as_ref()) {
                view.state = ImportState::Waiting;
                view.error = Some(error.to_string());
            }
        }

        views
    }
}

/// The error is left out, because it names the source, and any viewer can read a pool's problems.
pub(crate) fn problem(ImportView { pool, volume, state, .. }: &ImportView) -> Option<String> {
    let what = match state {
        ImportState::Copying | ImportState::Verifying => return None,
        ImportState::Waiting => "is waiting",
        ImportState::Failed => "has failed",
    };

    Some(format!(
        "an import {what}; `{}` shows why, and `{}` removes it",
        shell_command!("plinth volume imports {}", pool),
        shell_command!("plinth volume cancel-import {}/{}", pool, volume)
    ))
}
