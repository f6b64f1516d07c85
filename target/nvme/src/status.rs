//! The status field of a completion (NVMe Base 2.0, 3.3.3.2.1): its type in bits 8 to 10, and its code.

/// How a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Status(pub u16);

const DO_NOT_RETRY: u16 = 0x4000;

const fn permanent(code: u16) -> Status {
    Status(code | DO_NOT_RETRY)
}

impl Status {
    pub const SUCCESS: Status = Status(0);
    pub const INVALID_OPCODE: Status = permanent(0x001);
    pub const INVALID_FIELD: Status = permanent(0x002);
    pub const INTERNAL_ERROR: Status = permanent(0x006);
    pub const FUSED_COMMAND_FAILED: Status = permanent(0x009);
    pub const FUSED_COMMAND_MISSING: Status = permanent(0x00a);
    pub const INVALID_NAMESPACE: Status = permanent(0x00b);
    pub const SEQUENCE_ERROR: Status = permanent(0x00c);
    pub const INVALID_DATA_LENGTH: Status = permanent(0x00f);
    pub const INVALID_SGL_TYPE: Status = permanent(0x011);
    pub const ATOMIC_UNIT_EXCEEDED: Status = permanent(0x014);
    pub const INVALID_SGL_OFFSET: Status = permanent(0x016);
    pub const HOST_ID_FORMAT: Status = permanent(0x018);
    pub const WRITE_PROTECTED: Status = permanent(0x020);
    pub const TRANSIENT_TRANSPORT_ERROR: Status = Status(0x022);
    pub const LBA_OUT_OF_RANGE: Status = permanent(0x080);
    pub const CAPACITY_EXCEEDED: Status = permanent(0x081);
    pub const NAMESPACE_NOT_READY: Status = Status(0x082);
    pub const RESERVATION_CONFLICT: Status = permanent(0x083);

    pub const TOO_MANY_EVENT_REQUESTS: Status = permanent(0x105);
    pub const INVALID_LOG_PAGE: Status = permanent(0x109);
    pub const FEATURE_NOT_SAVEABLE: Status = permanent(0x10d);
    pub const FEATURE_NOT_CHANGEABLE: Status = permanent(0x10e);
    pub const CONNECT_FORMAT: Status = Status(0x180);
    pub const CONNECT_BUSY: Status = Status(0x181);
    pub const CONNECT_INVALID_PARAMETER: Status = Status(0x182);
    pub const CONNECT_INVALID_HOST: Status = Status(0x184);
    pub const AUTHENTICATION_REQUIRED: Status = Status(0x191);

    // A failed flush is reported only once, so a retry would succeed and hide the loss.
    pub const WRITE_FAULT: Status = permanent(0x280);
    pub const READ_ERROR: Status = permanent(0x281);
    pub const COMPARE_FAILURE: Status = permanent(0x285);

    /// Hosts repeat the command, on any path and without a limit.
    pub const PATH_ERROR: Status = Status(0x300);
    /// Hosts also read the ANA log, and wait for an accessible path.
    pub const INACCESSIBLE: Status = Status(0x302);

    /// Whether a host repeats the command.
    pub fn is_transient(self) -> bool {
        self.0 & DO_NOT_RETRY == 0 && self != Status::SUCCESS
    }
}
