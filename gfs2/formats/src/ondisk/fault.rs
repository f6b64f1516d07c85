//! Describes invalid fields: their location, their value and the expected value.

use std::fmt;
use std::ops::RangeInclusive;

/// An invalid field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldFault {
    /// The block that contains the field.
    pub block: u64,
    /// The field, as the kernel's headers name it.
    pub field: &'static str,
    /// The value found.
    pub found: u64,
    /// The expected value, as a phrase that follows the word "it", such as "must be 0".
    pub expected: String,
}

impl fmt::Display for FieldFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "block {}: {} is {}; it {}", self.block, self.field, self.found, self.expected)
    }
}

impl std::error::Error for FieldFault {}

/// The faults of one block, in the order in which they were found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockFaults {
    block: u64,
    list: Vec<FieldFault>,
}

impl BlockFaults {
    /// Creates an empty list for a block.
    pub fn of(block: u64) -> Self {
        BlockFaults { block, list: Vec::new() }
    }

    /// Adds a fault unless the field equals `expected`.
    pub fn expect_equal(&mut self, field: &'static str, found: impl Into<u64>, expected: impl Into<u64>) {
        let found = found.into();
        let expected = expected.into();
        self.rule(field, found, found == expected, || format!("must be {expected}"));
    }

    /// Adds a fault unless the field is in `range`.
    pub fn expect_in_range(
        &mut self,
        field: &'static str,
        found: impl Into<u64>,
        range: RangeInclusive<u64>,
    ) {
        let found = found.into();
        self.rule(field, found, range.contains(&found), || {
            format!("must be {} to {}", range.start(), range.end())
        });
    }

    /// Adds a fault unless `holds` is true.
    pub fn rule(
        &mut self,
        field: &'static str,
        found: impl Into<u64>,
        holds: bool,
        expected: impl FnOnce() -> String,
    ) {
        if !holds {
            self.list.push(FieldFault {
                block: self.block,
                field,
                found: found.into(),
                expected: expected(),
            });
        }
    }

    /// Appends the faults of another check.
    pub fn join(&mut self, other: BlockFaults) {
        self.list.extend(other.list);
    }

    /// Returns all faults.
    pub fn list(self) -> Vec<FieldFault> {
        self.list
    }

    /// Returns the first fault as an error, if there is one.
    pub fn first(self) -> Result<(), FieldFault> {
        self.list.into_iter().next().map_or(Ok(()), Err)
    }
}
