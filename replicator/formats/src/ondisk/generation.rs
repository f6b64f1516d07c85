//! Generation identifiers as text (`get-gi`, `set-gi`): four hexadecimal UUIDs and seven flags, separated by colons.

use std::fmt;

use thiserror::Error;

use crate::ondisk::{Superblock, SuperblockFlags};

/// The flags, in the order in which they are printed.
const PRINTED_FLAGS: [SuperblockFlags; 7] = [
    SuperblockFlags::CONSISTENT,
    SuperblockFlags::WAS_UP_TO_DATE,
    SuperblockFlags::PRIMARY,
    SuperblockFlags::CONNECTED,
    SuperblockFlags::FULL_SYNC,
    SuperblockFlags::PEER_OUTDATED,
    SuperblockFlags::CRASHED_PRIMARY,
];

/// Why a text is not a valid set of generation identifiers.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GenerationError {
    /// A UUID is not a hexadecimal number.
    #[error("'{0}' is not a number.")]
    Number(String),
    /// A flag is neither 0 nor 1.
    #[error("'{0}' is not 0 or 1.")]
    Flag(String),
}

struct GenerationText<'a>(&'a Superblock);

impl fmt::Display for GenerationText<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Superblock { current, bitmap, history: [younger, older], flags, .. } = self.0;
        write!(f, "{current:016X}:{bitmap:016X}:{younger:016X}:{older:016X}")?;
        PRINTED_FLAGS.iter().try_for_each(|&flag| write!(f, ":{}", u8::from(flags.has(flag))))
    }
}

struct ExplainedGeneration<'a>(&'a Superblock);

impl fmt::Display for ExplainedGeneration<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Superblock { current, bitmap, history: [younger, older], flags, .. } = self.0;
        writeln!(f, "\n{}\n", GenerationText(self.0))?;

        for (value, meaning) in [
            (current, "current data generation"),
            (bitmap, "base generation of the bitmap"),
            (younger, "younger history generation"),
            (older, "older history generation"),
        ] {
            writeln!(f, "{value:016X}  {meaning}")?;
        }

        let meanings = [
            "data is consistent",
            "data was up to date",
            "node was primary",
            "node was connected",
            "all blocks count as out of sync",
            "peer's data was outdated or inconsistent",
            "node crashed as primary and has not seen its peer since",
        ];

        for (&flag, meaning) in PRINTED_FLAGS.iter().zip(meanings) {
            writeln!(f, "{:>16}  {meaning}", u8::from(flags.has(flag)))?;
        }

        writeln!(f, "\nflags: {}", to_description(*flags))
    }
}

fn to_description(flags: SuperblockFlags) -> String {
    let role = match (flags.has(SuperblockFlags::CRASHED_PRIMARY), flags.has(SuperblockFlags::PRIMARY)) {
        (true, _) => "crashed Primary",
        (false, true) => "Primary",
        (false, false) => "Secondary",
    };

    let disk = match (flags.has(SuperblockFlags::CONSISTENT), flags.has(SuperblockFlags::WAS_UP_TO_DATE)) {
        (false, _) => "Inconsistent",
        (true, false) => "Outdated",
        (true, true) => "UpToDate",
    };

    let connection = if flags.has(SuperblockFlags::CONNECTED) { "Connected" } else { "StandAlone" };
    let mut labels = vec![role, connection, disk];
    labels.extend(flags.has(SuperblockFlags::FULL_SYNC).then_some("need full sync"));
    labels.extend(flags.has(SuperblockFlags::PEER_OUTDATED).then_some("peer Outdated"));

    labels.join(", ")
}

impl Superblock {
    /// The generation identifiers with an explanation of each (`show-gi`).
    pub fn display_explained(&self) -> impl fmt::Display + '_ {
        ExplainedGeneration(self)
    }

    /// The generation identifiers and flags as one line.
    pub fn generation(&self) -> impl fmt::Display + '_ {
        GenerationText(self)
    }

    /// Returns this superblock with the generations and flags from `text`. Empty or missing fields keep their values.
    pub fn with_generation(mut self, text: &str) -> Result<Superblock, GenerationError> {
        let mut fields = text.split(':');
        let [younger, older] = &mut self.history;
        for (uuid, field) in
            [&mut self.current, &mut self.bitmap, younger, older].into_iter().zip(&mut fields)
        {
            if !field.is_empty() {
                *uuid = number(field).ok_or_else(|| GenerationError::Number(field.to_owned()))?;
            }
        }

        for (flag, field) in PRINTED_FLAGS.into_iter().zip(fields) {
            self.flags = match field {
                "" => self.flags,
                "0" | "1" => self.flags.with(flag, field == "1"),
                other => return Err(GenerationError::Flag(other.to_owned())),
            };
        }

        Ok(self)
    }
}

fn number(text: &str) -> Option<u64> {
    let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")).unwrap_or(text);
    // The standard library would also accept a sign.
    digits.starts_with(|c: char| c.is_ascii_hexdigit()).then(|| u64::from_str_radix(digits, 16).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_identifiers_round_trip_through_text() {
        let text = "1122334455667788:0000000000000002:0000000000000003:0000000000000004:1:0:1:0:1:0:1";
        let changed = Superblock::default().with_generation(text).unwrap();
        assert_eq!(changed.generation().to_string(), text);
        assert!(changed.flags.has(SuperblockFlags::LOG_CLEAN));

        let partly = changed.with_generation("AB::0x5::0").unwrap();
        assert!(
            partly
                .generation()
                .to_string()
                .starts_with("00000000000000AB:0000000000000002:0000000000000005:")
        );
        assert!(!partly.flags.has(SuperblockFlags::CONSISTENT) && partly.flags.has(SuperblockFlags::PRIMARY));
        assert_eq!(changed.with_generation(":").unwrap(), changed);
    }

    #[test]
    fn malformed_generation_identifiers_are_rejected() {
        let refused = |text: &str| Superblock::default().with_generation(text).unwrap_err().to_string();
        assert_eq!(refused("xx"), "'xx' is not a number.");
        assert_eq!(refused("+1"), "'+1' is not a number.");
        assert_eq!(refused("0:0:0:12345678901234567"), "'12345678901234567' is not a number.");
        assert_eq!(refused("::::2"), "'2' is not 0 or 1.");
    }
}
