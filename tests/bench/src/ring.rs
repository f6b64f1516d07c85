//! The minimal io_uring wrapper that the benchmark's client and server need: one ring, one thread, and registered sockets and
//! file.

use std::io;
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use io_uring::squeue::Flags;
use io_uring::{IoUring, cqueue, opcode, squeue, types};

/// An io_uring that is used by one thread.
pub struct Ring {
    ring: IoUring,
    spin: Duration,
}

impl Ring {
    /// Creates a ring with `entries` submission entries. The ring spins for `spin` before it sleeps.
    pub fn new(entries: u32, spin: Duration) -> io::Result<Self> {
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_coop_taskrun()
            .setup_cqsize(entries * 4)
            .build(entries)?;
        Ok(Ring { ring, spin })
    }

    /// Registers the descriptors. Requests refer to them by index.
    pub fn register(&self, fds: &[RawFd]) -> io::Result<()> {
        self.ring.submitter().register_files(fds)
    }

    /// Queues a submission. If the queue is full, submits the queued entries first.
    ///
    /// # Safety
    /// The memory that the entry points to must not be moved or used until its completion.
    pub unsafe fn push(&mut self, entry: &squeue::Entry) -> io::Result<()> {
        loop {
            // SAFETY: the caller keeps the memory that the entry points to valid.
            if unsafe { self.ring.submission().push(entry) }.is_ok() {
                return Ok(());
            }
            self.ring.submit()?;
        }
    }

    /// Submits the queued entries and waits for a completion, or until the deadline `until` if one is given.
    pub fn wait(&mut self, until: Option<Instant>) -> io::Result<()> {
        if !self.spin.is_zero() {
            let end = Instant::now() + self.spin;
            loop {
                // With deferred task work, the kernel posts completions only during an enter call that requests events.
                self.enter(0)?;
                if !self.ring.completion().is_empty() {
                    return Ok(());
                }
                if Instant::now() >= end {
                    break;
                }
            }
        }
        match until {
            None => self.ring.submit_and_wait(1).map(drop),
            Some(at) => {
                let left = types::Timespec::from(at.saturating_duration_since(Instant::now()));
                let args = types::SubmitArgs::new().timespec(&left);
                match self.ring.submitter().submit_with_args(1, &args) {
                    Err(e) if e.raw_os_error() == Some(libc::ETIME) => Ok(()),
                    other => other.map(drop),
                }
            }
        }
        .or_else(|e| if e.kind() == io::ErrorKind::Interrupted { Ok(()) } else { Err(e) })
    }

    fn enter(&mut self, want: u32) -> io::Result<()> {
        let n = {
            let mut queue = self.ring.submission();
            queue.sync();
            queue.len() as u32
        };
        // SAFETY: no argument is passed. The callers of `push` keep the memory of the queued entries valid.
        unsafe {
            self.ring.submitter().enter::<libc::sigset_t>(n, want, 1 /* IORING_ENTER_GETEVENTS */, None)
        }
        .map(drop)
    }

    /// The next completion: its user data, its result and its flags.
    pub fn next(&mut self) -> Option<(u64, i32, u32)> {
        self.ring.completion().next().map(|c: cqueue::Entry| (c.user_data(), c.result(), c.flags()))
    }
}

/// A receive on registered file `file`.
pub fn recv(file: u32, to: &mut [u8], flags: i32, user_data: u64) -> squeue::Entry {
    let len = u32::try_from(to.len()).unwrap_or(u32::MAX);
    opcode::Recv::new(types::Fixed(file), to.as_mut_ptr(), len)
        .flags(flags)
        .ioprio(1)
        .build()
        .user_data(user_data)
}

/// A sendmsg on registered file `file` that sends everything.
pub fn sendmsg(file: u32, message: &libc::msghdr, user_data: u64) -> squeue::Entry {
    opcode::SendMsg::new(types::Fixed(file), message)
        .flags((libc::MSG_WAITALL | libc::MSG_NOSIGNAL) as u32)
        .build()
        .user_data(user_data)
}

/// A read of registered file `file`.
pub fn read(file: u32, to: &mut [u8], offset: u64, user_data: u64) -> squeue::Entry {
    let len = u32::try_from(to.len()).unwrap_or(u32::MAX);
    opcode::Read::new(types::Fixed(file), to.as_mut_ptr(), len)
        .offset(offset)
        .build()
        .flags(Flags::empty())
        .user_data(user_data)
}

/// A scatter-gather message, which must be kept until its send completes.
pub struct VectoredMessage {
    iovecs: Vec<libc::iovec>,
    header: Box<libc::msghdr>,
}

impl Default for VectoredMessage {
    fn default() -> Self {
        // SAFETY: a msghdr of zeroes is a valid empty message.
        VectoredMessage { iovecs: Vec::new(), header: Box::new(unsafe { std::mem::zeroed() }) }
    }
}

impl VectoredMessage {
    /// Removes all buffers.
    pub fn clear(&mut self) {
        self.iovecs.clear();
    }

    /// Adds a buffer, which must remain valid until the send completes.
    pub fn add(&mut self, bytes: &[u8]) {
        self.iovecs.push(libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() });
    }

    /// Returns the number of buffers.
    pub fn len(&self) -> usize {
        self.iovecs.len()
    }

    /// Returns the `msghdr` that describes all buffers.
    pub fn header(&mut self) -> &libc::msghdr {
        self.header.msg_iov = self.iovecs.as_mut_ptr();
        self.header.msg_iovlen = self.iovecs.len();
        &self.header
    }
}
