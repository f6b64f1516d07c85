//! `pvck --dump metadata`, `metadata_all`, `metadata_area` and `metadata_search`: extracts metadata texts, even from a damaged PV.

use clvm_api::store::Device;
use clvm_formats::metadata::label::Area;
use clvm_formats::metadata::scan::{FoundArea, FoundPv};

use super::settings::PvckSettings;
use crate::error::{CommandError, CommandResult};
use crate::session::CommandSession;

const MIB: u64 = 1 << 20;
/// The usual offset of the first metadata area.
pub(super) const FIRST_AREA_AT: u64 = 4096;
/// The maximum number of bytes that are read from one area.
const AREA_BYTES_MAX: u64 = 1 << 30;
/// The number of bytes at the start of a text that hold the VG's name, UUID and seqno.
const HEAD_BYTES_MAX: usize = 256;

/// The area that `--pvmetadatacopies` and `--settings` select.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct AreaChoice {
    /// 1 or 2.
    number: Option<u64>,
    offset: Option<u64>,
    bytes: Option<u64>,
    /// The version of the text to search for.
    seqno: Option<u32>,
}

impl AreaChoice {
    fn of(session: &CommandSession<'_, '_>) -> CommandResult<AreaChoice> {
        let is_search = matches!(session.args.value("dump"), Some("metadata_search" | "metadata_all"));
        let keys = ["mda_num", "mda_offset", "mda_size", "seqno"];
        let settings = PvckSettings::of(session, if is_search { &keys } else { &keys[..3] })?;
        let PvckSettings { mda_num: number, mda_offset: offset, mda_size: bytes, seqno, .. } = settings;
        if bytes == Some(0) {
            return Err(session.usage_error("Invalid setting mda_size=0: expected a positive size."));
        }

        Ok(AreaChoice { number, offset, bytes, seqno })
    }

    fn index(self) -> usize {
        usize::from(self.number == Some(2))
    }

    /// Locates the area. What the user did not specify comes from the label, or else from the default layout.
    fn locate(self, device_bytes: u64, found: Option<&FoundPv>) -> Area {
        let labeled = found.and_then(|found| found.label.metadata.get(self.index()));
        let offset = self.offset.or(labeled.map(|area| area.offset));
        let bytes = self.bytes.or(labeled.map(|area| area.bytes));

        if self.index() == 0 {
            return Area {
                offset: offset.unwrap_or(FIRST_AREA_AT),
                bytes: bytes.unwrap_or(MIB - FIRST_AREA_AT),
            };
        }

        let offset =
            offset.unwrap_or((device_bytes - device_bytes % MIB).saturating_sub(bytes.unwrap_or(MIB)));
        Area { offset, bytes: bytes.unwrap_or(device_bytes.saturating_sub(offset)) }
    }
}

fn read_area(device: &dyn Device, area: Area) -> CommandResult<Vec<u8>> {
    let name = device.name();
    let Area { offset, bytes } = area;
    if area.end() > device.size_bytes() || bytes > AREA_BYTES_MAX {
        return Err(CommandError::failed(format!(
            "{name}: cannot read {bytes} bytes at offset {offset}: expected at most {AREA_BYTES_MAX} bytes within the device."
        )));
    }

    let mut buffer = vec![0; bytes as usize];
    device.read(offset, &mut buffer).map_err(|e| CommandError::failed(format!("{name}: {e}")))?;
    Ok(buffer)
}

fn write_file(file: &str, bytes: &[u8]) -> CommandResult {
    std::fs::write(file, bytes).map_err(|e| CommandError::failed(format!("{file}: {e}")))
}

/// Implements `--dump metadata`.
pub fn current_text(session: &mut CommandSession<'_, '_>, found: &FoundPv) -> CommandResult {
    let choice = AreaChoice::of(session)?;
    let file = session.args.value("file").map(str::to_owned);
    if choice.offset.or(choice.bytes).is_some() {
        return Err(session.usage_error("Use --dump metadata_search with mda_offset and mda_size."));
    }

    if found.areas.is_empty() {
        session.print_message("zero metadata copies");
        return Ok(());
    }

    let areas = match choice.number {
        None => &found.areas[..],
        Some(_) => found.areas.get(choice.index()..=choice.index()).ok_or_else(no_second_area)?,
    };
    let Some((area, copy)) = areas.iter().find_map(|area| Some((area, area.protected_text()?))) else {
        return Ok(());
    };

    session.print_message(&describe_text_copy(area, copy));
    session.print_message("---");

    match file {
        Some(file) => write_file(&file, copy.text.as_bytes())?,
        None => session.t.print(&crate::escaping::prefixed("", &copy.text)),
    }

    session.print_message("---");
    Ok(())
}

fn no_second_area() -> CommandError {
    CommandError::failed("The PV has no second metadata area.")
}

/// Implements `--dump metadata_area`.
pub fn area(session: &mut CommandSession<'_, '_>, device: &dyn Device, found: &FoundPv) -> CommandResult {
    let choice = AreaChoice::of(session)?;
    let file = session
        .args
        .value("file")
        .ok_or_else(|| session.usage_error("--dump metadata_area requires --file."))?;

    if choice.offset.is_none() && choice.index() >= found.areas.len() {
        return Err(CommandError::failed(format!(
            "{} has no metadata area {}.",
            device.name(),
            choice.index() + 1
        )));
    }

    write_file(file, &read_area(device, choice.locate(device.size_bytes(), Some(found)))?)
}

/// Lists all texts in the ring buffers, including superseded ones that could be restored. With `--file`, saves those of one area.
pub fn search(
    session: &mut CommandSession<'_, '_>,
    device: &dyn Device,
    found: Option<&FoundPv>,
) -> CommandResult {
    let choice = AreaChoice::of(session)?;
    let file = session.args.value("file").map(str::to_owned);
    let areas = match found {
        Some(found) if (AreaChoice { seqno: None, ..choice }) == AreaChoice::default() && file.is_none() => {
            found.label.metadata.clone()
        }
        _ => vec![choice.locate(device.size_bytes(), found)],
    };

    let mut saved = Vec::new();
    let mut count = 0;

    for area in areas {
        if session.args.value("dump") == Some("metadata_search") {
            session.print_message(&format!(
                "Searching for metadata at offset {} size {}",
                area.offset, area.bytes
            ));
        }

        let buffer = read_area(device, area)?;
        for position in (512..buffer.len()).step_by(512) {
            let head = describe_head(&buffer[position..]);
            let Some((head, _)) =
                head.filter(|(_, seqno)| choice.seqno.is_none_or(|wanted| wanted == *seqno))
            else {
                continue;
            };

            let Some(text) = text_at(&buffer, position) else { continue };
            let at = area.offset + position as u64;
            let length = text.len();
            let sum = clvm_formats::metadata::checksum(&text);

            session.print_message(&format!("metadata at {at} length {length} crc {sum:08x} {head}"));
            count += 1;

            if file.is_some() {
                saved.extend_from_slice(&text[..length - 1]);
            }
        }
    }

    if let Some(seqno) = choice.seqno.filter(|_| count == 0) {
        return Err(CommandError::failed(format!(
            "{}: found no metadata with seqno {seqno}.",
            device.name()
        )));
    }

    if found.is_none() && count == 0 {
        return Err(CommandError::failed(format!("{}: found neither a label nor metadata.", device.name())));
    }

    file.map_or(Ok(()), |file| write_file(&file, &saved))
}

/// If a text starts at `rest`, returns a description with the VG's name, seqno and UUID, and the seqno itself.
fn describe_head(rest: &[u8]) -> Option<(String, u32)> {
    rest.first().filter(|byte| byte.is_ascii_graphic())?;
    let head = String::from_utf8_lossy(&rest[..rest.len().min(HEAD_BYTES_MAX)]);
    let mut lines = head.lines().map(str::trim);
    let name = lines
        .next()?
        .strip_suffix(" {")
        .filter(|name| clvm_formats::metadata::vg::check_name(name).is_ok())?;
    let uuid: clvm_formats::metadata::Uuid =
        lines.next()?.strip_prefix("id = ")?.trim_matches('"').parse().ok()?;
    let seqno: u32 = lines.next()?.strip_prefix("seqno = ")?.parse().ok()?;

    Some((format!("vg {name} seqno {seqno} id {uuid}"), seqno))
}

/// Returns the text at `position` of an area, with its NUL. A text that reaches the end continues after the area's header.
fn text_at(buffer: &[u8], position: usize) -> Option<Vec<u8>> {
    let until_nul = |bytes| Some(std::ffi::CStr::from_bytes_until_nul(bytes).ok()?.to_bytes_with_nul());
    match until_nul(&buffer[position..]) {
        Some(text) => Some(text.to_vec()),
        None => Some([&buffer[position..], until_nul(&buffer[512..position])?].concat()),
    }
}

/// Formats the location of a metadata text and the VG that it describes.
pub(super) fn describe_text_copy(found: &FoundArea, copy: &clvm_formats::metadata::scan::TextCopy) -> String {
    let (name, seqno) = match clvm_formats::metadata::VolumeGroup::parse(&copy.text) {
        Ok((group, _)) => (group.name, group.seqno),
        Err(e) => (format!("none: {e}"), 0),
    };

    let position = found.area.offset + copy.location.offset;
    let sum = copy.location.checksum;
    format!("metadata text at {position} crc 0x{sum:x} # vgname {name} seqno {seqno}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_text_is_joined_and_sections_are_not_mistaken_for_texts() {
        let id = "id = \"J8K5mT-egUr-RVZN-STmp-IFRd-7BPk-d36jGd\"";
        let text = format!("vg {{\n{id}\nseqno = 7\n{}\0", "#".repeat(600));
        let mut buffer = vec![0; 2048];
        buffer[1536..].copy_from_slice(&text.as_bytes()[..512]);
        buffer[512..text.len()].copy_from_slice(&text.as_bytes()[512..]);
        assert_eq!(text_at(&buffer, 1536).unwrap(), text.as_bytes());
        assert!(describe_head(&buffer[1536..]).unwrap().0.starts_with("vg vg seqno 7 id J8K5mT-"));
        assert_eq!(describe_head(format!("lv {{\n{id}\nstatus = []\n").as_bytes()), None);
    }
}
