//! LVM2's text format: sections of fields, with nothing lost between reading and writing.
//!
//! | part | what it is |
//! |---|---|
//! | [`Section`], [`Entry`] | a text as a tree, for what nobody here knows the meaning of |
//! | `grammar` | the rules |
//! | `usual` | a short way through them, for entries as lvm2 writes them on a disk |
//! | `reader` | one entry after the other, with the place of each error; [`crate::VolumeGroup`] reads without a tree |
//! | `printer` | writes as lvm2 does: plain on disk, with indents and comments in a backup file |
//!
//! A comment is an entry whose key is `#`. Blank lines and the lines of a list are noted, so that what lvm2 wrote on a disk comes out
//! as the same bytes. Backup files have comments about sizes, which are made anew.

mod grammar;
mod printer;
mod reader;
mod usual;

use std::borrow::Cow;

use thiserror::Error;

pub(crate) use printer::Printer;
pub use printer::{Form, LocalTime};
pub(crate) use reader::{Next, Reader};
#[cfg(feature = "fuzzing")]
pub(crate) use usual::agrees;

/// Sections within sections.
pub const DEPTH_MAX: usize = 16;

/// The key of a comment.
pub const COMMENT: &str = "#";

/// What is between `{` and `}`, or a whole text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Section<'t> {
    /// In their order.
    pub entries: Vec<Entry<'t>>,
    /// A blank line comes before the end.
    pub is_spaced: bool,
}

/// A field, a section or a comment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'t> {
    /// Its name.
    pub key: Cow<'t, str>,
    /// What it is.
    pub item: Item<'t>,
    /// Where it is.
    pub place: Line,
    /// `key=value`: the settings of a cache's policy have no blanks, and a tab before them on a disk, too.
    pub is_tight: bool,
}

/// An entry whose meaning is not known, and where it stood among those of its section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unknown {
    /// So many entries came before it.
    pub at: usize,
    /// What it is.
    pub entry: Entry<'static>,
}

/// Where an entry stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Line {
    /// Beside the one before; only a comment does so.
    Same,
    /// On the next line.
    #[default]
    Next,
    /// After a blank line.
    Spaced,
}

/// See [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item<'t> {
    /// `key {`
    Section(Section<'t>),
    /// `key = value`, or the words of a comment.
    Value(Value<'t>),
    /// `key = [value, value]`
    List {
        /// The values.
        values: Vec<Value<'t>>,
        /// So many of them on each line; 0: all on that of the key.
        per_line: u8,
    },
}

/// A value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value<'t> {
    /// A whole number.
    Int(i64),
    /// Another number, as it is written.
    Float(Cow<'t, str>),
    /// Without quotes and escapes.
    Text(Cow<'t, str>),
}

/// What is wrong with a text, and where.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("line {line}: {what}")]
pub struct TextError {
    /// From 1 on.
    pub line: usize,
    /// What is wrong, and what would be right.
    pub what: String,
}

impl Section<'_> {
    /// Reads a whole text.
    ///
    /// # Errors
    /// It is not of this format, or has more than [`DEPTH_MAX`] sections within each other.
    pub fn parse(text: &str) -> Result<Section<'_>, TextError> {
        // Some editors put a byte order mark before a text.
        Reader::new(text.strip_prefix('\u{feff}').unwrap_or(text)).rest_of_section()
    }

    /// The text as it would be on a disk.
    pub fn print(&self) -> String {
        let mut printer = Printer::new(Form::Disk, 0);
        printer.section(self);
        printer.finish()
    }

    /// The same with its own strings.
    pub fn into_owned(self) -> Section<'static> {
        let entries = self.entries.into_iter().map(Entry::into_owned).collect();
        Section { entries, is_spaced: self.is_spaced }
    }
}

impl Entry<'_> {
    /// Takes away the comments inside: those of a backup file are about what stands beside them, and are not for a disk.
    pub fn forget_comments(&mut self) {
        if let Item::Section(section) = &mut self.item {
            section.entries.retain(|entry| entry.key != COMMENT);
            section.entries.iter_mut().for_each(Entry::forget_comments);
        }
    }

    /// The same with its own strings.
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
    /// The same with its own string.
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
