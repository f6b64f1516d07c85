//! tgt's management protocol, byte for byte as a stock tgtadm sends and expects it.
//!
//! Each connection carries one request. A request is a 120-byte header and a payload of at most
//! [`MANAGEMENT_PAYLOAD_MAX`](base::limits::MANAGEMENT_PAYLOAD_MAX) bytes, or
//! [`MANAGEMENT_BATCH_MAX`](base::limits::MANAGEMENT_BATCH_MAX) for [`Mode::Plinth`]. A response is an 8-byte header and text.
//! Numbers are in host byte order. Text ends with a NUL, which the length includes.
//!
//! ```text
//! request   mode u32 | op u32 | lld [64] | len u32 | tid i32 | sid u64 | lun u64 | cid u32 | host_no u32
//!           | device_type u32 | ac_dir u32 | pack u32 | force u32 | payload
//! response  err u32 | len u32 | text
//! ```
//!
//! There are two extensions, and neither affects a stock tool. An error response may carry a text with the reason, which a stock
//! tgtadm does not read. [`Mode::Plinth`] requests features that tgt lacks, and a stock tgtd replies "invalid request".

mod codec;

pub use codec::{
    ClientReply, HEADER_BYTES, MalformedMessage, MgmtRequest, MgmtResponse, RESPONSE_BYTES, RequestHeader,
    ResponseHeader, encode_response,
};

/// The kind of object that a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The daemon.
    System,
    /// A target.
    Target,
    /// A logical unit.
    Device,
    /// A portal.
    Portal,
    /// A low-level driver.
    Lld,
    /// A session.
    Session,
    /// A connection.
    Connection,
    /// An account.
    Account,
    /// Plinth's extensions. The payload begins with one of the words in [`verb`].
    Plinth,
}

/// The operation that a request performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // the names are tgtadm's
pub enum Op {
    New,
    Delete,
    Show,
    Bind,
    Unbind,
    Update,
    Stats,
    Start,
    Stop,
    Plinth,
}

/// The payloads of [`Mode::Plinth`]. The header fields select the object, as they do in tgt's requests.
pub mod verb {
    /// Returns the state needed for planning ([`InspectReply`](crate::InspectReply)) as JSON. If a space and a target name follow, only
    /// that target's LUNs are included.
    pub const INSPECT: &str = "inspect";
    /// Applies many requests as one change. A space and a [`Batch`](crate::batch::Batch) in JSON follow. This request may be
    /// longer than others.
    pub const BATCH: &str = "batch";
    /// Returns the LUNs' counters, rates and latencies per initiator, as text.
    pub const STAT_TEXT: &str = "stat-text";
    /// Returns a mode's `show` or `stat` output as JSON. A space, the mode and the operation follow, as in `json target show`.
    pub const JSON: &str = "json";
}

/// The target ID that selects all targets, or the discovery accounts.
pub const TID_ALL: i32 = -1;

const MODES: [(u32, Mode); 9] = [
    (0, Mode::System),
    (1, Mode::Target),
    (2, Mode::Device),
    (3, Mode::Portal),
    (4, Mode::Lld),
    (5, Mode::Session),
    (6, Mode::Connection),
    (7, Mode::Account),
    (0x504c, Mode::Plinth),
];

const OPS: [(u32, Op); 10] = [
    (0, Op::New),
    (1, Op::Delete),
    (2, Op::Show),
    (3, Op::Bind),
    (4, Op::Unbind),
    (5, Op::Update),
    (6, Op::Stats),
    (7, Op::Start),
    (8, Op::Stop),
    (0x504c, Op::Plinth),
];

impl Mode {
    /// Decodes a mode number.
    pub fn from_wire(number: u32) -> Option<Self> {
        MODES.iter().find(|(n, _)| *n == number).map(|(_, m)| *m)
    }

    /// The mode's number on the wire.
    pub fn to_wire(self) -> u32 {
        MODES.iter().find(|(_, m)| *m == self).map_or(u32::MAX, |(n, _)| *n)
    }
}

impl Op {
    /// Decodes an operation number.
    pub fn from_wire(number: u32) -> Option<Self> {
        OPS.iter().find(|(n, _)| *n == number).map(|(_, o)| *o)
    }

    /// The operation's number on the wire.
    pub fn to_wire(self) -> u32 {
        OPS.iter().find(|(_, o)| *o == self).map_or(u32::MAX, |(n, _)| *n)
    }
}

/// SCSI peripheral device type numbers that tgtadm sends.
pub mod device_type {
    /// disk
    pub const DISK: u32 = 0x00;
    /// tape, ssc
    pub const TAPE: u32 = 0x01;
    /// cd
    pub const CD: u32 = 0x05;
    /// changer
    pub const CHANGER: u32 = 0x08;
    /// osd
    pub const OSD: u32 = 0x11;
    /// pt
    pub const PASS_THROUGH: u32 = 0xff;

    /// The name of a device type, for messages.
    pub fn name(number: u32) -> &'static str {
        match number {
            DISK => "disk",
            TAPE => "tape",
            CD => "cd",
            CHANGER => "changer",
            OSD => "osd",
            PASS_THROUGH => "pass-through",
            _ => "unknown",
        }
    }
}
