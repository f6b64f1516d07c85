//! Command-line handling. One option table for all commands drives parsing, validation and help.

mod guard;
mod help;
pub mod modes;
mod read;
mod table;
mod values;

pub use guard::{admit, check_settings};
pub use help::help;
#[cfg(test)]
pub use read::READS;
pub use read::{Given, read};
pub use table::{OPTIONS, Opt, Support};
pub use values::{Signed, check, extents, number, size};

/// The type of an option's argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takes {
    /// No argument.
    Nothing,
    /// `y` or `n`
    YesNo,
    /// An unsigned integer.
    Number,
    /// An integer with an optional sign.
    SignedNumber,
    /// A size, with its default unit.
    Size(char),
    /// A size with an optional sign. The default unit is MiB.
    SignedSize,
    /// A number of extents, or a percentage.
    Extents,
    /// A tag.
    Tag,
    /// An allocation policy.
    Policy,
    /// `rw` or `r`
    Permission,
    /// `y`, `n`, `ay` and others.
    Activation,
    /// The units for reports.
    Units,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// A number of metadata copies, `all` or `unmanaged`.
    Copies,
    /// Any string.
    Text,
}

impl Takes {
    /// Returns the argument's placeholder in the help text.
    pub fn shown(self) -> &'static str {
        match self {
            Takes::Nothing => "",
            Takes::YesNo => " y|n",
            Takes::Number => " Number",
            Takes::SignedNumber => " [+|-]Number",
            Takes::Size('k') => " Size[k|UNIT]",
            Takes::Size(_) => " Size[m|UNIT]",
            Takes::SignedSize => " [+|-]Size[m|UNIT]",
            Takes::Extents => " [+|-]Number[PERCENT]",
            Takes::Tag => " Tag",
            Takes::Policy => " Policy",
            Takes::Permission => " rw|r",
            Takes::Activation => " y|n|ay",
            Takes::Units => " Units",
            Takes::Copies => " all|unmanaged|Number",
            Takes::OneOf(_) | Takes::Text => " String",
        }
    }
}
