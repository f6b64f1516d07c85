//! Records what a command does for the REST API, instead of showing it on a terminal.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base::lock;
use pool_api::procedures::{Failure, Finding, Job, JobProgress, JobState, JobStep};
use pool_setup::cluster::runner::Observer;
use runtime::state;
use serde_json::Value;

/// The minimum time between two writes that only update the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum length of each of a job's lists.
const ENTRIES_MAX: usize = 500;

/// A running job.
pub struct Recorder {
    job: Mutex<Job>,
    file: Option<PathBuf>,
    saved_at: Mutex<Instant>,
}

fn append<T>(list: &mut Vec<T>, entry: T) {
    if list.len() < ENTRIES_MAX {
        list.push(entry);
    }
}

impl Recorder {
    pub fn new(job: Job, file: Option<PathBuf>) -> Recorder {
        Recorder { job: Mutex::new(job), file, saved_at: Mutex::new(Instant::now()) }
    }

    /// A full disk must not stop a procedure halfway, so a failed write only reaches the job's log.
    fn update(&self, change: impl FnOnce(&mut Job)) {
        let mut job = lock(&self.job);
        change(&mut job);

        if let Some(Err(error)) = self.file.as_ref().map(|file| state::write(file, &*job, 0o600)) {
            tool::output::print_stderr(format_args!("{error}\n"));
        }
        *lock(&self.saved_at) = Instant::now();
    }

    pub fn progress(&self, text: &str, ratio: Option<f64>) {
        if lock(&self.saved_at).elapsed() >= PROGRESS_INTERVAL {
            let ratio = ratio.map(|ratio| ratio.clamp(0.0, 1.0));
            self.update(|job| job.progress = Some(JobProgress { text: text.to_owned(), ratio }));
        }
    }

    pub fn warning(&self, warning: &str) {
        self.update(|job| append(&mut job.warnings, warning.to_owned()));
    }

    pub fn question(&self, question: &str) {
        self.update(|job| append(&mut job.questions, question.to_owned()));
    }

    /// Ends the job, and returns its final record.
    pub fn finish(&self, result: Result<Option<Value>, Failure>) -> Job {
        self.update(|job| {
            job.finished = Some(tool::time::now());
            job.progress = None;

            match result {
                Ok(result) => (job.state, job.result) = (JobState::Done, result),
                Err(failure) => (job.state, job.error) = (JobState::Failed, Some(failure)),
            }
        });

        lock(&self.job).clone()
    }
}

impl Observer for Recorder {
    fn step(&self, host: &str, description: &str, ratio: Option<f64>) {
        self.update(|job| {
            job.progress = Some(JobProgress { text: format!("{host}: {description}"), ratio });
            append(&mut job.steps, JobStep { node: host.to_owned(), text: description.to_owned() });
        });
    }

    fn findings(&self, findings: &[pool_setup::cluster::survey::Finding]) {
        self.update(|job| {
            for finding in findings.iter().cloned().map(Finding::from) {
                if !job.findings.contains(&finding) {
                    append(&mut job.findings, finding);
                }
            }
        });
    }
}
