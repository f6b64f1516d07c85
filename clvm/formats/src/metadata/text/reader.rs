//! A pull parser that returns one entry at a time.

use std::borrow::Cow;

use nom::Err;

use super::grammar::{EntryHead, SyntaxError, comment, head};
use super::{COMMENT, DEPTH_MAX, Entry, Item, LinePosition, Section, TextError, Value, fast_path};

/// The next item in a text.
pub(crate) enum ParseEvent<'t> {
    /// `key {`: the start of a section.
    SectionStart(Cow<'t, str>),
    /// A field or a comment.
    Field(Cow<'t, str>, Item<'t>),
    /// The end of the section or of the text.
    SectionEnd,
}

/// Reads a text from its start to its end.
pub(crate) struct TextReader<'t> {
    text: &'t str,
    rest: &'t str,
    depth: usize,
    /// The position of the last entry that was read.
    position: LinePosition,
    is_compact_syntax: bool,
}

impl<'t> TextReader<'t> {
    pub fn new(text: &'t str) -> TextReader<'t> {
        TextReader { text, rest: text, depth: 0, position: LinePosition::Next, is_compact_syntax: false }
    }

    /// Creates an error at the last entry that was read.
    pub fn error(&self, message: impl Into<String>) -> TextError {
        let read = &self.text.as_bytes()[..self.text.len() - self.rest.len()];
        TextError { line: 1 + read.iter().filter(|&&byte| byte == b'\n').count(), message: message.into() }
    }

    /// Reads the next item. This function is inlined to avoid moving its result through memory. Without inlining, those moves
    /// dominated the parse time.
    #[inline(always)]
    pub fn next(&mut self) -> Result<ParseEvent<'t>, TextError> {
        let (position, start) = match self.rest.as_bytes() {
            [b'\n', b'\n', ..] => (LinePosition::AfterBlankLine, &self.rest[2..]),
            [b'\n', ..] => (LinePosition::Next, &self.rest[1..]),
            _ => return self.next_slow(),
        };

        if !(1..DEPTH_MAX).contains(&self.depth) {
            return self.next_slow();
        }

        let (after, next) = match fast_path::head(start) {
            Some((after, EntryHead::Field(key, item, is_compact_syntax))) => {
                self.is_compact_syntax = is_compact_syntax;
                (after, ParseEvent::Field(key, item))
            }
            Some((after, EntryHead::Section(key))) => {
                self.depth += 1;
                (after, ParseEvent::SectionStart(key))
            }
            None if start.starts_with('}') => {
                self.depth -= 1;
                (&start[1..], ParseEvent::SectionEnd)
            }
            None => return self.next_slow(),
        };

        self.rest = after;
        self.position = position;
        Ok(next)
    }

    #[inline(never)]
    fn next_slow(&mut self) -> Result<ParseEvent<'t>, TextError> {
        let start = self.rest.trim_ascii_start();
        let breaks = self.rest.as_bytes()[..self.rest.len() - start.len()].iter().filter(|&&b| b == b'\n');

        // The start of the text counts as the start of a line.
        let first = usize::from(self.rest.len() == self.text.len());
        self.position = match first + breaks.take(2).count() {
            0 => LinePosition::Same,
            1 => LinePosition::Next,
            _ => LinePosition::AfterBlankLine,
        };

        self.rest = start;
        if start.starts_with('#')
            && let Ok((after, comment_text)) = comment(start)
        {
            self.rest = after;
            self.is_compact_syntax = false;
            return Ok(ParseEvent::Field(COMMENT.into(), Item::Value(Value::Text(comment_text.into()))));
        }

        if self.position == LinePosition::Same {
            self.position = LinePosition::Next;
        }

        if start.is_empty() && self.depth > 0 {
            return Err(self.error("unexpected end of text inside a section: missing }"));
        }
        if start.is_empty() {
            return Ok(ParseEvent::SectionEnd);
        }

        if let Some(after) = start.strip_prefix('}') {
            if self.depth == 0 {
                return Err(self.error("unexpected } outside a section"));
            }

            self.depth -= 1;
            self.rest = after;
            return Ok(ParseEvent::SectionEnd);
        }

        let (after, head) = head(start).map_err(|e| self.to_text_error(e))?;
        self.rest = after;

        match head {
            EntryHead::Field(key, item, is_compact_syntax) => {
                self.is_compact_syntax = is_compact_syntax;
                Ok(ParseEvent::Field(key, item))
            }
            EntryHead::Section(_) if self.depth == DEPTH_MAX => {
                Err(self.error(format!("sections are nested more than {DEPTH_MAX} deep")))
            }
            EntryHead::Section(key) => {
                self.depth += 1;
                Ok(ParseEvent::SectionStart(key))
            }
        }
    }

    fn to_text_error(&self, error: Err<SyntaxError>) -> TextError {
        match error {
            Err::Error(syntax_error) | Err::Failure(syntax_error) => self.error(syntax_error.0),
            Err::Incomplete(_) => self.error("unexpected end of text"),
        }
    }

    /// Reads the rest of the open section as a tree.
    pub fn rest_of_section(&mut self) -> Result<Section<'t>, TextError> {
        let mut entries = Vec::new();
        loop {
            let next = self.next()?;
            match self.entry(next)? {
                Some(entry) => entries.push(entry),
                None => {
                    return Ok(Section {
                        entries,
                        has_blank_line: self.position == LinePosition::AfterBlankLine,
                    });
                }
            }
        }
    }

    /// Converts the last item to a tree entry. For a section, this reads all of its contents.
    pub fn entry(&mut self, next: ParseEvent<'t>) -> Result<Option<Entry<'t>>, TextError> {
        let position = self.position;
        let is_compact_syntax = self.is_compact_syntax;
        Ok(match next {
            ParseEvent::SectionEnd => None,
            ParseEvent::Field(key, item) => Some(Entry { key, item, position, is_compact_syntax }),
            ParseEvent::SectionStart(key) => {
                let item = Item::Section(self.rest_of_section()?);
                Some(Entry { key, item, position, is_compact_syntax: false })
            }
        })
    }
}
