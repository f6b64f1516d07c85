//! Thin pool segments.

use super::fields::{ReadContext, SegmentFields};
use super::role::LvRole;
use crate::metadata::text::{Item, ParseEvent, TextPrinter, TextReader};
use crate::metadata::vg::section_fields::{ReadResult, SectionFields, optional_number};

/// What a pool does with discards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Discards {
    /// Discards are ignored.
    #[default]
    Ignore,
    /// Discards free the chunks.
    NoPassdown,
    /// Discards free the chunks, and are passed down to the underlying devices.
    Passdown,
}

impl Discards {
    /// All discard modes.
    pub const ALL: [Discards; 3] = [Discards::Ignore, Discards::NoPassdown, Discards::Passdown];

    /// Returns the name used in metadata and options.
    pub fn name(self) -> &'static str {
        match self {
            Discards::Ignore => "ignore",
            Discards::NoPassdown => "nopassdown",
            Discards::Passdown => "passdown",
        }
    }
}

/// The fields of a thin pool segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThinPool {
    /// The name of the metadata LV, which holds the mappings.
    pub metadata: String,
    /// The name of the data LV, which holds the chunks.
    pub data: String,
    /// The transaction ID. The pool's own metadata has the same ID, or one less while messages are pending.
    pub transaction_id: u64,
    /// The chunk size in sectors.
    pub chunk_size: u32,
    /// How the pool handles [`Discards`].
    pub discards: Discards,
    /// New chunks are zeroed before use.
    pub zero_new_blocks: bool,
    /// The metadata is cropped to the size limit of old kernels.
    pub crop_metadata: Option<bool>,
    /// The messages that the pool has not processed yet.
    pub messages: Vec<ThinMessage>,
}

/// A pending operation in [`ThinPool::messages`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ThinMessage {
    /// Create the thin device of the LV with this name.
    Create(String),
    /// Delete the thin device with this ID.
    Delete(u32),
}

impl SegmentFields for ThinPool {
    fn type_name(&self) -> &str {
        "thin-pool"
    }

    fn read_field<'t>(
        &mut self,
        fields: &SectionFields<'_, 't>,
        key: &str,
        item: Item<'t>,
        _: &mut ReadContext<'_>,
    ) -> ReadResult<Option<Item<'t>>> {
        match key {
            "metadata" => self.metadata = fields.text(key, item)?,
            "pool" => self.data = fields.text(key, item)?,
            "transaction_id" => self.transaction_id = fields.number(key, &item)?,
            "chunk_size" => self.chunk_size = fields.number(key, &item)?,
            "discards" => {
                let name = fields.text(key, item)?;
                let found = Discards::ALL.into_iter().find(|discards| discards.name() == name);
                let invalid = || {
                    fields
                        .error(format_args!("discards is {name:?}, expected ignore, nopassdown or passdown"))
                };

                self.discards = found.ok_or_else(invalid)?;
            }
            "zero_new_blocks" => self.zero_new_blocks = fields.number::<i64>(key, &item)? != 0,
            "crop_metadata" => self.crop_metadata = Some(fields.number::<i64>(key, &item)? != 0),
            _ => return Ok(Some(item)),
        }
        Ok(None)
    }

    fn read_section(&mut self, reader: &mut TextReader<'_>, key: &str) -> ReadResult<bool> {
        let is_message = key.starts_with("message");
        if is_message {
            self.messages.push(read_message(reader, key)?);
        }

        Ok(is_message)
    }

    fn missing_field(&self) -> Option<&'static str> {
        [
            ("metadata", self.metadata.is_empty()),
            ("pool", self.data.is_empty()),
            ("chunk_size", self.chunk_size == 0),
        ]
        .into_iter()
        .find_map(|(key, is_missing)| is_missing.then_some(key))
    }

    fn write(&self, out: &mut TextPrinter<'_>, _: u32) {
        out.text("metadata", &self.metadata);
        out.text("pool", &self.data);
        out.number("transaction_id", self.transaction_id);
        out.number("chunk_size", self.chunk_size);
        out.push_size_comment(self.chunk_size.into());
        out.text("discards", self.discards.name());

        if self.zero_new_blocks {
            out.number("zero_new_blocks", 1);
        }

        optional_number(out, "crop_metadata", self.crop_metadata.map(i32::from));
        for (number, message) in self.messages.iter().enumerate() {
            if number == 0 {
                out.blank_line_before_next();
            }

            out.begin_section(&format!("message{}", number + 1), &[]);
            match message {
                ThinMessage::Create(name) => out.text("create", name),
                ThinMessage::Delete(device) => out.number("delete", *device),
            }

            out.end_section();
        }
    }

    fn references<'s>(&'s self, visit: &mut dyn FnMut(&'s str, LvRole)) {
        visit(&self.metadata, LvRole::Metadata { is_raid: false });
        visit(&self.data, LvRole::PoolData);

        for message in &self.messages {
            if let ThinMessage::Create(name) = message {
                visit(name, LvRole::PendingThin);
            }
        }
    }

    fn names_mut(&mut self, visit: &mut dyn FnMut(&mut String)) {
        visit(&mut self.metadata);
        visit(&mut self.data);

        for message in &mut self.messages {
            if let ThinMessage::Create(name) = message {
                visit(name);
            }
        }
    }
}

fn read_message(reader: &mut TextReader<'_>, name: &str) -> ReadResult<ThinMessage> {
    let mut fields = SectionFields::new(reader, "", name);
    let mut message = None;

    loop {
        match fields.next()? {
            ParseEvent::SectionEnd => break,
            ParseEvent::Field(key, item) if key == "create" => {
                message = Some(ThinMessage::Create(fields.text(&key, item)?));
            }
            ParseEvent::Field(key, item) if key == "delete" => {
                message = Some(ThinMessage::Delete(fields.number(&key, &item)?));
            }
            ParseEvent::Field(key, _) | ParseEvent::SectionStart(key) => {
                return Err(fields.error(format_args!("unknown thin pool message {key}")));
            }
        }
    }

    fields.require("create or delete", message)
}
