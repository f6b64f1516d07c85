//! The [helper process](crate::invalidator) of a mount keeps it between two daemons.
//!
//! The next daemon may be a later release, so this exchange must not change. It connects to the keeper's socket, and receives:
//!
//! | packet | descriptors |
//! |---|---|
//! | the number of guards | the FUSE connection, and a file with the mount's state |
//! | for each guard, its directory | the socket in which the guard is parked |
//!
//! The daemon sends one packet once it serves the mount, and keeps the connection open. Without that packet, the keeper aborts the
//! FUSE connection, so that programs get errors as after a crash.

use std::fs::File;
use std::io::{self, stdout};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Mono;
use gfs2_api::DeviceNumber;
use gfs2_core::node::FileId;
use reactor::clock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use crate::helper_protocol::{receive, send_packet, send_with_descriptors};

/// The first part of the name of a keeper's socket.
const SOCKET_PREFIX: &str = "kept-";
/// How long either side waits for the other to take or send a packet.
const PACKET_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RESUMED: u64 = 1;

fn new_socket() -> io::Result<OwnedFd> {
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// Creates the socket for the keeper of the mount `number`. Only root can access `directory`.
pub fn listen(directory: &Path, (major, minor): DeviceNumber) -> io::Result<OwnedFd> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let path = directory.join(format!("{SOCKET_PREFIX}{major}-{minor}"));
    runtime::state::remove_if_exists(&path)?;

    let listener = new_socket()?;
    rustix::net::bind(&listener, &SocketAddrUnix::new(path)?)?;
    rustix::net::listen(&listener, 1)?;
    Ok(listener)
}

/// Lists the keepers' sockets. Some may have been left behind.
pub fn sockets(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };

    let is_keeper =
        |entry: &&std::fs::DirEntry| entry.file_name().to_string_lossy().starts_with(SOCKET_PREFIX);
    Ok(entries.iter().filter(is_keeper).map(std::fs::DirEntry::path).collect())
}

/// Waits until `socket` has input or is closed. Returns false at `deadline`.
fn await_input(socket: &OwnedFd, deadline: Mono) -> bool {
    loop {
        let remaining = deadline.since(clock::now());
        let timeout = Timespec { tv_sec: remaining.as_secs() as _, tv_nsec: remaining.subsec_nanos().into() };
        match poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout)) {
            Err(Errno::INTR) => {}
            ready => return ready == Ok(1),
        }
    }
}

/// In the helper: passes the mount on. Returns the connection to the next daemon, if that has resumed the mount by `deadline`.
pub fn keep(
    listener: &OwnedFd,
    state: &OwnedFd,
    guards: &[(u64, impl AsFd)],
    deadline: Mono,
) -> Option<OwnedFd> {
    await_input(listener, deadline).then_some(())?;
    let daemon = rustix::net::accept_with(listener, SocketFlags::CLOEXEC).ok()?;
    set_socket_timeout(&daemon, Timeout::Send, Some(PACKET_TIMEOUT)).ok()?;

    send_with_descriptors(&daemon, &[guards.len() as u64], &[stdout().as_fd(), state.as_fd()]).ok()?;
    for (file, socket) in guards {
        send_with_descriptors(&daemon, &[*file], &[socket.as_fd()]).ok()?;
    }

    await_input(&daemon, deadline).then_some(())?;
    let (words, _) = receive(&daemon, &mut [0; 8])?;
    (words == [RESUMED]).then_some(daemon)
}

/// In the helper: waits until its last calls have returned. They may need requests that `daemon` serves. Returns false if that daemon
/// exits first.
pub fn outlive_calls(daemon: &OwnedFd, is_busy: impl Fn() -> bool) -> bool {
    while is_busy() {
        if await_input(daemon, clock::now() + POLL_INTERVAL) {
            return !is_busy();
        }
    }

    true
}

/// The next daemon's connection to a keeper. If it is dropped before [`Keeper::confirm`], the keeper ends the mount.
pub struct Keeper(OwnedFd);

/// What a keeper passes on.
pub struct KeptMount {
    pub keeper: Keeper,
    pub fuse: OwnedFd,
    pub state: Vec<u8>,
    pub guards: Vec<(FileId, OwnedFd)>,
}

impl Keeper {
    /// Takes the mount from the keeper at `path`. Returns `None` if that keeper has exited.
    pub fn take(path: &Path) -> io::Result<Option<KeptMount>> {
        let socket = new_socket()?;
        let connected = rustix::net::connect(&socket, &SocketAddrUnix::new(path)?);
        runtime::state::remove_if_exists(path)?;
        match connected {
            Err(Errno::CONNREFUSED) => return Ok(None),
            connected => connected?,
        }

        set_socket_timeout(&socket, Timeout::Recv, Some(PACKET_TIMEOUT))?;
        let (count, [fuse, state]) = receive_word(&socket)?;
        let guards = (0..count).map(|_| receive_word(&socket).map(|(file, [guard])| (FileId(file), guard)));
        let guards = guards.collect::<io::Result<_>>()?;

        let file = File::from(state);
        let mut state = vec![0; file.metadata()?.len() as usize];
        file.read_exact_at(&mut state, 0)?;
        Ok(Some(KeptMount { keeper: Keeper(socket), fuse, state, guards }))
    }

    /// Tells the keeper that this daemon serves the mount.
    pub fn confirm(&self) -> io::Result<()> {
        send_packet(&self.0, &[RESUMED])
    }
}

fn receive_word<const N: usize>(socket: &OwnedFd) -> io::Result<(u64, [OwnedFd; N])> {
    let packet = receive(socket, &mut [0; 8]);
    let packet =
        packet.and_then(|(words, descriptors)| Some((*words.first()?, descriptors.try_into().ok()?)));

    packet.ok_or_else(|| {
        io::Error::other("the helper process of the previous daemon has not sent all descriptors")
    })
}
