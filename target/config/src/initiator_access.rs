//! Per-initiator settings of a target: the portals that initiators use, the accounts they log in with, and the LUNs they see.
//!
//! Each setting is a single space-separated value, so that it is set, saved and dumped like any other parameter.

use std::fmt;
use std::net::SocketAddr;

use base::limits::LUNS_PER_TARGET_MAX;
use base::text::same_name;

use super::portal_address::{Portal, TAG_MAX, covers};

/// The target parameter that lists its portals.
pub const PORTALS_PARAMETER: &str = "Portals";
/// The target parameter that assigns accounts to initiators.
pub const ACCOUNTS_PARAMETER: &str = "InitiatorAccounts";
/// The value of either parameter that imposes no restriction.
pub const UNRESTRICTED: &str = "ALL";
/// Maximum length of a value, so that it fits into a request.
pub const VALUE_BYTES_MAX: usize = 7000;
/// In a LUN's initiator list, stands for all initiators that are not named.
pub const OTHER_INITIATORS: &str = "*";
/// The initiator list of a LUN that nobody sees.
pub const NO_INITIATORS: &str = "none";

/// `ADDRESS:PORT[/GROUP] ...`
pub(super) fn portals(text: &str) -> Option<Vec<Portal>> {
    let portal = |word: &str| {
        let (address, tag) = word.split_once('/').unwrap_or((word, "1"));
        let tag = tag.parse().ok().filter(|tag| (1..=TAG_MAX).contains(tag))?;
        Some(Portal::new(address.parse().ok()?, tag))
    };
    list(text, portal)
}

/// The tag of the portal in `portals` that accepts connections to `local`.
pub fn portal_group_tag_for(portals: &[Portal], local: SocketAddr) -> Option<u16> {
    portals.iter().find(|portal| covers(portal.address, local)).map(|portal| portal.tag)
}

/// An initiator with its own account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitiatorAccount {
    /// The initiator's name.
    pub initiator: String,
    /// The only user that the initiator may log in as.
    pub incoming: String,
    /// The user that the target authenticates as to this initiator.
    pub outgoing: Option<String>,
}

/// `INITIATOR/USER[/OUTGOING] ...`
pub(super) fn accounts(text: &str) -> Option<Vec<InitiatorAccount>> {
    list(text, |word| {
        let mut parts = word.split('/').map(|part| (!part.is_empty()).then(|| part.to_owned()));
        let initiator = parts.next()??;
        let incoming = parts.next()??;

        let outgoing = match parts.next() {
            Some(user) => Some(user?),
            None => None,
        };

        parts.next().is_none().then_some(InitiatorAccount { initiator, incoming, outgoing })
    })
}

fn list<T>(text: &str, read: impl Fn(&str) -> Option<T>) -> Option<Vec<T>> {
    match text.trim() {
        UNRESTRICTED => Some(Vec::new()),
        "" => None,
        words if words.len() > VALUE_BYTES_MAX => None,
        words => words.split_whitespace().map(read).collect(),
    }
}

/// How an initiator sees a LUN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MappedLun {
    /// The number under which the initiator sees the LUN.
    pub lun: u64,
    /// Whether the initiator is denied writes.
    pub read_only: bool,
}

/// Why a LUN mapping is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LunMappingError {
    /// This entry is malformed, or its LUN is out of range.
    #[error("{0}: expected NAME, NAME/LUN, NAME/ro, NAME/LUN/ro or NAME/none")]
    Syntax(String),
    /// This initiator has more than one entry.
    #[error("initiator {0} is listed twice")]
    Duplicate(String),
}

/// A LUN mapping: the initiators that see a LUN, and how they see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LunMapping(Vec<(String, Option<MappedLun>)>);

impl LunMapping {
    /// Parses a list of `INITIATOR[/LUN][/ro]` or `INITIATOR/none` entries for the LUN `number`.
    pub fn parse(text: &str, number: u64) -> Result<LunMapping, LunMappingError> {
        let mut all: Vec<(String, Option<MappedLun>)> = Vec::new();
        for word in text.split_whitespace().filter(|_| text.trim() != NO_INITIATORS) {
            let without = |end| word.strip_suffix(end).map(|rest| (rest, end));
            let (rest, end) = without("/ro").or(without("/none")).unwrap_or((word, ""));
            let (name, lun) = rest.split_once('/').map_or((rest, Some(number)), |(n, l)| (n, l.parse().ok()));
            let lun = lun.filter(|lun| *lun < LUNS_PER_TARGET_MAX as u64 && !name.is_empty());
            let lun = lun.ok_or_else(|| LunMappingError::Syntax(word.to_owned()))?;

            if all.iter().any(|(other, _)| same_name(other, name)) {
                return Err(LunMappingError::Duplicate(name.to_owned()));
            }

            all.push((
                name.to_owned(),
                (end != "/none").then_some(MappedLun { lun, read_only: end == "/ro" }),
            ));
        }

        Ok(LunMapping(all))
    }

    /// How `initiator` sees the LUN. `None` if it is hidden.
    pub fn view_for(&self, initiator: &str) -> Option<MappedLun> {
        let of = |wanted: &str| self.0.iter().find(|(name, _)| same_name(name, wanted));
        of(initiator).or_else(|| of(OTHER_INITIATORS)).and_then(|(_, mapped_lun)| *mapped_lun)
    }

    /// The initiators that the mapping names.
    pub fn initiators(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }
}

impl FromIterator<(String, MappedLun)> for LunMapping {
    fn from_iter<I: IntoIterator<Item = (String, MappedLun)>>(initiators: I) -> Self {
        LunMapping(initiators.into_iter().map(|(name, mapped_lun)| (name, Some(mapped_lun))).collect())
    }
}

/// Formats the mapping in the syntax of [`LunMapping::parse`].
impl fmt::Display for LunMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entry = |(name, mapped_lun): &(String, Option<MappedLun>)| match mapped_lun {
            Some(MappedLun { lun, read_only }) => {
                format!("{name}/{lun}{}", if *read_only { "/ro" } else { "" })
            }
            None => format!("{name}/none"),
        };

        f.write_str(&Vec::from_iter(self.0.iter().map(entry)).join(" "))
    }
}

/// Parses an NAA designator of 16 or 32 hexadecimal digits (SPC-4 7.8.6.6). A short one is padded with trailing zeroes.
pub fn naa(text: &str) -> Option<[u8; 16]> {
    let shift = match (text.len(), text.bytes().next()?) {
        (32, b'6') => 0,
        (16, b'2' | b'3' | b'5') => 64,
        _ => return None,
    };
    u128::from_str_radix(text, 16).ok().map(|number| (number << shift).to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_initiator_takes_precedence_over_wildcard() {
        let mapping = LunMapping::parse("*/ro iqn.a:1/0 iqn.a:2 iqn.a:3/none", 5).unwrap();
        assert_eq!(mapping.view_for("iqn.a:3"), None);
        assert_eq!(mapping.view_for("IQN.a:1"), Some(MappedLun { lun: 0, read_only: false }));
        assert_eq!(mapping.view_for("iqn.a:2"), Some(MappedLun { lun: 5, read_only: false }));
        assert_eq!(mapping.view_for("iqn.b"), Some(MappedLun { lun: 5, read_only: true }));
        assert_eq!(LunMapping::parse("iqn.a:1", 5).unwrap().view_for("iqn.b"), None);
        assert_eq!(LunMapping::parse(NO_INITIATORS, 5).unwrap().view_for(NO_INITIATORS), None);
    }

    #[test]
    fn malformed_access_settings_are_rejected() {
        for text in ["a/rw", "a/1/2", "/1", "a/99999", "a A"] {
            assert!(LunMapping::parse(text, 1).is_err(), "{text}");
        }

        assert!(["a", "a/", "a/b/", "a/b/c/d", ""].iter().all(|text| accounts(text).is_none()));
        assert!(["10.0.0.1", "10.0.0.1:3260/0"].iter().all(|text| portals(text).is_none()));
        assert_eq!(naa("5000000000000001").map(|bytes| (bytes[0], bytes[7])), Some((0x50, 1)));
        assert_eq!(naa("6000000000000001"), None);
    }
}
