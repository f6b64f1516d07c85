//! The daemon's client for the holder process, which keeps descriptors open across restarts.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use runtime::state;
use runtime::task;
use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags, SocketType, bind, connect, listen, recvmsg,
    sendmsg, socket_with,
};

use super::COMMAND;

/// The maximum packet size, enough for a list of all keys.
const PACKET_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of descriptors in a packet.
const FDS_MAX: usize = 4;
/// The timeout for a reply.
const HOLDER_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// One message on the socket.
pub(crate) struct HolderPacket {
    pub text: String,
    pub fds: Vec<OwnedFd>,
}

pub(crate) fn send(socket: impl AsFd, text: &str, fds: &[impl AsFd]) -> io::Result<()> {
    let fds: Vec<_> = fds.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(&fds)) {
        return Err(io::Error::other("too many file descriptors for one packet"));
    }

    sendmsg(socket, &[IoSlice::new(text.as_bytes())], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Receives the next packet. Returns `None` at end of file.
pub(crate) fn receive(socket: impl AsFd) -> io::Result<Option<HolderPacket>> {
    let mut bytes = vec![0; PACKET_BYTES_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FDS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        recvmsg(&socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;

    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            fds.extend(rights);
        }
    }

    bytes.truncate(received.bytes);
    let text = String::from_utf8(bytes).map_err(io::Error::other)?;
    Ok((received.bytes > 0).then_some(HolderPacket { text, fds }))
}

/// Keeps descriptors open after the daemon exits. Starts the holder process on demand, and restarts it if it dies.
#[derive(Clone, Debug)]
pub struct HolderClient(Arc<HolderClientShared>);

#[derive(Debug)]
struct HolderClientShared {
    dir: PathBuf,
    state: Mutex<HolderClientState>,
}

#[derive(Debug, Default)]
struct HolderClientState {
    socket: Option<OwnedFd>,
    held_fds: BTreeMap<String, Vec<Arc<OwnedFd>>>,
}

impl HolderClient {
    /// Uses the socket in `dir`, which must exist. Does not start or contact the holder process yet.
    pub fn new(dir: &Path) -> HolderClient {
        HolderClient(Arc::new(HolderClientShared { dir: dir.to_owned(), state: Mutex::default() }))
    }

    /// Returns the descriptors that an earlier daemon left, by key.
    pub fn inherited(&self) -> io::Result<BTreeMap<String, Vec<Arc<OwnedFd>>>> {
        let mut state = self.lock();
        if state.socket.is_none() {
            // If no holder process is running, there are no descriptors to inherit.
            let Ok(socket) = self.connect() else { return Ok(BTreeMap::new()) };
            state.socket = Some(socket);
            self.watch_holder(None);
        }

        let list = match state.request("list", &[]) {
            // The holder has exited before it accepted the connection, because it had no descriptors left.
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof
                ) =>
            {
                state.socket = None;
                return Ok(BTreeMap::new());
            }
            reply => reply?.text,
        };

        for key in list.lines().filter(|k| !k.is_empty()) {
            let fds = state.request(&format!("give {key}"), &[])?.fds;
            state.held_fds.insert(key.to_owned(), fds.into_iter().map(Arc::new).collect());
        }

        Ok(state.held_fds.clone())
    }

    /// Stores `fds` under `key`.
    pub fn store(&self, key: &str, fds: Vec<Arc<OwnedFd>>) -> io::Result<()> {
        let mut state = self.lock();
        state.held_fds.insert(key.to_owned(), fds);

        if let Err(e) = self.send_to_holder(&mut state, key) {
            state.held_fds.remove(key);
            return Err(e);
        }

        Ok(())
    }

    /// Releases the descriptors stored under `key`.
    pub fn release(&self, key: &str) {
        let mut state = self.lock();
        if state.held_fds.remove(key).is_some() && state.socket.is_some() {
            // If the holder has exited, its descriptors are closed anyway.
            if let Err(e) = state.request(&format!("drop {key}"), &[]) {
                tracing::warn!(error = %e, "the helper process that holds attached devices did not answer");
                state.socket = None;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, HolderClientState> {
        base::lock(&self.0.state)
    }

    /// Sends the descriptors of `key` to the holder. If there is no holder, starts one and sends it all descriptors.
    fn send_to_holder(&self, state: &mut HolderClientState, key: &str) -> io::Result<()> {
        if state.socket.is_some() && state.send_fds(key).is_ok() {
            return Ok(());
        }

        state.socket = None;
        let socket = match self.connect() {
            Ok(socket) => {
                self.watch_holder(None);
                socket
            }
            Err(_) => self.start()?,
        };

        state.socket = Some(socket);
        let all: Vec<String> = state.held_fds.keys().cloned().collect();
        all.iter().try_for_each(|key| state.send_fds(key))
    }

    fn address(&self) -> io::Result<SocketAddrUnix> {
        Ok(SocketAddrUnix::new(self.0.dir.join("holder"))?)
    }

    fn connect(&self) -> io::Result<OwnedFd> {
        let socket = seqpacket_socket()?;
        connect(&socket, &self.address()?)?;
        set_socket_timeout(&socket, Timeout::Recv, Some(HOLDER_REPLY_TIMEOUT))?;
        set_socket_timeout(&socket, Timeout::Send, Some(HOLDER_REPLY_TIMEOUT))?;
        Ok(socket)
    }

    fn start(&self) -> io::Result<OwnedFd> {
        let listener = seqpacket_socket()?;
        state::remove_if_exists(&self.0.dir.join("holder"))?;

        bind(&listener, &self.address()?)?;
        listen(&listener, 16)?;

        let child = Command::new("/proc/self/exe")
            .args([COMMAND, "hold"])
            .arg(&self.0.dir)
            .stdin(listener)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .current_dir("/")
            .spawn()?;

        let socket = self.connect();
        self.watch_holder(Some(child));
        socket
    }

    /// Watches for the holder's exit, and restarts it if there are descriptors to keep.
    fn watch_holder(&self, child: Option<std::process::Child>) {
        let Ok(socket) = self.connect() else { return };
        let weak = Arc::downgrade(&self.0);
        let body = move || {
            // Nothing is ever sent on this connection, so the receive returns only when the connection closes.
            let timeout_cleared = set_socket_timeout(&socket, Timeout::Recv, None);
            let _ = timeout_cleared.map(|()| receive(&socket));

            if let Some(mut child) = child {
                let _ = child.wait();
            }

            let Some(shared) = weak.upgrade() else { return };
            let holder = HolderClient(shared);
            let mut state = holder.lock();
            let Some(first) = state.held_fds.keys().next().cloned() else { return };

            tracing::warn!(
                "the helper process that holds attached devices across a restart has exited; starting a new one"
            );

            if let Err(e) = holder.send_to_holder(&mut state, &first) {
                tracing::error!(error = %e, "cannot restart the helper process; attached devices will not survive a daemon restart");
            }
        };

        if let Err(e) = task::detach("attach-monitor", body) {
            tracing::warn!(error = %e, "cannot monitor the helper process that holds attached devices");
        }
    }
}

impl HolderClientState {
    fn request(&self, text: &str, fds: &[Arc<OwnedFd>]) -> io::Result<HolderPacket> {
        let socket = self.socket.as_ref().ok_or(io::ErrorKind::NotConnected)?;
        send(socket, text, fds)?;
        receive(socket)?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn send_fds(&self, key: &str) -> io::Result<()> {
        let fds = self.held_fds.get(key).map_or(&[][..], |fds| fds);
        match self.request(&format!("keep {key}"), fds)?.text.as_str() {
            "ok" => Ok(()),
            other => Err(io::Error::other(format!("unexpected reply from the helper process: {other:?}"))),
        }
    }
}

fn seqpacket_socket() -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}
