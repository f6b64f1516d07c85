//! Command lines: one table of options for all commands, from which reading, checks and help follow.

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

/// What an option takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takes {
    /// No argument.
    Nothing,
    /// `y` or `n`
    YesNo,
    /// A whole number.
    Number,
    /// The same, with a sign.
    SignedNumber,
    /// A size, with the unit that it has without one.
    Size(char),
    /// In MiB, with a sign.
    SignedSize,
    /// A number of extents, or a part of something in percent.
    Extents,
    /// A tag.
    Tag,
    /// Where extents go.
    Policy,
    /// `rw` or `r`
    Permission,
    /// `y`, `n`, `ay` and others.
    Activation,
    /// Units of reports.
    Units,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// A number of metadata copies, `all` or `unmanaged`.
    Copies,
    /// Anything.
    Text,
}

impl Takes {
    /// As help shows it.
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
