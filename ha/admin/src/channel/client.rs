//! Sends one request through the channel.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use ha_cluster::witness::channel::ChannelError;
use serde_json::json;

use super::credentials::Credential;
use super::password::Login;
use super::stream::{BYTES_MAX, SecureStream, ServerMessage, StreamError};
use crate::known_hosts::AccessKey;
use crate::names::resolve;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a request has no reply.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// The request was not sent.
    #[error("TCP port {0}: {1}")]
    Unreachable(u16, StreamError),
    /// The host does not know the credential.
    #[error("it does not accept this host's key")]
    Unauthorized,
    /// The credential does not allow the request.
    #[error(
        "it refuses this request, because it is neither a node of this cluster nor a witness that was invited with --dedicated and serves no other cluster"
    )]
    NotPermitted,
    /// The request may or may not have been performed.
    #[error("the connection was lost during the request: {0}")]
    Interrupted(StreamError),
    /// The host reported this error.
    #[error("{0}")]
    Failed(String),
}

impl ExchangeError {
    /// Whether the host has certainly not performed the request, so that it may be sent in another way.
    pub fn had_no_effect(&self) -> bool {
        !matches!(self, ExchangeError::Interrupted(_) | ExchangeError::Failed(_))
    }
}

/// Connects to the first address of `host` that answers.
pub fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut result = Err(io::Error::new(ErrorKind::NotFound, "the name does not resolve"));
    for ip in resolve(host) {
        result = result.or_else(|_| TcpStream::connect_timeout(&SocketAddr::new(ip, port), CONNECT_TIMEOUT));
    }
    result
}

/// Sends `request` to `host`, and returns the reply.
pub fn exchange(host: &str, credential: &Credential, request: &str) -> Result<String, ExchangeError> {
    let stream = connect(host, credential.port).map_err(StreamError::from);
    let stream = stream.and_then(|stream| SecureStream::connect(stream, &credential.name, &credential.key));
    let mut stream = stream.map_err(|error| match error {
        StreamError::Channel(ChannelError::UnknownCluster(_) | ChannelError::WrongKey(_)) => {
            ExchangeError::Unauthorized
        }
        error => ExchangeError::Unreachable(credential.port, error),
    })?;

    stream.send(request.as_bytes()).map_err(ExchangeError::Interrupted)?;

    let malformed = || ExchangeError::Interrupted(ChannelError::Malformed.into());
    let mut receive = || stream.receive(BYTES_MAX).map_err(ExchangeError::Interrupted);
    loop {
        match serde_json::from_slice(&receive()?).map_err(|_| malformed())? {
            ServerMessage::Working => {}
            ServerMessage::Done => return String::from_utf8(receive()?).map_err(|_| malformed()),
            ServerMessage::NotPermitted => return Err(ExchangeError::NotPermitted),
            ServerMessage::Failed(reason) => return Err(ExchangeError::Failed(reason)),
        }
    }
}

/// Exchanges a password for a key to pcsd's stand-in on `host`.
pub fn log_in(host: &str, user: &str, password: &str) -> Result<AccessKey, ExchangeError> {
    let login = Login { user: user.to_owned(), password: password.to_owned() };
    let reply = exchange(host, &Credential::anonymous(), &json!(login).to_string())?;

    serde_json::from_str(&reply).map_err(|_| ExchangeError::Interrupted(ChannelError::Malformed.into()))
}
