//! The system calls on the sentinel. They wait for the daemon, so they run in the [helper process](crate::invalidator).
//!
//! Without FUSE's writeback cache, which a cluster cannot use, the kernel marks an inode dirty in only one place:
//! `generic_file_direct_write` does so if a direct write ends beyond `i_size`. FUSE has normally raised `i_size` by then. In between,
//! however, the kernel invalidates the written pages, and waits for a page that is locked. Arming uses that wait:
//!
//! 1. A thread starts a direct write that extends the file. The daemon holds the WRITE back.
//! 2. Readahead locks the first written page. The daemon holds the READ back, and answers the WRITE.
//! 3. The writer raises `i_size`, and waits for the page. Readahead of the last page gets an empty reply, which lowers `i_size`.
//! 4. The daemon answers the READ. The writer raises `i_size` again, and marks the inode dirty.
//!
//! Linux 7.3 also invalidates the pages *before* it raises `i_size`, so the writer waits too early. From Linux 7 on, the write therefore
//! also covers the *lower page*, which precedes the first one and is cached in step 2. Once the writer has dropped it, readahead locks
//! it again, behind the writer. If `i_size` is still unchanged then, the daemon releases the first page, and step 3 uses the lower one.
//!
//! The helper checks `i_size` after each of these changes, so it notices a kernel that behaves differently.

use std::fs::File;
use std::io::{self, stdin};
use std::num::NonZeroU64;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gfs2_core::node::NodeEvent;
use runtime::task;
use rustix::fs::{Advice, AtFlags, StatxFlags, fadvise, statx};
use rustix::io::Errno;
use rustix::net::{AddressFamily, Shutdown, SocketFlags, SocketType, socketpair};

use crate::helper_client::Invalidator;
use crate::helper_protocol::{SENTINEL_BIT, receive, send_packet};
use crate::host::{Inbox, NodeMessage};
use crate::{directory_guards, sys};

/// How much each arming extends the sentinel. This is a multiple of every page size.
const STRIDE: u64 = 64 << 10;
/// The size of a new sentinel. It includes a lower page.
pub const INITIAL_SIZE: u64 = STRIDE + 1;
const SIZE_POLL_INTERVAL: Duration = Duration::from_micros(50);
const SIZE_TIMEOUT: Duration = Duration::from_secs(4);
/// The number of low bits of a reply that hold an errno. The low 32 bits of the sentinel's node ID follow.
const ERRNO_BITS: u32 = 16;

/// A request of the daemon. Each gets one reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Open,
    StartWrite,
    /// The same, including the lower page.
    StartLowerWrite,
    LockPage,
    LockLowerPage,
    /// Fails unless the writer has raised `i_size`.
    CheckExtended,
    Shrink,
    FinishWrite,
    /// Calls fsync(2) on the file with this node ID and generation.
    Sync(u64, u32),
    /// Writes back a page, which the daemon fails. The kernel reports that error to syncfs(2).
    Fail,
    Close,
}

impl Step {
    fn encode(self) -> Vec<u64> {
        match self {
            Step::Open => vec![0],
            Step::StartWrite => vec![1],
            Step::LockPage => vec![2],
            Step::Shrink => vec![3],
            Step::FinishWrite => vec![4],
            Step::Sync(node, generation) => vec![5, node, generation.into()],
            Step::Fail => vec![6],
            Step::Close => vec![7],
            Step::StartLowerWrite => vec![8],
            Step::LockLowerPage => vec![9],
            Step::CheckExtended => vec![10],
        }
    }

    fn decode(words: &[u64]) -> Option<Step> {
        Some(match *words {
            [0] => Step::Open,
            [1] => Step::StartWrite,
            [2] => Step::LockPage,
            [3] => Step::Shrink,
            [4] => Step::FinishWrite,
            [5, node, generation] => Step::Sync(node, generation as u32),
            [6] => Step::Fail,
            [7] => Step::Close,
            [8] => Step::StartLowerWrite,
            [9] => Step::LockLowerPage,
            [10] => Step::CheckExtended,
            _ => return None,
        })
    }
}

fn reply(socket: impl AsFd, node: u64, result: io::Result<()>) {
    let errno = result.err().map_or(0, |e| e.raw_os_error().unwrap_or(libc::EIO));

    // This fails only if the daemon no longer waits for the reply.
    let _ = send_packet(socket, &[SENTINEL_BIT | u64::from(node as u32) << ERRNO_BITS | errno as u64]);
}

/// The result of a step, or `None` if the reply is about another sentinel than `node`.
pub fn parse_reply(word: u64, node: u64) -> Option<io::Result<()>> {
    ((word >> ERRNO_BITS) as u32 == node as u32).then(|| match word as u16 {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno.into())),
    })
}

/// The daemon's end of the socket to a sentinel's thread. Dropping it ends that thread.
pub struct StepSocket(Arc<OwnedFd>);

impl StepSocket {
    /// Starts a thread in the helper for the sentinel `node`. Its replies go to `inbox`.
    pub fn open(helper: &Invalidator, node: u64, inbox: Inbox) -> io::Result<StepSocket> {
        let (socket, helper_end) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        helper.start_sentinel(node, helper_end.as_fd())?;

        let socket = StepSocket(Arc::new(socket));
        let replies = Arc::clone(&socket.0);
        task::detach("gfs2-sentinel", move || {
            while let Some((words, _)) = receive(&replies, &mut [0; 8]) {
                inbox.push(words.into_iter().map(NodeEvent::PagesInvalidated).map(NodeMessage::Event));
            }
        })?;

        Ok(socket)
    }

    pub fn send(&self, step: Step) -> io::Result<()> {
        send_packet(&self.0, &step.encode())
    }
}

impl Drop for StepSocket {
    fn drop(&mut self) {
        // This can fail only if the helper's thread has already exited.
        let _ = rustix::net::shutdown(&self.0, Shutdown::Both);
    }
}

/// Starts the thread that performs the steps that arrive on a socket. `labels` are the mount's SELinux options.
pub fn start(node: u64, labels: &'static [String], descriptors: &[OwnedFd]) {
    // The kernel drops descriptors that do not fit into the table.
    let socket = descriptors.first().ok_or(io::Error::from(Errno::MFILE));

    // Private descriptors keep tools such as `fuser -km` from mistaking the helper for a user of the file system.
    let started =
        socket.and_then(|socket| sys::spawn_with_private_descriptors(socket.as_fd(), (node, labels), serve));
    if started.is_err() {
        reply(stdin(), node, started);
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the thread owns its copy of the socket")]
fn serve(socket: OwnedFd, (node, labels): (u64, &'static [String])) {
    let mut sentinel: Option<OpenSentinel> = None;

    while let Some(step) = receive(&socket, &mut [0; 24]).and_then(|(words, _)| Step::decode(&words)) {
        let result = match (step, &mut sentinel) {
            (Step::Open, _) => OpenSentinel::open(node, labels).map(|opened| sentinel = Some(opened)),
            (Step::Close, _) => {
                sentinel = None;
                Ok(())
            }
            (_, None) => Err(Errno::BADF.into()),
            (Step::StartWrite, Some(sentinel)) => sentinel.start_write(sentinel.offset + 1),
            (Step::StartLowerWrite, Some(sentinel)) => sentinel.start_write(sentinel.offset - 1),
            (Step::LockLowerPage, Some(sentinel)) => sentinel.read_ahead(sentinel.offset - 1),
            (Step::CheckExtended, Some(sentinel)) => sentinel.check_extended(),
            (Step::LockPage, Some(sentinel)) => sentinel.read_ahead(sentinel.offset),
            (Step::Shrink, Some(sentinel)) => sentinel.shrink(),
            (Step::FinishWrite, Some(sentinel)) => sentinel.finish_write(),
            (Step::Sync(node, generation), Some(sentinel)) => sentinel.sync_file(node, generation),
            (Step::Fail, Some(sentinel)) => sys::dirty_and_write_first_page(sentinel.file.as_fd()),
        };

        reply(&socket, node, result);
    }
}

/// Closing the sentinel writes its inode back, so the kernel never evicts it while it is dirty.
struct OpenSentinel {
    file: Arc<File>,
    /// The offset of the file's last byte, before the current write.
    offset: u64,
    writer: Option<JoinHandle<io::Result<()>>>,
    /// Kept because closing it waits for an RCU grace period.
    _mount: OwnedFd,
}

impl OpenSentinel {
    fn open(node: u64, labels: &[String]) -> io::Result<OpenSentinel> {
        let mount = directory_guards::mount_again(labels);

        // This thread waits for the daemon even while it exits. It must then keep neither the FUSE connection open, nor the socket whose
        // end tells the daemon that the helper has died.
        sys::close_stdin_and_stdout()?;

        let mount = mount?;
        let root = directory_guards::open_root(&mount)?;
        let file = sys::open_by_handle(root.as_fd(), node, 0, libc::O_RDWR | libc::O_DIRECT)?;

        Ok(OpenSentinel {
            file: Arc::new(file.into()),
            offset: INITIAL_SIZE - 1,
            writer: None,
            _mount: mount,
        })
    }

    fn sync_file(&self, node: u64, generation: u32) -> io::Result<()> {
        // O_NONBLOCK keeps the open from waiting for a lease.
        let file =
            sys::open_by_handle(self.file.as_fd(), node, generation, libc::O_RDONLY | libc::O_NONBLOCK)?;
        File::from(file).sync_all()
    }

    fn start_write(&mut self, start: u64) -> io::Result<()> {
        let (file, end) = (Arc::clone(&self.file), self.offset + 1 + STRIDE);
        let write = move || file.write_all_at(&vec![0; (end - start) as usize], start);

        self.writer = Some(std::thread::Builder::new().spawn(write)?);
        Ok(())
    }

    fn read_ahead(&self, offset: u64) -> io::Result<()> {
        Ok(fadvise(&*self.file, offset, Some(NonZeroU64::MIN), Advice::WillNeed)?)
    }

    fn shrink(&self) -> io::Result<()> {
        let last_byte = self.offset + STRIDE;
        self.await_size(last_byte + 1)?;

        self.read_ahead(last_byte)?;
        self.await_size(last_byte)
    }

    fn finish_write(&mut self) -> io::Result<()> {
        let written = self.writer.take().and_then(|writer| writer.join().ok());
        written.ok_or(Errno::INVAL)??;

        self.offset += STRIDE;
        self.await_size(self.offset + 1)
    }

    fn check_extended(&self) -> io::Result<()> {
        if self.size()? > self.offset + 1 { Ok(()) } else { Err(Errno::AGAIN.into()) }
    }

    fn size(&self) -> io::Result<u64> {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        Ok(statx(&*self.file, "", flags, StatxFlags::SIZE)?.stx_size)
    }

    fn await_size(&self, size: u64) -> io::Result<()> {
        let deadline = Instant::now() + SIZE_TIMEOUT;

        while self.size()? != size {
            if Instant::now() >= deadline {
                return Err(Errno::TIMEDOUT.into());
            }
            std::thread::sleep(SIZE_POLL_INTERVAL);
        }

        Ok(())
    }
}
