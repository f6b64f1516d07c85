//! Inspects the system call that caused a FUSE request. The request omits these details, so they are read from /proc.
//!
//! Reading most of these /proc files takes a lock of the inspected process, and that process may itself be waiting for this mount. The
//! files are therefore read on a separate thread, through [`in_background`].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use base::Mono;
use gfs2_core::node::{Node, Placement, WriteCall};
use reactor::clock;
use runtime::task;

use crate::in_flight::InFlight;

/// The maximum number of inspections in flight across all mounts.
const THREADS_MAX: usize = 256;
/// The maximum number of inspections in flight for the reads of one mount. A deep AIO queue must leave threads free for appends.
const READ_INSPECTIONS_MAX: usize = 16;
const QUEUE_INTERVAL: Duration = Duration::from_millis(1);
const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// How long a request waits for an inspection.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a thread to block after it has queued a synchronous request.
pub const SYNC_BLOCK_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for a thread to block after it has queued a request that may be asynchronous.
pub const ASYNC_BLOCK_TIMEOUT: Duration = Duration::from_millis(20);
/// RWF_NOAPPEND
const NO_APPEND: u64 = 0x20;

/// The system call numbers of pwritev2: the native one, and those for 32-bit x86 and Arm programs. No 64-bit system call uses the two
/// 32-bit numbers.
const PWRITEV2: [libc::c_long; 3] = [libc::SYS_pwritev2, 379, 393];

static THREADS: AtomicUsize = AtomicUsize::new(0);

/// Starts `work` on a thread. The channel is disconnected if there are too many threads.
pub fn start<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    struct Slot;

    impl Drop for Slot {
        fn drop(&mut self) {
            THREADS.fetch_sub(1, Ordering::Relaxed);
        }
    }

    let (sender, receiver) = sync_channel(1);
    let in_flight = THREADS.fetch_add(1, Ordering::Relaxed);
    let slot = Slot;

    // The receiver is gone after a timeout.
    let body = move || drop((sender.send(work()), slot));
    if in_flight < THREADS_MAX
        && let Err(e) = task::detach("gfs2-inspect", body)
    {
        tracing::warn!(error = %e, "cannot start a thread to inspect a system call");
    }
    receiver
}

/// Runs `work` on a thread while the node continues. Returns `None` if that fails or times out.
pub async fn in_background<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    finish(node, &start(work), clock::now() + INSPECTION_TIMEOUT).await
}

/// Like [`in_background`], but first waits until fewer than [`READ_INSPECTIONS_MAX`] of the mount's read inspections are in flight.
pub async fn inspect_read<T: Send + 'static>(
    node: &Node,
    inspections: &InFlight,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    while inspections.count() >= READ_INSPECTIONS_MAX {
        node.sleep(QUEUE_INTERVAL).await.ok()?;
    }

    let _counted = inspections.enter();
    in_background(node, work).await
}

/// Waits for the result of [`start`].
pub async fn finish<T>(node: &Node, result: &Receiver<T>, deadline: Mono) -> Option<T> {
    loop {
        match result.try_recv() {
            Err(TryRecvError::Empty) if clock::now() < deadline => node.sleep(POLL_INTERVAL).await.ok()?,
            result => return result.ok(),
        }
    }
}

/// The daemon cannot inspect its callers. The field is the remedy.
#[derive(Debug, thiserror::Error)]
#[error("plinthd cannot inspect system calls through /proc, which GFS2 needs for correct appends: {0}")]
pub struct InspectionDenied(&'static str);

/// Checks that the daemon may inspect the processes of all users. Otherwise it would write their appends at the wrong offset.
pub fn check_access() -> Result<(), InspectionDenied> {
    use rustix::thread::{CapabilitySet, capabilities};

    let has_own_proc =
        std::fs::read_link("/proc/self").is_ok_and(|pid| pid.as_os_str() == &*std::process::id().to_string());
    let scope = std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();

    let remedy = if !has_own_proc {
        "mount the /proc of its PID namespace"
    } else if !capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_PTRACE)) {
        "give it CAP_SYS_PTRACE"
    } else if scope.trim() == "3" {
        "set kernel.yama.ptrace_scope to 2 or less, and reboot"
    } else {
        return Ok(());
    };

    Err(InspectionDenied(remedy))
}

pub fn read(thread: u32, name: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{thread}/task/{thread}/{name}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

pub fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
}

/// The scheduler's letter for a thread: `R`, `S`, `D` and so on.
pub fn state(thread: u32) -> Option<char> {
    field(&read(thread, "status")?, "State:")?.chars().next()
}

/// The system call in which a thread is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Syscall {
    /// The system call number, or -1 if the thread is blocked in a page fault.
    pub number: libc::c_long,
    pub arguments: [u64; 6],
}

impl Syscall {
    fn parse(line: &str) -> Option<Syscall> {
        let mut words = line.split_whitespace();
        let number = words.next()?.parse().ok()?;
        let mut next =
            || words.next().and_then(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());

        Some(Syscall { number, arguments: std::array::from_fn(|_| next().unwrap_or(0)) })
    }

    /// Waits up to `timeout` for the thread to block.
    pub fn of(thread: u32, timeout: Duration) -> Option<Syscall> {
        let deadline = Instant::now() + timeout;
        loop {
            let line = read(thread, "syscall")?;
            if !line.starts_with("running") || Instant::now() >= deadline {
                return Syscall::parse(&line);
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The descriptor from which the call reads file data.
    pub fn source(&self) -> Option<u64> {
        use libc::*;

        let readers =
            [SYS_read, SYS_pread64, SYS_readv, SYS_preadv, SYS_preadv2, SYS_splice, SYS_copy_file_range];
        if self.number == SYS_sendfile {
            return Some(self.arguments[1]);
        }

        readers.contains(&self.number).then_some(self.arguments[0])
    }

    fn placement(&self, has_append_flag: bool) -> Placement {
        let flags = if PWRITEV2.contains(&self.number) { self.arguments[5] } else { 0 };
        match self.number {
            libc::SYS_io_submit | libc::SYS_io_uring_enter => Placement::Unknown,
            _ if flags & libc::RWF_APPEND as u64 != 0 || has_append_flag && flags & NO_APPEND == 0 => {
                Placement::Append
            }
            _ => Placement::Offset,
        }
    }
}

/// Whether `thread` is in a system call that reads from this inode. A call that reads another file does not count, because its request
/// for this inode may come from a page fault on its buffer.
pub fn is_reading(thread: u32, inode: u64) -> bool {
    let source = Syscall::of(thread, ASYNC_BLOCK_TIMEOUT).and_then(|call| call.source());
    let info = source.and_then(|descriptor| read(thread, &format!("fdinfo/{descriptor}")));
    // Linux before 5.14 does not show the inode.
    info.is_some_and(|info| field(&info, "ino:").is_none_or(|number| number.parse() == Ok(inode)))
}

pub fn is_io_uring_thread(thread: u32) -> bool {
    read(thread, "comm").is_some_and(|name| name.starts_with("iou-"))
}

/// Pauses briefly, then returns whether `thread` is asleep on something other than FUSE.
fn is_idle(thread: u32) -> bool {
    std::thread::sleep(Duration::from_millis(5));
    state(thread) == Some('S') && read(thread, "wchan").is_some_and(|function| !is_fuse_wait(&function))
}

/// Determines whether the write that `thread` has requested is an append or a write at an offset.
pub fn placement(thread: u32, has_append_flag: bool, timeout: Duration) -> Placement {
    if is_io_uring_thread(thread) {
        // The kernel completes an append synchronously, so a worker that is idle again has sent an overwrite.
        return if is_idle(thread) { Placement::Offset } else { Placement::Unknown };
    }
    Syscall::of(thread, timeout).map_or(Placement::Unknown, |call| call.placement(has_append_flag))
}

/// Identifies the write call that `thread` is in. The /proc read takes no lock that a thread in a synchronous write could be waiting
/// for.
pub fn write_call(thread: u32) -> Option<WriteCall> {
    Some(WriteCall { thread, serial: field(&read(thread, "io")?, "syscw:")?.parse().ok()? })
}

/// Whether a write call has returned. The result is valid only if the mount has no request from that call in flight.
///
/// The kernel's `syscw` counter omits io_uring and AIO calls, so the call also counts as returned if its thread is idle. During a
/// call, the thread sleeps only while it waits for a FUSE request that the mount is about to read.
pub fn has_returned(call: WriteCall) -> bool {
    write_call(call.thread) != Some(call) || is_idle(call.thread)
}

fn is_fuse_wait(function: &str) -> bool {
    function == "0" || function.starts_with("fuse_") || function.starts_with("request_wait_answer")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_without_cap_sys_ptrace_is_refused() {
        use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

        let check = || {
            let mut sets = capabilities(None).unwrap();
            sets.effective.remove(CapabilitySet::SYS_PTRACE);
            set_capabilities(None, sets).unwrap();
            check_access()
        };

        assert!(
            std::thread::spawn(check).join().unwrap().unwrap_err().to_string().contains("CAP_SYS_PTRACE")
        );
    }

    #[test]
    fn flags_of_pwritev2_override_those_of_the_descriptor() {
        let placement = |number, flags: u64, appends| {
            Syscall::parse(&format!("{number} 0x3 0x7f00 0x1 0x0 0x0 {flags:#x} 0x7ff0 0x7fa1"))
                .unwrap()
                .placement(appends)
        };

        assert_eq!(placement(libc::SYS_pwritev2, 0x10, false), Placement::Append);
        assert_eq!(placement(libc::SYS_pwritev2, 0x20, true), Placement::Offset);
        assert_eq!(placement(379, 0x10, false), Placement::Append);
        assert_eq!(placement(libc::SYS_pwrite64, 0x10, false), Placement::Offset);
        assert_eq!(placement(libc::SYS_write, 0x20, true), Placement::Append);
        assert_eq!(placement(libc::SYS_io_submit, 0, false), Placement::Unknown);
        assert_eq!(Syscall::parse("running\n"), None);
    }
}
