//! Why a probe failed, and whether the server or the director is at fault.

use std::io;

/// Maximum number of characters quoted from a server's text.
const QUOTE_MAX: usize = 80;

#[derive(Debug)]
pub(crate) enum ProbeFailure {
    /// The server is at fault.
    Server(String),
    /// The server is at fault. The second field is the text that it sent.
    ServerReply(String, Vec<u8>),
    /// The director is at fault, so there is no verdict.
    DirectorSide(String),
}

pub(crate) type ProbeResult<T = ()> = Result<T, ProbeFailure>;

pub(crate) fn fail<T>(message: impl Into<String>) -> ProbeResult<T> {
    Err(ProbeFailure::Server(message.into()))
}

pub(crate) fn fail_with_reply<T>(context: &str, text: &[u8]) -> ProbeResult<T> {
    Err(ProbeFailure::ServerReply(context.into(), text.into()))
}

/// Returns the start of a server's text, made safe for a terminal. `secrets` are masked, because servers echo what they receive.
pub(crate) fn quote(text: &[u8], secrets: &[&str]) -> String {
    let mut text = String::from_utf8_lossy(text).into_owned();
    for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
        text = text.replace(secret, "***");
    }

    let short: String = text.trim().chars().take(QUOTE_MAX).collect();
    base::text::escape_unprintable(&short).into_owned()
}

/// Returns an error's message without the error number.
pub(crate) fn reason(error: &io::Error) -> String {
    base::text::strerror(error)
}

/// Builds a director-side failure. A failure to create a socket, for example, says nothing about the server.
pub(crate) fn director_side_failure(context: &str, error: impl Into<io::Error>) -> ProbeFailure {
    ProbeFailure::DirectorSide(format!("{context}: {}", reason(&error.into())))
}

impl From<io::Error> for ProbeFailure {
    fn from(error: io::Error) -> ProbeFailure {
        use libc::{EADDRINUSE, EADDRNOTAVAIL, EAGAIN, EMFILE, ENFILE, ENOBUFS, ENOMEM};
        match error.raw_os_error() {
            Some(EMFILE | ENFILE | ENOMEM | ENOBUFS | EAGAIN | EADDRNOTAVAIL | EADDRINUSE) => {
                ProbeFailure::DirectorSide(reason(&error))
            }
            _ => ProbeFailure::Server(reason(&error)),
        }
    }
}
