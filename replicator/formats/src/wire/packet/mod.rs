//! Packets as typed values, with their encoding and decoding.

mod block_io;
mod data;
mod meta;
mod setup;
#[cfg(test)]
mod tests;

pub use block_io::{
    BarrierAck, BarrierId, BlockAck, BlockRequest, CopyWrite, DataHead, DelayProbe, OvResult,
};
pub use data::DataPacket;
pub use meta::MetaPacket;
pub use setup::{
    ConnectFlags, ProtocolSettings, QueueLimits, ResyncController, Sizes, SizesFlags, SyncParam,
};

use crate::wire::digest::DIGEST_BYTES_MAX;
pub use crate::wire::fields::{HEAD_BYTES_MAX, PacketHead};
use crate::wire::frame::check_parts;
use crate::wire::wire_format::RawHeader;
use crate::wire::{Command, Frame, WireError, WireFormat};

/// Checks that a head has the length that its frame announces.
fn check_head_length(frame: &Frame, head: &[u8]) -> Result<(), WireError> {
    if head.len() == frame.head_len() {
        return Ok(());
    }
    Err(WireError::HeadLength { command: frame.command, actual: head.len(), expected: frame.head_len() })
}

/// Appends the digest and writes the header.
#[inline]
fn finish<'h>(
    head: &'h mut PacketHead,
    format: &WireFormat,
    (volume, command): (u16, Command),
    digest: &[u8],
    payload: u32,
) -> Result<&'h [u8], WireError> {
    format.check_command(command)?;
    let fixed = (head.len() - format.header_len()) as u32;
    if digest.len() > DIGEST_BYTES_MAX {
        let expected = "a digest of at most 64 bytes";
        return Err(WireError::Length { command, len: digest.len() as u32, expected });
    }

    head.put(digest);
    let len = check_parts(command, format, (fixed, digest.len() as u32, payload))?;

    if let Some(header) = head.header_mut() {
        format.write_header(RawHeader { volume, code: command.code(), len }, header)?;
    }

    Ok(head.written())
}
