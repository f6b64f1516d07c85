//! A cursor over the words of a statement.

use crate::conf::diagnostics::quote_for_display;
use crate::conf::model::{HostAddress, TransportFamily};
use crate::conf::options::{OptionUnit, number};
use crate::conf::syntax::{Statement, StatementWord, WordKind};

/// An error in a statement, with its line number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StatementError {
    pub line: u32,
    pub message: String,
}

pub(super) type StatementResult<T> = Result<T, StatementError>;

#[derive(Clone, Debug)]
pub(super) struct WordCursor<'s> {
    name: &'s str,
    last: Option<&'s StatementWord>,
    remaining: &'s [StatementWord],
}

impl<'s> WordCursor<'s> {
    /// Starts after the first word, which names the statement.
    pub fn new(statement: &'s Statement) -> WordCursor<'s> {
        WordCursor { name: statement.name(), last: statement.words.first(), remaining: statement.arguments() }
    }

    pub fn error(&self, message: impl Into<String>) -> StatementError {
        let word = self.remaining.first().or(self.last);
        StatementError { line: word.map_or(0, |word| word.line), message: message.into() }
    }

    pub fn peek(&self) -> Option<&'s StatementWord> {
        self.remaining.first()
    }

    pub fn next(&mut self) -> Option<&'s StatementWord> {
        let (first, rest) = self.remaining.split_first()?;
        self.last = Some(first);
        self.remaining = rest;
        Some(first)
    }

    /// Consumes the next word. `expected` describes it in error messages.
    pub fn text(&mut self, expected: &str) -> StatementResult<&'s str> {
        match self.peek() {
            Some(word) if matches!(word.kind, WordKind::Unquoted | WordKind::Quoted) => {
                self.next();
                Ok(&word.text)
            }
            Some(word) if word.is_secret => Err(self.error("the shared secret must be in double quotes")),
            Some(word) => {
                Err(self.error(format!("{}: expected {expected}, found {}", self.name, word.display_text())))
            }
            None => Err(self.error(format!("{}: expected {expected}", self.name))),
        }
    }

    /// Consumes an integer.
    pub fn number(&mut self, expected: &str, max: u32) -> StatementResult<u32> {
        let at = self.clone();
        let text = self.text(expected)?;
        let value =
            number(text, OptionUnit::Count("")).and_then(|n| u32::try_from(n).ok()).filter(|n| *n <= max);

        value.ok_or_else(|| {
            at.error(format!(
                "{}: expected {expected} from 0 to {max}, found {}",
                self.name,
                quote_for_display(text)
            ))
        })
    }

    /// Consumes `word` if it is next.
    pub fn consume(&mut self, word: &str) -> bool {
        let is_next = self.peek().is_some_and(|next| next.kind == WordKind::Unquoted && next.text == word);
        if is_next {
            self.next();
        }
        is_next
    }

    /// Consumes a required punctuation mark.
    pub fn mark(&mut self, mark: &str, expected: &str) -> StatementResult<()> {
        match self.peek() {
            Some(word) if word.is_punctuation(mark) => {
                self.next();
                Ok(())
            }
            _ => Err(self.error(format!("{}: missing {mark}{expected}", self.name))),
        }
    }

    /// Checks that no words remain.
    pub fn expect_end(&self) -> StatementResult<()> {
        let Some(extra) = self.peek() else { return Ok(()) };
        let last = self.last.unwrap_or(extra);
        let message = if last.is_secret {
            "missing ';' after the shared secret; if it contains spaces, put it in double quotes".to_owned()
        } else {
            format!("missing ';' between {} and {}", last.display_text(), extra.display_text())
        };

        Err(StatementError { line: last.line, message })
    }

    /// `[FAMILY] ADDRESS:PORT`
    pub fn address(&mut self) -> StatementResult<HostAddress> {
        const EXPECTED: &str = "expected an address such as 10.1.1.31:7789 or ipv6 [fd00::31]:7789";

        let family = match self.peek().map_or("", |word| &word.text) {
            "ipv4" => Some(TransportFamily::Ipv4),
            "ipv6" => Some(TransportFamily::Ipv6),
            "ssocks" | "sci" => Some(TransportFamily::Ssocks),
            "sdp" => Some(TransportFamily::Sdp),
            _ => None,
        };

        if family.is_some() {
            self.next();
        }

        let at = self.clone();
        let word = self.next().ok_or_else(|| at.error(format!("{}: {EXPECTED}", self.name)))?;

        let is_inet6 = word.kind == WordKind::Inet6;
        let plain = word.text.split('%').next().unwrap_or_default();
        let is_valid = match is_inet6 {
            true => plain.parse::<std::net::Ipv6Addr>().is_ok(),
            false => plain.parse::<std::net::Ipv4Addr>().is_ok() && plain == word.text,
        };

        let family = family.unwrap_or(if is_inet6 { TransportFamily::Ipv6 } else { TransportFamily::Ipv4 });
        if !is_valid || is_inet6 != (family == TransportFamily::Ipv6) {
            return Err(at.error(format!(
                "{}: {EXPECTED}, found {}",
                self.name,
                quote_for_display(&word.text)
            )));
        }

        self.mark(":", &format!("PORT after {}; {EXPECTED}", word.text))?;
        Ok(HostAddress { family, ip: word.text.clone(), port: self.port()? })
    }

    /// Consumes a TCP port.
    pub fn port(&mut self) -> StatementResult<u16> {
        let at = self.clone();
        let text = self.text("a port")?;
        text.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(|| {
            at.error(format!("invalid port {}: expected a number from 1 to 65535", quote_for_display(text)))
        })
    }
}
