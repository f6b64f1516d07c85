//! The regular expressions with which the API's schemas state what the checks accept.

/// A pool's name, except that `all` is reserved.
pub const POOL: &str = "^[a-z][a-z0-9-]{0,14}$";
/// A schedule's name.
pub const SCHEDULE: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,39}$";
/// The name of a target.
pub const ISCSI_NAME: &str = r"^([iI][qQ][nN]|[eE][uU][iI]|[nN][aA][aA])\.[A-Za-z0-9][A-Za-z0-9.:_-]{0,218}$";
/// An iSCSI name or an NQN.
pub const INITIATOR: &str =
    r"^([iInN][qQ][nN]|[eE][uU][iI]|[nN][aA][aA])\.[A-Za-z0-9][A-Za-z0-9.:_-]{0,218}$";
/// A CHAP secret.
pub const CHAP_SECRET: &str = "^[!-~]{12,255}$";
/// A label's key.
pub const LABEL_KEY: &str = "^[A-Za-z0-9][A-Za-z0-9._/-]{0,62}$";
/// A label's value. The last range is literal, because no escape for it works in all languages.
pub const LABEL_VALUE: &str = concat!(
    r"^[^\u0000-\u001f\u007f-\u009f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb",
    "\u{e0000}-\u{e007f}]{0,253}$"
);
/// A mirror's key.
pub const MIRROR_KEY: &str = "^plinth-mirror-1-[0-9A-Fa-f]{64}$";
/// What a mirror's destination puts before the names of the volumes.
pub const MIRROR_PREFIX: &str = "^([A-Za-z0-9][A-Za-z0-9._-]{0,31})?$";

const OCTET: &str = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])";
const PORT: &str = "(6553[0-5]|655[0-2][0-9]|65[0-4][0-9]{2}|6[0-4][0-9]{3}|[1-5][0-9]{4}|[1-9][0-9]{0,3})";

fn ipv4() -> String {
    format!(r"({OCTET}\.){{3}}{OCTET}")
}

/// RFC 3986 3.2.2.
fn ipv6() -> String {
    let group = "[0-9A-Fa-f]{1,4}";
    let head = |more: usize| format!("(({group}:){{0,{more}}}{group})?::");
    let heads = (0..5).map(|more| format!("{}({group}:){{{}}}", head(more), 4 - more));

    let first_96_bits = format!("({group}:){{6}}|::({group}:){{5}}|{}", Vec::from_iter(heads).join("|"));
    format!("(({first_96_bits})({group}:{group}|{})|{}{group}|{})", ipv4(), head(5), head(6))
}

/// `IP:PORT`.
pub fn socket_address() -> String {
    format!(r"^({}|\[{}(%[0-9]{{1,9}})?\]):{PORT}$", ipv4(), ipv6())
}

/// `plinth://HOST[:PORT]/POOL`, except that the pool `all` is reserved.
pub fn mirror_url() -> String {
    format!(
        r"^plinth://([A-Za-z0-9][A-Za-z0-9._-]{{0,252}}|\[{}\])(:{PORT})?/{}/*$",
        ipv6(),
        POOL.trim_matches(['^', '$'])
    )
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::mirrors::{MirrorUrl, key_bytes};
    use crate::{Secret, labels, names, schedules};

    /// Compares `pattern` with `accepts`, for the examples and for variants of them with a character more or less.
    fn compare(pattern: &str, examples: &[&str], accepts: impl Fn(&str) -> bool) {
        let regex = regex_lite::Regex::new(pattern).unwrap();

        for example in examples {
            assert!(accepts(example), "{example:?}");

            for index in 0..=example.len() {
                let (start, end) = example.split_at(index);
                let longer = "9g.:/_- \né\u{200b}\u{e0001}".chars().map(|c| format!("{start}{c}{end}"));
                let shorter = format!("{start}{}", end.get(1..).unwrap_or_default());

                for text in longer.chain([shorter]) {
                    assert_eq!(regex.is_match(&text), accepts(&text), "{text:?}");
                }
            }
        }
    }

    #[test]
    fn name_patterns_agree_with_the_checks() {
        let text = |len| "x".repeat(len);
        let label = |key: &str, value: &str| labels::check(&[(key.into(), value.into())].into()).is_ok();

        compare(POOL, &["a", &text(15)], |name| names::check_pool(name).is_ok());
        compare(SCHEDULE, &["a", &text(40)], |name| schedules::check_schedule_name(name).is_ok());
        compare(ISCSI_NAME, &["IQN.a", "naa.1", &format!("eui.{}", text(219))], |name| {
            names::check_target(name).is_ok()
        });
        compare(INITIATOR, &["IQN.a", "naa.1", &format!("nqn.{}", text(219))], |name| {
            names::initiator(name).is_ok()
        });
        compare(CHAP_SECRET, &[&text(12), &text(255)], |secret| names::check_secret(secret).is_ok());
        compare(LABEL_KEY, &["a", &text(63)], |key| label(key, ""));
        compare(LABEL_VALUE, &["", &text(252), &text(253)], |value| label("a", value));
        compare(MIRROR_KEY, &[&format!("plinth-mirror-1-{}", "a0".repeat(32))], |key| {
            key_bytes(&Secret(key.into())).is_ok()
        });
    }

    #[test]
    fn address_patterns_agree_with_the_parsers() {
        let hosts =
            ["1.25.255.199", "[::]", "[1:2:3:4:5:6:7:8]", "[1:2:3:4:5:6:7::]", "[fd00::5]", "[1::f:1.2.3.4]"];

        for host in hosts {
            compare(&socket_address(), &[&format!("{host}:6553")], |text| text.parse::<SocketAddr>().is_ok());
            compare(
                &mirror_url(),
                &[&format!("plinth://{host}/a"), &format!("plinth://{host}:6553/tank/")],
                |text| text.parse::<MirrorUrl>().is_ok(),
            );
        }
    }
}
