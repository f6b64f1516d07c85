//! The listener. Each connection has a thread, and each request runs in a helper process, so that a request
//! that hangs on a disk stops nothing else.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::root::ROOT_VARIABLE;
use base::{Root, lock};
use ha_engine::state::NotCurrent;
use runtime::service::program::{run_while, scratch};
use runtime::task;
use serde_json::json;

use super::credentials::{Accepted, Caller};
use super::password::PasswordChecker;
use super::stream::{BYTES_MAX, SecureStream, ServerMessage, StreamError};
use crate::program::last_line;

/// The internal command that serves a request from another host.
pub const COMMAND: &str = "host-request";
/// The helper's option for [`Caller::ServedCluster`].
pub const SERVED_CLUSTER_OPTION: &str = "--served-cluster";
/// The helper's option for [`Caller::Invited`].
pub const INVITATION_OPTION: &str = "--invitation";
/// The helper's exit code if its caller may not make the request (EX_NOPERM).
pub const EXIT_NOT_PERMITTED: i32 = 77;
/// The running program, even if an upgrade has replaced its file.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// The maximum number of connections that are not authenticated yet.
pub(super) const HANDSHAKES_MAX: usize = 64;
/// The maximum number of concurrent requests of fully trusted callers.
const TRUSTED_REQUESTS_MAX: usize = 64;
/// The same for all other callers together.
const RESTRICTED_REQUESTS_MAX: usize = 16;
/// The maximum size of their requests.
pub(super) const RESTRICTED_BYTES_MAX: usize = 64 << 10;
/// Longer than the longest wait of a request.
const HELPER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const ACCEPT_BACKOFF: Duration = Duration::from_secs(1);

/// What a listener serves.
pub struct Service {
    /// The node's root.
    pub root: Root,
    /// Reads the credentials. It runs for each connection, so a revocation takes effect immediately.
    pub accepted: fn(&Root) -> Accepted,
    /// Fails if this host may have missed the revocation of a served cluster's key. It must not block.
    pub check_client_keys: Box<dyn Fn() -> Result<(), NotCurrent> + Send + Sync>,
    /// The program that has [`COMMAND`].
    pub program: PathBuf,
}

/// The connections that are not authenticated yet, oldest first.
#[derive(Default)]
struct Handshakes(Mutex<VecDeque<(SocketAddr, Arc<TcpStream>)>>);

impl Handshakes {
    /// At the limit, closes the oldest connection of the address with the most, so that one host cannot lock
    /// out the others.
    fn add(&self, from: SocketAddr, stream: Arc<TcpStream>) {
        let mut all = lock(&self.0);
        if all.len() >= HANDSHAKES_MAX {
            let count = |index: &usize| all.iter().filter(|other| other.0.ip() == all[*index].0.ip()).count();
            let oldest = (0..all.len()).rev().max_by_key(count);

            if let Some((_, stream)) = oldest.and_then(|index| all.remove(index)) {
                // The client may have disconnected already.
                let _ = stream.shutdown(Shutdown::Both);
            }
        }

        all.push_back((from, stream));
    }

    fn remove(&self, stream: &Arc<TcpStream>) {
        lock(&self.0).retain(|(_, other)| !Arc::ptr_eq(other, stream));
    }
}

/// One of a limited number of concurrent requests.
struct Permit<'a>(&'a AtomicUsize);

impl Permit<'_> {
    fn acquire(count: &AtomicUsize, max: usize) -> Option<Permit<'_>> {
        let permit = Permit(count);
        (count.fetch_add(1, Ordering::Relaxed) < max).then_some(permit)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Shared {
    service: Service,
    handshakes: Handshakes,
    trusted_requests: AtomicUsize,
    restricted_requests: AtomicUsize,
    passwords: PasswordChecker,
}

/// A running listener. When it is dropped, it accepts no more connections, and its requests continue.
pub struct Server {
    listener: Arc<TcpListener>,
}

impl Server {
    /// Listens on `ip`, or else on all addresses.
    pub fn start(ip: Option<IpAddr>, port: u16, service: Service) -> io::Result<Server> {
        let bind = |ip: IpAddr| TcpListener::bind((ip, port));
        let bind_all = || {
            bind(Ipv6Addr::UNSPECIFIED.into()).or_else(|error| match error.kind() {
                ErrorKind::AddrInUse => Err(error),
                _ => bind(Ipv4Addr::UNSPECIFIED.into()),
            })
        };
        let server = Server { listener: Arc::new(ip.map_or_else(bind_all, bind)?) };

        let listener = Arc::clone(&server.listener);
        let shared = Arc::new(Shared {
            service,
            handshakes: Handshakes::default(),
            trusted_requests: AtomicUsize::new(0),
            restricted_requests: AtomicUsize::new(0),
            passwords: PasswordChecker::default(),
        });
        task::detach("admin-listener", move || shared.accept_connections(&listener))?;
        Ok(server)
    }

    /// The listening address.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // This makes accept(2) fail with EINVAL.
        if let Err(error) = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Read) {
            tracing::error!(%error, "cannot stop the administration channel's listener");
        }
    }
}

impl Shared {
    fn accept_connections(self: &Arc<Self>, listener: &TcpListener) {
        loop {
            match listener.accept().and_then(|(stream, from)| self.start_connection(stream, from)) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::InvalidInput => return,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::error!(%error, "the administration channel cannot accept a connection");
                    std::thread::sleep(ACCEPT_BACKOFF);
                }
            }
        }
    }

    fn start_connection(self: &Arc<Self>, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        let handle = Arc::new(stream.try_clone()?);
        self.handshakes.add(from, Arc::clone(&handle));

        let shared = Arc::clone(self);
        task::detach("admin-request", move || {
            let authenticated = shared.authenticate(stream);
            shared.handshakes.remove(&handle);

            // Anyone can cause these errors, so they must not fill the log.
            if let Err(error) = authenticated.and_then(|(stream, caller)| shared.serve(stream, &caller, from))
            {
                tracing::debug!(client = %from, %error, "closed a connection of the administration channel");
            }
        })
    }

    fn authenticate(&self, stream: TcpStream) -> Result<(SecureStream, Caller), StreamError> {
        let mut accepted = Accepted::new();
        let mut client_keys = Ok(());
        let (mut stream, name) = SecureStream::accept(stream, || {
            client_keys = (self.service.check_client_keys)();
            accepted = (self.service.accepted)(&self.service.root);
            accepted.iter().map(|(name, (key, _))| (name.clone(), key.clone())).collect()
        })?;

        let (_, caller) = accepted.remove(&name).ok_or_else(|| io::Error::other("unknown credential"))?;
        if let (Caller::ServedCluster(_), Err(cause)) = (&caller, client_keys) {
            let reason = format!("it may have missed a change of keys, and reports: {cause}");
            stream.receive(RESTRICTED_BYTES_MAX)?;
            send(&mut stream, &ServerMessage::Failed(reason.clone()))?;
            return Err(io::Error::other(reason).into());
        }

        Ok((stream, caller))
    }

    fn serve(&self, mut stream: SecureStream, caller: &Caller, from: SocketAddr) -> Result<(), StreamError> {
        let (permit, bytes_max) = match caller {
            Caller::Administrator => {
                (Permit::acquire(&self.trusted_requests, TRUSTED_REQUESTS_MAX), BYTES_MAX)
            }
            _ => (Permit::acquire(&self.restricted_requests, RESTRICTED_REQUESTS_MAX), RESTRICTED_BYTES_MAX),
        };
        let Some(_permit) = permit else {
            return send(
                &mut stream,
                &ServerMessage::Failed("too many requests are running; try again".into()),
            );
        };

        let request = stream.receive(bytes_max)?;
        let result = match caller {
            Caller::Administrator => self.run_helper(&mut stream, &[], &request),
            Caller::ServedCluster(name) => {
                self.run_helper(&mut stream, &[SERVED_CLUSTER_OPTION, name], &request)
            }
            Caller::Invited(id) => self.run_helper(&mut stream, &[INVITATION_OPTION, id], &request),
            Caller::Anonymous => {
                let key = self.passwords.log_in(&self.service.root, &request);
                tracing::info!(client = %from, accepted = key.is_ok(), "login for pcs host auth");
                key.map(|key| json!(key).to_string())
                    .map_err(|error| ServerMessage::Failed(error.to_string()))
            }
        };

        match result {
            Ok(reply) => send(&mut stream, &ServerMessage::Done).and_then(|()| stream.send(reply.as_bytes())),
            Err(message) => send(&mut stream, &message),
        }
    }

    /// Returns the helper's reply. If the client disappears, the helper still finishes, so that no step is
    /// left half done.
    fn run_helper(
        &self,
        stream: &mut SecureStream,
        options: &[&str],
        request: &[u8],
    ) -> Result<String, ServerMessage> {
        let failed = |error: io::Error| ServerMessage::Failed(format!("the helper process failed: {error}"));
        let input = scratch(&String::from_utf8_lossy(request)).map_err(failed)?;
        let output = scratch("").map_err(failed)?;

        let mut command = Command::new(&self.service.program);
        command.arg0("plinth").arg(COMMAND).args(options).env(ROOT_VARIABLE, self.service.root.dir());
        command.process_group(0).current_dir("/").stdin(input).stdout(output.try_clone().map_err(failed)?);

        let keepalive = Mutex::new((stream, Some(Instant::now() + KEEPALIVE_INTERVAL)));
        let keep_alive = || {
            let (stream, due) = &mut *lock(&keepalive);
            if due.is_some_and(|due| due <= Instant::now()) {
                *due =
                    send(stream, &ServerMessage::Working).ok().map(|()| Instant::now() + KEEPALIVE_INTERVAL);
            }
            true
        };

        match run_while(&mut command, Instant::now() + HELPER_TIMEOUT, keep_alive).map_err(failed)? {
            Some(status) if status.success() => last_line(&output).map_err(failed),
            Some(status) if status.code() == Some(EXIT_NOT_PERMITTED) => Err(ServerMessage::NotPermitted),
            Some(status) => Err(failed(io::Error::other(status.to_string()))),
            None => Err(failed(ErrorKind::TimedOut.into())),
        }
    }
}

fn send(stream: &mut SecureStream, message: &ServerMessage) -> Result<(), StreamError> {
    stream.send(json!(message).to_string().as_bytes())
}
