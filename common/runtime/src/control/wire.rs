//! The wire format of the control socket.

use std::io::{self, BufRead, Read, Write};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::control::Failure;

/// The protocol version, which must be the same on both ends.
pub const VERSION: u32 = 1;
/// The maximum length of a line.
pub const LINE_BYTES_MAX: u64 = 16 << 20;

/// A request from a command.
#[derive(Debug, Serialize, Deserialize)]
pub struct WireRequest {
    /// The client's [`VERSION`].
    pub version: u32,
    /// The operation.
    pub op: String,
    /// The operation's arguments.
    #[serde(default)]
    pub body: Value,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WireReply {
    Progress(Value),
    Ok(Value),
    Error(Failure),
}

/// Reads one line. Returns `None` at the end of the stream.
pub fn read_line<T: for<'a> Deserialize<'a>>(reader: &mut impl BufRead) -> io::Result<Option<T>> {
    let mut line = Vec::new();
    reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;

    if line.is_empty() {
        return Ok(None);
    }

    if line.last() != Some(&b'\n') {
        let problem = if line.len() as u64 == LINE_BYTES_MAX { "is too long" } else { "is incomplete" };
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a line on the control socket {problem}"),
        ));
    }

    serde_json::from_slice(&line)
        .map(Some)
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, base::json_error(&e)))
}

pub(crate) fn write_line(writer: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    writer.write_all(&line)?;
    writer.flush()
}
