//! LVM2's text format: sections of fields. Reading and writing it loses nothing.
//!
//! | part | purpose |
//! |---|---|
//! | [`Section`], [`Entry`] | a text as a tree, for entries whose meaning is unknown |
//! | `grammar` | the parser rules |
//! | `fast_path` | a fast path for entries in the form that lvm2 writes to disk |
//! | `reader` | reads entry by entry, with the position of each error; [`crate::metadata::VolumeGroup`] uses it without building a tree |
//! | `printer` | writes like lvm2: plain on disk, with indentation and comments in a backup file |
//!
//! A comment is an entry whose key is `#`. Blank lines and the line breaks in lists are recorded, so lvm2's on-disk text is
//! reproduced byte for byte. The comments about sizes in backup files are regenerated.

mod fast_path;
mod grammar;
mod printer;
mod reader;

use std::borrow::Cow;

#[cfg(feature = "fuzzing")]
pub(crate) use fast_path::matches_grammar;
pub(crate) use printer::TextPrinter;
pub use printer::{LocalTime, TextFormat};
pub(crate) use reader::{ParseEvent, TextReader};
use thiserror::Error;

/// The maximum nesting depth of sections.
pub const DEPTH_MAX: usize = 16;

/// The key of a comment.
pub const COMMENT: &str = "#";

/// The entries between `{` and `}`, or a whole text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Section<'t> {
    /// The entries, in order.
    pub entries: Vec<Entry<'t>>,
    /// A blank line precedes the end of the section.
    pub has_blank_line: bool,
}

/// A field, a section or a comment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'t> {
    /// The entry's name.
    pub key: Cow<'t, str>,
    /// The entry's contents.
    pub item: Item<'t>,
    /// The entry's position relative to the previous one.
    pub position: LinePosition,
    /// The entry is written as `key=value`, without spaces. Cache policy settings have this form, and are indented with a tab even on
    /// disk.
    pub is_compact_syntax: bool,
}

/// An unrecognized entry, with its position in its section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownEntry {
    /// The number of entries before it.
    pub at: usize,
    /// The entry.
    pub entry: Entry<'static>,
}

/// The position of an entry relative to the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinePosition {
    /// On the same line. Only comments are placed there.
    Same,
    /// On the next line.
    #[default]
    Next,
    /// After a blank line.
    AfterBlankLine,
}

/// The contents of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item<'t> {
    /// `key {`
    Section(Section<'t>),
    /// `key = value`, or the text of a comment.
    Value(Value<'t>),
    /// `key = [value, value]`
    List {
        /// The values.
        values: Vec<Value<'t>>,
        /// The number of values per line, or 0 if all are on the key's line.
        per_line: u8,
    },
}

/// A value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'t> {
    /// An integer.
    Int(i64),
    /// A floating-point number, as it was written.
    Float(Cow<'t, str>),
    /// A string, without quotes and escapes.
    Text(Cow<'t, str>),
}

/// An error in a text, with its position.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("line {line}: {message}")]
pub struct TextError {
    /// The line number, starting at 1.
    pub line: usize,
    /// What is wrong, and what was expected.
    pub message: String,
}

impl Section<'_> {
    /// Parses a whole text.
    ///
    /// # Errors
    /// The syntax is invalid, or sections are nested more than [`DEPTH_MAX`] deep.
    pub fn parse(text: &str) -> Result<Section<'_>, TextError> {
        TextReader::new(text).rest_of_section()
    }

    /// Formats the text in its on-disk form.
    pub fn print(&self) -> String {
        let mut printer = TextPrinter::new(TextFormat::Disk, 0);
        printer.section(self);
        printer.finish()
    }

    /// Converts all borrowed strings to owned ones.
    pub fn into_owned(self) -> Section<'static> {
        let entries = self.entries.into_iter().map(Entry::into_owned).collect();
        Section { entries, has_blank_line: self.has_blank_line }
    }
}

impl Entry<'_> {
    /// Removes all nested comments. A backup file's comments only annotate the adjacent values, and do not belong in the on-disk text.
    pub fn strip_nested_comments(&mut self) {
        if let Item::Section(section) = &mut self.item {
            section.entries.retain(|entry| entry.key != COMMENT);
            section.entries.iter_mut().for_each(Entry::strip_nested_comments);
        }
    }

    /// Converts all borrowed strings to owned ones.
    pub fn into_owned(self) -> Entry<'static> {
        let item = match self.item {
            Item::Section(section) => Item::Section(section.into_owned()),
            Item::Value(value) => Item::Value(value.into_owned()),
            Item::List { values, per_line } => {
                Item::List { values: values.into_iter().map(Value::into_owned).collect(), per_line }
            }
        };
        Entry { key: owned(self.key), item, ..self }
    }
}

impl Value<'_> {
    /// Converts a borrowed string to an owned one.
    pub fn into_owned(self) -> Value<'static> {
        match self {
            Value::Int(number) => Value::Int(number),
            Value::Float(number) => Value::Float(owned(number)),
            Value::Text(text) => Value::Text(owned(text)),
        }
    }
}

fn owned(text: Cow<'_, str>) -> Cow<'static, str> {
    Cow::Owned(text.into_owned())
}
