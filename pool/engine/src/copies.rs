//! Runs the imports and moves of an open pool. Each has a process of its own, because the other side may hang, and may need a login
//! or qemu-nbd.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::root::ROOT_VARIABLE;
use base::{Root, lock, shell_command};
use pool_api::worker_link::{self, WORKER_ARGUMENTS, WorkerReport, WorkerTask};
use pool_catalog::api::{ImportState, ImportView, MoveState, MoveView};
use pool_catalog::imports::Import;
use pool_catalog::mirrors::TransferEdit;
use pool_catalog::{Catalog, ErrorKind, PoolError, PoolResult};
use runtime::service::program;
use runtime::task;

use crate::import_source::{ImportSources, SourceReads};

/// The delay after an interruption. It doubles while the next attempts are interrupted too, unless hosts depend on the process.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(8);
/// A process that has lasted this long since an interruption has overcome that.
const RECOVERY_TIME: Duration = Duration::from_secs(4);
/// A process has no timeout, because it takes as long as its data needs.
const NO_TIMEOUT: Duration = Duration::from_secs(366 * 86_400);
/// A process that takes no request for this long is replaced.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the result of a process arrives. The process is killed once only its own thread holds this.
type Outcome = Arc<Mutex<Option<PoolResult>>>;

/// What the processes of one task have reported.
#[derive(Default)]
struct Reports {
    progress: (u64, u64),
    interruption: Option<(PoolError, Instant)>,
}

struct Run {
    task: WorkerTask,
    process: Option<Outcome>,
    reports: Arc<Mutex<Reports>>,
    /// When the last process started or ended.
    since: Instant,
    retry_delay: Duration,
}

/// Dropping this ends the processes.
pub(crate) struct Copies {
    root: Root,
    pool: String,
    runs: BTreeMap<String, Run>,
}

fn follow(link: &UnixStream, reports: &Mutex<Reports>, source: Option<&SourceReads>) {
    while let Ok(report) = worker_link::receive(link) {
        match report {
            WorkerReport::Data(id, data) => {
                if let Some(source) = source {
                    source.answer(id, data.map(|data| data.0));
                }
            }
            WorkerReport::Progress(position, end) => lock(reports).progress = (position, end),
            WorkerReport::Waiting(error) => lock(reports).interruption = Some((error, Instant::now())),
        }
    }
}

/// The inputs of one process.
struct Launch {
    root: Root,
    task: WorkerTask,
    reports: Arc<Mutex<Reports>>,
    source: Option<Arc<SourceReads>>,
}

impl Launch {
    fn run(self, is_wanted: impl Fn() -> bool) -> io::Result<PoolResult> {
        let Launch { root, task, reports, source } = self;
        let (link, input) = UnixStream::pair()?;
        link.set_write_timeout(Some(SEND_TIMEOUT))?;
        worker_link::send(&link, &task)?;

        let link = Arc::new(link);
        source.as_ref().inspect(|source| source.connect(Arc::clone(&link)));
        task::detach("pool-copy-link", move || follow(&link, &reports, source.as_deref()))?;

        let mut output = program::scratch("")?;
        let mut command = Command::new("/proc/self/exe");
        command.args(WORKER_ARGUMENTS).env(ROOT_VARIABLE, root.dir()).current_dir("/").process_group(0);
        command.stdin(OwnedFd::from(input)).stdout(output.try_clone()?).stderr(Stdio::inherit());

        let status = program::run_while(&mut command, Instant::now() + NO_TIMEOUT, is_wanted)?;
        let mut reply = String::new();
        output.rewind()?;
        output.read_to_string(&mut reply)?;

        let status = status.map_or("it was killed".to_owned(), |status| status.to_string());
        serde_json::from_str(&reply).map_err(|_| io::Error::other(status))
    }

    fn start(launch: io::Result<Launch>) -> Outcome {
        let interrupted =
            |error| ErrorKind::Unavailable.error(format!("its process has ended without a result: {error}"));
        let outcome = Outcome::default();
        let own = Arc::clone(&outcome);

        let started = launch.and_then(|launch| {
            task::detach("pool-copy", move || {
                let result = launch.run(|| Arc::strong_count(&own) > 1);
                *lock(&own) = Some(result.unwrap_or_else(|error| Err(interrupted(error))));
            })
        });
        if let Err(error) = started {
            *lock(&outcome) = Some(Err(interrupted(error)));
        }

        outcome
    }
}

impl Run {
    fn new(task: WorkerTask) -> Run {
        Run {
            task,
            process: None,
            reports: Arc::default(),
            since: Instant::now(),
            retry_delay: Duration::ZERO,
        }
    }

    /// Takes note of a process that has ended. Returns its error if that is final.
    fn collect(&mut self, is_urgent: bool) -> Option<PoolError> {
        let outcome = lock(self.process.as_ref()?).take();
        if outcome.is_none() && self.since.elapsed() >= RECOVERY_TIME {
            lock(&self.reports).interruption.take_if(|(_, time)| time.elapsed() >= RECOVERY_TIME);
            self.retry_delay = Duration::ZERO;
        }

        let result = outcome?;
        self.process = None;
        self.since = Instant::now();
        self.retry_delay = (self.retry_delay * 2)
            .clamp(RETRY_DELAY_MIN, if is_urgent { RETRY_DELAY_MIN } else { RETRY_DELAY_MAX });

        // A live import has the writes of its hosts, so it never gives up.
        let error = result.err()?;
        if error.kind != ErrorKind::Unavailable
            && !matches!(&self.task, WorkerTask::ImportV1 { import, .. } if import.is_live)
        {
            return Some(error);
        }

        lock(&self.reports).interruption = Some((error, Instant::now()));
        None
    }

    fn interruption(&self) -> Option<String> {
        lock(&self.reports).interruption.as_ref().map(|(error, _)| error.to_string())
    }
}

impl Copies {
    pub fn new(root: Root, pool: String) -> Copies {
        Copies { root, pool, runs: BTreeMap::new() }
    }

    fn tasks(&self, catalog: &Catalog) -> BTreeMap<String, WorkerTask> {
        let imports =
            catalog.imports.iter().filter(|(_, import)| import.error.is_none()).map(|(name, import)| {
                // A checkpoint must not restart the process.
                let import = Import { digest: 0, ..import.clone() };

                (
                    name.clone(),
                    WorkerTask::ImportV1 {
                        pool: self.pool.clone(),
                        volume: name.clone(),
                        import: Box::new(import),
                    },
                )
            });
        let moves = catalog.moves.iter().filter(|(_, record)| record.is_outgoing()).map(|(name, record)| {
            (
                name.clone(),
                WorkerTask::MoveV1 { pool: self.pool.clone(), volume: name.clone(), ticket: record.ticket },
            )
        });

        imports.chain(moves).collect()
    }

    /// Makes the processes match the catalog. Returns the edits that record which of them have failed.
    pub fn reconcile(&mut self, catalog: &Catalog, sources: &mut ImportSources) -> Vec<TransferEdit> {
        let tasks = self.tasks(catalog);
        self.runs.retain(|name, run| tasks.get(name) == Some(&run.task));
        sources.retain(|ticket| {
            catalog.imports.values().any(|import| import.ticket == ticket && import.error.is_none())
        });
        let mut failures = Vec::new();

        for (name, task) in tasks {
            let live = catalog.live_import(&name);
            let run = self.runs.entry(name.clone()).or_insert_with(|| Run::new(task));

            if live.and_then(|import| sources.reads(import).ok()).is_some_and(|reads| reads.is_silent()) {
                lock(&run.reports).interruption =
                    Some((ErrorKind::Unavailable.error("the source does not answer"), Instant::now()));
            }

            if let Some(error) = run.collect(live.is_some() || catalog.is_standby(&name)) {
                tracing::warn!(pool = %self.pool, volume = %name, %error, "an import or move has failed");
                failures.push(match run.task {
                    WorkerTask::ImportV1 { .. } => TransferEdit::FailImport(name, error.message),
                    WorkerTask::MoveV1 { .. } => TransferEdit::FailMove(name, error.message),
                });
            } else if run.process.is_none() && run.since.elapsed() >= run.retry_delay {
                let launch = live.map(|import| sources.reads(import)).transpose().map(|source| Launch {
                    root: self.root.clone(),
                    task: run.task.clone(),
                    reports: Arc::clone(&run.reports),
                    source,
                });

                run.process = Some(Launch::start(launch));
                run.since = Instant::now();
            }
        }

        failures
    }

    pub fn describe_imports(&self, mut views: Vec<ImportView>) -> Vec<ImportView> {
        for view in views.iter_mut().filter(|view| view.state != ImportState::Failed) {
            if let Some(error) = self.runs.get(&view.volume).and_then(Run::interruption) {
                view.state = ImportState::Waiting;
                view.error = Some(error);
            }
        }

        views
    }

    pub fn describe_moves(&self, mut views: Vec<MoveView>) -> Vec<MoveView> {
        for view in
            views.iter_mut().filter(|view| matches!(view.state, MoveState::Copying | MoveState::Switching))
        {
            let Some(run) = self.runs.get(&view.volume) else { continue };
            (view.position, view.size_bytes) = lock(&run.reports).progress;

            view.error = run.interruption();
            if view.error.is_some() {
                view.state = MoveState::Waiting;
            }
        }

        views
    }
}

/// The error is left out, because it names the source, and any viewer can read a pool's problems.
pub(crate) fn import_problem(ImportView { pool, volume, state, live, .. }: &ImportView) -> Option<String> {
    let list = shell_command!("plinth volume imports {}", pool);
    let what = match state {
        ImportState::Copying | ImportState::Verifying => return None,
        ImportState::Waiting if *live => {
            return Some(format!(
                "the live import of volume {volume} is waiting, so its hosts may get errors; `{list}` shows why"
            ));
        }
        ImportState::Waiting => "is waiting",
        ImportState::Failed if *live => {
            return Some(format!("volume {volume} may have wrong data from its import; `{list}` shows why"));
        }
        ImportState::Failed => "has failed",
    };

    Some(format!(
        "an import {what}; `{list}` shows why, and `{}` removes it",
        shell_command!("plinth volume cancel-import {}/{}", pool, volume)
    ))
}

pub(crate) fn move_problem(MoveView { pool, volume, state, error, .. }: &MoveView) -> Option<String> {
    let what = if *state == MoveState::Failed { "has failed" } else { "is waiting" };

    Some(format!(
        "the move of volume {volume} {what}: {}; `{}` removes it",
        error.as_ref()?,
        shell_command!("plinth volume cancel-move {}/{}", pool, volume)
    ))
}
