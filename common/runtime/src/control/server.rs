//! The control socket's server, which runs in the daemon.

use std::io::{self, BufReader};
use std::os::fd::AsFd;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde_json::Value;

use crate::control::wire::{WireReply, WireRequest, read_line, write_line};
use crate::control::{Failure, VERSION};
use crate::{state, task};

/// The maximum number of concurrent connections. Further clients wait to be accepted.
const CONNECTIONS_MAX: usize = 64;
/// How long a connection may be idle between two requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const BACKLOG: i32 = 128;

/// The users who may use a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SocketAccess {
    /// The daemon's own user, and root.
    Owner,
    /// The members of this group as well.
    Group(u32),
}

/// The credentials of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerCredentials {
    /// Process id.
    pub pid: i32,
    /// User id.
    pub uid: u32,
}

/// Handles control requests. Each connection calls it from its own thread.
pub trait ControlHandler: Send + Sync + 'static {
    /// Handles the request `op`. `progress` sends a progress report to the client, and is cheap to call often.
    fn handle(
        &self,
        peer: PeerCredentials,
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure>;
}

/// A listening control socket. Dropping it removes the file, unless a supervisor passed in the socket.
#[derive(Debug)]
pub struct ControlServer {
    /// The file to remove on drop, or `None` if a supervisor owns it.
    path: Option<PathBuf>,
    stopping: Arc<AtomicBool>,
    /// Where to connect on drop, to wake the accepting thread.
    wake_path: PathBuf,
}

impl ControlServer {
    /// Listens at `path`, creating its parent directories. Replaces a stale socket, but fails if a daemon is listening on it.
    pub fn bind(path: &Path, handler: Arc<dyn ControlHandler>) -> io::Result<ControlServer> {
        ControlServer::bind_with_access(path, SocketAccess::Owner, handler)
    }

    /// Like `bind`, but also admits the members of the group with ID `group`.
    pub fn bind_for_group(
        path: &Path,
        group: u32,
        handler: Arc<dyn ControlHandler>,
    ) -> io::Result<ControlServer> {
        ControlServer::bind_with_access(path, SocketAccess::Group(group), handler)
    }

    fn bind_with_access(
        path: &Path,
        access: SocketAccess,
        handler: Arc<dyn ControlHandler>,
    ) -> io::Result<ControlServer> {
        if let Some(dir) = path.parent() {
            state::make_dir(dir)?;
        }

        if UnixStream::connect(path).is_ok() {
            let text = format!("{}: another daemon is already listening on this socket", path.display());
            return Err(io::Error::new(io::ErrorKind::AddrInUse, text));
        }

        state::remove_if_exists(path)?;

        let listener = listen(path, access)?;
        ControlServer::serve(listener, Some(path.to_owned()), path, (access, handler))
    }

    /// Serves a socket that a supervisor created (sd_listen_fds(3)). Its file is never removed.
    pub fn adopt(listener: UnixListener, handler: Arc<dyn ControlHandler>) -> io::Result<ControlServer> {
        let address = listener.local_addr()?;
        let path = address.as_pathname().map(Path::to_owned).unwrap_or_default();
        ControlServer::serve(listener, None, &path, (SocketAccess::Owner, handler))
    }

    fn serve(
        listener: UnixListener,
        owned_path: Option<PathBuf>,
        wake_path: &Path,
        (access, handler): (SocketAccess, Arc<dyn ControlHandler>),
    ) -> io::Result<ControlServer> {
        let stopping = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&stopping);
        let connection_count = Arc::new(AtomicUsize::new(0));

        let body = move || {
            while !stop.load(Ordering::Acquire) {
                if connection_count.load(Ordering::Acquire) >= CONNECTIONS_MAX {
                    std::thread::sleep(Duration::from_millis(10));
                    continue;
                }
                match listener.accept() {
                    Ok((stream, _)) => spawn_connection_thread(stream, access, &handler, &connection_count),
                    Err(e) => {
                        tracing::error!(error = %e, "cannot accept a control connection");
                        std::thread::sleep(Duration::from_millis(100));
                    }
                }
            }
        };

        task::detach("control", body)?;
        Ok(ControlServer { path: owned_path, stopping, wake_path: wake_path.to_owned() })
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Release);

        // Wake the accepting thread. If this fails, nothing is listening any more.
        let _ = UnixStream::connect(&self.wake_path);
        if let Some(path) = &self.path
            && let Err(e) = state::remove_if_exists(path)
        {
            tracing::warn!(path = %path.display(), error = %e, "cannot remove the control socket");
        }
    }
}

/// Sets the file's owner and mode before listening, so that no client can connect while the umask still determines the mode.
fn listen(path: &Path, access: SocketAccess) -> io::Result<UnixListener> {
    let socket =
        rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;

    let mode = match access {
        SocketAccess::Owner => 0o600,
        SocketAccess::Group(group) => {
            chown(path, None, Some(group))?;
            0o660
        }
    };

    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

fn spawn_connection_thread(
    stream: UnixStream,
    access: SocketAccess,
    handler: &Arc<dyn ControlHandler>,
    connection_count: &Arc<AtomicUsize>,
) {
    let handler = Arc::clone(handler);
    let count = Arc::clone(connection_count);
    count.fetch_add(1, Ordering::AcqRel);

    let body = move || {
        if let Err(e) = serve_connection(&stream, access, &*handler) {
            tracing::debug!(error = %e, "control connection closed with an error");
        }
        count.fetch_sub(1, Ordering::AcqRel);
    };

    if let Err(e) = task::detach("control-client", body) {
        tracing::error!(error = %e, "cannot start a thread for a control connection");
        connection_count.fetch_sub(1, Ordering::AcqRel);
    }
}

fn serve_connection(
    stream: &UnixStream,
    access: SocketAccess,
    handler: &dyn ControlHandler,
) -> io::Result<()> {
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_write_timeout(Some(IDLE_TIMEOUT))?;

    let credentials = rustix::net::sockopt::socket_peercred(stream.as_fd())?;
    let peer = PeerCredentials { pid: credentials.pid.as_raw_nonzero().get(), uid: credentials.uid.as_raw() };
    let mut input = BufReader::new(stream);
    let mut output = stream;
    let daemon_uid = rustix::process::geteuid().as_raw();

    // For a group's socket, the kernel has already checked the membership on connect.
    if access == SocketAccess::Owner && peer.uid != 0 && peer.uid != daemon_uid {
        let text =
            format!("user {} may not access this daemon; only user {daemon_uid} and root may", peer.uid);
        return write_line(&mut output, &WireReply::Error(Failure::new(Failure::ACCESS, text)));
    }

    while let Some(request) = read_line::<WireRequest>(&mut input)? {
        if request.version != VERSION {
            let text = format!(
                "control protocol mismatch: the command uses version {}, but the daemon uses version {VERSION}; restart the daemon \
                 after an upgrade",
                request.version
            );
            return write_line(&mut output, &WireReply::Error(Failure::new(Failure::VERSION, text)));
        }

        let mut write_error = None;
        let mut send_progress = |value| {
            if write_error.is_none() {
                write_error = write_line(&mut output, &WireReply::Progress(value)).err();
            }
        };

        let result = handler.handle(peer, &request.op, request.body, &mut send_progress);
        if let Some(e) = write_error {
            return Err(e);
        }

        write_line(&mut output, &result.map_or_else(WireReply::Error, WireReply::Ok))?;
    }

    Ok(())
}
