//! Masks the passwords of URLs, so that a message can repeat what the user typed.

use std::borrow::Cow;
use std::ops::Range;

/// The text that replaces a secret.
pub const MASK: &str = "********";

/// Masks the password in every URL of `text`: `user:password@`, libiscsi's `user%password@`, and query parameters such as
/// `target_password=`. The URLs need not be valid, because most messages are about those that are not.
pub fn without_passwords(text: &str) -> Cow<'_, str> {
    if !text.contains(":/") {
        return Cow::Borrowed(text);
    }

    let mut masked = String::with_capacity(text.len());
    for word in text.split_inclusive(char::is_whitespace) {
        let Some((scheme, rest)) = split_scheme(word) else {
            masked.push_str(word);
            continue;
        };

        masked.push_str(scheme);
        let location = match password_range(rest) {
            Some(password) => {
                masked.extend([&rest[..password.start], MASK]);
                &rest[password.end..]
            }
            None => rest,
        };
        push_with_masked_query(&mut masked, location);
    }

    Cow::Owned(masked)
}

/// The password in a whole argument, which may contain spaces or lack the scheme.
pub fn password(argument: &str) -> Option<&str> {
    let rest = split_scheme(argument).map_or(argument, |(_, rest)| rest);
    Some(&rest[password_range(rest)?]).filter(|password| !password.is_empty())
}

/// Splits after `://`, or after `:/`, which is what remains of it if the URL was taken for a path.
fn split_scheme(word: &str) -> Option<(&str, &str)> {
    let rest = word.split_once(":/")?.1;
    Some(word.split_at(word.len() - rest.strip_prefix('/').unwrap_or(rest).len()))
}

/// Locates the password in what follows `://`. It ends at the last `@`, because people do not escape `@` and `/` in passwords.
fn password_range(rest: &str) -> Option<Range<usize>> {
    let end = rest.rfind('@')?;
    let separator = rest[..end].find([':', '%', '/', '['])?;
    if !rest[separator..].starts_with([':', '%']) {
        return None;
    }

    // `host:8443/volume@snapshot` has a port and a path, not a password.
    let password = &rest[separator + 1..end];
    let is_port = password.split_once('/').is_some_and(|(port, _)| port.parse::<u16>().is_ok());
    (!is_port).then_some(separator + 1..end)
}

fn push_with_masked_query(masked: &mut String, location: &str) {
    for part in location.split_inclusive(['?', '&']) {
        let is_secret =
            |name: &str| ["pass", "secret", "token", "key"].iter().any(|word| name.contains(word));

        match part.split_once('=') {
            Some((name, value)) if !name.contains('/') && is_secret(&name.to_ascii_lowercase()) => {
                let is_punctuation = |c: char| c.is_whitespace() || "&?\"':,".contains(c);
                masked.extend([name, "=", MASK, &value[value.trim_end_matches(is_punctuation).len()..]]);
            }
            _ => masked.push_str(part),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_masked() {
        for (text, expected) in [
            (
                "cannot reach https://ann:hunter2@san1:8443/api: refused",
                "cannot reach https://ann:********@san1:8443/api: refused",
            ),
            ("'iscsi://ann%p@ss/w@san1/iqn.2026-01.x:y/1'", "'iscsi://ann%********@san1/iqn.2026-01.x:y/1'"),
            ("/root/iscsi:/ann%pw@san1: not found", "/root/iscsi:/ann%********@san1: not found"),
            ("nbd://:pw@a and nbd://b:pw@c\n", "nbd://:********@a and nbd://b:********@c\n"),
            (
                "\"iscsi://san1/t/1?target_user=b&target_password=pw\": bad",
                "\"iscsi://san1/t/1?target_user=b&target_password=********\": bad",
            ),
        ] {
            assert_eq!(without_passwords(text), expected);
            assert_eq!(without_passwords(expected), expected);
        }
    }

    #[test]
    fn password_of_an_argument_may_have_spaces() {
        assert_eq!(password("iscsi://ann%a b@san1/t/1"), Some("a b"));
        assert_eq!(password("ann:pw@san1:8443"), Some("pw"));
        assert_eq!(password("tank/db@monday"), None);
    }

    #[test]
    fn other_text_is_unchanged() {
        for text in [
            "https://san1:8443/api/v1/tank/web@monday",
            "https://[2001:db8::1]:8443/web@monday",
            "rbd://pool/image@snap iscsi://ann@san1/iqn.2026-01.x:y/1",
            "root@san1: key=value",
        ] {
            assert_eq!(without_passwords(text), text);
        }
    }
}
