//! The lexical grammar of drbd.conf, as nom parsers.
//!
//! ```text
//! blank   = white space | "#" up to the end of the line
//! word    = letters, digits, ".", "_", "/", "-"
//! quoted  = '"' anything on one line, with \" and \\ '"'
//! inet6   = "[" an address, with a zone after "%" "]"
//! mark    = one of { } ; : [ ]
//! skipped = "{" anything with balanced braces "}"
//! ```

use std::borrow::Cow;

use nom::branch::alt;
use nom::bytes::complete::{is_not, take_while, take_while1};
use nom::character::complete::{anychar, char, multispace1, none_of, one_of, satisfy};
use nom::combinator::{eof, map, opt, peek, recognize, value, verify};
use nom::multi::many0_count;
use nom::sequence::{delimited, pair, preceded, terminated};
use nom::{IResult, Parser};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Token<'t> {
    /// A plain word.
    Word(&'t str),
    /// The contents of a quoted string.
    Quoted(Cow<'t, str>),
    /// An IPv6 address, without its brackets.
    Inet6(&'t str),
    /// One of `{};:[]`.
    Mark(char),
    /// A quoted string that is not closed on its line.
    UnclosedQuote(&'t str),
    /// An unquoted word with characters that require quotes.
    NeedsQuotes(&'t str),
}

type Parsed<'t, T> = IResult<&'t str, T>;

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._/-".contains(c)
}

/// Whether `text` is valid without quotes.
pub(crate) fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(is_word_char)
}

/// White space and comments.
pub(crate) fn whitespace_and_comments(text: &str) -> Parsed<'_, &str> {
    recognize(many0_count(alt((multispace1, comment)))).parse(text)
}

fn comment(text: &str) -> Parsed<'_, &str> {
    recognize(pair(char('#'), take_while(|c| c != '\n'))).parse(text)
}

/// Parses the next token. Fails only at the end of the input.
pub(crate) fn token(text: &str) -> Parsed<'_, Token<'_>> {
    alt((
        map(terminated(take_while1(is_word_char), peek(word_boundary)), Token::Word),
        map(quoted, Token::Quoted),
        map(inet6, Token::Inet6),
        map(one_of("{};:[]"), Token::Mark),
        map(recognize(pair(char('"'), opt(is_not("\n")))), Token::UnclosedQuote),
        map(
            recognize(pair(anychar, take_while(|c: char| !c.is_whitespace() && !"{};\"".contains(c)))),
            Token::NeedsQuotes,
        ),
    ))
    .parse(text)
}

/// Matches what may directly follow a word.
fn word_boundary(text: &str) -> Parsed<'_, ()> {
    alt((value((), eof), value((), satisfy(|c| c.is_whitespace() || "{};:[]\"#".contains(c))))).parse(text)
}

fn quoted(text: &str) -> Parsed<'_, Cow<'_, str>> {
    let fragment = alt((recognize(pair(char('\\'), none_of("\n"))), is_not("\"\\\n")));
    let inside = recognize(many0_count(fragment));
    map(delimited(char('"'), inside, char('"')), unescape).parse(text)
}

/// Removes each escaping backslash and keeps the next character literally.
fn unescape(text: &str) -> Cow<'_, str> {
    if !text.contains('\\') {
        return Cow::Borrowed(text);
    }

    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        out.push(if c == '\\' { chars.next().unwrap_or(c) } else { c });
    }

    Cow::Owned(out)
}

fn inet6(text: &str) -> Parsed<'_, &str> {
    let address =
        verify(take_while1(|c: char| c.is_ascii_hexdigit() || ":.".contains(c)), |a: &str| a.contains(':'));
    let zone = preceded(char('%'), take_while1(is_word_char));
    delimited(char('['), recognize(pair(address, opt(zone))), char(']')).parse(text)
}

/// Matches the text that `skip` ignores: words up to an opening brace, then everything up to the matching closing brace.
pub(crate) fn skipped(text: &str) -> Parsed<'_, &str> {
    let name = alt((value((), quoted), value((), is_not("\"#{};")), value((), comment)));
    let (inside, _) = pair(many0_count(name), char('{')).parse(text)?;
    let mut depth = 1_usize;
    let mut rest = inside;

    while depth > 0 {
        let mut piece = alt((value(' ', quoted), value(' ', comment), value(' ', is_not("\"#{}")), anychar));
        let (after, c) = piece.parse(rest)?;
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }

        rest = after;
    }

    let length = text.len() - rest.len();
    Ok((rest, text.get(..length).unwrap_or(text)))
}

/// `skip` at the beginning of a statement.
pub(crate) fn skip(text: &str) -> Parsed<'_, &str> {
    verify(take_while1(is_word_char), |word: &str| word == "skip").parse(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(mut text: &str) -> Vec<Token<'_>> {
        let mut all = Vec::new();
        loop {
            text = whitespace_and_comments(text).unwrap().0;
            if text.is_empty() {
                return all;
            }

            let (rest, token) = token(text).unwrap();
            assert!(rest.len() < text.len());

            all.push(token);
            text = rest;
        }
    }

    #[test]
    fn tokenizer_splits_words_strings_and_punctuation() {
        use Token::{Inet6, Mark, NeedsQuotes, Quoted, UnclosedQuote, Word};

        let quoted = |text: &'static str| Quoted(Cow::Borrowed(text));
        assert_eq!(
            tokens("on \"a b\" { # } \"\n address ipv6 [fd00::1%eth0]:7789;\t}"),
            [
                Word("on"),
                quoted("a b"),
                Mark('{'),
                Word("address"),
                Word("ipv6"),
                Inet6("fd00::1%eth0"),
                Mark(':'),
                Word("7789"),
                Mark(';'),
                Mark('}')
            ]
        );
        assert_eq!(tokens("/dev/x[3]"), [Word("/dev/x"), Mark('['), Word("3"), Mark(']')]);
        assert_eq!(tokens(r#""a\"b\\c\d" "" "#), [quoted(r#"a"b\cd"#), quoted("")]);
        assert_eq!(tokens("\"a;\nb"), [UnclosedQuote("\"a;"), Word("b")]);
        assert_eq!(tokens("a+x;é"), [NeedsQuotes("a+x"), Mark(';'), NeedsQuotes("é")]);
    }

    #[test]
    fn skip_blocks_are_consumed_up_to_the_matching_brace() {
        for (text, rest) in
            [("{ a { b } \"}\" # }\n } x", " x"), (" resource r1 {}y", "y"), ("\"{\" { ' }z", "z")]
        {
            assert_eq!(skipped(text).unwrap().0, rest, "{text}");
        }

        assert!(skipped("{ a { }").is_err() && skipped("a; {}").is_err());
        assert!(skip("skip {").is_ok() && skip("skipped {").is_err());
    }
}
