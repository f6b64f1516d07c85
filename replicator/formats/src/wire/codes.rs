//! Macros for the protocol's named constants. One table defines a type, its codes and its keywords.

/// Defines an enum of named codes, with `code()`, `from_code()`, `word()`, `from_word()` and a `Display` that prints the keyword.
macro_rules! codes {
    ($(#[$type_doc:meta])* $name:ident: $code:ty { $($(#[$doc:meta])* $variant:ident = $value:literal, $word:literal;)* }) => {
        $(#[$type_doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr($code)]
        pub enum $name {
            $($(#[$doc])* $variant = $value,)*
        }

        impl $name {
            /// All variants, in the order of their codes.
            pub const ALL: [$name; [$($value as $code),*].len()] = [$($name::$variant),*];

            /// Its number on the wire.
            pub const fn code(self) -> $code {
                self as $code
            }

            /// The variant with this number.
            pub const fn from_code(code: $code) -> Option<$name> {
                match code {
                    $($value => Some($name::$variant),)*
                    _ => None,
                }
            }

            /// Its keyword in configuration files and output.
            pub const fn word(self) -> &'static str {
                match self {
                    $($name::$variant => $word,)*
                }
            }

            /// The variant with this keyword.
            pub fn from_word(word: &str) -> Option<$name> {
                $name::ALL.into_iter().find(|variant_value| variant_value.word() == word)
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.word())
            }
        }

        /// Serializes as the keyword.
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(self.word())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<$name, D::Error> {
                let word = <std::borrow::Cow<'_, str> as serde::Deserialize>::deserialize(from)?;
                let none = || serde::de::Error::unknown_variant(&word, &[$($word,)*]);
                $name::from_word(&word).ok_or_else(none)
            }
        }
    };
}

/// Defines a set of named bits. Unknown bits are preserved, because a later version may use them.
macro_rules! flags {
    ($(#[$type_doc:meta])* $name:ident: $bits:ty { $($(#[$doc:meta])* $flag:ident = $value:literal;)* }) => {
        $(#[$type_doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
        pub struct $name($bits);

        impl $name {
            $($(#[$doc])* pub const $flag: $name = $name($value);)*
            /// The empty set.
            pub const NONE: $name = $name(0);
            /// All named flags.
            pub const ALL: $name = $name(0 $(| $value)*);

            /// The set with exactly these bits.
            pub const fn from_bits(bits: $bits) -> Self {
                $name(bits)
            }

            /// Its bits on the wire.
            pub const fn bits(self) -> $bits {
                self.0
            }

            /// Whether all flags in `other` are set.
            pub const fn has(self, other: $name) -> bool {
                self.0 & other.0 == other.0
            }

            /// This set, plus `other` if `condition` is true.
            #[must_use]
            pub const fn with(self, other: $name, condition: bool) -> Self {
                if condition { $name(self.0 | other.0) } else { self }
            }
        }

        impl std::ops::BitOr for $name {
            type Output = $name;
            fn bitor(self, other: $name) -> $name {
                $name(self.0 | other.0)
            }
        }

        impl std::ops::BitAnd for $name {
            type Output = $name;
            fn bitand(self, other: $name) -> $name {
                $name(self.0 & other.0)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let named: &[($bits, &str)] = &[$(($value, stringify!($flag))),*];
                let set_flags = named.iter().filter(|(bit, _)| self.0 & bit != 0);
                let mut names: Vec<String> = set_flags.map(|(_, name)| (*name).to_owned()).collect();
                let rest = self.0 & !$name::ALL.0;
                if rest != 0 || names.is_empty() {
                    names.push(format!("{rest:#x}"));
                }
                f.write_str(&names.join("|"))
            }
        }
    };
}

pub(crate) use {codes, flags};
