//! Polls tracked scripts, files and processes. Each tracker has its own thread, so that a hung tracker delays nothing else.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use lvs_core::model::vrrp::{
    ArgumentMatch, TRACKERS_MAX, Tracked, TrackedFile, TrackedProcess, TrackedScript, VrrpConfig,
};
use lvs_core::vrrp::TrackerReading;
use runtime::task::Worker;

use crate::vrrp::shared::VrrpShared;

/// The polling interval for files and processes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const NUMBER_BYTES_MAX: u64 = 128;
/// The kernel truncates a process's name to this length.
const NAME_BYTES_MAX: usize = 15;

#[derive(Clone, PartialEq)]
enum TrackerJob {
    Script(TrackedScript),
    File(TrackedFile),
    Process(TrackedProcess),
}

struct TrackerThread {
    job: TrackerJob,
    /// Distinguishes this tracker's readings from those of the tracker that it replaced.
    number: u64,
    /// The thread ends when this is dropped.
    _worker: Worker,
}

pub struct Trackers {
    shared: Arc<VrrpShared>,
    running: BTreeMap<Tracked, TrackerThread>,
    started: u64,
    sender: SyncSender<(Tracked, u64, TrackerReading)>,
    readings: Receiver<(Tracked, u64, TrackerReading)>,
}

/// The jobs for all objects that an instance or a group tracks.
fn jobs(config: &VrrpConfig) -> BTreeMap<Tracked, TrackerJob> {
    let of_groups = config.groups.iter().flat_map(|group| &group.tracks);
    let tracks = config.instances.iter().flat_map(|instance| &instance.tracks).chain(of_groups);
    let job = |object: &Tracked| match object {
        Tracked::Interface(_) => None,
        Tracked::Script(name) => config.scripts.get(name).cloned().map(TrackerJob::Script),
        Tracked::File(name) => config.files.get(name).cloned().map(TrackerJob::File),
        Tracked::Process(name) => config.processes.get(name).cloned().map(TrackerJob::Process),
    };

    tracks.filter_map(|track| Some((track.object.clone(), job(&track.object)?))).collect()
}

impl Trackers {
    pub fn new(shared: Arc<VrrpShared>) -> Trackers {
        let (sender, readings) = sync_channel(TRACKERS_MAX);
        Trackers { shared, running: BTreeMap::new(), started: 0, sender, readings }
    }

    /// Applies `config`. Unchanged trackers keep running.
    pub fn set(&mut self, config: &VrrpConfig) {
        let jobs = jobs(config);
        self.running.retain(|object, running| jobs.get(object) == Some(&running.job));

        for (object, job) in jobs {
            if !self.running.contains_key(&object)
                && let Err(e) = self.start(&object, job)
            {
                tracing::error!(%object, error = %e, "vrrp: cannot start tracker; the object is not tracked until the next reload");
            }
        }
    }

    fn start(&mut self, object: &Tracked, job: TrackerJob) -> io::Result<()> {
        self.started += 1;
        let polled = job.clone();
        let shared = self.shared.clone();
        let sender = self.sender.clone();
        let tracked = object.clone();
        let number = self.started;

        let worker = Worker::start("vrrp-track", move |stop| {
            let mut last = None;
            loop {
                let began = Instant::now();
                let (reading, interval) = polled.poll_once(last.as_ref());
                if sender.send((tracked.clone(), number, reading.clone())).is_err() {
                    return;
                }

                shared.wake();
                last = Some(reading);

                if stop.wait(interval.saturating_sub(began.elapsed())) {
                    return;
                }
            }
        })?;

        self.running.insert(object.clone(), TrackerThread { job, number, _worker: worker });
        Ok(())
    }

    pub fn readings(&self) -> impl Iterator<Item = (Tracked, TrackerReading)> {
        let all = self.readings.try_iter().take(TRACKERS_MAX);
        all.filter(|(object, number, _)| {
            self.running.get(object).is_some_and(|thread| thread.number == *number)
        })
        .map(|(object, _, reading)| (object, reading))
    }
}

impl TrackerJob {
    /// Polls once. Returns the reading, and the time from the start of this poll to the next.
    fn poll_once(&self, last: Option<&TrackerReading>) -> (TrackerReading, Duration) {
        match self {
            TrackerJob::Script(tracked_script) => {
                let limit = Duration::from_millis(
                    tracked_script.timeout_ms.unwrap_or(tracked_script.interval_ms).into(),
                );
                let reading = match crate::checks::run_script(&tracked_script.script, limit) {
                    Ok(code) => TrackerReading::Exited(code),
                    Err(error) => TrackerReading::ScriptFailed(error.to_string()),
                };

                (reading, Duration::from_millis(tracked_script.interval_ms.max(10).into()))
            }
            TrackerJob::File(file) => {
                if let (None, Err(e)) = (last, if last.is_none() { initialise(file) } else { Ok(()) }) {
                    tracing::warn!(path = %file.path, error = %e, "vrrp: cannot write tracked file");
                }

                let reading = match read_number(&file.path) {
                    Ok(Some(number)) => Some(TrackerReading::Number(number)),
                    Err(e) if e.kind() == io::ErrorKind::NotFound => None,
                    // The file is briefly empty whenever a shell writes it.
                    Ok(None) => last.cloned(),
                    Err(e) => {
                        if last.is_none() {
                            tracing::warn!(path = %file.path, error = %e, "vrrp: cannot read tracked file");
                        }
                        last.cloned()
                    }
                };

                (reading.unwrap_or(TrackerReading::Number(0)), POLL_INTERVAL)
            }
            TrackerJob::Process(process) => (TrackerReading::Count(count_processes(process)), POLL_INTERVAL),
        }
    }
}

fn initialise(file: &TrackedFile) -> io::Result<()> {
    let Some(number) = file.initial else { return Ok(()) };
    let mut options = std::fs::File::options();
    options.write(true).create(true).truncate(true).create_new(!file.overwrites);

    match options.custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(&file.path) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        opened => opened?.write_all(format!("{number}\n").as_bytes()),
    }
}

fn read_number(path: &str) -> io::Result<Option<i64>> {
    let mut text = String::new();
    let mut options = std::fs::File::options();
    options
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)?
        .take(NUMBER_BYTES_MAX)
        .read_to_string(&mut text)?;

    let parsed = text.split_whitespace().next().map(str::parse).transpose();
    parsed.map_err(|_| io::Error::other("the file does not start with an integer"))
}

fn count_processes(process: &TrackedProcess) -> u32 {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbered =
        entries.filter(|entry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit));
    numbered.filter(|entry| process_matches(process, &entry.path()) == Some(true)).count() as u32
}

/// Whether the process whose /proc directory is `directory` matches. Returns `None` if it has exited.
fn process_matches(process: &TrackedProcess, directory: &std::path::Path) -> Option<bool> {
    let (name, expected) = process.args.split_first()?;
    if !process.full_command {
        let short = &name.as_bytes()[..name.len().min(NAME_BYTES_MAX)];
        if std::fs::read(directory.join("comm")).ok()?.strip_suffix(b"\n")? != short {
            return Some(false);
        }
    }

    // The command line is empty once the process has died.
    let line = std::fs::read(directory.join("cmdline")).ok().filter(|line| !line.is_empty())?;
    let line = String::from_utf8_lossy(&line);
    let words: Vec<&str> = line.split_terminator('\0').collect();
    let (first, found) = words.split_first()?;
    let prefix_matches = |count: usize| found.get(..count).is_some_and(|found| *found == expected[..count]);

    let arguments_fit = match (process.arguments, expected.last()) {
        (Some(ArgumentMatch::Exact), _) => found == expected,
        (Some(ArgumentMatch::Initial), _) => prefix_matches(expected.len()),
        (Some(ArgumentMatch::Partial), Some(last)) => {
            prefix_matches(expected.len() - 1)
                && found.get(expected.len() - 1).is_some_and(|argument| argument.starts_with(last))
        }
        _ => true,
    };

    Some(arguments_fit && (!process.full_command || first == name))
}
