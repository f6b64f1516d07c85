//! Watches the writeback of shared mappings for two ways in which data could be lost without an error.
//!
//! - Writeback fails after the program has closed the file, so no system call reports it. The log and the health verdict do.
//! - A program reads a file into a shared mapping. An uncached read pins the destination page. If the kernel writes and drops that page
//!   meanwhile, the data land in a page that no longer belongs to the file. So after any writeback, the next read of each thread is
//!   inspected, and stored through the thread's page tables too if it goes into a mapping. The buffer of an io_uring or AIO read
//!   cannot be found. Such a read fails if its process maps a file whose modified pages were just evicted for another node.

use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::time::Duration;

use base::{Mono, lock};
use gfs2_node::{Error, FileId};
use health::{Probe, Scope, Subject};

use crate::api::Number;

/// How long a thread may take from pinning its buffer to sending the request.
const PIN_TIME_MAX: Duration = Duration::from_secs(10);
/// The same for asynchronous reads, which are refused instead of repaired.
const ASYNC_PIN_TIME_MAX: Duration = Duration::from_secs(1);
/// Threads whose last read is remembered.
const READERS_MAX: usize = 4096;
/// How long a failed writeback stays in the health verdict, and the shortest time between two log lines.
const REPORT_TIME: Duration = Duration::from_secs(600);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A destination can belong to another mount than the file that is read, so all mounts share this.
static MAPPINGS: Mutex<Mappings> =
    Mutex::new(Mappings { devices: Vec::new(), last_writeback: None, evictions: BTreeMap::new() });

struct Mappings {
    devices: Vec<Number>,
    last_writeback: Option<Mono>,
    /// When each inode last lost modified pages to another node.
    evictions: BTreeMap<u64, Mono>,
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

/// Records that a modified page of `file` is written back because its glock goes to another node.
pub fn note_eviction(file: FileId, now: Mono) {
    let evictions = &mut lock(&MAPPINGS).evictions;
    if evictions.insert(file.block(), now).is_none() {
        evictions.retain(|_, at| *at + PIN_TIME_MAX >= now);
    }
}

/// The inodes that may have lost the pinned buffer of an asynchronous read that arrived at `arrival`.
pub fn evicted_inodes(arrival: Mono) -> Vec<u64> {
    let evictions = &lock(&MAPPINGS).evictions;
    evictions.iter().filter(|(_, at)| **at + ASYNC_PIN_TIME_MAX >= arrival).map(|(inode, _)| *inode).collect()
}

/// The state of one mount.
#[derive(Default)]
pub struct Writeback {
    /// When the previous read of each thread was answered.
    readers: HashMap<u32, Mono>,
    /// The probe that reports a failure, and when that was last logged.
    failure: Option<(Probe, Mono)>,
    /// When a refused read was last logged.
    refusal: Option<Mono>,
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

    /// Explains in the log why an asynchronous read has failed.
    pub fn log_refusal(&mut self, mount: &str, thread: u32, inode: u64, now: Mono) {
        if self.refusal.is_none_or(|logged| now.since(logged) >= LOG_INTERVAL) {
            self.refusal = Some(now);
            tracing::warn!(
                "{mount}: an io_uring or AIO read of thread {thread} failed with ESTALE, because its buffer could be in the \
                 shared mapping of inode {inode}, which another node is using; repeat the read, or use pread"
            );
        }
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
