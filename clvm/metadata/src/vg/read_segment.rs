//! Parses segments. A segment's type precedes its type-specific fields.

use super::read::SectionFields;
use super::segment::{
    Discards, Mirror, Raid, RaidLeg, Segment, SegmentArea, SegmentKind, Snapshot, Striped, Thin, ThinMessage,
    ThinPool,
};
use crate::text::{Item, ParseEvent, TextError, TextReader, Value};

type ReadResult<T> = Result<T, TextError>;

/// The declared and the actual length of a segment's list.
#[derive(Default)]
struct ListLengths {
    said: Option<usize>,
    found: usize,
}

/// Reads the segment of `lv` whose key has just been read.
pub(super) fn read(reader: &mut TextReader<'_>, lv: &str, key: &str, pvs: &[String]) -> ReadResult<Segment> {
    let mut fields = SectionFields::new(reader, lv, key);
    let (mut start, mut count, mut counts) = (None, None, ListLengths::default());
    let mut has_type = false;
    let mut segment = Segment::new(0, 0, SegmentKind::Other(String::new()));
    loop {
        let (key, item) = match fields.next()? {
            ParseEvent::End => break,
            ParseEvent::Field(key, item) => (key, item),
            ParseEvent::Begin(key)
                if key.starts_with("message") && matches!(segment.kind, SegmentKind::ThinPool(_)) =>
            {
                let message = read_message(fields.reader, &key)?;
                if let SegmentKind::ThinPool(pool) = &mut segment.kind {
                    pool.messages.push(message);
                }
                continue;
            }
            found @ ParseEvent::Begin(_) => {
                fields.keep(found)?;
                continue;
            }
        };
        match &*key {
            "start_extent" => start = Some(fields.number(&key, &item)?),
            "extent_count" => count = Some(fields.number(&key, &item)?),
            "reshape_count" => segment.reshape_count = Some(fields.number(&key, &item)?),
            "tags" => segment.tags = fields.tags(item)?,
            "type" => {
                let name = fields.word(&key, item)?;
                let (name, flags) = name.split_once('+').map_or((&*name, None), |(n, f)| (n, Some(f)));
                segment.type_flags = flags.map(str::to_owned);
                segment.kind = kind(name);
                has_type = true;
            }
            _ => {
                if let Some(item) = known(&fields, &mut segment.kind, &key, item, pvs, &mut counts)? {
                    fields.keep(ParseEvent::Field(key, item))?;
                }
            }
        }
    }
    segment.start_extent = fields.need("start_extent", start)?;
    segment.extent_count = fields.need("extent_count", count)?;
    fields.need("type", has_type.then_some(()))?;
    if let Some(said) = counts.said
        && said != counts.found
    {
        return Err(fields.error(format_args!(
            "{said} stripes, mirrors or devices are said, and there are {}",
            counts.found
        )));
    }
    complete(&fields, &segment.kind)?;
    segment.unknown = fields.unknown();
    Ok(segment)
}

fn kind(name: &str) -> SegmentKind {
    match name {
        "striped" => SegmentKind::Striped(Striped::default()),
        "mirror" => SegmentKind::Mirror(Mirror::default()),
        "snapshot" => SegmentKind::Snapshot(Snapshot {
            chunk_size: 0,
            origin: String::new(),
            store: String::new(),
            is_merging: false,
        }),
        "thin-pool" => SegmentKind::ThinPool(ThinPool::default()),
        "thin" => SegmentKind::Thin(Thin::default()),
        _ if name.starts_with("raid") && !name.starts_with("raid0") => {
            SegmentKind::Raid(Raid { level: name.to_owned(), ..Raid::default() })
        }
        _ => SegmentKind::Other(name.to_owned()),
    }
}

/// Consumes a field that belongs to this segment type, and returns any other.
fn known<'t>(
    fields: &SectionFields<'_, 't>,
    kind: &mut SegmentKind,
    key: &str,
    item: Item<'t>,
    pvs: &[String],
    counts: &mut ListLengths,
) -> ReadResult<Option<Item<'t>>> {
    match kind {
        SegmentKind::Striped(striped) => match key {
            "stripe_count" => counts.said = Some(fields.number(key, &item)?),
            "stripe_size" => striped.stripe_size = fields.number(key, &item)?,
            "stripes" => {
                striped.stripes = parts(fields, key, item, pvs)?;
                counts.found = striped.stripes.len();
            }
            _ => return Ok(Some(item)),
        },
        SegmentKind::Mirror(mirror) => match key {
            "mirror_count" => counts.said = Some(fields.number(key, &item)?),
            "extents_moved" => mirror.extents_moved = Some(fields.number(key, &item)?),
            "mirror_log" => mirror.log = Some(fields.text(key, item)?),
            "region_size" => mirror.region_size = Some(fields.number(key, &item)?),
            "mirrors" => {
                mirror.images = parts(fields, key, item, pvs)?;
                counts.found = mirror.images.len();
            }
            _ => return Ok(Some(item)),
        },
        SegmentKind::Raid(raid) => return read_known_raid_field(fields, raid, key, item, counts),
        SegmentKind::Snapshot(snapshot) => match key {
            "chunk_size" => snapshot.chunk_size = fields.number(key, &item)?,
            "origin" => snapshot.origin = fields.text(key, item)?,
            "cow_store" => snapshot.store = fields.text(key, item)?,
            "merging_store" => {
                (snapshot.store, snapshot.is_merging) = (fields.text(key, item)?, true);
            }
            _ => return Ok(Some(item)),
        },
        SegmentKind::ThinPool(pool) => match key {
            "metadata" => pool.metadata = fields.text(key, item)?,
            "pool" => pool.data = fields.text(key, item)?,
            "transaction_id" => pool.transaction_id = fields.number(key, &item)?,
            "chunk_size" => pool.chunk_size = fields.number(key, &item)?,
            "discards" => {
                let name = fields.text(key, item)?;
                let found = Discards::ALL.into_iter().find(|discards| discards.name() == name);
                let what = || {
                    fields
                        .error(format_args!("discards is {name:?}, expected ignore, nopassdown or passdown"))
                };
                pool.discards = found.ok_or_else(what)?;
            }
            "zero_new_blocks" => pool.zero_new_blocks = fields.number::<i64>(key, &item)? != 0,
            "crop_metadata" => pool.crop_metadata = Some(fields.number::<i64>(key, &item)? != 0),
            _ => return Ok(Some(item)),
        },
        SegmentKind::Thin(thin) => match key {
            "thin_pool" => thin.pool = fields.text(key, item)?,
            "transaction_id" => thin.transaction_id = fields.number(key, &item)?,
            "device_id" => thin.device_id = fields.number(key, &item)?,
            "external_origin" => thin.external_origin = Some(fields.text(key, item)?),
            "origin" => thin.origin = Some(fields.text(key, item)?),
            "merge" => thin.merge = Some(fields.text(key, item)?),
            _ => return Ok(Some(item)),
        },
        SegmentKind::Other(_) => return Ok(Some(item)),
    }
    Ok(None)
}

fn read_known_raid_field<'t>(
    fields: &SectionFields<'_, 't>,
    raid: &mut Raid,
    key: &str,
    item: Item<'t>,
    counts: &mut ListLengths,
) -> ReadResult<Option<Item<'t>>> {
    let number = match key {
        "data_copies" => &mut raid.data_copies,
        "region_size" => &mut raid.region_size,
        "stripe_size" => &mut raid.stripe_size,
        "writebehind" => &mut raid.writebehind,
        "min_recovery_rate" => &mut raid.min_recovery_rate,
        "max_recovery_rate" => &mut raid.max_recovery_rate,
        "data_offset" => &mut raid.data_offset,
        "device_count" => {
            counts.said = Some(fields.number(key, &item)?);
            return Ok(None);
        }
        "raids" => {
            let mut names = fields.texts(key, item)?.into_iter();
            while let Some(name) = names.next() {
                let (metadata, image) = if name.contains("_rmeta_") {
                    let image = names.next().ok_or_else(|| {
                        fields.error(format_args!("{name} has no image after it in the list of raids"))
                    })?;
                    (Some(name.into_owned()), image)
                } else {
                    (None, name)
                };
                raid.legs.push(RaidLeg { metadata, image: image.into_owned() });
            }
            counts.found = raid.legs.len();
            return Ok(None);
        }
        _ => return Ok(Some(item)),
    };
    *number = Some(fields.number(key, &item)?);
    Ok(None)
}

/// Parses a list such as `["pv0", 0, "other", 5]`. Each name refers to a PV, or else to an LV.
fn parts(
    fields: &SectionFields<'_, '_>,
    key: &str,
    item: Item<'_>,
    pvs: &[String],
) -> ReadResult<Vec<SegmentArea>> {
    let Item::List { values, .. } = item else {
        return Err(fields.error(format_args!("{key} is no list")));
    };
    let mut parts = Vec::with_capacity(values.len() / 2);
    let (pairs, rest) = values.as_chunks::<2>();
    for pair in pairs {
        let [Value::Text(name), Value::Int(extent)] = pair else {
            return Err(fields.error(format_args!("{key} has something else than names and extents in turn")));
        };
        let extent = u32::try_from(*extent)
            .map_err(|_| fields.error(format_args!("{key} has extent {extent} of {name}")))?;
        // PV names contain their index, so the first guess is usually right.
        let guess = name.strip_prefix("pv").and_then(|number| number.parse().ok());
        let guess = guess.filter(|&at| pvs.get(at).is_some_and(|pv| pv == name));
        parts.push(match guess.or_else(|| pvs.iter().position(|pv| pv == name)) {
            Some(pv) => SegmentArea::Pv { pv, extent },
            None => SegmentArea::Lv { name: name.clone().into_owned(), extent },
        });
    }
    if !rest.is_empty() {
        return Err(fields.error(format_args!("{key} has a name without an extent at its end")));
    }
    Ok(parts)
}

fn read_message(reader: &mut TextReader<'_>, name: &str) -> ReadResult<ThinMessage> {
    let mut fields = SectionFields::new(reader, "", name);
    let mut message = None;
    loop {
        match fields.next()? {
            ParseEvent::End => break,
            ParseEvent::Field(key, item) if key == "create" => {
                message = Some(ThinMessage::Create(fields.text(&key, item)?));
            }
            ParseEvent::Field(key, item) if key == "delete" => {
                message = Some(ThinMessage::Delete(fields.number(&key, &item)?));
            }
            ParseEvent::Field(key, _) | ParseEvent::Begin(key) => {
                return Err(fields.error(format_args!("{key} is no message to a thin pool that is known")));
            }
        }
    }
    fields.need("create or delete", message)
}

/// Checks that the segment has all the fields that its type requires.
fn complete(fields: &SectionFields<'_, '_>, kind: &SegmentKind) -> ReadResult<()> {
    let missing = match kind {
        SegmentKind::Striped(striped) if striped.stripes.is_empty() => "stripes",
        SegmentKind::Striped(striped) if striped.stripes.len() > 1 && striped.stripe_size == 0 => {
            "stripe_size"
        }
        SegmentKind::Mirror(mirror) if mirror.images.is_empty() => "mirrors",
        SegmentKind::Raid(raid) if raid.legs.is_empty() => "raids",
        SegmentKind::Snapshot(snapshot) if snapshot.origin.is_empty() => "origin",
        SegmentKind::Snapshot(snapshot) if snapshot.store.is_empty() => "cow_store",
        SegmentKind::Snapshot(snapshot) if snapshot.chunk_size == 0 => "chunk_size",
        SegmentKind::ThinPool(pool) if pool.metadata.is_empty() => "metadata",
        SegmentKind::ThinPool(pool) if pool.data.is_empty() => "pool",
        SegmentKind::ThinPool(pool) if pool.chunk_size == 0 => "chunk_size",
        SegmentKind::Thin(thin) if thin.pool.is_empty() => "thin_pool",
        _ => return Ok(()),
    };
    fields.need(missing, None)
}
