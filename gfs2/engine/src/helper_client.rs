//! The daemon's connection to its [helper process](crate::invalidator).

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use base::Mono;
use gfs2_api::DeviceNumber;
use gfs2_core::node::{FileId, NodeEvent};
use runtime::task;
use rustix::net::{AddressFamily, Shutdown, SocketFlags, SocketType, socketpair};

use crate::directory_guards::{self, GuardClient};
use crate::helper_protocol::{
    COMMAND, GROW_BIT, KEEP, RELOAD_BIT, SENTINEL_BIT, WORDS_MAX, receive, send_packet, send_with_descriptors,
};
use crate::writeback::Registration;

/// The daemon's handle to the helper. Dropping it ends the process.
pub(crate) struct Invalidator(Arc<OwnedFd>);

impl Invalidator {
    /// Starts the helper. A separate thread calls `on_reply` with each reply, and with `None` when the helper has exited. `labels`
    /// are the mount's SELinux options.
    pub fn start(
        fuse: &OwnedFd,
        number: DeviceNumber,
        labels: &BTreeMap<String, String>,
        on_reply: impl Fn(Option<NodeEvent>) + Send + 'static,
    ) -> io::Result<(Self, GuardClient)> {
        let (daemon_end, helper_end) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut command = Command::new("/proc/self/exe");
        command
            .args([COMMAND, &number.0.to_string(), &number.1.to_string()])
            .args(labels.iter().map(|(name, label)| format!("{name}={label}")))
            .current_dir("/")
            .process_group(0);

        let mut child = command.stdin(helper_end).stdout(fuse.try_clone()?).spawn()?;
        let daemon_end = Arc::new(daemon_end);
        let guards = GuardClient::new(Arc::clone(&daemon_end), child.id());
        let socket = Arc::clone(&daemon_end);
        let registration = Registration::new(number);

        task::detach("gfs2-pages", move || {
            while let Some((words, _)) = receive(&socket, &mut [0; 24]) {
                on_reply(match directory_guards::parse_reply(&words) {
                    Some((file, event)) => Some(NodeEvent::Guard(file, event)),
                    None => words.first().copied().map(NodeEvent::PagesInvalidated),
                });
            }

            drop(registration);
            on_reply(None);

            // Reap the process. Its exit status is not needed.
            let _ = child.wait();
        })?;

        Ok((Invalidator(daemon_end), guards))
    }

    pub fn inval_pages(&self, number: u64, node: u64, ranges: &[Range<u64>]) -> io::Result<()> {
        let mut words = vec![number, node];
        words.extend(ranges.iter().flat_map(|range| [range.start, range.end]));

        if words.len() > WORDS_MAX {
            // Invalidate too much rather than too little.
            words.truncate(WORDS_MAX);
            words[WORDS_MAX - 1] = u64::MAX;
        }

        send_packet(&self.0, &words)
    }

    pub fn grow(&self, number: u64, node: u64, size: u64) -> io::Result<()> {
        send_packet(&self.0, &[number | GROW_BIT, node, size])
    }

    pub fn reload(&self, number: u64, inode: u64, thread: u32) -> io::Result<()> {
        send_packet(&self.0, &[number | RELOAD_BIT, inode, thread.into()])
    }

    /// Starts the thread that serves the steps of a sentinel from `socket`.
    pub fn start_sentinel(&self, node: u64, socket: BorrowedFd<'_>) -> io::Result<()> {
        send_with_descriptors(&self.0, &[SENTINEL_BIT, node], &[socket])
    }

    /// Makes the helper keep the mount and these guards until `deadline`, and pass them with `state` to whoever connects to `listener`.
    pub fn keep(
        &self,
        listener: BorrowedFd<'_>,
        state: BorrowedFd<'_>,
        guarded: &[FileId],
        deadline: Mono,
    ) -> io::Result<()> {
        let words: Vec<u64> =
            [KEEP, deadline.as_nanos()].into_iter().chain(guarded.iter().map(|file| file.0)).collect();
        send_with_descriptors(&self.0, &words, &[listener, state])
    }

    pub fn inval_entry(&self, number: u64, node: u64, name: &[u8]) -> io::Result<()> {
        send_packet(
            &self.0,
            &[number, node].into_iter().chain(name.iter().copied().map(u64::from)).collect::<Vec<_>>(),
        )
    }
}

impl Drop for Invalidator {
    fn drop(&mut self) {
        // This can fail only if the helper has already exited.
        let _ = rustix::net::shutdown(&self.0, Shutdown::Write);
    }
}
