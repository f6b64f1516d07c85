//! The status cache. Pollers store their replies here, and learn whether there are viewers.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Display;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use base::root::ROOT_VARIABLE;
use runtime::service::program::Program;
use tokio::sync::Semaphore;

use crate::api::HealthLevel;
use crate::facts::NodeFacts;
use crate::history::HistoryStore;
use crate::jobs::JobStore;
use crate::timeline::{EventKind, Timeline, event};
use crate::{STATE_DIR, WebOptions, is_encrypted, lock, now_ms, token};

/// How long a viewer counts as present after a request.
const VIEWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first request after an idle period waits for fresh data.
const FRESH_DATA_TIMEOUT: Duration = Duration::from_millis(700);
/// The poll interval while waiting for fresh data.
pub const FRESH_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A subsystem that takes longer than this is reported as unresponsive.
const STALL_THRESHOLD: Duration = Duration::from_secs(5);
/// The maximum number of concurrent explain commands.
const EXPLAIN_COMMANDS_MAX: usize = 4;
const OUTPUT_BYTES_MAX: usize = 4 << 20;

/// Whether there is a viewer, and on which host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViewerPresence {
    Absent,
    /// A browser is viewing another host's web UI.
    Remote,
    Local,
}

#[derive(Default)]
struct PollRecord {
    /// When the poller's outstanding request began.
    started_at: Option<Instant>,
    /// The value of [`PollingState::generation`] when the poller's last completed poll began.
    completed_generation: Option<u64>,
    problem: Option<String>,
}

#[derive(Default)]
struct PollingState {
    /// When each level of viewer presence expires.
    present_until: BTreeMap<ViewerPresence, Instant>,
    /// Increases each time the viewer presence rises.
    generation: u64,
    /// When the viewer presence last rose.
    woken_at: Option<Instant>,
    poll_records: BTreeMap<&'static str, PollRecord>,
    is_shut_down: bool,
}

impl PollingState {
    fn viewer_presence(&self) -> ViewerPresence {
        let now = Instant::now();
        self.present_until
            .iter()
            .rfind(|(_, until)| now < **until)
            .map_or(ViewerPresence::Absent, |(viewer_presence, _)| *viewer_presence)
    }

    fn is_behind(&self) -> bool {
        self.poll_records.values().any(|record| record.completed_generation != Some(self.generation))
    }
}

pub struct StatusCache {
    pub options: WebOptions,
    pub host: String,
    /// A random ID, by which a host detects that it has queried itself.
    pub instance: String,
    pub facts: Mutex<NodeFacts>,
    pub history: Arc<HistoryStore>,
    pub jobs: Arc<JobStore>,
    pub timeline: Arc<Timeline>,
    pub local_problems: Mutex<BTreeMap<&'static str, String>>,
    pub explain_permits: Arc<Semaphore>,
    polling: Mutex<PollingState>,
    changed: Condvar,
}

pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname");
    name.map_or_else(|_| "localhost".into(), |name| name.trim().to_owned())
}

impl StatusCache {
    pub fn new(options: WebOptions) -> io::Result<StatusCache> {
        let instance = token()?;
        let timeline = Timeline::open(options.root.join(STATE_DIR).join("timeline"))?;
        let started = format!("plinthd {} started", env!("CARGO_PKG_VERSION"));
        timeline.add([event(EventKind::Daemon, HealthLevel::Ok, started)]);

        Ok(StatusCache {
            history: Arc::new(HistoryStore::new(options.root.join(STATE_DIR).join("history"))),
            jobs: Arc::new(JobStore::new(&options, Arc::clone(&timeline))),
            options,
            host: host_name(),
            instance,
            facts: Mutex::default(),
            timeline,
            local_problems: Mutex::default(),
            explain_permits: Arc::new(Semaphore::new(EXPLAIN_COMMANDS_MAX)),
            polling: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// This host's node name, or else its host name.
    pub fn name(&self) -> String {
        lock(&self.facts).name.clone().unwrap_or_else(|| self.host.clone())
    }

    /// The web UI's URL for a client that reaches this host as `host`.
    pub fn url(&self, host: &str) -> String {
        let address = self.options.address;
        let scheme = if is_encrypted(address) { "https" } else { "http" };

        match address.ip().is_unspecified() {
            true if host.contains(':') => format!("{scheme}://[{host}]:{}/", address.port()),
            true => format!("{scheme}://{host}:{}/", address.port()),
            false => format!("{scheme}://{address}/"),
        }
    }

    /// Runs a Plinth command on this node. Returns whether it succeeded, and its output.
    pub fn run(&self, command: &[&str], timeout: Duration) -> Result<(bool, String)> {
        self.run_with_input(command, "", timeout)
    }

    pub fn run_with_input(&self, command: &[&str], input: &str, timeout: Duration) -> Result<(bool, String)> {
        let root: [(&str, &OsStr); 1] = [(ROOT_VARIABLE, self.options.root.dir().as_os_str())];
        let program = Program {
            path: &self.options.program,
            arguments: command.strip_prefix(&["plinth"]).unwrap_or(command),
            variables: &root,
            input,
            limit: timeout,
            output_bytes_max: OUTPUT_BYTES_MAX as u64,
        };

        let output =
            program.run().map_err(|e| anyhow!("`{}`: {e}", base::ShellCommand::from_words(command)))?;
        Ok((output.status.success(), output.first(OUTPUT_BYTES_MAX)))
    }

    /// Sets or clears a problem with the server itself. A new problem is logged once.
    pub fn set_problem(&self, key: &'static str, problem: Option<String>) {
        let mut problems = lock(&self.local_problems);
        let Some(problem) = problem else { return drop(problems.remove(key)) };
        if problems.insert(key, problem.clone()).as_ref() != Some(&problem) {
            tracing::error!("web: {problem}");
        }
    }

    pub fn viewer_presence(&self) -> ViewerPresence {
        lock(&self.polling).viewer_presence()
    }

    /// Records that there is a viewer, and wakes the pollers if the viewer presence rises.
    pub fn register_viewer(&self, viewer_presence: ViewerPresence) {
        let mut polling = lock(&self.polling);
        if polling.viewer_presence() < viewer_presence {
            polling.generation += 1;
            polling.woken_at = Some(Instant::now());
            self.changed.notify_all();
        }

        polling.present_until.insert(viewer_presence, Instant::now() + VIEWER_TIMEOUT);
    }

    /// Whether any data is still older than the last [`StatusCache::register_viewer`].
    pub fn is_behind(&self) -> bool {
        lock(&self.polling).is_behind()
    }

    /// Waits briefly for data that is newer than the last [`StatusCache::register_viewer`].
    pub async fn wait_for_fresh_status(&self) {
        let should_wait = || {
            let polling = lock(&self.polling);
            polling.woken_at.is_some_and(|woken| woken.elapsed() < FRESH_DATA_TIMEOUT) && polling.is_behind()
        };
        while should_wait() {
            tokio::time::sleep(FRESH_POLL_INTERVAL).await;
        }
    }

    /// Runs one poll of `subsystem`, and returns the value to pass to [`StatusCache::wait_for_next_poll`].
    pub fn run_poll<E: Display>(
        &self,
        subsystem: &'static str,
        run_poll: impl FnOnce(ViewerPresence) -> Result<(), E>,
    ) -> u64 {
        let (viewer_presence, generation) = {
            let mut polling = lock(&self.polling);
            polling.poll_records.entry(subsystem).or_default().started_at = Some(Instant::now());
            (polling.viewer_presence(), polling.generation)
        };

        let problem = run_poll(viewer_presence).err().map(|error| error.to_string());
        lock(&self.polling).poll_records.insert(
            subsystem,
            PollRecord { started_at: None, completed_generation: Some(generation), problem },
        );
        generation
    }

    /// Sleeps until a viewer arrives or the clock reaches a multiple of `period`, so that all pollers wake together. Returns
    /// false if the server has stopped.
    pub fn wait_for_next_poll(&self, generation: u64, period: Duration) -> bool {
        let period = (period.as_millis() as u64).max(1);
        let pause = Duration::from_millis(period - now_ms() % period);
        let is_quiet = |polling: &mut PollingState| !polling.is_shut_down && polling.generation == generation;
        let waited = self.changed.wait_timeout_while(lock(&self.polling), pause, is_quiet);

        !waited.unwrap_or_else(PoisonError::into_inner).0.is_shut_down
    }

    /// The subsystems that do not respond, each with a message.
    pub fn unresponsive_subsystems(&self) -> BTreeMap<&'static str, String> {
        let polling = lock(&self.polling);
        let describe = |(&subsystem, record): (&&'static str, &PollRecord)| {
            let stuck = record
                .started_at
                .map(|started_at| started_at.elapsed())
                .filter(|waited| *waited > STALL_THRESHOLD);

            let reason = stuck
                .map(|waited| format!("no reply for {} s", waited.as_secs()))
                .or(record.problem.clone())?;
            Some((subsystem, format!("the data for {subsystem} may be stale: {reason}")))
        };

        polling.poll_records.iter().filter_map(describe).collect()
    }

    pub fn shut_down(&self) {
        lock(&self.polling).is_shut_down = true;
        self.changed.notify_all();
        self.timeline.add([event(EventKind::Daemon, HealthLevel::Warn, "plinthd stopped".into())]);
        self.timeline.close();
    }
}
