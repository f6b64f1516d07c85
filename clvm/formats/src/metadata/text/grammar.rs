//! The grammar, as nom parsers.
//!
//! ```text
//! entry    = key ( "{" entries "}" | "=" ( value | "[" { value [","] } "]" ) )
//! key      = any characters except whitespace and # = { }, or a string
//! value    = number | string | bare word
//! number   = [+-] digits [ "." digits ]           a leading 0 means octal, as in C
//! string   = '"' with \" and \\ inside '"', or between ' without escapes
//! comment  = "#" up to the end of the line
//! ```
//!
//! [`super::TextReader`] assembles the entries into sections.

use std::borrow::Cow;

use nom::branch::alt;
use nom::bytes::complete::{take_till, take_while};
use nom::character::complete::{char, digit0, digit1, one_of};
use nom::combinator::{opt, recognize};
use nom::error::{ErrorKind, ParseError};
use nom::sequence::{delimited, pair, preceded};
use nom::{Err, IResult, Parser};

use super::{Item, Value};

/// A parse error message. It is empty if another rule may still match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SyntaxError(pub Cow<'static, str>);

impl<I> ParseError<I> for SyntaxError {
    fn from_error_kind(_: I, _: ErrorKind) -> Self {
        SyntaxError::default()
    }

    fn append(_: I, _: ErrorKind, other: Self) -> Self {
        other
    }
}

pub(super) type ParseResult<'t, T> = IResult<&'t str, T, SyntaxError>;

pub(super) fn syntax_failure<T>(message: impl Into<Cow<'static, str>>) -> Result<T, Err<SyntaxError>> {
    Err(Err::Failure(SyntaxError(message.into())))
}

/// The start of an entry: a section or a field.
#[derive(PartialEq)]
pub(super) enum EntryHead<'t> {
    Section(Cow<'t, str>),
    /// A field's key and value, and whether `=` follows the key without whitespace.
    Field(Cow<'t, str>, Item<'t>, bool),
}

/// Parses a key and, unless it opens a section, its value.
pub(super) fn head(text: &str) -> ParseResult<'_, EntryHead<'_>> {
    let (after, key) = key(text)?;
    let is_compact_syntax = after.starts_with('=');
    let (after, ()) = skip_whitespace(after)?;
    if let Some(inside) = after.strip_prefix('{') {
        return Ok((inside, EntryHead::Section(key)));
    }
    let Some(after) = after.strip_prefix('=') else {
        return syntax_failure(format!("expected = or {{ after {}", error_excerpt(&key)));
    };

    let (after, item) = preceded(skip_whitespace, alt((list, value.map(Item::Value)))).parse(after)?;
    Ok((after, EntryHead::Field(key, item, is_compact_syntax)))
}

fn key(text: &str) -> ParseResult<'_, Cow<'_, str>> {
    let bare = word(b"#={}\"'").map(Cow::Borrowed);
    match alt((bare, string, single_quoted_string)).parse(text) {
        Ok((_, key)) if key.is_empty() => syntax_failure("empty key"),
        Err(Err::Error(_)) => syntax_failure(format!("expected a key, found {}", error_excerpt(text))),
        parsed => parsed,
    }
}

/// Parses a word up to whitespace or one of `ends`. All terminators are ASCII, so the parser can scan bytes instead of characters. The
/// speedup matters for texts of several megabytes.
fn word<'t>(ends: &'static [u8]) -> impl Parser<&'t str, Output = &'t str, Error = SyntaxError> {
    move |text: &'t str| {
        let is_end = |byte: &u8| byte.is_ascii_whitespace() || ends.contains(byte);
        match text.as_bytes().iter().position(is_end).unwrap_or(text.len()) {
            0 => Err(Err::Error(SyntaxError::default())),
            end => Ok((&text[end..], &text[..end])),
        }
    }
}

/// Skips whitespace, line breaks and comments.
pub(super) fn skip_whitespace(text: &str) -> ParseResult<'_, ()> {
    let mut rest = text.trim_ascii_start();
    while rest.starts_with('#') {
        rest = comment(rest)?.0.trim_ascii_start();
    }

    Ok((rest, ()))
}

pub(super) fn comment(text: &str) -> ParseResult<'_, &str> {
    preceded(char('#'), take_till(|c| c == '\n')).parse(text)
}

fn value(text: &str) -> ParseResult<'_, Value<'_>> {
    match text.as_bytes().first() {
        Some(b'"') => string.map(Value::Text).parse(text),
        Some(b'\'') => single_quoted_string.map(Value::Text).parse(text),
        Some(b'+' | b'-' | b'.' | b'0'..=b'9') => number(text),
        _ => match word(b"#={}[],\"'").parse(text) {
            Ok((after, word)) => Ok((after, Value::Text(word.into()))),
            Err(_) => syntax_failure(format!("expected a value, found {}", error_excerpt(text))),
        },
    }
}

fn number(text: &str) -> ParseResult<'_, Value<'_>> {
    let sign = || opt(one_of("+-"));
    let with_point = recognize((sign(), digit0, char('.'), digit0));
    let parsed: ParseResult<'_, &str> = recognize(pair(sign(), digit1)).parse(text);
    let (after, digits) = match parsed {
        Ok((after, _)) if after.starts_with('.') => return float(with_point, text),
        Err(_) => return float(with_point, text),
        Ok(parsed) => parsed,
    };

    let radix = if digits.trim_start_matches(['+', '-']).starts_with('0') { 8 } else { 10 };
    match i64::from_str_radix(digits, radix) {
        Ok(value) => Ok((after, Value::Int(value))),
        Err(_) => syntax_failure(format!(
            "invalid number {}: expected an integer below 2^63",
            error_excerpt(digits)
        )),
    }
}

fn float<'t>(
    mut rule: impl Parser<&'t str, Output = &'t str, Error = SyntaxError>,
    text: &'t str,
) -> ParseResult<'t, Value<'t>> {
    match rule.parse(text) {
        Ok((after, digits)) if digits.contains(|c: char| c.is_ascii_digit()) => {
            Ok((after, Value::Float(digits.into())))
        }
        _ => syntax_failure(format!("invalid number {}", error_excerpt(text))),
    }
}

/// Parses a double-quoted string and removes its escapes.
fn string(text: &str) -> ParseResult<'_, Cow<'_, str>> {
    let inside = text.strip_prefix('"').ok_or_else(|| Err::Error(SyntaxError::default()))?;

    let bytes = inside.as_bytes();
    let is_special = |byte: &u8| *byte == b'"' || *byte == b'\\';
    match bytes.iter().position(is_special) {
        Some(end) if bytes[end] == b'"' => Ok((&inside[end + 1..], inside[..end].into())),
        Some(_) => escaped(inside),
        None => syntax_failure("unterminated string: missing closing \""),
    }
}

fn escaped(inside: &str) -> ParseResult<'_, Cow<'_, str>> {
    let mut text = String::new();
    let mut chars = inside.chars();
    while let Some(character) = chars.next() {
        match character {
            '"' => return Ok((chars.as_str(), text.into())),
            '\\' => match chars.next() {
                Some(quoted @ ('"' | '\\')) => text.push(quoted),
                Some(other) => text.extend(['\\', other]),
                None => break,
            },
            _ => text.push(character),
        }
    }

    syntax_failure("unterminated string: missing closing \"")
}

fn single_quoted_string(text: &str) -> ParseResult<'_, Cow<'_, str>> {
    let inside = take_while(|c| c != '\'').map(Cow::Borrowed);
    delimited(char('\''), inside, char('\'')).parse(text)
}

/// Parses `[value, value]`. The first line with values determines the number of values per line.
fn list(text: &str) -> ParseResult<'_, Item<'_>> {
    let (mut rest, _) = char('[').parse(text)?;
    let is_multiline = rest.trim_start_matches([' ', '\t']).starts_with('\n');
    let mut values = Vec::new();
    let mut per_line = 0;

    loop {
        let (after, ()) = skip_whitespace(rest)?;
        if let Some(after) = after.strip_prefix(']') {
            return Ok((after, Item::List { values, per_line }));
        }

        let (after, value) = value(after)?;
        let after = after.trim_start_matches([' ', '\t']);
        values.push(value);
        rest = after.strip_prefix(',').unwrap_or(after);

        if is_multiline && per_line == 0 && rest.trim_start_matches([' ', '\t']).starts_with('\n') {
            per_line = u8::try_from(values.len()).unwrap_or(u8::MAX);
        }
    }
}

/// Returns the first characters of a text, for error messages.
fn error_excerpt(text: &str) -> String {
    if text.is_empty() {
        return "the end of the text".to_owned();
    }

    let line = text.lines().next().unwrap_or_default();
    let short: String = line.chars().take(30).collect();
    format!("{short:?}")
}
