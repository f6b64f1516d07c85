//! Encodes and decodes management requests and responses.

use base::limits::{MANAGEMENT_BATCH_MAX, MANAGEMENT_PAYLOAD_MAX};
use serde::{Deserialize, Serialize};

use super::{Mode, Op, TID_ALL, device_type};
use crate::error::{MgmtError, TgtError};

/// The size of a request header.
pub const HEADER_BYTES: usize = 120;
/// The size of a response header.
pub const RESPONSE_BYTES: usize = 8;

const LLD_BYTES: usize = 64;
const LLD_OFFSET: usize = 8;
const LEN_OFFSET: usize = 72;
const TID_OFFSET: usize = 76;
const SID_OFFSET: usize = 80;
const LUN_OFFSET: usize = 88;
const CID_OFFSET: usize = 96;
const HOST_OFFSET: usize = 100;
const DEVICE_TYPE_OFFSET: usize = 104;
const AC_DIR_OFFSET: usize = 108;
const FORCE_OFFSET: usize = 116;

/// A malformed request or response. The connection is closed without a reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MalformedMessage {
    /// The length field does not even cover the header.
    #[error("length {0} is shorter than the header")]
    TooShort(u32),
    /// The payload exceeds the limit for a management request.
    #[error("payload of {0} bytes exceeds the limit of {1}")]
    TooLong(usize, usize),
    /// The payload's length differs from the length in the header.
    #[error("payload has {actual} bytes, but the header specifies {declared}")]
    Length {
        /// The actual length.
        actual: usize,
        /// The length in the header.
        declared: usize,
    },
    /// Not UTF-8 text.
    #[error("payload is not valid UTF-8")]
    NotText,
}

/// The fixed part of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestHeader {
    fields: MgmtRequest,
    payload_bytes: usize,
}

/// A management request. In a batch it is encoded as JSON, omitting fields that have their default value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MgmtRequest {
    /// The mode number. See [`Mode::from_wire`].
    pub mode: u32,
    /// The operation number. See [`Op::from_wire`].
    pub op: u32,
    /// The low-level driver. Empty selects the first one.
    #[serde(skip_serializing_if = "is_default")]
    pub lld: String,
    /// Target, or [`TID_ALL`].
    pub tid: i32,
    /// Session.
    #[serde(skip_serializing_if = "is_default")]
    pub sid: u64,
    /// Logical unit.
    pub lun: u64,
    /// Connection.
    #[serde(skip_serializing_if = "is_default")]
    pub cid: u32,
    /// SCSI host, for drivers that have hosts.
    #[serde(skip_serializing_if = "is_default")]
    pub host_no: u32,
    /// Peripheral device type.
    #[serde(skip_serializing_if = "is_default")]
    pub device_type: u32,
    /// Binds or unbinds the account as the outgoing one.
    #[serde(skip_serializing_if = "is_default")]
    pub outgoing: bool,
    /// Proceed even if the object is in use.
    #[serde(skip_serializing_if = "is_default")]
    pub force: bool,
    /// Comma-separated options, without the terminating NUL.
    #[serde(skip_serializing_if = "is_default")]
    pub payload: String,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Default for MgmtRequest {
    fn default() -> Self {
        MgmtRequest::new(Mode::System, Op::New)
    }
}

impl MgmtRequest {
    /// A request with the given mode and operation, and tgtadm's defaults in all other fields.
    pub fn new(mode: Mode, op: Op) -> Self {
        MgmtRequest {
            mode: mode.to_wire(),
            op: op.to_wire(),
            lld: String::new(),
            tid: TID_ALL,
            sid: 0,
            lun: u64::MAX,
            cid: 0,
            host_no: 0,
            device_type: device_type::DISK,
            outgoing: false,
            force: false,
            payload: String::new(),
        }
    }

    /// Encodes the request. The payload's length is not checked, because the daemon enforces the limit.
    pub fn encode(&self) -> Vec<u8> {
        let payload_bytes = if self.payload.is_empty() { 0 } else { self.payload.len() + 1 };
        let mut out = vec![0; HEADER_BYTES];
        let mut put = |at: usize, bytes: &[u8]| {
            if let Some(slot) = out.get_mut(at..at + bytes.len()) {
                slot.copy_from_slice(bytes);
            }
        };

        put(0, &self.mode.to_ne_bytes());
        put(4, &self.op.to_ne_bytes());

        let lld = self.lld.as_bytes();
        put(LLD_OFFSET, lld.get(..LLD_BYTES).unwrap_or(lld));

        let len = u32::try_from(HEADER_BYTES + payload_bytes).unwrap_or(u32::MAX);
        put(LEN_OFFSET, &len.to_ne_bytes());
        put(TID_OFFSET, &self.tid.to_ne_bytes());
        put(SID_OFFSET, &self.sid.to_ne_bytes());
        put(LUN_OFFSET, &self.lun.to_ne_bytes());
        put(CID_OFFSET, &self.cid.to_ne_bytes());
        put(HOST_OFFSET, &self.host_no.to_ne_bytes());
        put(DEVICE_TYPE_OFFSET, &self.device_type.to_ne_bytes());
        put(AC_DIR_OFFSET, &u32::from(self.outgoing).to_ne_bytes());
        put(FORCE_OFFSET, &u32::from(self.force).to_ne_bytes());

        if payload_bytes > 0 {
            out.extend_from_slice(self.payload.as_bytes());
            out.push(0);
        }
        out
    }
}

impl RequestHeader {
    /// Decodes a request header.
    pub fn decode(bytes: &[u8; HEADER_BYTES]) -> Result<Self, MalformedMessage> {
        let len = u32_at(bytes, LEN_OFFSET);
        let payload_bytes =
            (len as usize).checked_sub(HEADER_BYTES).ok_or(MalformedMessage::TooShort(len))?;
        let is_extension = u32_at(bytes, 0) == Mode::Plinth.to_wire();
        let limit = if is_extension { MANAGEMENT_BATCH_MAX } else { MANAGEMENT_PAYLOAD_MAX };
        if payload_bytes > limit {
            return Err(MalformedMessage::TooLong(payload_bytes, limit));
        }

        let lld = bytes.get(LLD_OFFSET..LLD_OFFSET + LLD_BYTES - 1).unwrap_or_default();
        let lld = lld.split(|b| *b == 0).next().unwrap_or_default();
        let fields = MgmtRequest {
            mode: u32_at(bytes, 0),
            op: u32_at(bytes, 4),
            lld: String::from_utf8_lossy(lld).into_owned(),
            tid: u32_at(bytes, TID_OFFSET).cast_signed(),
            sid: u64_at(bytes, SID_OFFSET),
            lun: u64_at(bytes, LUN_OFFSET),
            cid: u32_at(bytes, CID_OFFSET),
            host_no: u32_at(bytes, HOST_OFFSET),
            device_type: u32_at(bytes, DEVICE_TYPE_OFFSET),
            outgoing: u32_at(bytes, AC_DIR_OFFSET) != 0,
            force: u32_at(bytes, FORCE_OFFSET) != 0,
            payload: String::new(),
        };

        Ok(RequestHeader { fields, payload_bytes })
    }

    /// How many bytes of payload follow.
    pub fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    /// Completes the request with its payload. The text ends at the first NUL.
    pub fn with_payload(self, payload: &[u8]) -> Result<MgmtRequest, MalformedMessage> {
        if payload.len() != self.payload_bytes {
            return Err(MalformedMessage::Length { actual: payload.len(), declared: self.payload_bytes });
        }

        let text = payload.split(|b| *b == 0).next().unwrap_or_default();
        let text = std::str::from_utf8(text).map_err(|_| MalformedMessage::NotText)?;
        Ok(MgmtRequest { payload: text.to_owned(), ..self.fields })
    }
}

/// A reply: the text to print (possibly empty), or a refusal.
pub type MgmtResponse = Result<String, MgmtError>;

/// The fixed part of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResponseHeader {
    /// tgt's error number, or 0 for success.
    pub error: u32,
    /// The length of the text that follows, including the NUL.
    pub text_bytes: usize,
}

impl ResponseHeader {
    /// Decodes a response header.
    pub fn decode(bytes: &[u8; RESPONSE_BYTES]) -> Result<Self, MalformedMessage> {
        let len = u32_at(bytes, 4);
        let text_bytes = (len as usize).checked_sub(RESPONSE_BYTES).ok_or(MalformedMessage::TooShort(len))?;
        Ok(ResponseHeader { error: u32_at(bytes, 0), text_bytes })
    }
}

/// The daemon's reply, as a client sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientReply {
    /// Success, with the text to print.
    Text(String),
    /// An error number, with the reason if the daemon gives one.
    Refused {
        /// tgt's error number.
        code: u32,
        /// The reason. Empty if the daemon is a stock tgtd.
        detail: String,
    },
}

impl From<MgmtResponse> for ClientReply {
    fn from(response: MgmtResponse) -> ClientReply {
        match response {
            Ok(text) => ClientReply::Text(text),
            Err(MgmtError { error, detail }) => ClientReply::Refused { code: error.code(), detail },
        }
    }
}

impl From<ClientReply> for MgmtResponse {
    fn from(reply: ClientReply) -> MgmtResponse {
        match reply {
            ClientReply::Text(text) => Ok(text),
            ClientReply::Refused { code, detail } => {
                Err(MgmtError::new(TgtError::from_code(code).unwrap_or(TgtError::Unknown), detail))
            }
        }
    }
}

/// Encodes a response.
pub fn encode_response(response: &MgmtResponse) -> Vec<u8> {
    let (error, text) = match response {
        Ok(text) => (0, text.as_str()),
        Err(refusal) => (refusal.error.code(), refusal.detail.as_str()),
    };

    let text_bytes = if text.is_empty() { 0 } else { text.len() + 1 };
    let (error, text_bytes) = match u32::try_from(RESPONSE_BYTES + text_bytes) {
        Ok(_) => (error, text_bytes),
        Err(_) => (TgtError::NoMemory.code(), 0),
    };

    let mut out = Vec::with_capacity(RESPONSE_BYTES + text_bytes);
    out.extend_from_slice(&error.to_ne_bytes());
    out.extend_from_slice(&((RESPONSE_BYTES + text_bytes) as u32).to_ne_bytes());

    if text_bytes > 0 {
        out.extend_from_slice(text.as_bytes());
        out.push(0);
    }
    out
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut b = [0; 4];
    if let Some(field) = bytes.get(at..at + 4) {
        b.copy_from_slice(field);
    }

    u32::from_ne_bytes(b)
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let mut b = [0; 8];
    if let Some(field) = bytes.get(at..at + 8) {
        b.copy_from_slice(field);
    }

    u64::from_ne_bytes(b)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(bytes: &[u8]) -> Result<MgmtRequest, MalformedMessage> {
        let (header, payload) = bytes.split_at(HEADER_BYTES);
        RequestHeader::decode(header.try_into().unwrap())?.with_payload(payload)
    }

    #[test]
    fn request_layout_matches_stock_tgtadm() {
        // Taken from `tgtadm -C 1 -m lu -o new -t 1 -l 2 -b /x` (tgt 1.0.85, little endian).
        let mut r = MgmtRequest::new(Mode::Device, Op::New);
        r.tid = 1;
        r.lun = 2;
        r.payload = "path=/x".to_owned();

        let bytes = r.encode();
        assert_eq!(bytes.len(), 128);

        if cfg!(target_endian = "little") {
            assert_eq!(bytes[..8], [2, 0, 0, 0, 0, 0, 0, 0]);
            assert_eq!(bytes[72..80], [128, 0, 0, 0, 1, 0, 0, 0]);
            assert_eq!(bytes[88..96], [2, 0, 0, 0, 0, 0, 0, 0]);
        }

        assert_eq!(&bytes[120..], b"path=/x\0");
        assert_eq!(decode(&bytes), Ok(r));
    }

    #[test]
    fn inconsistent_lengths_are_rejected() {
        let mut bytes = MgmtRequest::new(Mode::System, Op::Show).encode();
        bytes[LEN_OFFSET..LEN_OFFSET + 4].copy_from_slice(&119u32.to_ne_bytes());
        assert_eq!(decode(&bytes), Err(MalformedMessage::TooShort(119)));

        bytes[LEN_OFFSET..LEN_OFFSET + 4].copy_from_slice(&(120 + 8193u32).to_ne_bytes());
        assert_eq!(decode(&bytes), Err(MalformedMessage::TooLong(8193, 8192)));

        bytes[LEN_OFFSET..LEN_OFFSET + 4].copy_from_slice(&121u32.to_ne_bytes());
        assert_eq!(decode(&bytes), Err(MalformedMessage::Length { actual: 0, declared: 1 }));
        assert_eq!(ResponseHeader::decode(&[0; 8]), Err(MalformedMessage::TooShort(0)));
    }

    #[test]
    fn response_header_encodes_error_and_text_length() {
        let ok = encode_response(&Ok("x\n".to_owned()));
        let header = ResponseHeader::decode(ok[..8].try_into().unwrap()).unwrap();
        assert_eq!(header, ResponseHeader { error: 0, text_bytes: 3 });
        assert_eq!(encode_response(&Ok(String::new())).len(), 8);

        let no = encode_response(&Err(MgmtError::from(TgtError::NoTarget)));
        assert_eq!(no.len(), 8);
        assert_eq!(ResponseHeader::decode(no[..8].try_into().unwrap()).unwrap().error, 4);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_round_trip_or_are_rejected(bytes in proptest::collection::vec(any::<u8>(), HEADER_BYTES..HEADER_BYTES + 300)) {
            let mut bytes = bytes;
            let _ = decode(&bytes);
            let len = bytes.len() as u32;
            bytes[LEN_OFFSET..LEN_OFFSET + 4].copy_from_slice(&len.to_ne_bytes());
            if let Ok(request) = decode(&bytes)
                && !request.lld.contains(char::REPLACEMENT_CHARACTER)
            {
                prop_assert_eq!(decode(&request.encode()), Ok(request));
            }
        }
    }
}
