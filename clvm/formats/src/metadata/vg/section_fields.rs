//! Reads and writes the fields of one section of the metadata text.

use std::borrow::Cow;

use super::flags::FlagField;
use super::{Allocation, Flags, UnknownEntry};
use crate::metadata::Uuid;
use crate::metadata::text::{COMMENT, Item, ParseEvent, TextError, TextPrinter, TextReader, Value};

pub(super) type ReadResult<T> = Result<T, TextError>;

/// The parser state of a section that may contain both known and unrecognized fields.
pub(super) struct SectionFields<'r, 't> {
    pub reader: &'r mut TextReader<'t>,
    /// The name of the enclosing LV, if any, and the section's key, for error messages.
    names: (&'r str, &'r str),
    count: usize,
    unknown: Vec<UnknownEntry>,
}

impl<'r, 't> SectionFields<'r, 't> {
    pub fn new(reader: &'r mut TextReader<'t>, lv: &'r str, key: &'r str) -> SectionFields<'r, 't> {
        SectionFields { reader, names: (lv, key), count: 0, unknown: Vec::new() }
    }

    /// Returns the next entry, skipping comments.
    #[inline(always)]
    pub fn next(&mut self) -> ReadResult<ParseEvent<'t>> {
        loop {
            let next = self.reader.next()?;
            match &next {
                ParseEvent::SectionEnd => return Ok(next),
                ParseEvent::Field(key, _) if key == COMMENT => {}
                _ => {
                    self.count += 1;
                    return Ok(next);
                }
            }
        }
    }

    /// Stores the entry that was just read as an unrecognized entry.
    pub fn keep_unknown(&mut self, found: ParseEvent<'t>) -> ReadResult<()> {
        if let Some(mut entry) = self.reader.entry(found)? {
            entry.strip_nested_comments();
            self.unknown.push(UnknownEntry { at: self.count - 1, entry: entry.into_owned() });
        }
        Ok(())
    }

    pub fn unknown(self) -> Vec<UnknownEntry> {
        self.unknown
    }

    pub fn error(&self, message: impl std::fmt::Display) -> TextError {
        let (lv, key) = self.names;
        let separator = if lv.is_empty() { "" } else { "/" };
        self.reader.error(format!("{lv}{separator}{key}: {message}"))
    }

    pub fn require<T>(&self, key: &str, value: Option<T>) -> ReadResult<T> {
        value.ok_or_else(|| self.error(format_args!("missing field {key}")))
    }

    pub fn number<T: TryFrom<i64>>(&self, key: &str, item: &Item<'_>) -> ReadResult<T> {
        let number =
            if let Item::Value(Value::Int(number)) = item { T::try_from(*number).ok() } else { None };
        number.ok_or_else(|| {
            self.error(format_args!(
                "{key} is {}, expected an integer within the field's range",
                ItemDisplay(item)
            ))
        })
    }

    pub fn text(&self, key: &str, item: Item<'t>) -> ReadResult<String> {
        self.borrowed_string(key, item).map(Cow::into_owned)
    }

    /// Returns a string field without copying it.
    pub fn borrowed_string(&self, key: &str, item: Item<'t>) -> ReadResult<Cow<'t, str>> {
        match item {
            Item::Value(Value::Text(text)) => Ok(text),
            other => Err(self.error(format_args!("{key} is {}, expected a string", ItemDisplay(&other)))),
        }
    }

    pub fn uuid(&self, key: &str, item: &Item<'_>) -> ReadResult<Uuid> {
        match item {
            Item::Value(Value::Text(text)) => {
                text.parse().map_err(|error| self.error(format_args!("{key} is {text:?}: {error}")))
            }
            other => Err(self.error(format_args!("{key} is {}, expected a UUID", ItemDisplay(other)))),
        }
    }

    /// Returns a list of strings. A single string counts as a list of one.
    pub fn texts(&self, key: &str, item: Item<'t>) -> ReadResult<Vec<Cow<'t, str>>> {
        let values = match item {
            Item::List { values, .. } => values,
            Item::Value(value) => vec![value],
            Item::Section(_) => Vec::new(),
        };

        let text = |value| match value {
            Value::Text(text) => Ok(text),
            _ => Err(self.error(format_args!("{key} contains a value that is not a string"))),
        };

        values.into_iter().map(text).collect()
    }

    pub fn tags(&self, item: Item<'t>) -> ReadResult<Vec<String>> {
        Ok(self.texts("tags", item)?.into_iter().map(Cow::into_owned).collect())
    }

    pub fn flags(&self, flags: &mut Flags, field: FlagField, item: &Item<'t>) -> ReadResult<()> {
        let key = if field == FlagField::Status { "status" } else { "flags" };
        let Item::List { values, .. } = item else {
            return Err(self.error(format_args!("{key} is {}, expected a list", ItemDisplay(item))));
        };

        for value in values {
            let Value::Text(word) = value else {
                return Err(self.error(format_args!("{key} contains a value that is not a string")));
            };
            flags.add(field, word);
        }
        Ok(())
    }

    pub fn allocation(&self, item: Item<'t>) -> ReadResult<Allocation> {
        let name = self.text("allocation_policy", item)?;
        let names = || Allocation::ALL.map(Allocation::name).join(", ");
        name.parse().map_err(|()| {
            self.error(format_args!("allocation_policy is {name:?}, expected one of {}", names()))
        })
    }
}

struct ItemDisplay<'i, 't>(&'i Item<'t>);

impl std::fmt::Display for ItemDisplay<'_, '_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Item::Value(Value::Int(number)) => write!(f, "{number}"),
            Item::Value(Value::Float(number)) => f.write_str(number),
            Item::Value(Value::Text(text)) => write!(f, "{:?}", text.chars().take(60).collect::<String>()),
            Item::List { .. } => f.write_str("a list"),
            Item::Section(_) => f.write_str("a section"),
        }
    }
}

pub(super) fn optional(out: &mut TextPrinter<'_>, key: &str, text: &Option<String>) {
    for text in text.iter() {
        out.text(key, text);
    }
}

pub(super) fn optional_number(out: &mut TextPrinter<'_>, key: &str, number: Option<impl Into<i128>>) {
    if let Some(number) = number {
        out.number(key, number);
    }
}
