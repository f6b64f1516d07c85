//! `devices/filter` and `devices/global_filter`, which select the devices to scan.

use regex_lite::Regex;

use crate::store::conf::{ConfError, LvmConf};

/// The maximum length of a pattern.
const PATTERN_BYTES_MAX: usize = 4096;

/// An ordered list of patterns. The first one that matches a name decides.
#[derive(Clone, Debug, Default)]
pub struct DeviceFilter(Vec<(bool, Regex)>);

impl DeviceFilter {
    /// Parses patterns such as `a|^/dev/sd|` and `r/.*/`.
    ///
    /// # Errors
    /// A pattern is invalid.
    pub fn new(name: &str, patterns: &[String]) -> Result<DeviceFilter, ConfError> {
        let read = |pattern: &String| {
            let invalid = |expected: &str| ConfError::Value {
                name: name.to_owned(),
                actual: format!("{pattern:?}"),
                expected: expected.to_owned(),
            };

            let mut chars = pattern.chars();
            let is_accepted = match chars.next() {
                Some('a') => true,
                Some('r') => false,
                _ => return Err(invalid("a pattern must start with a (accept) or r (reject)")),
            };

            let end = match chars.next() {
                Some('(') => ')',
                Some('[') => ']',
                Some('{') => '}',
                Some(other) => other,
                None => return Err(invalid("a or r must be followed by a pattern, as in a|^/dev/sd|")),
            };

            let expression =
                chars.as_str().strip_suffix(end).filter(|expression| expression.len() <= PATTERN_BYTES_MAX);
            let expression =
                expression.ok_or_else(|| invalid(&format!("the pattern must end with {end}")))?;
            let regex = Regex::new(expression).map_err(|e| invalid(&e.to_string()))?;

            Ok((is_accepted, regex))
        };
        patterns.iter().map(read).collect::<Result<_, _>>().map(DeviceFilter)
    }

    /// Reads both filters from lvm.conf.
    ///
    /// # Errors
    /// A pattern is invalid.
    pub fn of(conf: &LvmConf) -> Result<[DeviceFilter; 2], ConfError> {
        let read = |name| DeviceFilter::new(name, &conf.list(name));
        Ok([read("devices/global_filter")?, read("devices/filter")?])
    }

    /// Whether the filter has no patterns.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a device with these names passes the filter: one of its names is accepted, or no pattern matches any of them.
    pub fn accepts(&self, names: &[impl AsRef<str>]) -> bool {
        let mut is_rejected = false;
        for name in names {
            match self.0.iter().find(|(_, regex)| regex.is_match(name.as_ref())) {
                Some((true, _)) => return true,
                Some((false, _)) => is_rejected = true,
                None => {}
            }
        }

        !is_rejected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(patterns: &[&str]) -> Result<DeviceFilter, ConfError> {
        let patterns: Vec<String> = patterns.iter().map(|&pattern| pattern.to_owned()).collect();
        DeviceFilter::new("devices/filter", &patterns)
    }

    #[test]
    fn first_matching_pattern_wins() {
        let only_loops = filter(&["a|^/dev/loop[45]$|", "r|.*|"]).unwrap();
        assert!(only_loops.accepts(&["/dev/loop4"]));
        assert!(!only_loops.accepts(&["/dev/loop45"]));
        assert!(only_loops.accepts(&["/dev/disk/by-id/x", "/dev/loop5"]), "one accepted name must be enough");

        let no_cdrom = filter(&["r/cdrom/"]).unwrap();
        assert!(no_cdrom.accepts(&["/dev/sda"]) && !no_cdrom.accepts(&["/dev/cdrom1"]));
        assert!(DeviceFilter::default().accepts(&["/dev/sda"]));
    }

    #[test]
    fn invalid_pattern_is_reported() {
        for (pattern, expected) in
            [("x|a|", "must start with a"), ("a|a", "must end with |"), ("a|(|", ""), ("a", "followed")]
        {
            let message = filter(&[pattern]).unwrap_err().to_string();
            assert!(
                message.starts_with(&format!("invalid value {pattern:?} for devices/filter: "))
                    && message.contains(expected),
                "{message}"
            );
        }
    }
}
