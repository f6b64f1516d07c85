//! A fast path for entries in the form that lvm2 writes to disk. Almost all entries of a text of several megabytes have this
//! form.
//!
//! This is not a second grammar. [`super::grammar`] gives the same result for every entry that the fast path accepts. Everything else,
//! including all errors, is left to the grammar.

use super::grammar::EntryHead;
use super::{Item, Value};

/// The maximum number of decimal digits that is guaranteed to fit in an `i64`.
const DIGITS_MAX: usize = 18;

/// The characters that may appear in names.
static IS_NAME_CHAR: [bool; 256] = {
    let mut all = [false; 256];
    let mut byte = 0u8;
    while byte < 128 {
        all[byte as usize] = byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.' | b'+');
        byte += 1;
    }
    all
};

/// Parses `key {`, `key = value`, or `key = [value, value]` with the values on the key's line or on the next.
#[inline(always)]
pub(super) fn head(text: &str) -> Option<(&str, EntryHead<'_>)> {
    let end = text.bytes().position(|byte| !IS_NAME_CHAR[usize::from(byte)]).filter(|end| *end > 0)?;
    let (key, after) = text.split_at_checked(end)?;
    let Some(after) = after.strip_prefix(" = ") else {
        return Some((after.strip_prefix(" {")?, EntryHead::Section(key.into())));
    };

    let (after, item) = match after.strip_prefix('[') {
        Some(inside) => list(inside)?,
        None => value(after).map(|(after, value)| (after, Item::Value(value)))?,
    };

    Some((after, EntryHead::Field(key.into(), item, false)))
}

#[inline(always)]
fn value(text: &str) -> Option<(&str, Value<'_>)> {
    if let Some(inside) = text.strip_prefix('"') {
        let (contents, after) = inside.split_at_checked(find_quote_or_backslash(inside.as_bytes())?)?;
        return Some((after.strip_prefix('"')?, Value::Text(contents.into())));
    }

    let mut number = 0;
    let mut end = 0;
    let bytes = text.as_bytes();
    while end < DIGITS_MAX && bytes.get(end)?.is_ascii_digit() {
        number = number * 10 + i64::from(bytes[end] - b'0');
        end += 1;
    }

    let is_plain = end == 1 || end > 1 && bytes[0] != b'0';
    let is_terminated = matches!(bytes.get(end)?, b'\n' | b',' | b']');
    (is_plain && is_terminated).then(|| (&text[end..], Value::Int(number)))
}

/// Finds the first quote or backslash, eight bytes at a time. It does not search the last few bytes of the text.
#[inline(always)]
fn find_quote_or_backslash(bytes: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 255;

    // The lowest set bit of the result is in the first byte that equals `byte`.
    let has = |word: u64, byte: u8| {
        let differs = word ^ (ONES * u64::from(byte));
        differs.wrapping_sub(ONES) & !differs & (ONES << 7)
    };

    bytes.as_chunks::<8>().0.iter().enumerate().find_map(|(at, eight)| {
        let word = u64::from_le_bytes(*eight);
        let found = has(word, b'"') | has(word, b'\\');
        (found != 0).then(|| at * 8 + found.trailing_zeros() as usize / 8)
    })
}

#[inline(always)]
fn list(inside: &str) -> Option<(&str, Item<'_>)> {
    if let Some(after) = inside.strip_prefix(']') {
        return Some((after, Item::List { values: Vec::new(), per_line: 0 }));
    }

    let (is_multiline, mut rest) = inside.strip_prefix('\n').map_or((false, inside), |rest| (true, rest));
    let mut values = Vec::with_capacity(4);

    loop {
        let (after, value) = value(rest)?;
        values.push(value);

        match after.strip_prefix(", ") {
            Some(next) => rest = next,
            None if is_multiline => {
                let per_line = u8::try_from(values.len()).ok()?;
                return Some((after.strip_prefix("\n]")?, Item::List { values, per_line }));
            }
            None => return Some((after.strip_prefix(']')?, Item::List { values, per_line: 0 })),
        }
    }
}

/// Whether the fast path either rejects `text` or parses it exactly as the grammar does.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn matches_grammar(text: &str) -> bool {
    head(text).is_none_or(|parsed| super::grammar::head(text) == Ok(parsed))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TRAILING_TEXT: &str = "\n}\n}\n}\n}\n";

    #[test]
    fn fast_path_accepts_typical_on_disk_entries() {
        for entry in [
            "lv-1.a_b {",
            "start_extent = 0",
            "time = 999999999999999999",
            "host = \"n\u{e4}me of it\"",
            "flags = []",
            "status = [\"READ\", \"\"]",
            "stripes = [\n\"pv0\", 50\n]",
        ] {
            let text = format!("{entry}{TRAILING_TEXT}");
            assert!(
                head(&text).is_some_and(|(after, _)| after == TRAILING_TEXT) && matches_grammar(&text),
                "{entry}"
            );
        }
        for entry in
            ["a = 010", "a = 1.5", "a = 9999999999999999999", "a = \"b\\\"\"", "a=1", "a = [1,\n2]", " = 1"]
        {
            assert!(head(&format!("{entry}{TRAILING_TEXT}")).is_none(), "{entry}");
        }
    }

    proptest! {
        #[test]
        fn fast_path_agrees_with_full_parser(entries in prop::collection::vec(
            r#"[a+.]{0,2}( = | = | \{|=)(\[\n?)?((0|7|19|08|"a"|""|"\\"|"\u{e4}\u{a2}!"|-|\.)(, |,\n| |,)?){0,3}\n?\]?"#, 20)
        ) {
            for entry in entries {
                prop_assert!(matches_grammar(&(entry + TRAILING_TEXT)));
            }
        }
    }
}
