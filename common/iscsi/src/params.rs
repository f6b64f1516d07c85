//! Text keys (RFC 7143 13): the table of keys, one side's settings, and the negotiated parameters.

use std::fmt;
use std::str::FromStr;

use base::limits::{CONNECTIONS_PER_SESSION_MAX, RECV_DATA_SEGMENT_MAX};

use crate::text::value;

/// How a key's value is determined (RFC 7143 6.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NegotiationRule {
    /// One side declares the value, and the other does not answer.
    Declared,
    /// Yes if both sides say Yes.
    And,
    /// Yes if either side says Yes.
    Or,
    /// The smaller of the two numbers, which must be in this range.
    Min(u32, u32),
    /// The larger of the two numbers, which must be in this range.
    Max(u32, u32),
    /// The first element of the proposer's list that the responder accepts.
    List,
    /// A marker key of RFC 3720, made obsolete by RFC 7143 13.25. It is answered, but never agreed.
    Obsolete,
    /// Belongs to authentication (RFC 7143 12).
    Security,
    /// SendTargets: a request (RFC 7143 appendix C).
    Request,
}

/// Who may send a key first, and when (RFC 7143 13, "Use").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyUse {
    /// Any stage of a login, and full feature phase (ALL), by either side.
    Always,
    /// By the initiator, in any login stage, on any connection.
    LoginByInitiator,
    /// By the initiator, at any time.
    ByInitiator,
    /// By the target, at any time.
    ByTarget,
    /// Operational stage of any connection's login (IO).
    Operational,
    /// Operational stage of the leading connection's login (LO).
    Leading,
    /// Security stage.
    SecurityStage,
    /// Full feature phase only (FFPO), by the initiator.
    FullFeatureByInitiator,
}

macro_rules! keys {
    ($($variant:ident $name:literal $rule:expr, $usage:ident;)*) => {
        /// A key defined by RFC 7143 or by Plinth.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        #[allow(missing_docs)]
        pub enum Key { $($variant,)* }

        impl Key {
            /// Every key.
            pub const ALL: &'static [Key] = &[$(Key::$variant,)*];

            /// The key's name on the wire.
            pub const fn name(self) -> &'static str {
                match self { $(Key::$variant => $name,)* }
            }

            /// Looks up a key by name.
            pub fn parse(name: &str) -> Option<Key> {
                match name { $($name => Some(Key::$variant),)* _ => None }
            }

            /// How the key's value is determined.
            pub const fn rule(self) -> NegotiationRule {
                match self { $(Key::$variant => $rule,)* }
            }

            /// Who may send the key, and when.
            pub const fn usage(self) -> KeyUse {
                match self { $(Key::$variant => KeyUse::$usage,)* }
            }
        }
    };
}

/// The range of the lengths that are negotiated or declared (RFC 7143 13.12 to 13.14).
pub(crate) const LEN_MIN: u32 = 512;
pub(crate) const LEN_MAX: u32 = 0x00ff_ffff;

keys! {
    SessionType "SessionType" NegotiationRule::Declared, LoginByInitiator;
    InitiatorName "InitiatorName" NegotiationRule::Declared, LoginByInitiator;
    TargetName "TargetName" NegotiationRule::Declared, LoginByInitiator;
    InitiatorAlias "InitiatorAlias" NegotiationRule::Declared, ByInitiator;
    TargetAlias "TargetAlias" NegotiationRule::Declared, ByTarget;
    TargetAddress "TargetAddress" NegotiationRule::Declared, ByTarget;
    TargetPortalGroupTag "TargetPortalGroupTag" NegotiationRule::Declared, ByTarget;
    AuthMethod "AuthMethod" NegotiationRule::Security, SecurityStage;
    ChapA "CHAP_A" NegotiationRule::Security, SecurityStage;
    ChapI "CHAP_I" NegotiationRule::Security, SecurityStage;
    ChapC "CHAP_C" NegotiationRule::Security, SecurityStage;
    ChapN "CHAP_N" NegotiationRule::Security, SecurityStage;
    ChapR "CHAP_R" NegotiationRule::Security, SecurityStage;
    HeaderDigest "HeaderDigest" NegotiationRule::List, Operational;
    DataDigest "DataDigest" NegotiationRule::List, Operational;
    MaxRecvDataSegmentLength "MaxRecvDataSegmentLength" NegotiationRule::Declared, Always;
    MaxConnections "MaxConnections" NegotiationRule::Min(1, 65535), Leading;
    InitialR2T "InitialR2T" NegotiationRule::Or, Leading;
    ImmediateData "ImmediateData" NegotiationRule::And, Leading;
    MaxBurstLength "MaxBurstLength" NegotiationRule::Min(LEN_MIN, LEN_MAX), Leading;
    FirstBurstLength "FirstBurstLength" NegotiationRule::Min(LEN_MIN, LEN_MAX), Leading;
    DefaultTime2Wait "DefaultTime2Wait" NegotiationRule::Max(0, 3600), Leading;
    DefaultTime2Retain "DefaultTime2Retain" NegotiationRule::Min(0, 3600), Leading;
    MaxOutstandingR2T "MaxOutstandingR2T" NegotiationRule::Min(1, 65535), Leading;
    DataPduInOrder "DataPDUInOrder" NegotiationRule::Or, Leading;
    DataSequenceInOrder "DataSequenceInOrder" NegotiationRule::Or, Leading;
    ErrorRecoveryLevel "ErrorRecoveryLevel" NegotiationRule::Min(0, 2), Leading;
    TaskReporting "TaskReporting" NegotiationRule::List, Leading;
    ProtocolLevel "iSCSIProtocolLevel" NegotiationRule::Min(0, 31), Leading;
    IfMarker "IFMarker" NegotiationRule::Obsolete, Operational;
    OfMarker "OFMarker" NegotiationRule::Obsolete, Operational;
    IfMarkInt "IFMarkInt" NegotiationRule::Obsolete, Operational;
    OfMarkInt "OFMarkInt" NegotiationRule::Obsolete, Operational;
    SendTargets "SendTargets" NegotiationRule::Request, FullFeatureByInitiator;
    Life "X-dev.plinth.life" NegotiationRule::Declared, LoginByInitiator;
}

impl Key {
    /// Whether the key is irrelevant in a discovery session ("Irrelevant when: SessionType=Discovery").
    pub const fn is_irrelevant_in_discovery(self) -> bool {
        matches!(
            self,
            Key::MaxConnections
                | Key::InitialR2T
                | Key::ImmediateData
                | Key::MaxBurstLength
                | Key::FirstBurstLength
                | Key::MaxOutstandingR2T
                | Key::DataPduInOrder
                | Key::DataSequenceInOrder
                | Key::TaskReporting
                | Key::ProtocolLevel
        )
    }
}

/// The type of a session (RFC 7143 13.21).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SessionType {
    /// A session for SCSI commands.
    #[default]
    Normal,
    /// SendTargets only.
    Discovery,
}

/// A digest (RFC 7143 13.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DigestKind {
    /// None.
    #[default]
    None,
    /// CRC32C.
    Crc32c,
}

/// How task completion is reported (RFC 7143 13.23).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum TaskReporting {
    /// As in RFC 3720.
    #[default]
    Rfc3720,
    /// Responses are ordered by response fences (RFC 7143 4.2.2.3.3).
    ResponseFence,
    /// Other initiators' tasks are terminated immediately (RFC 7143 4.2.3.4).
    FastAbort,
}

macro_rules! list_element {
    ($name:ident { $($variant:ident = $text:literal,)* }) => {
        impl $name {
            /// The value's name on the wire.
            pub const fn name(self) -> &'static str {
                match self { $($name::$variant => $text,)* }
            }
        }

        impl FromStr for $name {
            type Err = ();

            fn from_str(text: &str) -> Result<Self, ()> {
                match text { $($text => Ok($name::$variant),)* _ => Err(()) }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.name())
            }
        }
    };
}

list_element! { DigestKind { None = "None", Crc32c = "CRC32C", } }
list_element! { TaskReporting { Rfc3720 = "RFC3720", ResponseFence = "ResponseFence", FastAbort = "FastAbort", } }

/// Joins elements into a comma-separated list.
pub(crate) fn join<T: fmt::Display>(elements: &[T]) -> String {
    elements.iter().map(T::to_string).collect::<Vec<_>>().join(",")
}

/// The parameters of a session. [`Default`] gives the values that apply without negotiation (RFC 7143 13).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionParams {
    /// MaxConnections.
    pub max_connections: u16,
    /// InitialR2T: no unsolicited Data-Out.
    pub initial_r2t: bool,
    /// ImmediateData: data may come with a command.
    pub immediate_data: bool,
    /// MaxBurstLength, bytes.
    pub max_burst_len: u32,
    /// FirstBurstLength, bytes.
    pub first_burst_len: u32,
    /// DefaultTime2Wait, seconds.
    pub time2wait: u16,
    /// DefaultTime2Retain, seconds.
    pub time2retain: u16,
    /// MaxOutstandingR2T.
    pub max_outstanding_r2t: u16,
    /// DataPDUInOrder.
    pub data_pdu_in_order: bool,
    /// DataSequenceInOrder.
    pub data_sequence_in_order: bool,
    /// ErrorRecoveryLevel.
    pub error_recovery_level: u8,
    /// TaskReporting.
    pub task_reporting: TaskReporting,
    /// iSCSIProtocolLevel.
    pub protocol_level: u8,
}

impl Default for SessionParams {
    fn default() -> Self {
        SessionParams {
            max_connections: 1,
            initial_r2t: true,
            immediate_data: true,
            max_burst_len: 262_144,
            first_burst_len: 65_536,
            time2wait: 2,
            time2retain: 20,
            max_outstanding_r2t: 1,
            data_pdu_in_order: true,
            data_sequence_in_order: true,
            error_recovery_level: 0,
            task_reporting: TaskReporting::Rfc3720,
            protocol_level: 1,
        }
    }
}

impl SessionParams {
    /// The value of `key` as a number (1 for Yes), if it is a session parameter and not a list.
    pub fn get(&self, key: Key) -> Option<u32> {
        Some(match key {
            Key::MaxConnections => self.max_connections.into(),
            Key::InitialR2T => self.initial_r2t.into(),
            Key::ImmediateData => self.immediate_data.into(),
            Key::MaxBurstLength => self.max_burst_len,
            Key::FirstBurstLength => self.first_burst_len,
            Key::DefaultTime2Wait => self.time2wait.into(),
            Key::DefaultTime2Retain => self.time2retain.into(),
            Key::MaxOutstandingR2T => self.max_outstanding_r2t.into(),
            Key::DataPduInOrder => self.data_pdu_in_order.into(),
            Key::DataSequenceInOrder => self.data_sequence_in_order.into(),
            Key::ErrorRecoveryLevel => self.error_recovery_level.into(),
            Key::ProtocolLevel => self.protocol_level.into(),
            _ => return None,
        })
    }

    /// Sets the value that [`SessionParams::get`] reads. `v` must be within the key's range.
    pub(crate) fn set(&mut self, key: Key, v: u32) {
        match key {
            Key::MaxConnections => self.max_connections = v as u16,
            Key::InitialR2T => self.initial_r2t = v != 0,
            Key::ImmediateData => self.immediate_data = v != 0,
            Key::MaxBurstLength => self.max_burst_len = v,
            Key::FirstBurstLength => self.first_burst_len = v,
            Key::DefaultTime2Wait => self.time2wait = v as u16,
            Key::DefaultTime2Retain => self.time2retain = v as u16,
            Key::MaxOutstandingR2T => self.max_outstanding_r2t = v as u16,
            Key::DataPduInOrder => self.data_pdu_in_order = v != 0,
            Key::DataSequenceInOrder => self.data_sequence_in_order = v != 0,
            Key::ErrorRecoveryLevel => self.error_recovery_level = v as u8,
            Key::ProtocolLevel => self.protocol_level = v as u8,
            _ => debug_assert!(false, "{key:?} is not a numeric session parameter"),
        }
    }
}

/// The parameters of a connection. [`Default`] gives the values that apply without negotiation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionParams {
    /// HeaderDigest.
    pub header_digest: DigestKind,
    /// DataDigest.
    pub data_digest: DigestKind,
    /// The largest data segment that this side accepts, in bytes.
    pub max_recv_len: u32,
    /// The largest data segment that the peer accepts, in bytes.
    pub max_send_len: u32,
}

impl Default for ConnectionParams {
    fn default() -> Self {
        ConnectionParams {
            header_digest: DigestKind::None,
            data_digest: DigestKind::None,
            max_recv_len: RECV_LEN_DEFAULT,
            max_send_len: RECV_LEN_DEFAULT,
        }
    }
}

/// The default MaxRecvDataSegmentLength (RFC 7143 13.12). It also applies during the login.
pub const RECV_LEN_DEFAULT: u32 = 8192;

/// One side's settings: its own value for each negotiated key, and the list values that it accepts.
///
/// [`Default`] gives a target's initial settings. They are more permissive than RFC 7143's defaults, so that the initiator's
/// proposal decides. Any value that RFC 7143 allows can be set, as in tgt's configurations. The negotiation caps them at
/// [`CONNECTIONS_PER_SESSION_MAX`] connections and [`RECV_DATA_SEGMENT_MAX`] bytes per data segment, and caps FirstBurstLength at
/// MaxBurstLength (see [`NegotiationSettings::effective_value`] and [`NegotiationSettings::recv_len`]).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NegotiationSettings {
    /// Numbers and booleans.
    pub session: SessionParams,
    /// The accepted HeaderDigest values, in order of preference when this side proposes.
    pub header_digest: Vec<DigestKind>,
    /// The accepted DataDigest values, in order of preference.
    pub data_digest: Vec<DigestKind>,
    /// The accepted TaskReporting values, in order of preference.
    pub task_reporting: Vec<TaskReporting>,
    /// MaxRecvDataSegmentLength that this side declares, bytes.
    pub max_recv_len: u32,
}

impl Default for NegotiationSettings {
    fn default() -> Self {
        NegotiationSettings {
            session: SessionParams {
                max_connections: CONNECTIONS_PER_SESSION_MAX,
                initial_r2t: false,
                max_burst_len: 0x00ff_fe00,
                first_burst_len: RECV_DATA_SEGMENT_MAX,
                max_outstanding_r2t: 8,
                ..SessionParams::default()
            },
            header_digest: vec![DigestKind::None, DigestKind::Crc32c],
            data_digest: vec![DigestKind::None, DigestKind::Crc32c],
            task_reporting: vec![TaskReporting::Rfc3720],
            max_recv_len: RECV_DATA_SEGMENT_MAX,
        }
    }
}

/// Why a setting was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// No such setting.
    #[error("{0} is not a configurable parameter")]
    Unknown(String),
    /// A value out of range.
    #[error("{key}={value}: {expected}")]
    Value {
        /// The key.
        key: &'static str,
        /// The given value.
        value: String,
        /// What was expected.
        expected: String,
    },
}

impl NegotiationSettings {
    /// The keys that [`NegotiationSettings::set`] and [`NegotiationSettings::get`] know.
    pub fn keys() -> impl Iterator<Item = Key> {
        let defaults = NegotiationSettings::default();
        Key::ALL.iter().copied().filter(move |&key| defaults.get(key).is_some())
    }

    /// The value of `key` that is used in a negotiation, after capping.
    pub fn effective_value(&self, key: Key) -> Option<u32> {
        let n = self.session.get(key)?;
        Some(match key {
            Key::MaxConnections => n.min(CONNECTIONS_PER_SESSION_MAX.into()),
            Key::FirstBurstLength => n.min(self.session.max_burst_len),
            _ => n,
        })
    }

    /// The MaxRecvDataSegmentLength to declare, in bytes.
    pub fn recv_len(&self) -> u32 {
        self.max_recv_len.clamp(LEN_MIN, RECV_DATA_SEGMENT_MAX)
    }

    /// Sets `key` (a name of RFC 7143 13) from text, as `tgtadm --op update` and targets.conf give it.
    pub fn set(&mut self, key: &str, text: &str) -> Result<(), SettingError> {
        let unknown = || SettingError::Unknown(key.to_owned());
        let key = Key::parse(key).ok_or_else(unknown)?;
        let bad =
            |expected: String| SettingError::Value { key: key.name(), value: text.to_owned(), expected };

        let in_range = |low: u32, high: u32| {
            let number = value::number(text).and_then(|n| u32::try_from(n).ok());
            number
                .filter(|n| (low..=high).contains(n))
                .ok_or_else(|| bad(format!("expected a number from {low} to {high}")))
        };

        match (key, key.rule()) {
            (Key::HeaderDigest, _) => self.header_digest = elements(text).ok_or_else(|| bad(digests()))?,
            (Key::DataDigest, _) => self.data_digest = elements(text).ok_or_else(|| bad(digests()))?,
            (Key::TaskReporting, _) => {
                let expected = || bad("expected a list of RFC3720, ResponseFence and FastAbort".into());
                self.task_reporting = elements(text).ok_or_else(expected)?;
            }
            (Key::MaxRecvDataSegmentLength, _) => {
                self.max_recv_len = in_range(LEN_MIN, LEN_MAX)?;
            }
            (_, NegotiationRule::And | NegotiationRule::Or) => {
                let on = value::boolean(text).ok_or_else(|| bad("expected Yes or No".into()))?;
                self.session.set(key, on.into());
            }
            (_, NegotiationRule::Min(low, high) | NegotiationRule::Max(low, high)) => {
                self.session.set(key, in_range(low, high)?);
            }
            _ => return Err(unknown()),
        }

        Ok(())
    }

    /// The setting of `key` as text, in the form that [`NegotiationSettings::set`] accepts.
    pub fn get(&self, key: Key) -> Option<String> {
        Some(match (key, key.rule()) {
            (Key::HeaderDigest, _) => join(&self.header_digest),
            (Key::DataDigest, _) => join(&self.data_digest),
            (Key::TaskReporting, _) => join(&self.task_reporting),
            (Key::MaxRecvDataSegmentLength, _) => self.max_recv_len.to_string(),
            (_, NegotiationRule::And | NegotiationRule::Or) => {
                value::boolean_text(self.session.get(key)? != 0).to_owned()
            }
            _ => self.session.get(key)?.to_string(),
        })
    }
}

fn digests() -> String {
    "expected None, CRC32C, or a list of both".into()
}

/// Parses a list whose elements must all be known and distinct.
fn elements<T: FromStr + PartialEq>(text: &str) -> Option<Vec<T>> {
    let mut out = Vec::new();
    for element in value::list(text)? {
        let element = element.parse().ok()?;
        if out.contains(&element) {
            return None;
        }

        out.push(element);
    }

    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_names_round_trip() {
        for (i, &key) in Key::ALL.iter().enumerate() {
            assert_eq!(key as usize, i);
            assert_eq!(Key::parse(key.name()), Some(key));
        }
        assert_eq!(Key::parse("maxconnections"), None, "keys are case-sensitive");
    }

    #[test]
    fn settings_round_trip_through_text() {
        let mut settings = NegotiationSettings::default();
        for (key, text) in [
            ("MaxRecvDataSegmentLength", "8192"),
            ("MaxBurstLength", "262144"),
            ("FirstBurstLength", "65536"),
            ("InitialR2T", "Yes"),
            ("ImmediateData", "No"),
            ("HeaderDigest", "CRC32C,None"),
            ("DataDigest", "CRC32C"),
            ("MaxConnections", "65535"),
            ("ErrorRecoveryLevel", "1"),
            ("DefaultTime2Wait", "0"),
            ("DefaultTime2Retain", "3600"),
            ("MaxOutstandingR2T", "65535"),
            ("DataPDUInOrder", "No"),
            ("DataSequenceInOrder", "No"),
            ("TaskReporting", "FastAbort,RFC3720"),
            ("iSCSIProtocolLevel", "2"),
        ] {
            settings.set(key, text).unwrap();
            assert_eq!(settings.get(Key::parse(key).unwrap()).as_deref(), Some(text));
        }

        assert_eq!(NegotiationSettings::keys().count(), 16);
        assert_eq!(settings.effective_value(Key::MaxConnections), Some(8), "capped at the daemon's limit");

        settings.set("MaxRecvDataSegmentLength", "1048576").unwrap();
        assert_eq!(settings.recv_len(), RECV_DATA_SEGMENT_MAX);

        settings.set("FirstBurstLength", "1048576").unwrap();
        assert_eq!(
            settings.effective_value(Key::FirstBurstLength),
            Some(262_144),
            "not above MaxBurstLength"
        );

        let mut copy = NegotiationSettings::default();
        for key in NegotiationSettings::keys() {
            copy.set(key.name(), &settings.get(key).unwrap()).unwrap();
        }

        assert_eq!(copy, settings);
    }

    #[test]
    fn refuses_bad_settings() {
        let mut settings = NegotiationSettings::default();
        for (key, text) in [
            ("MaxRecvDataSegmentLength", "511"),
            ("MaxRecvDataSegmentLength", "16777216"),
            ("MaxBurstLength", "16777216"),
            ("MaxConnections", "0"),
            ("MaxConnections", "65536"),
            ("InitialR2T", "yes"),
            ("HeaderDigest", ""),
            ("HeaderDigest", "MD5"),
            ("HeaderDigest", "None,None"),
            ("ErrorRecoveryLevel", "3"),
            ("DefaultTime2Wait", "-1"),
            ("TargetName", "iqn.2001-04.com.example"),
            ("IFMarker", "Yes"),
            ("CHAP_A", "5"),
            ("Nonsense", "1"),
        ] {
            let error = settings.set(key, text).unwrap_err();
            assert!(error.to_string().contains(key), "{error}");
        }

        assert_eq!(settings, NegotiationSettings::default());
    }
}
