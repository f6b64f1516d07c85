//! The grammar of a line, written with nom.
//!
//! ```text
//! line     = end | begin | option
//! end      = "</" kind ">"
//! begin    = "<" kind [blanks name] ["/"] ">"        with "/", the block is empty
//! option   = name [blanks] ["="] [blanks] value
//! include  = "include" blanks path                   case-insensitive
//! quoted   = a quote, any characters (that quote only if escaped with a backslash), the same quote
//! ```
//!
//! If a rule does not match, the next one is tried ([`Err::Error`]). Once the start of a rule has matched, no other rule can
//! apply, so [`or_fatal`] stops parsing with a message about what was expected ([`Err::Failure`]). The caller adds the line's
//! location.

use nom::branch::alt;
use nom::bytes::complete::{tag, tag_no_case, take_till, take_while, take_while1};
use nom::character::complete::{anychar, char, one_of, satisfy};
use nom::combinator::{all_consuming, eof, not, opt, recognize, rest};
use nom::error::{ErrorKind, ParseError};
use nom::multi::{fold_many0, many0_count};
use nom::sequence::{delimited, pair, preceded, terminated};
use nom::{Err, IResult, Parser};

/// A syntax error. The message says what is wrong and what was expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SyntaxError {
    /// This rule does not match, but another one may.
    #[error("")]
    Mismatch,
    #[error("missing > at the end of {0}: expected a closing tag such as </target>")]
    UnterminatedEnd(String),
    #[error(
        "missing > at the end of {0}: expected an opening tag such as <target iqn.2001-04.com.example:a>"
    )]
    UnterminatedBegin(String),
    #[error("missing block type: expected an opening tag such as <target iqn.2001-04.com.example:a>")]
    MissingKind,
    #[error("{0}: multi-line values (<<) are not supported")]
    HereDocument(String),
    #[error("incomplete line")]
    Incomplete,
}

impl<I> ParseError<I> for SyntaxError {
    fn from_error_kind(_: I, _: ErrorKind) -> Self {
        SyntaxError::Mismatch
    }

    fn append(_: I, _: ErrorKind, other: Self) -> Self {
        other
    }
}

type ParseResult<'t, T> = IResult<&'t str, T, SyntaxError>;

/// Runs `rule`, and turns a mismatch into the fatal error that `make_error` returns.
fn or_fatal<'t, T>(
    mut rule: impl Parser<&'t str, Output = T, Error = SyntaxError>,
    make_error: impl Fn() -> SyntaxError,
) -> impl FnMut(&'t str) -> ParseResult<'t, T> {
    move |text| {
        rule.parse(text).map_err(|e| match e {
            Err::Error(_) => Err::Failure(make_error()),
            fatal => fatal,
        })
    }
}

/// A parsed line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Statement<'t> {
    /// `</kind>`
    End(&'t str),
    /// `<kind name>`, or the self-closing `<kind name/>`.
    Begin { kind: &'t str, name: &'t str, is_self_closing: bool },
    /// `name value`, with quotes and backslashes not yet removed.
    Option { name: &'t str, value: &'t str },
}

/// Parses a trimmed line.
pub(super) fn statement(line: &str) -> Result<Statement<'_>, SyntaxError> {
    match alt((closing_tag, opening_tag, option)).parse(line) {
        Ok((_, statement)) => Ok(statement),
        Err(Err::Error(error) | Err::Failure(error)) => Err(error),
        Err(Err::Incomplete(_)) => Err(SyntaxError::Incomplete),
    }
}

fn closing_tag(line: &str) -> ParseResult<'_, Statement<'_>> {
    let make_error = || SyntaxError::UnterminatedEnd(line.to_owned());
    let (after, kind) = preceded(tag("</"), or_fatal(up_to_bracket, make_error)).parse(line)?;
    Ok((after, Statement::End(kind.trim())))
}

fn opening_tag(line: &str) -> ParseResult<'_, Statement<'_>> {
    let make_error = || SyntaxError::UnterminatedBegin(line.to_owned());
    let (after, inside) = preceded(char('<'), or_fatal(up_to_bracket, make_error)).parse(line)?;
    let (inside, is_self_closing) = inside.strip_suffix('/').map_or((inside, false), |inside| (inside, true));
    let kind = preceded(blanks, take_till(char::is_whitespace));
    let (_, (kind, name)) = pair(kind, preceded(blanks, rest)).parse(inside)?;
    let kind = unquote(kind);

    let name = unquote(name.trim_end());
    if kind.is_empty() {
        return Err(Err::Failure(SyntaxError::MissingKind));
    }

    Ok((after, Statement::Begin { kind, name, is_self_closing }))
}

fn option(line: &str) -> ParseResult<'_, Statement<'_>> {
    let name = take_till(|c: char| c.is_whitespace() || c == '=');
    let equals = (blanks, opt(char('=')), blanks);
    let (value, name) = terminated(name, equals).parse(line)?;
    let one_line = preceded(not(tag("<<")), rest);
    let make_error = || SyntaxError::HereDocument(name.to_owned());
    let (after, value) = or_fatal(one_line, make_error).parse(value)?;

    Ok((after, Statement::Option { name, value }))
}

fn blanks(text: &str) -> ParseResult<'_, &str> {
    take_while(char::is_whitespace).parse(text)
}

/// Takes the text up to the `>` that ends the line. The text may contain other `>` characters.
fn up_to_bracket(text: &str) -> ParseResult<'_, &str> {
    fn bracket(text: &str) -> ParseResult<'_, (char, &str)> {
        pair(char('>'), eof).parse(text)
    }
    terminated(recognize(many0_count(preceded(not(bracket), anychar))), bracket).parse(text)
}

/// The path of an `include` line.
pub(super) fn included(line: &str) -> Option<&str> {
    let path: ParseResult<'_, &str> =
        preceded((tag_no_case("include"), take_while1(char::is_whitespace)), rest).parse(line);
    path.ok().map(|(_, path)| unquote(path.trim_end()))
}

/// The text before the first unescaped `#`.
pub(super) fn without_comment(line: &str) -> &str {
    let character = alt((preceded(char('\\'), char('#')), satisfy(|c| c != '#')));
    let text: ParseResult<'_, &str> = recognize(many0_count(character)).parse(line);
    text.map_or(line, |(_, text)| text)
}

/// Removes the quotes around the whole text, as a shell does.
pub(super) fn unquote(text: &str) -> &str {
    all_consuming(alt((quoted('"'), quoted('\'')))).parse(text).map_or(text, |(_, inside)| inside)
}

fn quoted<'t>(quote: char) -> impl Parser<&'t str, Output = &'t str, Error = SyntaxError> {
    let character = alt((preceded(char('\\'), anychar), satisfy(move |c| c != quote && c != '\\')));
    delimited(char(quote), recognize(many0_count(character)), char(quote))
}

/// Removes the backslash before `$`, `\`, `"` and `#`.
pub(super) fn unescape(text: &str) -> String {
    let character = alt((preceded(char('\\'), one_of("$\\\"#")), anychar));
    let whole: ParseResult<'_, String> = fold_many0(character, String::new, |mut out: String, c| {
        out.push(c);
        out
    })
    .parse(text);

    whole.map_or_else(|_| text.to_owned(), |(_, out)| out)
}

/// Splits at the first whitespace outside quotes into the first word and the rest.
pub(super) fn first_word(text: &str) -> (&str, &str) {
    fn quoted_by<'t>(quote: char) -> impl Parser<&'t str, Output = &'t str, Error = SyntaxError> {
        delimited(char(quote), take_till(move |c: char| c == quote), char(quote))
    }

    let word = pair(opt(alt((quoted_by('"'), quoted_by('\'')))), take_till(char::is_whitespace));
    let parts: ParseResult<'_, &str> = terminated(recognize(word), blanks).parse(text);
    parts.map_or((text, ""), |(after, word)| (word, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_are_parsed_or_rejected_with_reason() {
        let block = |kind, name, is_self_closing| Ok(Statement::Begin { kind, name, is_self_closing });
        let option = |name, value| Ok(Statement::Option { name, value });
        for (line, read) in [
            ("</target>", Ok(Statement::End("target"))),
            ("</ target >", Ok(Statement::End("target"))),
            ("<target iqn.a>", block("target", "iqn.a", false)),
            ("< \"target\"  'a > b' >", block("target", "a > b", false)),
            ("<target iqn.a/>", block("target", "iqn.a", true)),
            ("<target>", block("target", "", false)),
            ("lun 5", option("lun", "5")),
            ("lun=5", option("lun", "5")),
            ("lun  =  a = b", option("lun", "a = b")),
            ("lun", option("lun", "")),
            ("= 5", option("", "5")),
        ] {
            assert_eq!(statement(line), read, "{line}");
        }

        for (line, expected) in [
            ("</target", "missing > at the end of </target: expected a closing tag such as </target>"),
            ("<target a> x", "missing > at the end of <target a> x: expected an opening tag"),
            ("< >", "missing block type"),
            ("x = <<EOF", "x: multi-line values"),
        ] {
            assert!(statement(line).unwrap_err().to_string().starts_with(expected), "{line}");
        }
    }

    #[test]
    fn quotes_escapes_and_comments_are_parsed() {
        for (text, inside) in [
            ("\"a b\"", "a b"),
            ("'a \"b\"'", "a \"b\""),
            (r#""a \" b""#, r#"a \" b"#),
            (r#""a" "b""#, r#""a" "b""#),
            (r#""a\""#, r#""a\""#),
            ("\"", "\""),
            ("", ""),
        ] {
            assert_eq!(unquote(text), inside, "{text}");
        }

        assert_eq!(unescape(r##"\$\\\"\#\x\"##), r##"$\"#\x\"##);
        assert_eq!(first_word("joe  a b"), ("joe", "a b"));
        assert_eq!(first_word("\"joe d\"x  y"), ("\"joe d\"x", "y"));
        assert_eq!(first_word("\"joe d"), ("\"joe", "d"));
        assert_eq!(first_word("joe"), ("joe", ""));

        for (line, text) in
            [("a # b", "a "), ("a \\# b", "a \\# b"), ("#", ""), ("a\\\\#b", "a\\\\#b"), ("ü#", "ü")]
        {
            assert_eq!(without_comment(line), text, "{line}");
        }

        assert_eq!(included("INCLUDE  \"/a b\""), Some("/a b"));
        assert_eq!((included("includes /a"), included("include")), (None, None));
    }
}
