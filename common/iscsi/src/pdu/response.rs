//! The PDUs that a target sends.

use super::request::{bit, isid, read_stages, stage_bits};
use super::wire::{BhsReader, BhsWriter};
use super::{
    AsyncEvent, Bhs, LoginStage, LoginStatus, LogoutResponse, Opcode, PduError, RejectReason,
    ScsiResponseCode, Tag, TargetSequenceNumbers, TmfResponse,
};
use crate::serial::Serial;

const FINAL: u8 = 0x80;
const CONTINUE: u8 = 0x40;
const OVERFLOW: u8 = 0x04;
const UNDERFLOW: u8 = 0x02;
const BIDI_OVERFLOW: u8 = 0x10;
const BIDI_UNDERFLOW: u8 = 0x08;
const STATUS: u8 = 0x01;

/// A PDU from a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum ResponsePdu {
    NopIn(NopIn),
    Scsi(ScsiResponse),
    Tmf(TmfResponsePdu),
    Login(LoginResponse),
    Text(TextResponse),
    DataIn(DataIn),
    Logout(LogoutResponsePdu),
    R2t(R2t),
    Async(AsyncMessage),
    Reject(Reject),
}

impl ResponsePdu {
    /// Parses a header from a target.
    #[inline]
    pub fn parse(bhs: &Bhs) -> Result<ResponsePdu, PduError> {
        let r = BhsReader::new(bhs)?;
        if r.opcode.is_request() {
            return Err(PduError::WrongDirection(r.opcode));
        }

        r.require_no_ahs()?;
        match r.opcode {
            Opcode::NopIn => NopIn::read(&r).map(ResponsePdu::NopIn),
            Opcode::ScsiResponse => ScsiResponse::read(&r).map(ResponsePdu::Scsi),
            Opcode::TmfResponse => TmfResponsePdu::read(&r).map(ResponsePdu::Tmf),
            Opcode::LoginResponse => LoginResponse::read(&r).map(ResponsePdu::Login),
            Opcode::TextResponse => TextResponse::read(&r).map(ResponsePdu::Text),
            Opcode::DataIn => DataIn::read(&r).map(ResponsePdu::DataIn),
            Opcode::LogoutResponse => LogoutResponsePdu::read(&r).map(ResponsePdu::Logout),
            Opcode::R2t => R2t::read(&r).map(ResponsePdu::R2t),
            Opcode::AsyncMessage => AsyncMessage::read(&r).map(ResponsePdu::Async),
            Opcode::Reject => Reject::read(&r).map(ResponsePdu::Reject),
            other => Err(PduError::WrongDirection(other)),
        }
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        match self {
            ResponsePdu::NopIn(p) => p.encode(out),
            ResponsePdu::Scsi(p) => p.encode(out),
            ResponsePdu::Tmf(p) => p.encode(out),
            ResponsePdu::Login(p) => p.encode(out),
            ResponsePdu::Text(p) => p.encode(out),
            ResponsePdu::DataIn(p) => p.encode(out),
            ResponsePdu::Logout(p) => p.encode(out),
            ResponsePdu::R2t(p) => p.encode(out),
            ResponsePdu::Async(p) => p.encode(out),
            ResponsePdu::Reject(p) => p.encode(out),
        }
    }

    /// The PDU's opcode.
    pub fn opcode(&self) -> Opcode {
        match self {
            ResponsePdu::NopIn(_) => Opcode::NopIn,
            ResponsePdu::Scsi(_) => Opcode::ScsiResponse,
            ResponsePdu::Tmf(_) => Opcode::TmfResponse,
            ResponsePdu::Login(_) => Opcode::LoginResponse,
            ResponsePdu::Text(_) => Opcode::TextResponse,
            ResponsePdu::DataIn(_) => Opcode::DataIn,
            ResponsePdu::Logout(_) => Opcode::LogoutResponse,
            ResponsePdu::R2t(_) => Opcode::R2t,
            ResponsePdu::Async(_) => Opcode::AsyncMessage,
            ResponsePdu::Reject(_) => Opcode::Reject,
        }
    }
}

/// How a transfer differs from what the initiator expected (RFC 7143 11.4.5.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Residual {
    /// The transfer had the expected length.
    #[default]
    None,
    /// This many bytes were not transferred, because they exceeded the expected length.
    Overflow(u32),
    /// This many expected bytes were not transferred.
    Underflow(u32),
}

impl Residual {
    /// The residual of a command that would transfer `transfer_len` bytes when `expected` bytes were expected.
    #[inline]
    pub fn of(expected: u32, transfer_len: u64) -> Residual {
        match transfer_len.cmp(&u64::from(expected)) {
            std::cmp::Ordering::Equal => Residual::None,
            std::cmp::Ordering::Less => Residual::Underflow(expected - transfer_len as u32),
            std::cmp::Ordering::Greater => {
                Residual::Overflow(u32::try_from(transfer_len - u64::from(expected)).unwrap_or(u32::MAX))
            }
        }
    }

    fn count(self) -> u32 {
        match self {
            Residual::None => 0,
            Residual::Overflow(n) | Residual::Underflow(n) => n,
        }
    }

    fn bits(self, overflow: u8, underflow: u8) -> u8 {
        match self {
            Residual::None => 0,
            Residual::Overflow(_) => overflow,
            Residual::Underflow(_) => underflow,
        }
    }

    fn read(r: &BhsReader<'_>, overflow: u8, underflow: u8, at: usize) -> Result<Self, PduError> {
        match (r.flag(overflow), r.flag(underflow)) {
            (false, false) => Ok(Residual::None),
            (true, false) => Ok(Residual::Overflow(r.u32(at))),
            (false, true) => Ok(Residual::Underflow(r.u32(at))),
            (true, true) => r.invalid_field("the residual overflow and underflow bits must not both be 1"),
        }
    }
}

/// NOP-In (RFC 7143 11.19).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NopIn {
    /// LUN field; meaningful with a target transfer tag.
    pub lun: u64,
    /// The tag of the NOP-Out that this PDU answers, or reserved.
    pub itt: Tag,
    /// Target transfer tag. Reserved if no reply is wanted.
    pub ttt: Tag,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub sn: TargetSequenceNumbers,
    /// Bytes of ping data.
    pub data_len: u32,
}

impl NopIn {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        r.require_final()?;
        Ok(NopIn {
            lun: r.lun(),
            itt: r.tag(16),
            ttt: r.tag(20),
            sn: TargetSequenceNumbers::read(r),
            data_len: r.data_len(),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        BhsWriter::new(out, Opcode::NopIn, FINAL)
            .data_len(self.data_len)
            .lun(self.lun)
            .tag(16, self.itt)
            .tag(20, self.ttt)
            .sequence_numbers(self.sn);
    }
}

/// SCSI Response (RFC 7143 11.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScsiResponse {
    /// iSCSI service response.
    pub response: ScsiResponseCode,
    /// SCSI status.
    pub status: u8,
    /// The command's tag.
    pub itt: Tag,
    /// SNACK tag, or 0 if the initiator needs none.
    pub snack_tag: u32,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub sn: TargetSequenceNumbers,
    /// The number of Data-In and R2T PDUs that were sent for the command.
    pub exp_data_sn: Serial,
    /// Residual of the read of a bidirectional command.
    pub bidi_residual: Residual,
    /// Residual.
    pub residual: Residual,
    /// Bytes of sense and response data.
    pub data_len: u32,
}

impl ScsiResponse {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        r.require_final()?;
        Ok(ScsiResponse {
            response: ScsiResponseCode::from_code(r.u8(2)),
            status: r.u8(3),
            itt: r.tag(16),
            snack_tag: r.u32(20),
            sn: TargetSequenceNumbers::read(r),
            exp_data_sn: r.serial(36),
            bidi_residual: Residual::read(r, BIDI_OVERFLOW, BIDI_UNDERFLOW, 40)?,
            residual: Residual::read(r, OVERFLOW, UNDERFLOW, 44)?,
            data_len: r.data_len(),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        let flags = FINAL
            | self.bidi_residual.bits(BIDI_OVERFLOW, BIDI_UNDERFLOW)
            | self.residual.bits(OVERFLOW, UNDERFLOW);
        BhsWriter::new(out, Opcode::ScsiResponse, flags)
            .u8(2, self.response.code())
            .u8(3, self.status)
            .data_len(self.data_len)
            .tag(16, self.itt)
            .u32(20, self.snack_tag)
            .sequence_numbers(self.sn)
            .serial(36, self.exp_data_sn)
            .u32(40, self.bidi_residual.count())
            .u32(44, self.residual.count());
    }
}

/// Task Management Function Response (RFC 7143 11.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TmfResponsePdu {
    /// The result of the function.
    pub response: TmfResponse,
    /// The request's tag.
    pub itt: Tag,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub sn: TargetSequenceNumbers,
}

impl TmfResponsePdu {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        r.require_final()?;
        r.require_no_data()?;
        Ok(TmfResponsePdu {
            response: TmfResponse::from_code(r.u8(2)),
            itt: r.tag(16),
            sn: TargetSequenceNumbers::read(r),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        BhsWriter::new(out, Opcode::TmfResponse, FINAL)
            .u8(2, self.response.code())
            .tag(16, self.itt)
            .sequence_numbers(self.sn);
    }
}

/// Login Response (RFC 7143 11.13).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoginResponse {
    /// The text continues in the next Login Response (C).
    pub continues: bool,
    /// Current stage (CSG).
    pub stage: LoginStage,
    /// The stage that is entered (T and NSG).
    pub transit: Option<LoginStage>,
    /// Highest version.
    pub version_max: u8,
    /// Version in use.
    pub version_active: u8,
    /// Initiator session id.
    pub isid: [u8; 6],
    /// Target session handle, assigned in the final response of a session's first login.
    pub tsih: u16,
    /// Initiator task tag.
    pub itt: Tag,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub sn: TargetSequenceNumbers,
    /// Status class and detail.
    pub status: LoginStatus,
    /// Bytes of text.
    pub data_len: u32,
}

impl LoginResponse {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        let status = LoginStatus::from_code(r.u16(36));

        // A refused login has ended, so its stage bits are meaningless (RFC 7143 11.13.5), and targets set them arbitrarily.
        let (stage, transit, continues) = match read_stages(r) {
            Err(_) if !status.is_success() => (LoginStage::Security, None, false),
            stages => stages?,
        };

        Ok(LoginResponse {
            continues,
            stage,
            transit,
            version_max: r.u8(2),
            version_active: r.u8(3),
            isid: isid(r),
            tsih: r.u16(14),
            itt: r.tag(16),
            sn: TargetSequenceNumbers::read(r),
            status,
            data_len: r.data_len(),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        let w =
            BhsWriter::new(out, Opcode::LoginResponse, stage_bits(self.stage, self.transit, self.continues))
                .u8(2, self.version_max)
                .u8(3, self.version_active)
                .data_len(self.data_len)
                .u16(14, self.tsih)
                .tag(16, self.itt)
                .sequence_numbers(self.sn)
                .u16(36, self.status.code());
        w.0[8..14].copy_from_slice(&self.isid);
    }
}

/// Text Response (RFC 7143 11.11).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextResponse {
    /// The target has nothing more to send (F).
    pub final_: bool,
    /// The text continues in the next Text Response (C).
    pub continues: bool,
    /// LUN field.
    pub lun: u64,
    /// The request's tag.
    pub itt: Tag,
    /// Reserved in the last response of an exchange.
    pub ttt: Tag,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub sn: TargetSequenceNumbers,
    /// Bytes of text.
    pub data_len: u32,
}

impl TextResponse {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        let final_ = r.flag(FINAL);
        let continues = r.flag(CONTINUE);
        if final_ && continues {
            return r.invalid_field("F and C must not both be 1: continued text cannot be final");
        }

        let ttt = r.tag(20);
        if final_ != ttt.is_reserved() {
            return r.invalid_field(
                "the Target Transfer Tag must be 0xffffffff if and only if the response is final",
            );
        }

        Ok(TextResponse {
            final_,
            continues,
            lun: r.lun(),
            itt: r.tag(16),
            ttt,
            sn: TargetSequenceNumbers::read(r),
            data_len: r.data_len(),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        BhsWriter::new(out, Opcode::TextResponse, bit(self.final_, FINAL) | bit(self.continues, CONTINUE))
            .data_len(self.data_len)
            .lun(self.lun)
            .tag(16, self.itt)
            .tag(20, self.ttt)
            .sequence_numbers(self.sn);
    }
}

/// SCSI Data-In (RFC 7143 11.7).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataIn {
    /// Last of its sequence (or of a burst).
    pub final_: bool,
    /// Requests a DataACK SNACK (error recovery levels 1 and 2).
    pub acknowledge: bool,
    /// SCSI status, if this PDU ends the command (S).
    pub status: Option<u8>,
    /// Residual; meaningful with a status.
    pub residual: Residual,
    /// LUN field; meaningful with a target transfer tag.
    pub lun: u64,
    /// The command's tag.
    pub itt: Tag,
    /// Target transfer tag for the DataACK, and otherwise reserved.
    pub ttt: Tag,
    /// Sequence numbers. StatSN is valid only with a status.
    pub sn: TargetSequenceNumbers,
    /// The PDU's number within the command.
    pub data_sn: Serial,
    /// The offset of the data in the command's transfer.
    pub offset: u32,
    /// Bytes of data.
    pub data_len: u32,
}

impl DataIn {
    #[inline]
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        let final_ = r.flag(FINAL);
        let status = r.flag(STATUS).then(|| r.u8(3));
        if status.is_some() && !final_ {
            return r.invalid_field("F must be 1 if S is 1");
        }

        let residual = Residual::read(r, OVERFLOW, UNDERFLOW, 44)?;
        if status.is_none() && residual != Residual::None {
            return r.invalid_field("a residual is not allowed without a status");
        }

        Ok(DataIn {
            final_,
            acknowledge: r.flag(0x40),
            status,
            residual,
            lun: r.lun(),
            itt: r.tag(16),
            ttt: r.tag(20),
            sn: TargetSequenceNumbers::read(r),
            data_sn: r.serial(36),
            offset: r.u32(40),
            data_len: r.data_len(),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    #[inline]
    pub fn encode(&self, out: &mut Bhs) {
        let flags = bit(self.final_, FINAL)
            | bit(self.acknowledge, 0x40)
            | bit(self.status.is_some(), STATUS)
            | self.residual.bits(OVERFLOW, UNDERFLOW);
        BhsWriter::new(out, Opcode::DataIn, flags)
            .u8(3, self.status.unwrap_or(0))
            .data_len(self.data_len)
            .lun(self.lun)
            .tag(16, self.itt)
            .tag(20, self.ttt)
            .sequence_numbers(self.sn)
            .serial(36, self.data_sn)
            .u32(40, self.offset)
            .u32(44, self.residual.count());
    }
}

/// Logout Response (RFC 7143 11.15).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogoutResponsePdu {
    /// The result of the logout.
    pub response: LogoutResponse,
    /// The request's tag.
    pub itt: Tag,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub sn: TargetSequenceNumbers,
    /// Seconds to wait before a new login.
    pub time2wait: u16,
    /// Seconds after `time2wait` during which tasks can be reassigned.
    pub time2retain: u16,
}

impl LogoutResponsePdu {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        r.require_final()?;
        r.require_no_data()?;
        Ok(LogoutResponsePdu {
            response: LogoutResponse::from_code(r.u8(2)),
            itt: r.tag(16),
            sn: TargetSequenceNumbers::read(r),
            time2wait: r.u16(40),
            time2retain: r.u16(42),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        BhsWriter::new(out, Opcode::LogoutResponse, FINAL)
            .u8(2, self.response.code())
            .tag(16, self.itt)
            .sequence_numbers(self.sn)
            .u16(40, self.time2wait)
            .u16(42, self.time2retain);
    }
}

/// Ready To Transfer (RFC 7143 11.8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct R2t {
    /// LUN field.
    pub lun: u64,
    /// The command's tag.
    pub itt: Tag,
    /// Target transfer tag, which the Data-Out PDUs must repeat. Never reserved.
    pub ttt: Tag,
    /// Sequence numbers. StatSN is the next value, and is not consumed.
    pub sn: TargetSequenceNumbers,
    /// The R2T's number within the command.
    pub r2t_sn: Serial,
    /// The offset of the first requested byte.
    pub offset: u32,
    /// The number of requested bytes. Never 0.
    pub desired_len: u32,
}

impl R2t {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        r.require_final()?;
        r.require_no_data()?;

        let ttt = r.tag(20);
        let desired_len = r.u32(44);
        if ttt.is_reserved() {
            return r.invalid_field("the Target Transfer Tag must not be 0xffffffff");
        }
        if desired_len == 0 {
            return r.invalid_field("the Desired Data Transfer Length must not be 0");
        }

        Ok(R2t {
            lun: r.lun(),
            itt: r.tag(16),
            ttt,
            sn: TargetSequenceNumbers::read(r),
            r2t_sn: r.serial(36),
            offset: r.u32(40),
            desired_len,
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        BhsWriter::new(out, Opcode::R2t, FINAL)
            .lun(self.lun)
            .tag(16, self.itt)
            .tag(20, self.ttt)
            .sequence_numbers(self.sn)
            .serial(36, self.r2t_sn)
            .u32(40, self.offset)
            .u32(44, self.desired_len);
    }
}

/// Asynchronous Message (RFC 7143 11.9).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AsyncMessage {
    /// The event being reported.
    pub event: AsyncEvent,
    /// Vendor code of [`AsyncEvent::Vendor`].
    pub vendor_code: u8,
    /// The LUN field, if the event concerns a logical unit.
    pub lun: u64,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub sn: TargetSequenceNumbers,
    /// Parameter1: for a connection drop, the connection's CID.
    pub parameter1: u16,
    /// Parameter2: for a connection or session drop, Time2Wait.
    pub parameter2: u16,
    /// Parameter3: the seconds within which the initiator must act or, for a connection or session drop, Time2Retain.
    pub parameter3: u16,
    /// Bytes of sense and event data.
    pub data_len: u32,
}

impl AsyncMessage {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        r.require_final()?;
        Ok(AsyncMessage {
            event: AsyncEvent::from_code(r.u8(36)),
            vendor_code: r.u8(37),
            lun: r.lun(),
            sn: TargetSequenceNumbers::read(r),
            parameter1: r.u16(38),
            parameter2: r.u16(40),
            parameter3: r.u16(42),
            data_len: r.data_len(),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        BhsWriter::new(out, Opcode::AsyncMessage, FINAL)
            .data_len(self.data_len)
            .lun(self.lun)
            .tag(16, Tag::RESERVED)
            .sequence_numbers(self.sn)
            .u8(36, self.event.code())
            .u8(37, self.vendor_code)
            .u16(38, self.parameter1)
            .u16(40, self.parameter2)
            .u16(42, self.parameter3);
    }
}

/// Reject (RFC 7143 11.17). Its data segment is the rejected header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reject {
    /// The reason for the rejection.
    pub reason: RejectReason,
    /// StatSN, ExpCmdSN and MaxCmdSN.
    pub sn: TargetSequenceNumbers,
    /// The next Data-In or R2T number, if the rejection is for a data digest error of a running command.
    pub data_sn: Serial,
    /// Bytes of the rejected header.
    pub data_len: u32,
}

impl Reject {
    fn read(r: &BhsReader<'_>) -> Result<Self, PduError> {
        r.require_final()?;
        Ok(Reject {
            reason: RejectReason::from_code(r.u8(2)),
            sn: TargetSequenceNumbers::read(r),
            data_sn: r.serial(36),
            data_len: r.data_len(),
        })
    }

    /// Encodes the header, overwriting every byte of `out`.
    pub fn encode(&self, out: &mut Bhs) {
        BhsWriter::new(out, Opcode::Reject, FINAL)
            .u8(2, self.reason.code())
            .data_len(self.data_len)
            .tag(16, Tag::RESERVED)
            .sequence_numbers(self.sn)
            .serial(36, self.data_sn);
    }
}
