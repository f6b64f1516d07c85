//! Host-local VG locks. As in lvm2, they are files in `global/locking_dir`.
//!
//! Waiters queue fairly. Every process locks `V_NAME:aux` first. A writer holds that lock until it has the VG lock, so later readers
//! wait behind the writer. A timeout error names the processes that hold the VG lock.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use runtime::{state, task};
use rustix::fs::{FlockOperation, flock};

use crate::store::conf::LvmConf;

/// How long a command waits for a VG lock.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The lock mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VgLockMode {
    /// Shared, for reading.
    Read,
    /// Exclusive, for changes.
    Write,
}

/// Why a lock was not acquired.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds the lock.
    #[error("{} is locked by {}{}", path.display(), describe_holders(holders), wait_suffix(*timeout))]
    Busy {
        /// The lock file.
        path: PathBuf,
        /// The processes that hold it, as far as they are visible.
        holders: Vec<LockHolder>,
        /// How long this process waited.
        timeout: Duration,
    },
    /// A system call failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// The lock file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

/// A process that holds a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// The process ID.
    pub pid: u32,
    /// The command line.
    pub command: String,
    /// How long the process has been running, in seconds.
    pub age: Option<u64>,
}

fn describe_holders(holders: &[LockHolder]) -> String {
    let one = |LockHolder { pid, command, age }: &LockHolder| {
        let age = age.map_or_else(String::new, |age| format!(", running for {age} s"));
        format!("process {pid} ({command}){age}")
    };
    if holders.is_empty() {
        "another process".into()
    } else {
        holders.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}

fn wait_suffix(timeout: Duration) -> String {
    if timeout.is_zero() { String::new() } else { format!("; waited {} s", timeout.as_secs()) }
}

/// A held lock. Dropping it releases it.
#[derive(Debug)]
pub struct VgLock {
    file: File,
    path: PathBuf,
}

impl Drop for VgLock {
    fn drop(&mut self) {
        // Remove the file, because the lock files of removed VGs would otherwise stay forever. Only the sole holder may do so,
        // and only if the path still refers to this file.
        let is_sole_holder = flock(&self.file, FlockOperation::NonBlockingLockExclusive).is_ok();
        if is_sole_holder && runtime::service::lock::is_at(&self.file, &self.path) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Returns the path of a VG's lock file.
pub fn path(conf: &LvmConf, group: &str) -> PathBuf {
    conf.path("global/locking_dir").join(format!("V_{group}"))
}

/// Returns the path of the global lock file, which covers all orphan PVs.
pub fn global_path(conf: &LvmConf) -> PathBuf {
    conf.path("global/locking_dir").join("P_global")
}

/// Takes a lock, waiting up to `timeout`.
///
/// # Errors
/// The wait timed out, or the file cannot be created.
pub fn acquire(path: &Path, mode: VgLockMode, timeout: Duration) -> Result<VgLock, LockError> {
    let failed = |source| LockError::Io { path: path.to_owned(), source };
    path.parent().map_or(Ok(()), state::make_dir).map_err(failed)?;

    let deadline = Instant::now() + timeout;
    let mut name = path.as_os_str().to_owned();
    name.push(":aux");

    let queue_lock = wait(Path::new(&name), FlockOperation::LockExclusive, deadline, timeout)
        // Report the holders of the lock itself, because the holder of the `:aux` lock is only another waiter.
        .map_err(|error| with_holders_of(error, path))?;

    let operation = match mode {
        VgLockMode::Write => FlockOperation::LockExclusive,
        VgLockMode::Read => {
            drop(queue_lock);
            return wait(path, FlockOperation::LockShared, deadline, timeout);
        }
    };

    wait(path, operation, deadline, timeout)
}

fn with_holders_of(error: LockError, path: &Path) -> LockError {
    match error {
        LockError::Busy { holders, timeout, .. } => {
            let lock_holders = File::open(path).map(|file| self::holders(&file)).unwrap_or_default();
            let holders = if lock_holders.is_empty() { holders } else { lock_holders };
            LockError::Busy { path: path.to_owned(), holders, timeout }
        }
        other => other,
    }
}

fn wait(
    path: &Path,
    operation: FlockOperation,
    deadline: Instant,
    timeout: Duration,
) -> Result<VgLock, LockError> {
    let failed = |source| LockError::Io { path: path.to_owned(), source };
    loop {
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(path).map_err(failed)?;
        let file = lock(file, operation, deadline).map_err(|refused| match refused {
            Ok(file) => LockError::Busy { path: path.to_owned(), holders: holders(&file), timeout },
            Err(source) => failed(source),
        })?;

        // The previous holder may have removed the file.
        if runtime::service::lock::is_at(&file, path) {
            return Ok(VgLock { file, path: path.to_owned() });
        }
    }
}

/// Locks a file with a deadline. If the lock is busy, a thread waits for it in the kernel's queue, because flock has no timeout.
/// A lock that is granted too late is released by closing the file. The error is `Ok(file)` for a timeout, and `Err` for a failed
/// system call.
fn lock(file: File, operation: FlockOperation, deadline: Instant) -> Result<File, Result<File, io::Error>> {
    let non_blocking = match operation {
        FlockOperation::LockShared => FlockOperation::NonBlockingLockShared,
        _ => FlockOperation::NonBlockingLockExclusive,
    };
    match flock(&file, non_blocking) {
        Ok(()) => return Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => {}
        Err(e) => return Err(Err(e.into())),
    }

    let file_clone = file.try_clone().map_err(Err)?;
    let (sender, receiver) = channel();
    task::detach("lvm-lock", move || {
        let taken = loop {
            match flock(&file, operation) {
                Err(rustix::io::Errno::INTR) => {}
                taken => break taken,
            }
        };
        // If the waiter has timed out, it has closed its clone of the file, so dropping the last descriptor here releases the
        // lock.
        drop(sender.send(taken.map(|()| file).map_err(io::Error::from)));
    })
    .map_err(Err)?;

    match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        Ok(taken) => taken.map_err(Err),
        Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => Err(Ok(file_clone)),
    }
}

/// Returns a process's age, from field 22 of proc_pid_stat(5) and from proc_uptime(5).
fn process_age(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;

    // The command name before the fields may contain any character.
    let ticks: u64 = stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()?;
    let up: f64 = std::fs::read_to_string("/proc/uptime").ok()?.split(' ').next()?.parse().ok()?;
    Some((up as u64).saturating_sub(ticks / rustix::param::clock_ticks_per_second()))
}

/// Returns the processes that have locked a file. A line of /proc/locks looks like `3: FLOCK  ADVISORY  WRITE 4711 00:1b:815 0
/// EOF`, and a waiter's line has `->` before `FLOCK`.
fn holders(file: &File) -> Vec<LockHolder> {
    let Ok(inode) = file.metadata().map(|metadata| metadata.ino().to_string()) else { return Vec::new() };
    let find = || -> Vec<u32> {
        let locks = std::fs::read_to_string("/proc/locks").unwrap_or_default();
        let holder = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let is_holder =
                fields.get(1) == Some(&"FLOCK") && fields.get(5)?.rsplit(':').next() == Some(&inode);
            if is_holder { fields[4].parse().ok() } else { None }
        };

        locks.lines().filter_map(holder).collect()
    };

    // Retry, because a read of /proc/locks can skip entries while other processes take locks.
    let pids = (0..5).map(|_| find()).find(|pids| !pids.is_empty()).unwrap_or_default();
    let command = |pid: u32| {
        let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let arguments: Vec<String> = cmdline
            .split(|byte| *byte == 0)
            .filter(|argument| !argument.is_empty())
            .take(8)
            .map(|argument| String::from_utf8_lossy(argument).into_owned())
            .collect();

        LockHolder { pid, command: arguments.join(" "), age: process_age(pid) }
    };

    pids.into_iter().map(command).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_allows_one_writer_or_many_readers() {
        let test_dir = world::TestDir::new();
        let path = test_dir.path("run/lock/lvm/V_vgx");
        let now = Duration::ZERO;
        let readers =
            [acquire(&path, VgLockMode::Read, now).unwrap(), acquire(&path, VgLockMode::Read, now).unwrap()];
        let message = acquire(&path, VgLockMode::Write, now).unwrap_err().to_string();

        let pid = format!("V_vgx is locked by process {} (", std::process::id());
        assert!(message.contains(&pid) && message.contains("), running for "), "{message}");

        drop(readers);
        let writer = acquire(&path, VgLockMode::Write, now).unwrap();
        assert!(matches!(acquire(&path, VgLockMode::Read, now), Err(LockError::Busy { .. })));

        drop(writer);
        assert_eq!(
            std::fs::read_dir(path.parent().unwrap()).unwrap().count(),
            0,
            "lock files were left behind"
        );
    }

    #[test]
    fn waiter_acquires_lock_after_release() {
        let test_dir = world::TestDir::new();
        let path = test_dir.path("V_vgx");
        let first = acquire(&path, VgLockMode::Write, Duration::ZERO).unwrap();

        let waiter = {
            let path = path.clone();
            std::thread::spawn(move || acquire(&path, VgLockMode::Write, LOCK_TIMEOUT).is_ok())
        };

        drop(first);
        assert!(waiter.join().unwrap());
    }
}
