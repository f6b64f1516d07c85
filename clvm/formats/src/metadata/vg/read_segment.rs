//! Parses segments. A segment's type precedes its type-specific fields.

use super::section_fields::{ReadResult, SectionFields};
use super::segment::Segment;
use super::segment_types::fields::ReadContext;
use super::segment_types::{SegmentKind, SegmentType};
use crate::metadata::text::{ParseEvent, TextReader};

/// Reads a segment of `lv`. The reader must be positioned just after the start of the segment's section.
pub(super) fn read(reader: &mut TextReader<'_>, lv: &str, key: &str, pvs: &[String]) -> ReadResult<Segment> {
    let mut fields = SectionFields::new(reader, lv, key);
    let mut start = None;
    let mut count = None;
    let mut context = ReadContext { pvs, declared_areas: None, found_areas: 0 };
    let mut has_type = false;
    let mut segment = Segment::new(0, 0, SegmentKind::Other(String::new()));

    loop {
        let (key, item) = match fields.next()? {
            ParseEvent::SectionEnd => break,
            ParseEvent::Field(key, item) => (key, item),
            ParseEvent::SectionStart(key) => {
                if !segment.kind.fields_mut().read_section(fields.reader, &key)? {
                    fields.keep_unknown(ParseEvent::SectionStart(key))?;
                }
                continue;
            }
        };
        match &*key {
            "start_extent" => start = Some(fields.number(&key, &item)?),
            "extent_count" => count = Some(fields.number(&key, &item)?),
            "reshape_count" => segment.reshape_count = Some(fields.number(&key, &item)?),
            "tags" => segment.tags = fields.tags(item)?,
            "type" => {
                let name = fields.borrowed_string(&key, item)?;
                let (name, flags) = name.split_once('+').map_or((&*name, None), |(n, f)| (n, Some(f)));
                segment.type_flags = flags.map(str::to_owned);
                segment.kind = (SegmentType::by_name(name).new_kind)(name);
                has_type = true;
            }
            _ => {
                if let Some(item) = segment.kind.fields_mut().read_field(&fields, &key, item, &mut context)? {
                    fields.keep_unknown(ParseEvent::Field(key, item))?;
                }
            }
        }
    }

    segment.start_extent = fields.require("start_extent", start)?;
    segment.extent_count = fields.require("extent_count", count)?;
    fields.require("type", has_type.then_some(()))?;

    if let Some(declared) = context.declared_areas
        && declared != context.found_areas
    {
        return Err(fields.error(format_args!(
            "the segment declares {declared} stripes, mirrors or devices, but lists {}",
            context.found_areas
        )));
    }

    if let Some(key) = segment.kind.fields().missing_field() {
        fields.require::<()>(key, None)?;
    }

    segment.unknown = fields.unknown();
    Ok(segment)
}
