//! The messages between the daemon and a session's recovery process. Both run the same binary, so the format needs no version.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::retry_on_intr;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::api::{ConnectParams, Sid};

const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The daemon's first message.
#[derive(Serialize, Deserialize)]
pub struct Assignment {
    pub root: std::path::PathBuf,
    pub sid: Sid,
    pub host: u32,
    /// Where the target has permanently redirected the first login.
    pub redirection: Option<String>,
    /// Makes the process start with a new login.
    pub relogin_reason: Option<String>,
    pub settings: LoginSettings,
}

/// What the next login uses. The daemon sends it again when it changes.
#[derive(Clone, Serialize, Deserialize)]
pub struct LoginSettings {
    pub connect: ConnectParams,
    pub isid: [u8; 6],
    /// A change causes a new login.
    pub incarnation: Option<String>,
}

/// A message of the recovery process.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The process watches the session. `lock_error` says why its memory is not locked.
    Ready {
        lock_error: Option<String>,
    },
    /// The session is down for this reason.
    Down(String),
    /// A login has failed in a way that other settings may cure.
    Refused,
    Recovered,
    /// The target has announced new LUNs.
    LunsChanged,
    /// Something has failed that does not keep the session down.
    Warning(String),
    /// The target refuses the session's incarnation. This is the last message.
    Fenced,
    /// The session no longer exists. This is the last message.
    Gone,
}

/// One end of the socket between the two processes.
pub struct MessageSocket(pub OwnedFd);

impl MessageSocket {
    pub fn pair() -> io::Result<(MessageSocket, OwnedFd)> {
        let (own, other) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;

        Ok((MessageSocket(own), other))
    }

    /// Fails instead of waiting if the socket is full, because the other process may be waiting for the session's disk.
    pub fn try_send(&self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, SendFlags::DONTWAIT)
    }

    pub fn send(&self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, SendFlags::empty())
    }

    fn send_with(&self, message: &impl Serialize, flags: SendFlags) -> io::Result<()> {
        let bytes = serde_json::to_vec(message)?;

        retry_on_intr(|| rustix::net::send(&self.0, &bytes, flags | SendFlags::NOSIGNAL))?;
        Ok(())
    }

    /// Waits for the next message. Fails if the other process has exited.
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<T> {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];

        match retry_on_intr(|| rustix::net::recv(&self.0, &mut buffer[..], RecvFlags::empty()))? {
            (0, _) => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the process has exited")),
            (length, _) => Ok(serde_json::from_slice(&buffer[..length])?),
        }
    }
}

impl AsFd for MessageSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_never_wait_for_a_daemon_that_does_not_read() {
        let (daemon, other) = MessageSocket::pair().unwrap();
        let process = MessageSocket(other);

        let sent =
            std::iter::repeat_with(|| process.try_send(&Report::Refused)).take_while(Result::is_ok).count();
        drop(process);

        let received = Vec::from_iter(std::iter::from_fn(|| daemon.receive::<Report>().ok()));
        assert!(
            sent > 0 && received.len() == sent && received.iter().all(|report| *report == Report::Refused)
        );
    }
}
