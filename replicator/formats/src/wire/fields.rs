//! Sequential reading and writing of big-endian packet fields.

use crate::wire::digest::DIGEST_BYTES_MAX;
use crate::wire::frame::FIXED_BYTES_MAX;
use crate::wire::wire_format::HEADER_MAX;
use crate::wire::{Command, WireError};

/// The maximum size of a [`PacketHead`].
pub const HEAD_BYTES_MAX: usize = HEADER_MAX + FIXED_BYTES_MAX + DIGEST_BYTES_MAX;

/// Reads the fields of one packet.
pub(crate) struct FieldReader<'a> {
    pub(crate) command: Command,
    total_len: usize,
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    #[inline]
    pub(crate) fn new(command: Command, bytes: &'a [u8]) -> Self {
        FieldReader { command, total_len: bytes.len(), rest: bytes }
    }

    #[inline]
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let Some((bytes, rest)) = self.rest.split_first_chunk() else {
            let expected = self.total_len - self.rest.len() + N;
            return Err(WireError::HeadLength { command: self.command, actual: self.total_len, expected });
        };

        self.rest = rest;
        Ok(*bytes)
    }

    #[inline]
    pub(crate) fn u16(&mut self) -> Result<u16, WireError> {
        self.array().map(u16::from_be_bytes)
    }

    #[inline]
    pub(crate) fn u32(&mut self) -> Result<u32, WireError> {
        self.array().map(u32::from_be_bytes)
    }

    #[inline]
    pub(crate) fn u64(&mut self) -> Result<u64, WireError> {
        self.array().map(u64::from_be_bytes)
    }

    /// Consumes the remaining bytes.
    pub(crate) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    pub(crate) fn invalid_field(
        &self,
        field: &'static str,
        value: impl Into<u64>,
        expected: &'static str,
    ) -> WireError {
        WireError::Field { command: self.command, field, value: value.into(), expected }
    }
}

/// A buffer for the part of a packet before its payload: header, fixed part and digest. It is reused for each packet.
#[derive(Clone)]
pub struct PacketHead {
    bytes: [u8; HEAD_BYTES_MAX],
    len: usize,
}

impl Default for PacketHead {
    fn default() -> PacketHead {
        PacketHead { bytes: [0; HEAD_BYTES_MAX], len: 0 }
    }
}

impl PacketHead {
    /// Starts a packet and reserves space for its header, which is written last.
    #[inline]
    pub(crate) fn begin(&mut self, header_len: usize) {
        self.len = header_len;
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(crate) fn header_mut(&mut self) -> Option<&mut [u8; HEADER_MAX]> {
        self.bytes.first_chunk_mut()
    }

    /// The bytes written so far.
    #[inline]
    pub(crate) fn written(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    #[inline]
    pub(crate) fn put(&mut self, bytes: &[u8]) {
        let target = self.bytes.get_mut(self.len..self.len + bytes.len());
        debug_assert!(target.is_some(), "packet head exceeds HEAD_BYTES_MAX");

        if let Some(target) = target {
            target.copy_from_slice(bytes);
            self.len += bytes.len();
        }
    }

    #[inline]
    pub(crate) fn u16(&mut self, value: u16) {
        self.put(&value.to_be_bytes());
    }

    #[inline]
    pub(crate) fn u32(&mut self, value: u32) {
        self.put(&value.to_be_bytes());
    }

    #[inline]
    pub(crate) fn u64(&mut self, value: u64) {
        self.put(&value.to_be_bytes());
    }
}

impl std::fmt::Debug for PacketHead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Head({} bytes)", self.len)
    }
}
