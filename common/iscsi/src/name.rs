//! iSCSI names (RFC 7143 4.2.7). They are stored, shown and sent as given, but compared case-insensitively.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use base::text::{folded, is_nonprinting, same_name};

/// Maximum length of a name, in bytes (RFC 7143 4.2.7.1).
pub const NAME_BYTES_MAX: usize = 223;

/// An iSCSI name, as given. Names that differ only in case are equal (RFC 3722 3.1). The names of VMware and Microsoft initiators
/// and of Synology targets contain capitals, and peers send them in either case.
#[derive(Clone)]
pub struct IscsiName(Box<str>);

/// Why a string is not a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// Empty, or too long.
    #[error("an iSCSI name must be 1 to {NAME_BYTES_MAX} bytes long, not {0}")]
    Length(usize),
    /// The name contains an invisible character.
    #[error("character {0:?} is not allowed in an iSCSI name (RFC 3722)")]
    Character(char),
}

impl IscsiName {
    /// Validates `name`.
    ///
    /// RFC 3720 requires `iqn.` with a date, `eui.` or `naa.`, and allows little punctuation. Real names contain spaces and
    /// parentheses (a virtual machine's title), lack the date (AIX), or follow no format at all, and peers only need them to be
    /// stable. So the only characters refused are those that could forge a line in a log or a listing.
    pub fn parse(name: &str) -> Result<IscsiName, NameError> {
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return Err(NameError::Length(name.len()));
        }
        match name.chars().find(|&c| is_nonprinting(c)) {
            Some(c) => Err(NameError::Character(c)),
            None => Ok(IscsiName(name.into())),
        }
    }

    /// The name as it was given.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl PartialEq for IscsiName {
    fn eq(&self, other: &Self) -> bool {
        same_name(&self.0, &other.0)
    }
}

impl Eq for IscsiName {}

impl Hash for IscsiName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        for c in folded(&self.0) {
            c.hash(state);
        }
        state.write_u8(0xff);
    }
}

impl PartialOrd for IscsiName {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for IscsiName {
    fn cmp(&self, other: &Self) -> Ordering {
        folded(&self.0).cmp(folded(&other.0))
    }
}

impl fmt::Display for IscsiName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for IscsiName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl AsRef<str> for IscsiName {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher;

    use super::*;

    fn name(text: &str) -> IscsiName {
        IscsiName::parse(text).unwrap()
    }

    #[test]
    fn names_preserve_case_and_compare_case_insensitively() {
        let hasher = std::hash::RandomState::new();
        for (given, other) in [
            ("iqn.2000-01.com.synology:NAS.Target-1", "IQN.2000-01.com.synology:nas.target-1"),
            ("eui.02004567A425678D", "eui.02004567a425678d"),
            ("iqn.2001-04.com.example:\u{c4}pfel", "iqn.2001-04.com.example:\u{e4}pfel"),
        ] {
            let a = name(given);
            let b = name(other);
            assert_eq!((a.as_str(), b.as_str()), (given, other));
            assert_eq!(a, b);
            assert_eq!((a.cmp(&b), hasher.hash_one(&a)), (Ordering::Equal, hasher.hash_one(&b)));
        }

        assert_ne!(name("iqn.2001-04.com.example:a"), name("iqn.2001-04.com.example:b"));
    }

    #[test]
    fn nonstandard_real_world_names_are_accepted() {
        for nonstandard in [
            "iqn.2008-11.org.linux-kvm:Windows Server 2019",
            "iqn.2008-11.org.linux-kvm:vm(1)",
            "iqn.localhost.hostid.7f000001",
            "iqn.storage:disk1",
            "iqn.2007-10.com.github:sahlberg:my_disk",
            "host1",
        ] {
            assert_eq!(name(nonstandard).as_str(), nonstandard);
        }

        let longest = "a".repeat(NAME_BYTES_MAX);
        assert!(IscsiName::parse(&longest).is_ok());
        assert_eq!(IscsiName::parse(&(longest + "a")), Err(NameError::Length(224)));
        assert_eq!(IscsiName::parse(""), Err(NameError::Length(0)));
    }

    #[test]
    fn names_with_control_characters_are_rejected() {
        for bad in ['\n', '\0', '\u{1b}', '\u{7f}', '\u{9b}', '\u{2028}', '\u{202e}'] {
            let name = format!("iqn.2001-04.com.example:a{bad}b");
            assert_eq!(IscsiName::parse(&name), Err(NameError::Character(bad)));
        }
    }
}
