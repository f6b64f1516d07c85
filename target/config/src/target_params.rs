//! The iSCSI keys of a target that tgtadm can set, with tgt's defaults, limits and output format, and the NOP settings.

use super::initiator_access::{self, InitiatorAccount};
use super::portal_address::Portal;
use super::strtol::strtol;

/// How a key's value is parsed and printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KeyKind {
    /// A number between the limits.
    Range,
    /// 0, or a number between the limits.
    RangeOrZero,
    /// Yes or No.
    Bool,
    /// A list of None and CRC32C.
    Digest,
    /// Marker intervals. RFC 7143 removed markers, and tgt prints Reject.
    Marker,
}

/// Bit of a digest value: no digest.
pub const DIGEST_NONE: u32 = 1;
/// Bit of a digest value: CRC32C.
pub const DIGEST_CRC32C: u32 = 2;

const SEGMENT_MAX: u32 = 16_777_215;

struct KeyDefinition {
    key: Key,
    name: &'static str,
    kind: KeyKind,
    default: u32,
    min: u32,
    max: u32,
}

macro_rules! keys {
    ($($key:ident $kind:ident $default:tt, $min:tt to $max:expr;)*) => {
        /// An iSCSI key, named as in RFC 7143 and tgt.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[allow(missing_docs)]
        pub enum Key { $($key,)* }

        const KEYS: usize = [$(Key::$key),*].len();

        static DEFINITIONS: [KeyDefinition; KEYS] = [$(KeyDefinition {
            key: Key::$key,
            name: stringify!($key),
            kind: KeyKind::$kind,
            default: $default,
            min: $min,
            max: $max,
        },)*];
    };
}

// In tgt's order, as `--op show --tid` prints them.
keys! {
    MaxRecvDataSegmentLength Range 8192, 512 to SEGMENT_MAX;
    HeaderDigest Digest DIGEST_NONE, 0 to 0;
    DataDigest Digest DIGEST_NONE, 0 to 0;
    InitialR2T Bool 1, 0 to 1;
    MaxOutstandingR2T Range 1, 1 to 65535;
    ImmediateData Bool 1, 0 to 1;
    FirstBurstLength Range 65536, 512 to SEGMENT_MAX;
    MaxBurstLength Range 262_144, 512 to SEGMENT_MAX;
    DataPDUInOrder Bool 1, 0 to 1;
    DataSequenceInOrder Bool 1, 0 to 1;
    ErrorRecoveryLevel Range 0, 0 to 2;
    IFMarker Bool 0, 0 to 1;
    OFMarker Bool 0, 0 to 1;
    DefaultTime2Wait Range 2, 0 to 3600;
    DefaultTime2Retain Range 20, 0 to 3600;
    OFMarkInt Marker 2048, 1 to 65535;
    IFMarkInt Marker 2048, 1 to 65535;
    MaxConnections Range 1, 1 to 65535;
    RDMAExtensions Bool 1, 0 to 1;
    TargetRecvDataSegmentLength Range 262_144, 512 to SEGMENT_MAX;
    InitiatorRecvDataSegmentLength Range 262_144, 512 to SEGMENT_MAX;
    MaxOutstandingUnexpectedPDUs RangeOrZero 0, 2 to u32::MAX;
    MaxXmitDataSegmentLength Range 8192, 512 to SEGMENT_MAX;
    MaxQueueCmd Range 128, 1 to 512;
}

/// The names of all keys.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    DEFINITIONS
        .iter()
        .map(|d| d.name)
        .chain([initiator_access::PORTALS_PARAMETER, initiator_access::ACCOUNTS_PARAMETER])
}

/// The keys of one target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetParams {
    values: [u32; KEYS],
    explicit_mask: u32,
    /// The `Portals` parameter: the original text and its parsed form.
    portals: (String, Vec<Portal>),
    /// The `InitiatorAccounts` parameter: the original text and its parsed form.
    accounts: (String, Vec<InitiatorAccount>),
    /// Seconds between the target's NOP-Ins. 0 disables them.
    pub nop_interval: i32,
    /// Unanswered NOP-Ins after which a connection is dropped.
    pub nop_count: i32,
}

impl TargetParams {
    /// tgt's defaults for a new target.
    pub fn new(nop_interval: i32, nop_count: i32) -> Self {
        let values = std::array::from_fn(|i| DEFINITIONS.get(i).map_or(0, |d| d.default));
        let (portals, accounts) = Default::default();
        TargetParams { values, explicit_mask: 0, portals, accounts, nop_interval, nop_count }
    }

    /// The target's own portals. If there are none, it is reachable wherever the daemon listens.
    pub fn portals(&self) -> &[Portal] {
        &self.portals.1
    }

    /// The initiators that must log in with their own account.
    pub fn per_initiator_accounts(&self) -> &[InitiatorAccount] {
        &self.accounts.1
    }

    /// The value of `key`: a bit set for a digest, and 1 or 0 for Yes or No.
    pub fn get(&self, key: Key) -> u32 {
        self.values.get(key as usize).copied().unwrap_or_default()
    }

    /// Whether the administrator set `key`. An unset key is printed with tgt's default, but the engine chooses its actual value.
    pub fn is_explicitly_set(&self, key: Key) -> bool {
        self.explicit_mask & (1 << key as usize) != 0
    }

    /// Sets the key called `name`, ignoring case. Returns false if the key is unknown or the value is invalid.
    pub fn set(&mut self, name: &str, value: &str) -> bool {
        match name {
            initiator_access::PORTALS_PARAMETER => {
                return initiator_access::portals(value)
                    .map(|all| self.portals = (value.into(), all))
                    .is_some();
            }
            initiator_access::ACCOUNTS_PARAMETER => {
                return initiator_access::accounts(value)
                    .map(|all| self.accounts = (value.into(), all))
                    .is_some();
            }
            _ => {}
        }

        let Some(d) = DEFINITIONS.iter().find(|d| d.name.eq_ignore_ascii_case(name)) else { return false };
        let Some(value) = d.parse(value) else { return false };
        let index = d.key as usize;
        if let Some(slot) = self.values.get_mut(index) {
            *slot = value;
            self.explicit_mask |= 1 << index;
        }

        true
    }

    /// Every key and its value as `--op show --tid` prints them.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, String)> + '_ {
        DEFINITIONS.iter().map(|d| (d.name, d.print(self.get(d.key))))
    }

    /// The keys that were set, with their values as [`Self::get`] returns them.
    pub fn explicit_values(&self) -> impl Iterator<Item = (Key, u32)> + '_ {
        DEFINITIONS.iter().filter(|d| self.is_explicitly_set(d.key)).map(|d| (d.key, self.get(d.key)))
    }

    /// The keys that were set, with their values as [`Self::set`] accepts them.
    pub fn explicit_settings(&self) -> impl Iterator<Item = (&'static str, String)> + '_ {
        let portals = (!self.portals().is_empty())
            .then(|| (initiator_access::PORTALS_PARAMETER, self.portals.0.clone()));
        let accounts = (!self.per_initiator_accounts().is_empty())
            .then(|| (initiator_access::ACCOUNTS_PARAMETER, self.accounts.0.clone()));

        let keys = DEFINITIONS.iter().filter(|d| self.is_explicitly_set(d.key)).map(|d| {
            let value = match d.kind {
                KeyKind::Marker => self.get(d.key).to_string(),
                KeyKind::Digest if self.get(d.key) == DIGEST_NONE | DIGEST_CRC32C => "CRC32C,None".to_owned(),
                _ => d.print(self.get(d.key)),
            };
            (d.name, value)
        });

        keys.chain(portals).chain(accounts)
    }
}

impl KeyDefinition {
    fn parse(&self, text: &str) -> Option<u32> {
        match self.kind {
            KeyKind::Range | KeyKind::RangeOrZero | KeyKind::Marker => {
                let value = u32::try_from(strtol(text)).ok()?;
                let zero = value == 0 && self.kind == KeyKind::RangeOrZero;
                (zero || (self.min..=self.max).contains(&value)).then_some(value)
            }
            KeyKind::Bool => match text {
                "Yes" => Some(1),
                "No" => Some(0),
                _ => None,
            },
            KeyKind::Digest => text.split(',').try_fold(DIGEST_NONE, |bits, word| {
                if word.starts_with("None") {
                    Some(bits)
                } else if word.starts_with("CRC32C") {
                    Some(bits | DIGEST_CRC32C)
                } else {
                    None
                }
            }),
        }
    }

    fn print(&self, value: u32) -> String {
        match self.kind {
            KeyKind::Range | KeyKind::RangeOrZero => value.to_string(),
            KeyKind::Bool => if value == 0 { "No" } else { "Yes" }.to_owned(),
            KeyKind::Digest => if value & DIGEST_CRC32C == 0 { "None" } else { "CRC32C" }.to_owned(),
            KeyKind::Marker => if value == 0 { "Irrelevant" } else { "Reject" }.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use iscsi::params::{Key as WireKey, NegotiationRule};

    use super::*;

    #[test]
    fn negotiated_parameter_limits_match_the_standard() {
        for d in &DEFINITIONS {
            let rule = WireKey::parse(d.name).map(WireKey::rule);
            if let Some(NegotiationRule::Min(min, max) | NegotiationRule::Max(min, max)) = rule {
                assert_eq!((d.min, d.max), (min, max), "{}", d.name);
            }
        }
    }

    #[test]
    fn values_are_parsed_as_in_c_and_range_checked() {
        let mut p = TargetParams::new(0, 0);
        assert!(p.set("maxburstlength", "0x1000"));
        assert_eq!(p.get(Key::MaxBurstLength), 4096);
        assert!(p.is_explicitly_set(Key::MaxBurstLength) && !p.is_explicitly_set(Key::FirstBurstLength));
        assert!(
            !p.set("MaxBurstLength", "511")
                && !p.set("MaxBurstLength", "x")
                && !p.set("MaxBurstLength", "-1")
        );
        assert!(p.set("ErrorRecoveryLevel", "2") && !p.set("ErrorRecoveryLevel", "3"));
        assert!(p.set("MaxOutstandingUnexpectedPDUs", "0") && !p.set("MaxOutstandingUnexpectedPDUs", "1"));
        assert!(p.set("InitialR2T", "No") && !p.set("InitialR2T", "no"));
        assert!(p.set("HeaderDigest", "CRC32C,None") && !p.set("HeaderDigest", "MD5"));
        assert!(!p.set("NoSuchKey", "1"));

        let given: Vec<_> = p.explicit_settings().map(|(k, _)| k).collect();
        assert_eq!(
            given,
            [
                "HeaderDigest",
                "InitialR2T",
                "MaxBurstLength",
                "ErrorRecoveryLevel",
                "MaxOutstandingUnexpectedPDUs"
            ]
        );

        let mut q = TargetParams::new(0, 0);
        for (k, v) in p.explicit_settings() {
            assert!(q.set(k, &v), "{k}={v}");
        }

        assert_eq!(p, q);
    }
}
