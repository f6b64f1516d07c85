//! The command's side of the data socket.

use std::io::{self, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow};
use base::Root;
use runtime::control::{self, ControlClient, Operation};

use crate::api::PROCEED_BYTE;

/// The timeout for the daemon's reply. It is very long because the daemon sends nothing while it reads back a large volume. The
/// daemon has its own timeout for each step.
const REPLY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// The data socket was closed. The daemon's reply gives the reason.
#[derive(Debug)]
struct DataSocketClosed(io::Error);

impl std::fmt::Display for DataSocketClosed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the data connection to the node daemon failed: {}", self.0)
    }
}

impl std::error::Error for DataSocketClosed {}

/// The data connection to the node daemon.
pub struct DataConnection(BufReader<UnixStream>);

impl DataConnection {
    pub fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.0.get_mut().write_all(bytes).map_err(DataSocketClosed)?)
    }

    pub fn receive(&mut self, bytes: &mut [u8]) -> Result<()> {
        Ok(self.0.read_exact(bytes).map_err(DataSocketClosed)?)
    }

    pub fn read_message<T: serde::de::DeserializeOwned>(&mut self) -> Result<T> {
        let message = control::wire::read_line(&mut self.0).map_err(DataSocketClosed)?;
        Ok(message.ok_or_else(|| DataSocketClosed(io::ErrorKind::UnexpectedEof.into()))?)
    }

    pub fn send_proceed(&mut self) -> Result<()> {
        self.send(&[PROCEED_BYTE])
    }

    pub fn await_proceed(&mut self) -> Result<()> {
        self.receive(&mut [0])
    }
}

/// Sends the request `O` and runs `work` on its data socket. Returns the result of `work` and the daemon's warnings.
pub fn run_exchange<O: Operation<Reply = Vec<String>>, T>(
    root: &Root,
    body: &O::Request,
    work: impl FnOnce(DataConnection) -> Result<T>,
) -> Result<(T, Vec<String>)> {
    let mut work = Some(work);
    let mut result = None;
    let reply = ControlClient::connect(root)?.request_with::<O>(body, REPLY_TIMEOUT, |socket| {
        let Some(work) = work.take() else { return };
        result = Some(serde_json::from_value::<PathBuf>(socket).map_err(Into::into).and_then(|socket| {
            work(DataConnection(BufReader::new(UnixStream::connect(socket).map_err(DataSocketClosed)?)))
        }));
    });

    match (result, reply) {
        (Some(Err(e)), reply) if reply.is_ok() || !e.is::<DataSocketClosed>() => Err(e),
        (_, Err(e)) => Err(e.into()),
        (Some(result), Ok(warnings)) => Ok((result?, warnings)),
        (None, Ok(_)) => {
            Err(anyhow!("the node daemon replied to `{}` without providing a data socket", O::NAME))
        }
    }
}
