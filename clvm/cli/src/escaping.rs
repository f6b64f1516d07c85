//! Escapes text that may come from a disk's metadata, so that it cannot control a terminal or forge a line.

use std::fmt::Write;

use base::text::{escape_unprintable, is_nonprinting};

/// Escapes one line, except for the tabs of lvm2's layouts.
pub fn line(text: &str) -> String {
    Vec::from_iter(text.split('\t').map(escape_unprintable)).join("\t")
}

/// Escapes each of `lines`, and joins them.
pub fn lines(lines: &[String]) -> String {
    Vec::from_iter(lines.iter().map(|text| line(text))).join("\n")
}

/// Escapes a text of several lines, and starts each line with `prefix`.
pub fn prefixed(prefix: &str, text: &str) -> String {
    text.split('\n').map(|text| format!("{prefix}{}\n", line(text))).collect()
}

/// Formats a JSON value. JSON itself requires an escape only for the first 32 characters.
pub fn json(value: &serde_json::Value) -> String {
    let mut text = String::new();

    for c in value.to_string().chars() {
        if !is_nonprinting(c) {
            text.push(c);
            continue;
        }

        for unit in c.encode_utf16(&mut [0; 2]) {
            let _ = write!(text, "\\u{unit:04x}");
        }
    }
    text
}
