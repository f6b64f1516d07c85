//! Masks the passwords in configuration text before it is printed.

use std::sync::LazyLock;

use base::url::{MASK, without_passwords};
use regex_lite::Regex;

/// Each rule keeps its first capture group, and masks the rest of the match.
static RULES: LazyLock<Vec<Regex>> = LazyLock::new(|| {
    let name = r"[\w.-]*(?:pass|pwd|secret|community|credential|accounts|api_?key|cephx_key|access_?key|auth_?key|[_-]token|token[_-])[\w.-]*";
    let rules = [
        // targets.conf: the user name is kept.
        r#"(?im)^([ \t#]*(?:(?:incoming|outgoing)(?:discovery)?user|account)[ \t=]+["']?[^\s"']+["']?[ \t]+)\S[^\r\n]*"#.to_owned(),
        r#"(?i)(shared-secret\s+)(?:"(?:[^"\\]|\\.)*"|[^\s;]+\s*;)"#.to_owned(),
        format!(r#"(?i)(\b{name}\s*=\s*)(?:"[^"]*"|'[^']*'|[^\s"',]+)"#),
        // Matches a cloud API token, but not totem's numeric token timeout.
        r#"(\btoken\s*=\s*)["'][^"']*[^"'\d][^"']*["']"#.to_owned(),
    ];

    rules.iter().map(|rule| Regex::new(rule).expect("the rules are constant")).collect()
});

/// Masks the passwords of URLs, targets.conf, drbd.conf and cluster.conf in `text`, even in commented-out lines.
pub fn hidden(text: &str) -> String {
    RULES.iter().fold(without_passwords(text).into_owned(), |text, rule| {
        rule.replace_all(&text, format!("${{1}}{MASK}")).into_owned()
    })
}
