//! Decodes configuration files, compares untrusted names, escapes untrusted text for terminals and line-based scripts,
//! and formats OS errors.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8};

/// The text of a file.
pub struct DecodedText {
    /// The text without a byte order mark. U+FFFD stands for invalid bytes.
    pub text: String,
    /// Whether some bytes were invalid. They do no harm in a comment, but the caller must refuse a name or secret that has them.
    pub is_lossy: bool,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
pub fn decode(bytes: &[u8]) -> DecodedText {
    decode_declared(bytes, "UTF-8")
}

/// Decodes a file that names its own encoding. A byte order mark takes precedence, and an unknown name counts as UTF-8.
pub fn decode_declared(bytes: &[u8], name: &str) -> DecodedText {
    let encoding = Encoding::for_label_no_replacement(name.as_bytes()).unwrap_or(UTF_8);

    // A name that was readable without a byte order mark is not in UTF-16, whatever it says.
    let (text, _, is_lossy) = encoding.output_encoding().decode(bytes);
    DecodedText { text: text.into_owned(), is_lossy }
}

impl DecodedText {
    /// Turns CR LF and CR into LF.
    #[must_use]
    pub fn with_lf_line_ends(self) -> DecodedText {
        DecodedText { text: self.text.replace("\r\n", "\n").replace('\r', "\n"), ..self }
    }

    /// Whether `part` of the text was decoded from invalid bytes.
    pub fn has_invalid_bytes_in(&self, part: &str) -> bool {
        self.is_lossy && part.contains(char::REPLACEMENT_CHARACTER)
    }
}

/// The message for a line that has invalid bytes outside a comment.
pub const INVALID_LINE: &str = "the line is not valid UTF-8; save the file as UTF-8";

/// Returns the text of [`decode`] with LF line ends.
pub fn file_text(bytes: &[u8]) -> String {
    decode(bytes).with_lf_line_ends().text
}

/// Returns `text` case-folded (RFC 3722 3.1).
pub fn folded(text: &str) -> impl Iterator<Item = char> + '_ {
    text.chars().flat_map(char::to_lowercase)
}

/// Whether two names are equal, ignoring case.
pub fn same_name(a: &str, b: &str) -> bool {
    if a.is_ascii() && b.is_ascii() { a.eq_ignore_ascii_case(b) } else { folded(a).eq(folded(b)) }
}

/// Whether a terminal interprets `c` instead of displaying it: control characters, line separators and bidirectional formatting.
pub fn is_nonprinting(c: char) -> bool {
    let is_formatting = matches!(
        c,
        '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
            | '\u{fff9}'..='\u{fffb}' | '\u{e0000}'..='\u{e007f}'
    );
    c.is_control() || is_formatting
}

/// Escapes the non-printing characters in `text`, so that it stays on one line.
pub fn escape_unprintable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_nonprinting) {
        return Cow::Borrowed(text);
    }

    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_nonprinting(c) { out.extend(c.escape_default()) } else { out.push(c) }
    }

    Cow::Owned(out)
}

/// Quotes `word` for a shell, so that a path with a space can be pasted.
pub fn escape_for_shell(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+=:,@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }

    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Formats `error` as strerror(3) does, without the error number that std appends.
pub fn strerror(error: &std::io::Error) -> String {
    let mut text = error.to_string();
    text.truncate(text.find(" (os error ").unwrap_or(text.len()));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_quoting_round_trips() {
        for word in ["/srv/disk1.img", "a b", "it's", "", "$HOME;x", "\u{e9}"] {
            let command = format!("printf %s {}", escape_for_shell(word));
            let printed = std::process::Command::new("sh").args(["-c", &command]).output().unwrap().stdout;
            assert_eq!(String::from_utf8(printed).unwrap(), word);
        }
        assert_eq!(escape_for_shell("/srv/disk1.img"), "/srv/disk1.img");
    }

    #[test]
    fn every_line_end_gives_the_same_text() {
        for saved in ["a\n\nb\n", "a\r\n\r\nb\r\n", "a\r\rb\r", "\u{feff}a\r\n\nb\r"] {
            assert_eq!(file_text(saved.as_bytes()), "a\n\nb\n");
        }
    }

    #[test]
    fn byte_order_mark_selects_the_encoding_and_is_dropped() {
        let wide = |order: fn(u16) -> [u8; 2]| Vec::from_iter("\u{feff}é".encode_utf16().flat_map(order));
        for bytes in [wide(u16::to_le_bytes), wide(u16::to_be_bytes), "\u{feff}é".into(), "é".into()] {
            let decoded = decode(&bytes);
            assert_eq!((decoded.text.as_str(), decoded.is_lossy), ("é", false));
        }
    }

    #[test]
    fn invalid_bytes_are_reported() {
        let latin = decode(b"good\nb\xfcro");
        assert_eq!(Vec::from_iter(latin.text.lines().map(|l| latin.has_invalid_bytes_in(l))), [false, true]);
        assert!(decode(b"\xff\xfea").is_lossy && decode(b"\xff\xfe\x00\xd8").is_lossy);
        assert!(!decode("\u{fffd}".as_bytes()).has_invalid_bytes_in("\u{fffd}"));
    }

    #[test]
    fn strerror_omits_the_error_number() {
        assert_eq!(strerror(&std::io::Error::from_raw_os_error(2)), "No such file or directory");
        assert_eq!(strerror(&std::io::Error::other("short read")), "short read");
    }

    #[test]
    fn names_compare_case_insensitively() {
        for (a, b, same) in [
            ("iqn.1998-01.com.vmware:ESX01", "IQN.1998-01.com.vmware:esx01", true),
            ("\u{c4}pfel", "\u{e4}PFEL", true),
            ("a", "b", false),
            ("a", "a ", false),
            ("\u{c4}", "a", false),
        ] {
            assert_eq!((same_name(a, b), same_name(b, a)), (same, same), "{a} {b}");
        }
    }

    #[test]
    fn control_characters_are_escaped() {
        assert!(matches!(escape_unprintable("VM (1) \u{e4}\\"), Cow::Borrowed("VM (1) \u{e4}\\")));
        assert_eq!(
            escape_unprintable("x\nTarget 7: y\u{1b}[31m\u{9b}\u{202e}"),
            "x\\nTarget 7: y\\u{1b}[31m\\u{9b}\\u{202e}"
        );
    }
}
