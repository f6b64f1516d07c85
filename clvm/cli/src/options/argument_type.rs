//! The types of option arguments.

/// The type of an option's argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgumentType {
    /// No argument.
    NoArgument,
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

impl ArgumentType {
    /// Returns the argument's placeholder in the help text.
    pub fn placeholder(self) -> &'static str {
        match self {
            ArgumentType::NoArgument => "",
            ArgumentType::YesNo => " y|n",
            ArgumentType::Number => " Number",
            ArgumentType::SignedNumber => " [+|-]Number",
            ArgumentType::Size('k') => " Size[k|UNIT]",
            ArgumentType::Size(_) => " Size[m|UNIT]",
            ArgumentType::SignedSize => " [+|-]Size[m|UNIT]",
            ArgumentType::Extents => " [+|-]Number[PERCENT]",
            ArgumentType::Tag => " Tag",
            ArgumentType::Policy => " Policy",
            ArgumentType::Permission => " rw|r",
            ArgumentType::Activation => " y|n|ay",
            ArgumentType::Units => " Units",
            ArgumentType::Copies => " all|unmanaged|Number",
            ArgumentType::OneOf(_) | ArgumentType::Text => " String",
        }
    }
}
