//! Protocol data units (RFC 7143 11).
//!
//! ```text
//!   BHS 48 bytes | AHS 0..1020 | header digest 0/4 | data 0..2^24-1 | padding to 4 | data digest 0/4
//! ```
//!
//! [`SegmentLengths`] reads the lengths of any header, even an invalid one, so that the stream stays synchronized. [`RequestPdu`] is what an
//! initiator sends, [`ResponsePdu`] is what a target sends, and [`Pdu`] is either. Parsing does not allocate. Reserved fields are
//! ignored, as RFC 7143 11 requires of a receiver, and are written as zero. The session state machine checks the fields that
//! depend on the session (sequence numbers, tags and negotiated lengths).

mod ahs;
mod codes;
mod request;
mod response;
#[cfg(test)]
mod tests;
mod wire;

pub use ahs::{Ahs, CDB_BYTES_MAX};
pub use codes::{
    AsyncEvent, LoginStage, LoginStatus, LogoutReason, LogoutResponse, RejectReason, ScsiResponseCode,
    SnackType, TaskAttribute, TmfFunction, TmfResponse,
};
pub use request::{
    DataOut, LoginRequest, LogoutRequest, NopOut, RequestPdu, ScsiCommand, Snack, TextRequest, TmfRequest,
};
pub use response::{
    AsyncMessage, DataIn, LoginResponse, LogoutResponsePdu, NopIn, R2t, Reject, Residual, ResponsePdu,
    ScsiResponse, TextResponse, TmfResponsePdu,
};
use wire::{BhsReader, u24_at};

use crate::serial::Serial;

/// The size of a basic header segment.
pub const BHS_LEN: usize = 48;
/// A basic header segment.
pub type Bhs = [u8; BHS_LEN];
/// The size of a digest.
pub const DIGEST_LEN: usize = 4;
/// The largest DataSegmentLength (24 bits).
pub const DATA_SEGMENT_MAX: u32 = 0x00ff_ffff;
/// The protocol version that this crate implements, for Version-max, Version-min and Version-active (RFC 7143 11.12.4).
pub const VERSION: u8 = 0;

/// An initiator task tag, target transfer tag or SNACK tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Tag(pub u32);

impl Tag {
    /// "No tag" (0xffffffff).
    pub const RESERVED: Tag = Tag(0xffff_ffff);

    /// Whether this is the reserved "no tag" value.
    pub const fn is_reserved(self) -> bool {
        self.0 == Tag::RESERVED.0
    }
}

macro_rules! opcodes {
    ($($variant:ident = $code:literal,)*) => {
        /// The PDU type in a header's first byte (RFC 7143 11.2.1.2).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        #[allow(missing_docs)]
        pub enum Opcode { $($variant = $code,)* }

        impl Opcode {
            /// Every opcode.
            pub const ALL: [Opcode; 18] = [$(Opcode::$variant,)*];

            /// The opcode in the low 6 bits of a header's first byte, if it is valid.
            pub const fn of(byte: u8) -> Option<Opcode> {
                match byte & 0x3f { $($code => Some(Opcode::$variant),)* _ => None }
            }
        }
    };
}

opcodes! {
    NopOut = 0x00,
    ScsiCommand = 0x01,
    TmfRequest = 0x02,
    LoginRequest = 0x03,
    TextRequest = 0x04,
    DataOut = 0x05,
    LogoutRequest = 0x06,
    Snack = 0x10,
    NopIn = 0x20,
    ScsiResponse = 0x21,
    TmfResponse = 0x22,
    LoginResponse = 0x23,
    TextResponse = 0x24,
    DataIn = 0x25,
    LogoutResponse = 0x26,
    R2t = 0x31,
    AsyncMessage = 0x32,
    Reject = 0x3f,
}

impl Opcode {
    /// Whether an initiator sends this PDU type.
    pub const fn is_request(self) -> bool {
        (self as u8) < 0x20
    }
}

/// Why a header is not a valid PDU for the expected direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PduError {
    /// No such opcode.
    #[error("unknown opcode {0:#04x} (RFC 7143 11.2.1.2)")]
    UnknownOpcode(u8),
    /// An opcode that only the other role may send.
    #[error("{0:?} PDU was sent in the wrong direction")]
    WrongDirection(Opcode),
    /// A field has an invalid value.
    #[error("{opcode:?}: {problem}")]
    Field {
        /// The PDU's type.
        opcode: Opcode,
        /// Which field is invalid, and what was expected.
        problem: &'static str,
    },
}

impl PduError {
    /// The reason code of the Reject for this error (RFC 7143 11.17.1). An invalid Login Request gets a Login Response instead.
    pub const fn reject_reason(self) -> RejectReason {
        match self {
            PduError::UnknownOpcode(_) => RejectReason::CommandNotSupported,
            PduError::WrongDirection(_) => RejectReason::ProtocolError,
            PduError::Field { .. } => RejectReason::InvalidPduField,
        }
    }
}

/// The lengths in a header (RFC 7143 11.2.1.5, 11.2.1.6). They can be read even if the header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentLengths {
    /// Bytes of additional header segments, a multiple of 4.
    pub ahs_len: usize,
    /// DataSegmentLength, without padding.
    pub data_len: u32,
}

impl SegmentLengths {
    /// Reads the lengths from `bhs`.
    #[inline]
    pub const fn of(bhs: &Bhs) -> SegmentLengths {
        SegmentLengths { ahs_len: bhs[4] as usize * 4, data_len: u24_at(bhs, 5) }
    }

    /// The size of the BHS and AHS, excluding the header digest.
    #[inline]
    pub const fn header_len(self) -> usize {
        BHS_LEN + self.ahs_len
    }

    /// Bytes of padding after the data.
    #[inline]
    pub const fn padding(self) -> usize {
        padding(self.data_len)
    }

    /// Bytes of the whole PDU. A PDU without data has no data digest (RFC 7143 11.2.3).
    #[inline]
    pub const fn wire_len(self, header_digest: bool, data_digest: bool) -> usize {
        let header = self.header_len() + if header_digest { DIGEST_LEN } else { 0 };
        if self.data_len == 0 {
            return header;
        }

        header + self.data_len as usize + self.padding() + if data_digest { DIGEST_LEN } else { 0 }
    }
}

/// The number of bytes that pad `len` to a multiple of 4.
#[inline]
pub const fn padding(len: u32) -> usize {
    (len.wrapping_neg() & 3) as usize
}

/// Writes DataSegmentLength into an already encoded header.
#[inline]
pub const fn set_data_len(bhs: &mut Bhs, len: u32) {
    wire::put_u24(bhs, 5, len);
}

/// The three sequence numbers in every PDU that a target sends (RFC 7143 11.4.8 to 11.4.10).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetSequenceNumbers {
    /// StatSN (0 in a Data-In without status).
    pub stat_sn: Serial,
    /// ExpCmdSN.
    pub exp_cmd_sn: Serial,
    /// MaxCmdSN.
    pub max_cmd_sn: Serial,
}

impl TargetSequenceNumbers {
    /// Writes the numbers into an already encoded header. They are assigned when a PDU is sent, not when it is built.
    #[inline]
    pub const fn stamp(self, bhs: &mut Bhs) {
        wire::put_u32(bhs, 24, self.stat_sn.0);
        wire::put_u32(bhs, 28, self.exp_cmd_sn.0);
        wire::put_u32(bhs, 32, self.max_cmd_sn.0);
    }

    fn read(r: &BhsReader<'_>) -> Self {
        TargetSequenceNumbers { stat_sn: r.serial(24), exp_cmd_sn: r.serial(28), max_cmd_sn: r.serial(32) }
    }
}

/// A PDU of either direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pdu {
    /// From an initiator.
    Request(RequestPdu),
    /// From a target.
    Response(ResponsePdu),
}

impl Pdu {
    /// Parses a header.
    pub fn parse(bhs: &Bhs) -> Result<Pdu, PduError> {
        match Opcode::of(bhs[0]) {
            Some(opcode) if opcode.is_request() => RequestPdu::parse(bhs).map(Pdu::Request),
            Some(_) => ResponsePdu::parse(bhs).map(Pdu::Response),
            None => Err(PduError::UnknownOpcode(bhs[0] & 0x3f)),
        }
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        match self {
            Pdu::Request(p) => p.encode(out),
            Pdu::Response(p) => p.encode(out),
        }
    }
}
