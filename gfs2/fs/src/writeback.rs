//! Watches the writeback of shared mappings for two ways in which data could be lost without an error.
//!
//! - Writeback fails after the program has closed the file, so no system call reports it. The log and the health verdict do.
//! - A program reads a file into a shared mapping. An uncached read pins the destination page. If the kernel writes and drops that page
//!   meanwhile, the data land in a page that no longer belongs to the file. So after any writeback, the next read of each thread is
//!   inspected, and stored through the thread's page tables too if it goes into a mapping.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use base::{Mono, lock};
use gfs2_node::{Error, FileId};
use health::{Probe, Scope, Subject};

use crate::api::Number;

/// How long a thread may take from pinning its buffer to sending the request.
const PIN_TIME_MAX: Duration = Duration::from_secs(10);
/// Threads whose last read is remembered.
const READERS_MAX: usize = 4096;
/// How long a failed writeback stays in the health verdict, and the shortest time between two log lines.
const REPORT_TIME: Duration = Duration::from_secs(600);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A destination can belong to another mount than the file that is read, so all mounts share this.
static MAPPINGS: Mutex<Mappings> = Mutex::new(Mappings { devices: Vec::new(), last_writeback: None });

struct Mappings {
    devices: Vec<Number>,
    last_writeback: Option<Mono>,
}

/// Lists a mount in [`devices`] until it is dropped.
pub struct Registration(Number);

impl Registration {
    pub fn new(device: Number) -> Registration {
        lock(&MAPPINGS).devices.push(device);
        Registration(device)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let devices = &mut lock(&MAPPINGS).devices;
        if let Some(index) = devices.iter().position(|device| *device == self.0) {
            devices.swap_remove(index);
        }
    }
}

/// The device numbers of all mounts.
pub fn devices() -> Vec<Number> {
    lock(&MAPPINGS).devices.clone()
}

pub fn note_writeback(now: Mono) {
    lock(&MAPPINGS).last_writeback = Some(now);
}

/// The state of one mount.
#[derive(Default)]
pub struct Writeback {
    /// When the previous read of each thread was answered.
    readers: HashMap<u32, Mono>,
    /// The probe that reports a failure, and when that was last logged.
    failure: Option<(Probe, Mono)>,
}

impl Writeback {
    /// Whether pages may have been written back since `thread` pinned the buffer of a read that arrived at `arrival`.
    pub fn may_have_lost_buffer(&mut self, thread: u32, arrival: Mono, now: Mono) -> bool {
        let last = lock(&MAPPINGS).last_writeback.filter(|last| *last + PIN_TIME_MAX >= arrival);
        let Some(last) = last else { return false };
        if self.readers.len() >= READERS_MAX {
            self.readers.clear();
        }
        self.readers.insert(thread, now).is_none_or(|previous| last >= previous)
    }

    /// Reports that pages of a mapping could not be written.
    pub fn fail(&mut self, mount: &str, file: FileId, error: &Error, now: Mono) {
        if self.failure.as_ref().is_some_and(|(_, logged)| now.since(*logged) < LOG_INTERVAL) {
            return;
        }
        let inode = file.block();
        let text = format!(
            "changes to inode {inode} through a shared mapping were lost: {error}; find the file with \
             `find MOUNTPOINT -xdev -inum {inode}`, check `df` and `gfs2_quota list`, and write it again"
        );
        tracing::error!("{mount}: {text}");
        let subject = Subject {
            name: mount.into(),
            scope: Scope::Report,
            stall_timeout: Duration::MAX,
            remedy: String::new(),
        };
        let probe = Probe::new(subject);
        probe.set_failure(Some(text));
        self.failure = Some((probe, now));
    }

    /// When the reported failure leaves the health verdict.
    pub fn deadline(&self) -> Mono {
        self.failure.as_ref().map_or(Mono::NEVER, |(_, at)| *at + REPORT_TIME)
    }

    pub fn expire(&mut self, now: Mono) {
        if now >= self.deadline() {
            self.failure = None;
        }
    }
}
