//! Reads from /proc what FUSE requests do not say about the system call that caused them.
//!
//! Most of these files take a lock of the inspected process, which may itself be waiting for this mount. So they are read on a thread of
//! their own, through [`in_background`].

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use base::Mono;
use gfs2_node::{Node, Placement, WriteCall};
use reactor::clock;

use crate::api::Number;

/// Inspections in flight, for all mounts.
const THREADS_MAX: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_micros(100);
/// How long a request waits for an inspection.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a thread may take to block after it has queued a request that it waits for, or one that it may not wait for.
pub const SYNCHRONOUS: Duration = Duration::from_secs(8);
pub const MAYBE_ASYNCHRONOUS: Duration = Duration::from_millis(20);
/// RWF_NOAPPEND
const NO_APPEND: u64 = 0x20;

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
    let (in_flight, slot) = (THREADS.fetch_add(1, Ordering::Relaxed), Slot);
    // The receiver is gone after a timeout.
    let body = move || drop((sender.send(work()), slot));
    if in_flight < THREADS_MAX
        && let Err(e) = std::thread::Builder::new().name("gfs2-inspect".into()).spawn(body)
    {
        tracing::warn!("cannot start a thread to inspect a system call: {e}");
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

/// Waits for the result of [`start`].
pub async fn finish<T>(node: &Node, result: &Receiver<T>, deadline: Mono) -> Option<T> {
    loop {
        match result.try_recv() {
            Err(TryRecvError::Empty) if clock::now() < deadline => node.sleep(POLL_INTERVAL).await.ok()?,
            result => return result.ok(),
        }
    }
}

fn read(thread: u32, name: &str) -> Option<String> {
    let bytes = std::fs::read(format!("/proc/{thread}/task/{thread}/{name}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn field<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)).map(str::trim)
}

/// The scheduler's letter for a thread: `R`, `S`, `D` and so on.
pub fn state(thread: u32) -> Option<char> {
    field(&read(thread, "status")?, "State:")?.chars().next()
}

/// The system call in which a thread is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Syscall {
    /// -1 in a page fault.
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

    /// The descriptor from which it copies file content.
    fn source(&self) -> Option<u64> {
        use libc::*;
        let readers =
            [SYS_read, SYS_pread64, SYS_readv, SYS_preadv, SYS_preadv2, SYS_splice, SYS_copy_file_range];
        if self.number == SYS_sendfile {
            return Some(self.arguments[1]);
        }
        readers.contains(&self.number).then_some(self.arguments[0])
    }

    fn placement(&self, has_append_flag: bool) -> Placement {
        let flags = if self.number == libc::SYS_pwritev2 { self.arguments[5] } else { 0 };
        match self.number {
            libc::SYS_io_submit | libc::SYS_io_uring_enter => Placement::Unknown,
            _ if flags & libc::RWF_APPEND as u64 != 0 || has_append_flag && flags & NO_APPEND == 0 => {
                Placement::End
            }
            _ => Placement::Offset,
        }
    }
}

/// Whether `thread` is copying the content of this inode. A call that reads another file may be faulting in its buffer.
pub fn is_reading(thread: u32, inode: u64) -> bool {
    let source = Syscall::of(thread, MAYBE_ASYNCHRONOUS).and_then(|call| call.source());
    let info = source.and_then(|descriptor| read(thread, &format!("fdinfo/{descriptor}")));
    // Linux before 5.14 does not show the inode.
    info.is_some_and(|info| field(&info, "ino:").is_none_or(|number| number.parse() == Ok(inode)))
}

/// Where the write that `thread` has requested is meant to go.
pub fn placement(thread: u32, has_append_flag: bool, timeout: Duration) -> Placement {
    if read(thread, "comm").is_some_and(|name| name.starts_with("iou-")) {
        return Placement::Unknown;
    }
    Syscall::of(thread, timeout).map_or(Placement::Unknown, |call| call.placement(has_append_flag))
}

/// The write call that `thread` is in. This takes no lock that a thread in a synchronous write can be waiting for.
pub fn write_call(thread: u32) -> Option<WriteCall> {
    Some(WriteCall { thread, serial: field(&read(thread, "io")?, "syscw:")?.parse().ok()? })
}

/// Whether a write call has returned, provided that the mount has no request of it.
///
/// The kernel does not count the calls of io_uring and AIO. Between two requests such a thread does not sleep, except for a request
/// that the mount is about to read.
pub fn has_returned(call: WriteCall) -> bool {
    let is_asleep_after_pause = || {
        std::thread::sleep(Duration::from_millis(5));
        state(call.thread) == Some('S')
            && read(call.thread, "wchan").is_some_and(|place| !is_fuse_wait(&place))
    };
    write_call(call.thread) != Some(call) || is_asleep_after_pause()
}

fn is_fuse_wait(function: &str) -> bool {
    function == "0" || function.starts_with("fuse_") || function.starts_with("request_wait_answer")
}

/// Whether `line` of /proc/PID/maps is a shared mapping of one of these devices that overlaps `bytes`.
fn overlaps_shared_mapping(line: &str, bytes: &std::ops::Range<u64>, devices: &[Number]) -> Option<bool> {
    let [range, permissions, _, device] = *line.split_whitespace().collect::<Vec<_>>().first_chunk()?;
    let pair = |text: &str, separator| {
        let (first, second) = text.split_once(separator)?;
        u64::from_str_radix(first, 16).ok().zip(u64::from_str_radix(second, 16).ok())
    };
    let ((start, end), (major, minor)) = (pair(range, '-')?, pair(device, ':')?);
    let is_ours = devices.contains(&(major as u32, minor as u32));
    Some(is_ours && permissions.ends_with('s') && start < bytes.end && bytes.start < end)
}

/// The address at which `thread`'s read of this file offset stores its data, if that is in a shared mapping of one of these devices.
pub fn mapped_destination(thread: u32, (offset, len): (u64, u64), devices: &[Number]) -> Option<u64> {
    let call = Syscall::of(thread, SYNCHRONOUS)?;
    let [descriptor, buffer, count, position, ..] = call.arguments;
    let position = match call.number {
        libc::SYS_pread64 => position,
        // The kernel updates the position when the call returns.
        libc::SYS_read => field(&read(thread, &format!("fdinfo/{descriptor}"))?, "pos:")?.parse().ok()?,
        _ => return None,
    };
    let skipped = offset.checked_sub(position).filter(|skipped| skipped.saturating_add(len) <= count)?;
    let start = buffer.checked_add(skipped)?;
    let bytes = start..start.checked_add(len)?;
    let is_mapped = read(thread, "maps")?
        .lines()
        .any(|line| overlaps_shared_mapping(line, &bytes, devices) == Some(true));
    is_mapped.then_some(start)
}

/// Stores data in the memory of `thread`.
pub fn store(thread: u32, address: u64, data: &[u8]) -> std::io::Result<()> {
    File::options().write(true).open(format!("/proc/{thread}/mem"))?.write_all_at(data, address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_pwritev2_override_those_of_the_descriptor() {
        let placement = |number, flags: u64, appends| {
            Syscall::parse(&format!("{number} 0x3 0x7f00 0x1 0x0 0x0 {flags:#x} 0x7ff0 0x7fa1"))
                .unwrap()
                .placement(appends)
        };
        assert_eq!(placement(libc::SYS_pwritev2, 0x10, false), Placement::End);
        assert_eq!(placement(libc::SYS_pwritev2, 0x20, true), Placement::Offset);
        assert_eq!(placement(libc::SYS_pwrite64, 0x10, false), Placement::Offset);
        assert_eq!(placement(libc::SYS_write, 0x20, true), Placement::End);
        assert_eq!(placement(libc::SYS_io_submit, 0, false), Placement::Unknown);
        assert_eq!(Syscall::parse("running\n"), None);
    }

    #[test]
    fn only_shared_mappings_of_a_mount_count() {
        let overlaps = |line| overlaps_shared_mapping(line, &(0x1800..0x2800), &[(0, 0x2f)]);
        assert_eq!(overlaps("2000-3000 rw-s 00000000 00:2f 77 /mnt/a b"), Some(true));
        assert_eq!(overlaps("2000-3000 rw-p 00000000 00:2f 77 /mnt/a"), Some(false));
        assert_eq!(overlaps("2000-3000 rw-s 00000000 00:01 77 /dev/zero"), Some(false));
        assert_eq!(overlaps("2800-3000 rw-s 00000000 00:2f 77 /mnt/a"), Some(false));
    }
}
