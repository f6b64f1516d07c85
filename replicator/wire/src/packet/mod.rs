//! Packets as typed values, with their encoding and decoding.

mod data;
mod io;
mod meta;
mod setup;
#[cfg(test)]
mod tests;

pub use crate::bytes::{HEAD_BYTES_MAX, Head};
use crate::dialect::Header;
use crate::digest::DIGEST_BYTES_MAX;
use crate::frame::check_parts;
use crate::{Command, Dialect, Frame, WireError};
pub use data::DataPacket;
pub use io::{BarrierAck, BarrierId, BlockAck, BlockRequest, Covering, DataHead, DelayProbe, OvResult};
pub use meta::MetaPacket;
pub use setup::{ConnectFlags, Controller, ProtocolSettings, QueueLimits, Sizes, SizesFlags, SyncParam};

/// Checks that a head has the length that its frame announces.
fn given(frame: &Frame, head: &[u8]) -> Result<(), WireError> {
    if head.len() == frame.head_len() {
        return Ok(());
    }
    Err(WireError::Given { command: frame.command, given: head.len(), expected: frame.head_len() })
}

/// Appends the digest and writes the header.
#[inline]
fn finish<'h>(
    head: &'h mut Head,
    dialect: &Dialect,
    (volume, command): (u16, Command),
    digest: &[u8],
    payload: u32,
) -> Result<&'h [u8], WireError> {
    command.check(dialect)?;
    let fixed = (head.len() - dialect.header_len()) as u32;
    if digest.len() > DIGEST_BYTES_MAX {
        let expected = "a digest of at most 64 bytes";
        return Err(WireError::Length { command, len: digest.len() as u32, expected });
    }
    head.put(digest);
    let len = check_parts(command, dialect, (fixed, digest.len() as u32, payload))?;
    if let Some(header) = head.header_mut() {
        dialect.write_header(Header { volume, code: command.code(), len }, header)?;
    }
    Ok(head.written())
}
