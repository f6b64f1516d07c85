//! Normalizes option values, which can be written in several ways, into the one form that the daemon accepts.

use std::net::IpAddr;

use super::grammar::{first_word, unescape, unquote};
use super::tree::ConfigSetting;
use super::{ConfigError, SourceLocation};
use crate::lun_params::{LunParameter, ParameterKind};

/// An option's value and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocatedValue {
    /// The value.
    pub text: String,
    /// The location in the file.
    pub at: SourceLocation,
}

/// A CHAP account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountConf {
    /// CHAP name.
    pub user: String,
    /// CHAP secret.
    pub password: String,
    /// The location in the file.
    pub at: SourceLocation,
}

/// Boolean options other than LUN parameters, with their canonical words.
const BOOLEAN_OPTIONS: [(&str, [&str; 2]); 2] =
    [("allow-in-use", ["yes", "no"]), ("write-cache", ["on", "off"])];

/// Byte size options other than LUN parameters.
const SIZE_OPTIONS: [&str; 5] = [
    "block-size",
    "MaxRecvDataSegmentLength",
    "MaxXmitDataSegmentLength",
    "FirstBurstLength",
    "MaxBurstLength",
];

/// The canonical words for on and off, if the option is boolean.
fn boolean_keywords(name: &str) -> Option<[&'static str; 2]> {
    match LunParameter::find(name).map(|p| p.kind) {
        Some(ParameterKind::Flag) => Some(["1", "0"]),
        _ => BOOLEAN_OPTIONS.iter().find(|(n, _)| *n == name).map(|(_, keywords)| *keywords),
    }
}

fn is_size(name: &str) -> bool {
    SIZE_OPTIONS.contains(&name) || LunParameter::find(name).is_some_and(|p| p.kind == ParameterKind::Bytes)
}

/// The normalized value of `setting`. An empty value is an error.
pub(super) fn value(setting: &ConfigSetting) -> Result<LocatedValue, ConfigError> {
    let ConfigSetting { name, value, at, .. } = setting;
    if value.is_empty() {
        return Err(ConfigError::new(at, format!("missing value for {name}")));
    }

    let size = || size(value).filter(|_| is_size(name)).map(|bytes| bytes.to_string());
    let text = match boolean_keywords(name) {
        Some([on, off]) => {
            let enabled = base::parse_bool(value)
                .ok_or_else(|| ConfigError::new(at, format!("{name} {value}: expected {on} or {off}")))?;
            (if enabled { on } else { off }).to_string()
        }
        None => size().unwrap_or_else(|| value.clone()),
    };

    Ok(LocatedValue { text, at: at.clone() })
}

/// Parses an option whose value is yes or no.
pub(super) fn yes_no(setting: &ConfigSetting) -> Result<bool, ConfigError> {
    let invalid = || ConfigError::new(&setting.at, format!("{} must be yes or no", setting.name));
    base::parse_bool(&setting.value).ok_or_else(invalid)
}

/// Parses a size in bytes. K, M, G and T are powers of 1024, and may also be written like KB or KiB.
pub(super) fn size(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let (_, unit) = text.split_at(digits.len());
    let shift = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        _ => return None,
    };

    let bytes = digits.trim_end().parse::<u64>().ok()?.checked_mul(1 << shift)?;
    (bytes <= i64::MAX as u64).then_some(bytes)
}

/// Parses `user password`. A user without a password refers to an `account`. For an `account`, the password is the whole rest of
/// the line. Quotes around either value are removed, as in a shell.
pub(super) fn login(setting: &ConfigSetting) -> Result<AccountConf, ConfigError> {
    let ConfigSetting { name, raw, at, .. } = setting;
    let (user, rest) = first_word(raw);
    let quoted = unquote(rest);
    let user = unescape(unquote(user));
    let password = unescape(quoted);
    let has_unquoted_whitespace = quoted == rest && rest.contains(char::is_whitespace) && name != "account";
    if user.is_empty()
        || user.contains(',')
        || has_unquoted_whitespace
        || (password.is_empty() && name == "account")
    {
        let text = format!(
            "{name} requires a user name and a password; if the password contains whitespace, quote it or use an account line"
        );
        return Err(ConfigError::new(at, text));
    }

    Ok(AccountConf { user, password, at: at.clone() })
}

/// Parses an `initiator-address` value: a list of `ALL`, addresses and networks.
pub(super) fn addresses(value: &LocatedValue) -> Result<Vec<LocatedValue>, ConfigError> {
    let word = |text: &str| {
        let rule = address(text).map_err(|expected| {
            ConfigError::new(&value.at, format!("invalid initiator-address {text}: {expected}"))
        })?;
        Ok(LocatedValue { text: rule, at: value.at.clone() })
    };
    split_list(&value.text).map(word).collect()
}

/// Splits a list at commas and whitespace.
pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c == ',' || c.is_whitespace()).filter(|w| !w.is_empty())
}

/// Why an address rule is invalid. The message says what was expected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum AddressRuleError {
    #[error("expected an address, a network such as 10.0.0.0/8, or ALL")]
    Syntax,
    #[error("host bits are set; use {network}/{bits} for the network, or {address} for the single address")]
    HostBitsSet { address: IpAddr, network: IpAddr, bits: u32 },
}

/// Parses one address rule.
pub(super) fn address(text: &str) -> Result<String, AddressRuleError> {
    if text.eq_ignore_ascii_case("ALL") {
        return Ok("ALL".to_owned());
    }

    let (host, bits) = match text.split_once('/') {
        Some((host, bits)) => (host, Some(bits)),
        None => (text, None),
    };

    let bare = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
    let address: IpAddr = bare.parse().map_err(|_| AddressRuleError::Syntax)?;
    let Some(bits) = bits else { return Ok(text.to_owned()) };
    let width = if address.is_ipv4() { 32 } else { 128 };
    let bits = prefix(bits).filter(|b| *b <= width).ok_or(AddressRuleError::Syntax)?;

    let network = match address {
        IpAddr::V4(a) => IpAddr::V4((a.to_bits() & u32::MAX.checked_shl(32 - bits).unwrap_or(0)).into()),
        IpAddr::V6(a) => IpAddr::V6((a.to_bits() & u128::MAX.checked_shl(128 - bits).unwrap_or(0)).into()),
    };
    if network != address {
        return Err(AddressRuleError::HostBitsSet { address, network, bits });
    }

    Ok(format!("{host}/{bits}"))
}

/// Parses a network's prefix length, given as a number or as an IPv4 netmask.
fn prefix(text: &str) -> Option<u32> {
    let Ok(mask) = text.parse::<std::net::Ipv4Addr>() else { return text.parse().ok() };
    let ones = mask.to_bits().leading_ones();
    (mask.to_bits().count_ones() == ones).then_some(ones)
}

/// Normalizes a boolean option to `On` or `Off`.
pub(super) fn on_off(setting: &ConfigSetting) -> Result<&'static str, ConfigError> {
    let invalid = || ConfigError::new(&setting.at, format!("{} must be On or Off", setting.name));
    base::parse_bool(&setting.value).map(|on| if on { "On" } else { "Off" }).ok_or_else(invalid)
}

/// Parses `text` as a number. `expected` describes the valid values for the error message.
pub(super) fn number<T: std::str::FromStr>(
    name: &str,
    text: &str,
    at: &SourceLocation,
    expected: &str,
) -> Result<T, ConfigError> {
    text.parse().map_err(|_| ConfigError::new(at, format!("{name} {text}: expected {expected}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_rules_are_normalized_or_rejected() {
        for (text, rule) in [
            ("all", "ALL"),
            ("10.0.0.1", "10.0.0.1"),
            ("10.0.0.0/255.0.0.0", "10.0.0.0/8"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("[fd00::]/16", "[fd00::]/16"),
        ] {
            assert_eq!(address(text).as_deref(), Ok(rule));
        }

        for text in
            ["localhost", "10.0.0.*", "10.0.0.1/33", "10.0.0.0/255.0.255.0", "[fd00::", "none", "10.0.0.5/8"]
        {
            assert!(address(text).is_err(), "{text}");
        }

        assert!(address("10.1.2.3/8").unwrap_err().to_string().contains("10.0.0.0/8"));
    }

    #[test]
    fn sizes_accept_unit_suffixes() {
        let sizes = ["5", "4k", "256K", "1MiB", "2GB", "1T", "512 K"].map(size);
        assert_eq!(sizes, [5, 4096, 1 << 18, 1 << 20, 2 << 30, 1 << 40, 1 << 19].map(Some));
        assert_eq!(["", "K", "1.5G", "1X", "-1", "99999999T"].map(size), [None; 6]);
    }
}
