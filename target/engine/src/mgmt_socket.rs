//! The management socket: its path, lock file, access control and timeouts.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::Root;
use runtime::service;
use runtime::state;
use rustix::fs::FlockOperation;
use target_config::mgmt::{
    ClientReply, HEADER_BYTES, MalformedMessage, MgmtRequest, MgmtResponse, RESPONSE_BYTES, RequestHeader,
    ResponseHeader, encode_response,
};

/// The environment variable that overrides the socket's path. The control port is still appended.
pub const PATH_VARIABLE: &str = "TGT_IPC_SOCKET";
/// The socket's path without the control port.
pub const PATH_DEFAULT: &str = "/var/run/tgtd/socket";
/// Maximum size of a reply that a client accepts.
const RESPONSE_TEXT_MAX: usize = 1 << 30;
/// How long a client may take to send its request, and to read the reply.
const CLIENT_TIMEOUT_SECONDS: u64 = 10;

/// How long a client waits for a starting daemon to listen.
const START_TIMEOUT_SECONDS: u64 = 3;

/// The socket path for a control port. `variable` is the value of [`PATH_VARIABLE`].
pub fn path(root: &Root, variable: Option<&str>, control_port: i16) -> PathBuf {
    let prefix = match variable.filter(|p| !p.is_empty()) {
        Some(p) => PathBuf::from(p),
        None => root.join(PATH_DEFAULT),
    };

    state::with_suffix(&prefix, &format!(".{control_port}"))
}

/// A listening management socket. As in tgt, the file remains after the daemon exits, so a client that waits for the exit sees
/// its connections refused.
#[derive(Debug)]
pub struct MgmtSocket {
    listener: UnixListener,
    _lock: File,
}

impl MgmtSocket {
    /// Takes the lock file next to `path`, and listens. Fails if another daemon holds the lock.
    pub fn bind(path: &Path) -> io::Result<MgmtSocket> {
        let describe = |context: &str, e: io::Error| io::Error::new(e.kind(), format!("{context}: {e}"));
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).map_err(|e| describe(&dir.display().to_string(), e))?;
        }

        let lock_path = state::with_suffix(path, ".lock");
        let lock =
            service::lock::open(&lock_path).map_err(|e| describe(&lock_path.display().to_string(), e))?;
        take_lock(&lock, &lock_path)?;

        state::remove_if_exists(path).map_err(|e| describe(&path.display().to_string(), e))?;

        let listener = UnixListener::bind(path).map_err(|e| describe(&path.display().to_string(), e))?;
        Ok(MgmtSocket { listener, _lock: lock })
    }

    /// Accepts one client, and reads its request. Returns `None` for a client that has a different user or group than the daemon, or
    /// sends no valid request.
    pub fn accept(&self) -> io::Result<Option<(MgmtClient, MgmtRequest)>> {
        let (stream, _) = self.listener.accept()?;
        let is_own = rustix::net::sockopt::socket_peercred(&stream)
            .is_ok_and(|peer| peer.uid == rustix::process::getuid() && peer.gid == rustix::process::getgid());
        if !is_own {
            return Ok(None);
        }

        let request = read_request(&mut DeadlineStream::new(&stream, CLIENT_TIMEOUT_SECONDS));
        Ok(request.ok().map(|request| (MgmtClient(stream), request)))
    }

    /// Accepts one client, and replies with the result of `apply`. Returns true if `apply` says that the daemon must exit.
    pub fn serve_one(&self, apply: &mut dyn FnMut(MgmtRequest) -> (MgmtResponse, bool)) -> io::Result<bool> {
        let Some((client, request)) = self.accept()? else { return Ok(false) };
        let (response, must_exit) = apply(request);

        client.reply(&response);
        Ok(must_exit)
    }
}

/// A client that waits for its reply.
#[derive(Debug)]
pub struct MgmtClient(UnixStream);

impl MgmtClient {
    /// Sends the reply, unless the client has left.
    pub fn reply(self, response: &MgmtResponse) {
        if let Err(error) =
            DeadlineStream::new(&self.0, CLIENT_TIMEOUT_SECONDS).write_all(&encode_response(response))
        {
            tracing::debug!(%error, "cannot reply to a management client");
        }
    }
}

/// Takes both kinds of lock: tgt's fcntl lock excludes a stock tgtd, and the flock excludes a second Plinth daemon.
fn take_lock(lock: &File, path: &Path) -> io::Result<()> {
    let taken =
        |_| io::Error::new(io::ErrorKind::AddrInUse, format!("another tgtd is using {}", path.display()));
    rustix::fs::flock(lock, FlockOperation::NonBlockingLockExclusive).map_err(taken)?;
    rustix::fs::fcntl_lock(lock, FlockOperation::NonBlockingLockExclusive).map_err(taken)
}

fn read_request(from: &mut impl Read) -> io::Result<MgmtRequest> {
    let malformed = |e: MalformedMessage| io::Error::new(io::ErrorKind::InvalidData, e);
    let mut header = [0; HEADER_BYTES];
    from.read_exact(&mut header)?;

    let header = RequestHeader::decode(&header).map_err(malformed)?;
    let mut payload = vec![0; header.payload_bytes()];
    from.read_exact(&mut payload)?;

    header.with_payload(&payload).map_err(malformed)
}

/// A stream with one deadline for the whole transfer, rather than a timeout for each read.
struct DeadlineStream<'a> {
    stream: &'a UnixStream,
    deadline: Instant,
}

impl<'a> DeadlineStream<'a> {
    fn new(stream: &'a UnixStream, seconds: u64) -> Self {
        DeadlineStream { stream, deadline: Instant::now() + Duration::from_secs(seconds) }
    }

    fn remaining(&self) -> io::Result<Option<Duration>> {
        let remaining_time = self.deadline.saturating_duration_since(Instant::now());
        if remaining_time.is_zero() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(Some(remaining_time)) }
    }
}

impl Read for DeadlineStream<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(self.remaining()?)?;
        self.stream.read(buf)
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(self.remaining()?)?;
        self.stream.write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Why a client got no reply.
#[derive(Debug)]
pub enum ClientError {
    /// The request could not be sent, because no daemon is listening.
    Send(io::Error),
    /// The daemon closed the connection without replying.
    Closed,
    /// The reply was truncated or malformed.
    Receive(io::Error),
}

/// Connects to the daemon, waiting if it is about to listen. Init scripts (Debian's /etc/init.d/tgt) send requests right after
/// starting it in the background.
fn connect(path: &Path) -> io::Result<UnixStream> {
    let until = Instant::now() + Duration::from_secs(START_TIMEOUT_SECONDS);
    loop {
        match UnixStream::connect(path) {
            Err(e)
                if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
                    && Instant::now() < until
                    && is_starting() =>
            {
                std::thread::sleep(Duration::from_millis(20));
            }
            done => return done,
        }
    }
}

/// Whether a tgtd has just started, or start-stop-daemon is about to exec one.
fn is_starting() -> bool {
    let uptime = std::fs::read_to_string("/proc/uptime").unwrap_or_default();
    let now = uptime.split('.').next().and_then(|seconds| seconds.parse::<u64>().ok());
    let (Some(now), Ok(processes)) = (now, std::fs::read_dir("/proc")) else { return false };
    let ticks = rustix::param::clock_ticks_per_second().max(1);

    processes.flatten().filter_map(|e| std::fs::read_to_string(e.path().join("stat")).ok()).any(|stat| {
        let is_new_daemon = |(name, at): (&str, u64)| {
            matches!(name, "tgtd" | "start-stop-daem")
                && now.saturating_sub(at / ticks) <= START_TIMEOUT_SECONDS
        };
        name_and_start(&stat).is_some_and(is_new_daemon)
    })
}

/// A process's name and start time in clock ticks (proc(5)).
fn name_and_start(stat: &str) -> Option<(&str, u64)> {
    let (head, rest) = stat.rsplit_once(") ")?;
    let (_, name) = head.split_once('(')?;
    Some((name, rest.split(' ').nth(19)?.parse().ok()?))
}

/// Sends `request` to the daemon at `path` and waits for its reply.
pub fn call(path: &Path, request: &MgmtRequest) -> Result<ClientReply, ClientError> {
    let mut stream = connect(path).map_err(ClientError::Send)?;

    // The daemon may refuse a request after reading only the header, and close its end of the connection. So try to read a reply even
    // if the write fails.
    let sent = stream.write_all(&request.encode());
    let mut header = [0; RESPONSE_BYTES];
    let mut received = 0;
    while let Some(unfilled) = header.get_mut(received..).filter(|r| !r.is_empty()) {
        match stream.read(unfilled) {
            Ok(0) if received == 0 => {
                return Err(sent.map_or_else(ClientError::Send, |()| ClientError::Closed));
            }
            Ok(0) => return Err(ClientError::Receive(io::ErrorKind::UnexpectedEof.into())),
            Ok(n) => received += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) if e.kind() == io::ErrorKind::ConnectionReset && received == 0 => {
                return Err(ClientError::Closed);
            }
            Err(e) => return Err(ClientError::Receive(e)),
        }
    }

    let malformed = |e| ClientError::Receive(io::Error::new(io::ErrorKind::InvalidData, e));
    let header = ResponseHeader::decode(&header).map_err(malformed)?;
    let mut text = Vec::new();
    let limit = header.text_bytes.min(RESPONSE_TEXT_MAX) as u64;

    stream.take(limit).read_to_end(&mut text).map_err(ClientError::Receive)?;
    if header.error == 0 && text.len() != header.text_bytes {
        return Err(ClientError::Receive(io::ErrorKind::UnexpectedEof.into()));
    }

    let end = text.iter().position(|b| *b == 0).unwrap_or(text.len());
    text.truncate(end);

    let text = String::from_utf8_lossy(&text).into_owned();
    Ok(match header.error {
        0 => ClientReply::Text(text),
        code => ClientReply::Refused { code, detail: text },
    })
}

#[cfg(test)]
mod tests {
    use target_config::error::MgmtError;
    use target_config::mgmt::{Mode, Op};

    use super::*;

    #[test]
    fn socket_path_depends_on_root_override_and_control_port() {
        let root = Root::new("/tmp/n");
        assert_eq!(path(&root, None, 0), Path::new("/tmp/n/var/run/tgtd/socket.0"));
        assert_eq!(path(&root, Some("/x/s"), 7), Path::new("/x/s.7"));
        assert_eq!(path(&root, Some(""), 0), path(&root, None, 0));
    }

    #[test]
    fn process_name_and_start_time_are_parsed_from_proc_stat() {
        let stat = "7 (a) (b) S 1 7 7 0 -1 4194560 1 0 0 0 2 3 0 0 20 0 4 0 18224 1 2 3\n";
        assert_eq!(name_and_start(stat), Some(("a) (b", 18224)));
        assert_eq!(name_and_start("7 (tgtd) S"), None);
    }

    #[test]
    fn socket_is_exclusive_and_replies_once_per_request() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("socket.1");
        let socket = MgmtSocket::bind(&at).unwrap();
        assert!(MgmtSocket::bind(&at).unwrap_err().to_string().contains("another tgtd is using"));

        let client = std::thread::spawn({
            let at = at.clone();
            move || {
                let first = call(&at, &MgmtRequest::new(Mode::Target, Op::Show)).unwrap();
                let second = call(&at, &MgmtRequest::new(Mode::System, Op::Delete)).unwrap();
                (first, second)
            }
        });

        let mut seen = 0;
        let mut apply = |r: MgmtRequest| {
            seen += 1;
            match Mode::from_wire(r.mode) {
                Some(Mode::Target) => (Ok("hello\n".to_owned()), false),
                _ => (Err(MgmtError::invalid("no")), true),
            }
        };

        assert!(!socket.serve_one(&mut apply).unwrap());
        assert!(socket.serve_one(&mut apply).unwrap());
        assert_eq!(seen, 2);

        let (first, second) = client.join().unwrap();
        assert_eq!(first, ClientReply::Text("hello\n".to_owned()));
        assert_eq!(second, ClientReply::Refused { code: 17, detail: "no".to_owned() });

        drop(socket);
        assert!(matches!(call(&at, &MgmtRequest::new(Mode::Target, Op::Show)), Err(ClientError::Send(_))));
    }

    #[test]
    fn a_request_that_is_too_long_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().join("socket.1");
        let socket = MgmtSocket::bind(&at).unwrap();

        let client = std::thread::spawn(move || {
            let mut r = MgmtRequest::new(Mode::Target, Op::New);
            r.payload = "x".repeat(9000);
            call(&at, &r)
        });

        assert!(!socket.serve_one(&mut |_| panic!("an oversized request must not be applied")).unwrap());
        assert!(matches!(client.join().unwrap(), Err(ClientError::Closed | ClientError::Send(_))));
    }
}
