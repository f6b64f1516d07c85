//! The SendTargets response (RFC 7143 appendix C): records of a TargetName and its TargetAddresses.

use crate::address::{AddressError, TargetAddress};
use crate::name::{IscsiName, NameError};
use crate::text::{Text, TextWriter};

/// One target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetRecord {
    /// The target's name.
    pub name: IscsiName,
    /// The target's addresses. If empty, the target is at the address that was queried.
    pub addresses: Vec<TargetAddress>,
}

/// A parsed SendTargets response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SendTargetsResponse {
    /// The targets whose records are usable.
    pub records: Vec<TargetRecord>,
    /// The invalid entries that were skipped. One invalid entry does not affect the others.
    pub skipped: Vec<InvalidEntry>,
}

/// An invalid entry in a SendTargets response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEntry {
    /// An invalid target name.
    #[error("target {0:?}: {1}")]
    Name(String, NameError),
    /// An invalid address.
    #[error("target {name} at {address:?}: {error}")]
    Address {
        /// The target that the address belongs to.
        name: IscsiName,
        /// The received text.
        address: String,
        /// Why the address is invalid.
        error: AddressError,
    },
    /// An address before any name.
    #[error("TargetAddress {0:?} precedes the first TargetName")]
    NoName(String),
}

/// Writes one record.
pub fn write_record<'a>(
    out: &mut TextWriter,
    name: &str,
    addresses: impl IntoIterator<Item = &'a TargetAddress>,
) {
    out.pair("TargetName", name);
    for address in addresses {
        out.pair("TargetAddress", address);
    }
}

/// Parses all records, ignoring other keys.
pub fn parse_records(text: &Text) -> SendTargetsResponse {
    let mut response = SendTargetsResponse::default();
    let mut record = None;

    for (key, value) in text.iter() {
        match key {
            "TargetName" => {
                response.finish_record(record.take());
                match IscsiName::parse(value) {
                    Ok(name) => {
                        record =
                            Some(PartialRecord { name, addresses: Vec::new(), has_listed_address: false });
                    }
                    Err(e) => response.skipped.push(InvalidEntry::Name(value.to_owned(), e)),
                }
            }
            "TargetAddress" => match (&mut record, TargetAddress::parse(value)) {
                (Some(entry), Ok(address)) => {
                    entry.has_listed_address = true;
                    entry.addresses.push(address);
                }
                (Some(entry), Err(error)) => {
                    entry.has_listed_address = true;
                    let name = entry.name.clone();
                    let address = value.to_owned();
                    response.skipped.push(InvalidEntry::Address { name, address, error });
                }
                // The addresses of a skipped name are skipped with it.
                (None, _) if !response.skipped.is_empty() => {}
                (None, _) => response.skipped.push(InvalidEntry::NoName(value.to_owned())),
            },
            _ => {}
        }
    }

    response.finish_record(record);
    response
}

/// A target whose addresses are being parsed.
struct PartialRecord {
    name: IscsiName,
    addresses: Vec<TargetAddress>,
    /// Whether any address was listed, valid or not. If so, the target is not implicitly at the queried address.
    has_listed_address: bool,
}

impl SendTargetsResponse {
    fn finish_record(&mut self, entry: Option<PartialRecord>) {
        let Some(PartialRecord { name, addresses, has_listed_address }) = entry else { return };
        if !addresses.is_empty() || !has_listed_address {
            self.records.push(TargetRecord { name, addresses });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::{DuplicateKeyPolicy, TextLimits};

    fn text(bytes: &[u8]) -> Text {
        Text::parse(bytes.to_vec(), TextLimits::DISCOVERY, DuplicateKeyPolicy::TargetRecords).unwrap()
    }

    #[test]
    fn records_round_trip() {
        let address = |s| TargetAddress::parse(s).unwrap();
        let mut out = TextWriter::new();
        let two = [address("10.0.0.1:3260,1"), address("[fe80::1]:3260,2")];
        write_record(&mut out, "iqn.2001-04.com.example:a", &two);
        write_record(&mut out, "iqn.2001-04.com.example:b", &[]);

        let SendTargetsResponse { records, skipped } = parse_records(&text(out.as_bytes()));
        assert_eq!(skipped, []);
        assert_eq!(records.len(), 2);
        assert_eq!(records[0].addresses, two);
        assert_eq!(records[1].name.as_str(), "iqn.2001-04.com.example:b");
        assert!(records[1].addresses.is_empty());
    }

    #[test]
    fn malformed_entry_does_not_affect_other_records() {
        let found = |prefix: &str| {
            let bytes = format!(
                "{prefix}\0TargetName=iqn.2001-04.com.example:Good\0TargetAddress=10.0.0.1:3260,1\0\
                 TargetAddress=[fe80::1%enp0s9]:3260,1\0"
            );

            let response = parse_records(&text(bytes.as_bytes()));
            let names: Vec<String> = response.records.iter().map(|r| r.name.to_string()).collect();
            assert_eq!(names.last().unwrap(), "iqn.2001-04.com.example:Good");
            assert_eq!(response.records.last().unwrap().addresses.len(), 1);

            let errors: Vec<String> = response.skipped.iter().map(InvalidEntry::to_string).collect();
            assert!(errors.last().unwrap().contains("%enp0s9"), "{errors:?}");
            (names.len() - 1, errors.len() - 1)
        };

        assert_eq!(found("TargetAddress=10.0.0.1:3260,1"), (0, 1), "an address before any name");
        assert_eq!(found("TargetName=disk 1"), (1, 0), "a nonstandard name");
        assert_eq!(found("TargetName=a\nb\0TargetAddress=10.0.0.1:3260,1"), (0, 1), "an invalid name");
        assert_eq!(
            found("TargetName=a\0TargetAddress=::1"),
            (0, 1),
            "a target whose only address is invalid"
        );
    }
}
