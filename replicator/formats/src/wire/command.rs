//! Packet types: their numbers, names and required protocol versions or features.

use std::fmt;

use crate::wire::Features;

/// One of the two connections of a pair of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SocketKind {
    /// Carries data, requests and device state.
    Data,
    /// Carries acknowledgements and pings.
    Meta,
}

impl fmt::Display for SocketKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if *self == SocketKind::Data { "data" } else { "meta" })
    }
}

/// What a packet type requires beyond the lowest protocol version.
#[derive(Clone, Copy)]
enum PacketRequirement {
    Unconditional,
    Version(u32, &'static str),
    VersionBelow(u32, &'static str),
    Feature(Features, &'static str),
}

use PacketRequirement::{Feature, Unconditional, Version, VersionBelow};

macro_rules! commands {
    ($($variant:ident = $code:literal, $name:literal, $on:pat, $needs:expr;)*) => {
        /// A packet type.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u16)]
        #[allow(missing_docs, reason = "the variants are DRBD's packet names; DataPacket and MetaPacket document them")]
        pub enum Command {
            $($variant = $code,)*
        }

        impl Command {
            /// All packet types.
            pub const ALL: [Command; [$($code as u16),*].len()] = [$(Command::$variant),*];

            /// Its name in DRBD, without the `P_` prefix.
            pub const fn name(self) -> &'static str {
                match self { $(Command::$variant => $name,)* }
            }

            /// The packet type with this number, if it is valid on `socket`.
            #[inline]
            pub const fn from_code(code: u16, socket: SocketKind) -> Option<Command> {
                match (code, socket) {
                    $(($code, $on) => Some(Command::$variant),)*
                    _ => None,
                }
            }

            const fn needs(self) -> PacketRequirement {
                match self { $(Command::$variant => $needs,)* }
            }
        }
    };
}

commands! {
    Data = 0x00, "DATA", SocketKind::Data, Unconditional;
    DataReply = 0x01, "DATA_REPLY", SocketKind::Data, Unconditional;
    RsDataReply = 0x02, "RS_DATA_REPLY", SocketKind::Data, Unconditional;
    Barrier = 0x03, "BARRIER", SocketKind::Data, Unconditional;
    Bitmap = 0x04, "BITMAP", SocketKind::Data, Unconditional;
    UnplugRemote = 0x07, "UNPLUG_REMOTE", SocketKind::Data, Unconditional;
    DataRequest = 0x08, "DATA_REQUEST", SocketKind::Data, Unconditional;
    RsDataRequest = 0x09, "RS_DATA_REQUEST", SocketKind::Data, Unconditional;
    SyncParam = 0x0a, "SYNC_PARAM", SocketKind::Data, VersionBelow(89, "a version below 89 (later ones use SYNC_PARAM89)");
    Protocol = 0x0b, "PROTOCOL", SocketKind::Data, Unconditional;
    Uuids = 0x0c, "UUIDS", SocketKind::Data, Unconditional;
    Sizes = 0x0d, "SIZES", SocketKind::Data, Unconditional;
    State = 0x0e, "STATE", SocketKind::Data, Unconditional;
    SyncUuid = 0x0f, "SYNC_UUID", SocketKind::Data, Unconditional;
    AuthChallenge = 0x10, "AUTH_CHALLENGE", SocketKind::Data, Unconditional;
    AuthResponse = 0x11, "AUTH_RESPONSE", SocketKind::Data, Unconditional;
    StateChgReq = 0x12, "STATE_CHG_REQ", SocketKind::Data, Unconditional;
    Ping = 0x13, "PING", SocketKind::Meta, Unconditional;
    PingAck = 0x14, "PING_ACK", SocketKind::Meta, Unconditional;
    RecvAck = 0x15, "RECV_ACK", SocketKind::Meta, Unconditional;
    WriteAck = 0x16, "WRITE_ACK", SocketKind::Meta, Unconditional;
    RsWriteAck = 0x17, "RS_WRITE_ACK", SocketKind::Meta, Unconditional;
    Superseded = 0x18, "SUPERSEDED", SocketKind::Meta, Unconditional;
    NegAck = 0x19, "NEG_ACK", SocketKind::Meta, Unconditional;
    NegDreply = 0x1a, "NEG_DREPLY", SocketKind::Meta, Unconditional;
    NegRsDreply = 0x1b, "NEG_RS_DREPLY", SocketKind::Meta, Unconditional;
    BarrierAck = 0x1c, "BARRIER_ACK", SocketKind::Meta, Unconditional;
    StateChgReply = 0x1d, "STATE_CHG_REPLY", SocketKind::Meta, Unconditional;
    OvRequest = 0x1e, "OV_REQUEST", SocketKind::Data, Version(88, "version 88");
    OvReply = 0x1f, "OV_REPLY", SocketKind::Data, Version(88, "version 88");
    OvResult = 0x20, "OV_RESULT", SocketKind::Meta, Version(88, "version 88");
    CsumRsRequest = 0x21, "CSUM_RS_REQUEST", SocketKind::Data, Version(89, "version 89");
    RsIsInSync = 0x22, "RS_IS_IN_SYNC", SocketKind::Meta, Version(89, "version 89");
    SyncParam89 = 0x23, "SYNC_PARAM89", SocketKind::Data, Version(89, "version 89");
    CompressedBitmap = 0x24, "COMPRESSED_BITMAP", SocketKind::Data, Version(90, "version 90");
    DelayProbe = 0x27, "DELAY_PROBE", SocketKind::Data | SocketKind::Meta, Version(93, "version 93");
    OutOfSync = 0x28, "OUT_OF_SYNC", SocketKind::Data, Version(96, "version 96");
    RsCancel = 0x29, "RS_CANCEL", SocketKind::Meta, Version(96, "version 96");
    ConnStChgReq = 0x2a, "CONN_ST_CHG_REQ", SocketKind::Data, Version(100, "version 100");
    ConnStChgReply = 0x2b, "CONN_ST_CHG_REPLY", SocketKind::Meta, Version(100, "version 100");
    RetryWrite = 0x2c, "RETRY_WRITE", SocketKind::Meta, Version(100, "version 100");
    ProtocolUpdate = 0x2d, "PROTOCOL_UPDATE", SocketKind::Data, Version(100, "version 100");
    Trim = 0x31, "TRIM", SocketKind::Data, Feature(Features::TRIM, "the feature TRIM");
    RsThinReq = 0x32, "RS_THIN_REQ", SocketKind::Data, Feature(Features::THIN_RESYNC, "the feature THIN_RESYNC");
    RsDeallocated = 0x33, "RS_DEALLOCATED", SocketKind::Data, Feature(Features::THIN_RESYNC, "the feature THIN_RESYNC");
    WriteSame = 0x34, "WSAME", SocketKind::Data, Feature(Features::WSAME, "the feature WSAME");
    Zeroes = 0x36, "ZEROES", SocketKind::Data, Feature(Features::WZEROES, "the feature WZEROES");
    IntegrityReport = 0x5001, "INTEGRITY_REPORT", SocketKind::Data, Version(100, "version 100");
    Copy = 0x5002, "COPY", SocketKind::Data, Version(100, "version 100");
}

impl Command {
    /// Its number.
    pub const fn code(self) -> u16 {
        self as u16
    }

    /// Names the version or feature that this packet type requires, unless `version` and `features` provide it.
    #[inline]
    pub(crate) fn missing_requirement(self, version: u32, features: Features) -> Option<&'static str> {
        match self.needs() {
            Unconditional => None,
            Version(first, needs) => (version < first).then_some(needs),
            VersionBelow(end, needs) => (version >= end).then_some(needs),
            Feature(feature, needs) => (!features.has(feature)).then_some(needs),
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_code_decodes_only_on_its_own_socket() {
        for command in Command::ALL {
            let found = [SocketKind::Data, SocketKind::Meta].map(|s| Command::from_code(command.code(), s));
            let both = command == Command::DelayProbe;
            assert_eq!(found.iter().flatten().count(), if both { 2 } else { 1 }, "{command}");
            assert!(found.into_iter().flatten().all(|c| c == command));
        }
        for code in [0x05, 0x06, 0x25, 0x26, 0x2e, 0x35, 0x37, 0x40, 0x100, 0xfff1, 0xffff] {
            assert_eq!(Command::from_code(code, SocketKind::Data), None, "{code:#x}");
        }
    }
}
