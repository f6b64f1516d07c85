//! Logging to the syslog socket, as tgtd does. Each line is one message, sent to whichever socket exists at that moment, so a
//! restart of the syslog daemon loses nothing.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::service::log_queue::LogSink;

const SOCKET: &str = "/dev/log";
/// The facility "daemon", as part of a priority (RFC 5424 6.2.1).
const FACILITY: u8 = 3 << 3;

/// The syslog severity of a formatted event, which starts with its level. Only a fatal error has no level.
pub(crate) fn severity(event: &[u8]) -> u8 {
    match event.split(|byte| *byte == b' ').next() {
        Some(b"DEBUG" | b"TRACE") => 7,
        Some(b"INFO") => 6,
        Some(b"WARN") => 4,
        _ => 3,
    }
}
/// The message size that every syslog daemon accepts (RFC 5424 6.1 recommends 2048).
const MESSAGE_BYTES_MAX: usize = 8192;
/// The retry delay while syslog is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A sender of syslog messages.
pub(crate) struct Syslog {
    socket: Option<UnixDatagram>,
    path: PathBuf,
    prefix: String,
}

impl Syslog {
    /// Creates a sender for the daemon `name`.
    pub fn new(name: &str) -> Syslog {
        Syslog::at(Path::new(SOCKET), name)
    }

    fn at(path: &Path, name: &str) -> Syslog {
        let prefix = format!("{name}[{}]: ", std::process::id());
        Syslog { socket: UnixDatagram::unbound().ok(), path: path.to_owned(), prefix }
    }

    pub fn is_listening() -> bool {
        UnixDatagram::unbound().is_ok_and(|socket| socket.connect(SOCKET).is_ok())
    }
}

impl LogSink for Syslog {
    /// Blocks while syslog is restarting. Later lines wait in the queue.
    fn write(&mut self, line: &[u8]) {
        let text = String::from_utf8_lossy(line);
        let mut message =
            format!("<{}>{}{}", FACILITY | severity(line), self.prefix, text.trim_end()).into_bytes();
        message.truncate(MESSAGE_BYTES_MAX);

        while let Some(socket) = &self.socket
            && socket.send_to(&message, &self.path).is_err()
        {
            std::thread::sleep(RETRY_DELAY);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;
    use crate::service::log_queue::LogQueue;

    #[test]
    fn lines_are_queued_until_syslog_is_available() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let lines = LogQueue::start(Syslog::at(&path, "x")).unwrap();

        for round in ["first", "second"] {
            lines.push(format!("{round}, early\n").into_bytes());
            let daemon = UnixDatagram::bind(&path).unwrap();
            lines.push(format!("{round}, late\n").into_bytes());

            // Receive on a thread, so that a missing line fails the test instead of hanging it.
            let (sender, receiver) = channel();
            std::thread::spawn(move || {
                for _ in 0..2 {
                    let mut message = [0; 100];
                    let n = daemon.recv(&mut message).unwrap();
                    sender.send(String::from_utf8_lossy(&message[..n]).into_owned()).unwrap();
                }
            });

            for when in ["early", "late"] {
                let wanted = format!("<27>x[{}]: {round}, {when}", std::process::id());
                assert_eq!(receiver.recv_timeout(Duration::from_secs(60)).unwrap(), wanted);
            }

            std::fs::remove_file(&path).unwrap();
        }
    }
}
