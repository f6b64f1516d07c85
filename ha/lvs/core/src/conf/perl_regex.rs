//! Translates Perl regular expressions for the checks' regex engine, which runs in linear time and so supports neither
//! look-around nor back-references.

use regex_lite::Regex;

/// Perl's `$` also matches before a final newline.
const END_ANCHOR: &str = r"(?:\n?\z)";

#[derive(Debug, thiserror::Error)]
pub(crate) enum RegexError {
    #[error("unsupported regular expression ({0}); rewrite it, or use a script for the check")]
    Unsupported(regex_lite::Error),
    #[error("the regular expression ends in a backslash")]
    TrailingBackslash,
    #[error("the regular expression has an unclosed [")]
    UnclosedSet,
}

/// Translates `perl`. `flags` are letters from `(?imsxU)`.
pub(crate) fn translate(perl: &str, flags: &str) -> Result<String, RegexError> {
    let mut out = if flags.is_empty() { String::new() } else { format!("(?{flags})") };
    let is_multiline = flags.contains('m')
        || perl
            .split("(?")
            .skip(1)
            .any(|rest| rest.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'm'));

    let mut rest = perl;
    while let Some(c) = next_char(&mut rest) {
        match c {
            '\\' => translate_escape(&mut rest, &mut out, false)?,
            '[' => translate_set(&mut rest, &mut out)?,
            '{' if !out.is_empty() && is_repetition_count(rest) => out.push(c),
            '{' => out += r"\{",
            '$' if !is_multiline => out += END_ANCHOR,
            c => out.push(c),
        }
    }

    Regex::new(&out).map(|_| out).map_err(RegexError::Unsupported)
}

fn next_char(rest: &mut &str) -> Option<char> {
    let mut chars = rest.chars();
    let c = chars.next();
    *rest = chars.as_str();
    c
}

/// Whether the `{` that precedes `rest` starts a repetition count. In Perl, any other `{` is a literal.
fn is_repetition_count(rest: &str) -> bool {
    rest.split_once('}').is_some_and(|(count, _)| {
        count.starts_with(|c: char| c.is_ascii_digit())
            && count.chars().all(|c| c.is_ascii_digit() || c == ',')
    })
}

fn translate_escape(rest: &mut &str, out: &mut String, in_set: bool) -> Result<(), RegexError> {
    match next_char(rest).ok_or(RegexError::TrailingBackslash)? {
        'Q' => {
            let (plain, after) = rest.split_once(r"\E").unwrap_or((rest, ""));
            *out += &regex_lite::escape(plain);
            *rest = after;
        }
        'Z' if !in_set => *out += END_ANCHOR,
        'h' => *out += if in_set { r"\x20\t" } else { r"[\x20\t]" },
        'e' => *out += r"\x1b",
        'x' if rest.starts_with('{') => {
            next_char(rest);
            *out += r"\x{";
        }
        c if c.is_ascii_alphanumeric() => out.extend(['\\', c]),
        c => *out += &format!(r"\x{{{:x}}}", u32::from(c)),
    }
    Ok(())
}

fn translate_set(rest: &mut &str, out: &mut String) -> Result<(), RegexError> {
    out.push('[');
    if rest.starts_with('^') {
        out.extend(next_char(rest));
    }

    let start = out.len();
    loop {
        match next_char(rest).ok_or(RegexError::UnclosedSet)? {
            ']' if out.len() > start => break,
            '\\' => translate_escape(rest, out, true)?,
            '[' if rest.starts_with(':') && rest.contains(":]") => {
                let (name, after) = rest.split_once(":]").unwrap_or_default();
                *out += &format!("[{name}:]");
                *rest = after;
            }
            // Next to a class, as in `[\w-.]`, a hyphen does not form a range.
            '-' if [r"\w", r"\d", r"\s"].iter().any(|class| out.ends_with(class)) => *out += r"\-",
            c @ ('[' | ']' | '&' | '~' | ' ' | '#') => *out += &format!(r"\x{{{:x}}}", u32::from(c)),
            c => out.push(c),
        }
    }

    out.push(']');
    Ok(())
}
