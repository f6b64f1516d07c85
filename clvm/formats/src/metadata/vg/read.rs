//! Parses a VG from its metadata text.

use super::creation_info::{CONTENTS, GENERATED, VERSION};
use super::flags::FlagField;
use super::section_fields::{ReadResult, SectionFields};
use super::{CreationInfo, LogicalVolume, PhysicalVolume, Segment, SegmentArea, VolumeGroup};
use crate::metadata::Uuid;
use crate::metadata::text::{COMMENT, ParseEvent, TextError, TextReader};

impl VolumeGroup {
    /// Parses the text of a metadata area or of a backup file.
    ///
    /// # Errors
    /// The text does not describe a volume group, or is inconsistent: see [`super::VgInconsistency`].
    pub fn parse(text: &str) -> Result<(VolumeGroup, CreationInfo), TextError> {
        let reader = &mut TextReader::new(text);
        let mut creation_info = CreationInfo::default();
        let mut group = None;
        let mut contents = None;
        let mut version = None;
        let mut last = String::new();

        loop {
            match reader.next()? {
                ParseEvent::SectionEnd => break,
                ParseEvent::SectionStart(name) if group.is_none() => group = Some(read_group(reader, &name)?),
                ParseEvent::SectionStart(name) => {
                    return Err(reader.error(format!("unexpected second volume group {name}")));
                }
                ParseEvent::Field(key, item) => {
                    let fields = SectionFields::new(reader, "", "top level");
                    match &*key {
                        COMMENT => {
                            parse_header_comment(&mut creation_info, &last, &fields.text(COMMENT, item)?);
                        }
                        "contents" => contents = Some(fields.text(&key, item)?),
                        "version" => version = Some(fields.number::<i64>(&key, &item)?),
                        "description" => creation_info.description = fields.text(&key, item)?,
                        "creation_host" => creation_info.host = fields.text(&key, item)?,
                        "creation_host_system_id" => {
                            creation_info.host_system_id = Some(fields.text(&key, item)?);
                        }
                        "creation_time" => creation_info.time = fields.number(&key, &item)?,
                        _ => {}
                    }

                    last = key.into_owned();
                }
            }
        }

        if contents.as_deref() != Some(CONTENTS) || version != Some(VERSION) {
            let message =
                format!("not volume group metadata: expected contents = {CONTENTS:?}, version = {VERSION}");
            return Err(reader.error(message));
        }

        let group = group.ok_or_else(|| reader.error("no volume group section found"))?;
        group.check().map_err(|invalid| reader.error(format!("{}: {invalid}", group.name)))?;
        Ok((group, creation_info))
    }
}

/// Extracts the creator information that is stored only in the header's comments.
fn parse_header_comment(creation_info: &mut CreationInfo, previous_key: &str, comment: &str) {
    let plain = comment.strip_prefix(' ').unwrap_or(comment);
    match previous_key {
        "creation_host" => plain.clone_into(&mut creation_info.system),
        "creation_time" => plain.clone_into(&mut creation_info.formatted_time),
        _ => {
            if let Some(by) = comment.strip_prefix(GENERATED) {
                // Cut off the time at the end, which contains colons too.
                let end = by.find(": ").unwrap_or(by.len());
                by[..end].clone_into(&mut creation_info.by);
            }
        }
    }
}

fn read_group(reader: &mut TextReader<'_>, name: &str) -> ReadResult<VolumeGroup> {
    let mut fields = SectionFields::new(reader, "", name);
    let mut uuid = None;
    let mut seqno = None;
    let mut extent_size = None;
    let mut pv_names = Vec::new();

    let mut group = VolumeGroup { name: name.to_owned(), ..VolumeGroup::default() };

    loop {
        let (key, item) = match fields.next()? {
            ParseEvent::SectionEnd => break,
            ParseEvent::Field(key, item) => (key, item),
            ParseEvent::SectionStart(key) => {
                match &*key {
                    "physical_volumes" => read_pvs(fields.reader, &mut group, &mut pv_names)?,
                    "logical_volumes" => read_lvs(fields.reader, &mut group, &pv_names)?,
                    _ => fields.keep_unknown(ParseEvent::SectionStart(key))?,
                }
                continue;
            }
        };
        match &*key {
            "id" => uuid = Some(fields.uuid(&key, &item)?),
            "seqno" => seqno = Some(fields.number(&key, &item)?),
            "format" => group.format = Some(fields.text(&key, item)?),
            "status" => fields.flags(&mut group.flags, FlagField::Status, &item)?,
            "flags" => fields.flags(&mut group.flags, FlagField::Flags, &item)?,
            "tags" => group.tags = fields.tags(item)?,
            "system_id" => group.system_id = Some(fields.text(&key, item)?),
            "lock_type" => group.lock_type = Some(fields.text(&key, item)?),
            "lock_args" => group.lock_args = Some(fields.text(&key, item)?),
            "extent_size" => extent_size = Some(fields.number(&key, &item)?),
            "max_lv" => group.max_lv = fields.number(&key, &item)?,
            "max_pv" => group.max_pv = fields.number(&key, &item)?,
            "allocation_policy" => group.allocation = Some(fields.allocation(item)?),
            "profile" => group.profile = Some(fields.text(&key, item)?),
            "metadata_copies" => group.metadata_copies = fields.number(&key, &item)?,
            _ => fields.keep_unknown(ParseEvent::Field(key, item))?,
        }
    }

    resolve_pv_references(&mut group, &pv_names);
    group.uuid = fields.require("id", uuid)?;
    group.seqno = fields.require("seqno", seqno)?;
    group.extent_size = fields.require("extent_size", extent_size)?;
    group.unknown = fields.unknown();
    Ok(group)
}

/// Resolves PV references after the whole VG has been read. If a hand-edited text lists the LVs before the PVs, the parser has
/// taken the PV names for LV names.
fn resolve_pv_references(group: &mut VolumeGroup, names: &[String]) {
    for area in group.lvs.iter_mut().flat_map(|lv| &mut lv.segments).flat_map(Segment::areas_mut) {
        if let SegmentArea::Lv { name, extent } = area
            && let Some(pv) = names.iter().position(|pv| pv == name)
        {
            *area = SegmentArea::Pv { pv, extent: *extent };
        }
    }
}

fn read_pvs(reader: &mut TextReader<'_>, group: &mut VolumeGroup, names: &mut Vec<String>) -> ReadResult<()> {
    loop {
        match reader.next()? {
            ParseEvent::SectionEnd => return Ok(()),
            ParseEvent::Field(key, _) if key == COMMENT => {}
            ParseEvent::Field(key, _) => {
                return Err(reader.error(format!("unexpected field {key} in physical_volumes")));
            }
            ParseEvent::SectionStart(name) => {
                group.pvs.push(read_pv(reader, &name)?);
                names.push(name.into_owned());
            }
        }
    }
}

fn read_pv(reader: &mut TextReader<'_>, name: &str) -> ReadResult<PhysicalVolume> {
    let mut fields = SectionFields::new(reader, "", name);
    let mut uuid = None;
    let mut pe_start = None;
    let mut pe_count = None;
    let mut id = None;
    let mut id_type = None;

    let mut pv = PhysicalVolume::default();

    loop {
        let (key, item) = match fields.next()? {
            ParseEvent::SectionEnd => break,
            ParseEvent::Field(key, item) => (key, item),
            found @ ParseEvent::SectionStart(_) => {
                fields.keep_unknown(found)?;
                continue;
            }
        };
        match &*key {
            "id" => uuid = Some(fields.uuid(&key, &item)?),
            "device" => pv.device = fields.text(&key, item)?,
            "device_id" => id = Some(fields.text(&key, item)?),
            "device_id_type" => id_type = Some(fields.text(&key, item)?),
            "status" => fields.flags(&mut pv.flags, FlagField::Status, &item)?,
            "flags" => fields.flags(&mut pv.flags, FlagField::Flags, &item)?,
            "tags" => pv.tags = fields.tags(item)?,
            "dev_size" => pv.dev_size = fields.number(&key, &item)?,
            "pe_start" => pe_start = Some(fields.number(&key, &item)?),
            "pe_count" => pe_count = Some(fields.number(&key, &item)?),
            _ => fields.keep_unknown(ParseEvent::Field(key, item))?,
        }
    }

    pv.uuid = fields.require("id", uuid)?;
    pv.pe_start = fields.require("pe_start", pe_start)?;
    pv.pe_count = fields.require("pe_count", pe_count)?;
    pv.device_id = id_type.zip(id);
    pv.unknown = fields.unknown();
    Ok(pv)
}

fn read_lvs(reader: &mut TextReader<'_>, group: &mut VolumeGroup, pvs: &[String]) -> ReadResult<()> {
    loop {
        match reader.next()? {
            ParseEvent::SectionEnd => return Ok(()),
            ParseEvent::Field(key, _) if key == COMMENT => {}
            ParseEvent::Field(key, _) => {
                return Err(reader.error(format!("unexpected field {key} in logical_volumes")));
            }
            ParseEvent::SectionStart(name) => group.lvs.push(read_lv(reader, &name, pvs)?),
        }
    }
}

fn read_lv(reader: &mut TextReader<'_>, name: &str, pvs: &[String]) -> ReadResult<LogicalVolume> {
    let mut fields = SectionFields::new(reader, "", name);
    let mut uuid = None;
    let mut time = None;
    let mut host = None;
    let mut count = None;
    let mut lv = LogicalVolume::new(name.to_owned(), Uuid::NONE);

    loop {
        let (key, item) = match fields.next()? {
            ParseEvent::SectionEnd => break,
            ParseEvent::Field(key, item) => (key, item),
            ParseEvent::SectionStart(key) if key.starts_with("segment") => {
                let segment = super::read_segment::read(fields.reader, name, &key, pvs)?;

                // Most LVs have one segment, but a vector would initially allocate space for four.
                lv.segments.reserve_exact(usize::from(lv.segments.is_empty()));
                lv.segments.push(segment);
                continue;
            }
            found @ ParseEvent::SectionStart(_) => {
                fields.keep_unknown(found)?;
                continue;
            }
        };
        match &*key {
            "id" => uuid = Some(fields.uuid(&key, &item)?),
            "status" => fields.flags(&mut lv.flags, FlagField::Status, &item)?,
            "flags" => fields.flags(&mut lv.flags, FlagField::Flags, &item)?,
            "tags" => lv.tags = fields.tags(item)?,
            "creation_time" => time = Some(fields.number(&key, &item)?),
            "creation_host" => host = Some(fields.text(&key, item)?),
            "lock_args" => lv.lock_args = Some(fields.text(&key, item)?),
            "allocation_policy" => lv.allocation = Some(fields.allocation(item)?),
            "profile" => lv.profile = Some(fields.text(&key, item)?),
            "read_ahead" => lv.read_ahead = Some(fields.number(&key, &item)?),
            "major" => lv.major = Some(fields.number(&key, &item)?),
            "minor" => lv.minor = Some(fields.number(&key, &item)?),
            "segment_count" => count = Some(fields.number::<usize>(&key, &item)?),
            _ => fields.keep_unknown(ParseEvent::Field(key, item))?,
        }
    }

    lv.uuid = fields.require("id", uuid)?;
    let found = lv.segments.len();
    let count = fields.require("segment_count", count)?;
    if found != count {
        return Err(fields.error(format_args!("segment_count is {count}, but {found} segments are listed")));
    }

    lv.created = time.map(|time| (time, host.unwrap_or_default()));
    lv.unknown = fields.unknown();

    // lvm2 accepts segments in any order.
    lv.segments.sort_by_key(|segment| segment.start_extent);
    Ok(lv)
}
