//! Metadata dumps: `gfs2_edit savemeta` and its variants, and `gfs2_edit restoremeta`.

mod format;
mod restore;
mod save;
mod walk;

use tool::Terminal;

use self::save::SaveScope;
use super::inspected_fs::EditResult;

/// The keywords that [`run`] handles.
pub const KEYWORDS: [&str; 4] = ["savemeta", "savemetaslow", "savergs", "restoremeta"];
const DEFAULT_LEVEL: u32 = 9;

/// Separates `-z LEVEL` from the other arguments.
fn split_level(args: &[String]) -> EditResult<(Option<u32>, Vec<&str>)> {
    let mut args = args.iter().map(String::as_str);
    let mut level = None;
    let mut operands = Vec::new();

    while let Some(arg) = args.next() {
        match arg.strip_prefix("-z") {
            Some(attached) => {
                let text = if attached.is_empty() { args.next().unwrap_or_default() } else { attached };
                let parsed = text.parse().ok().filter(|level| *level <= 9);
                level = Some(parsed.ok_or_else(|| {
                    format!("gfs2_edit: invalid compression level {text:?}: expected 0 to 9")
                })?);
            }
            None if arg.starts_with('-') => {
                return Err(format!("gfs2_edit: {arg} does not apply to metadata files").into());
            }
            None => operands.push(arg),
        }
    }

    Ok((level, operands))
}

/// Runs a command line that contains one of the [`KEYWORDS`].
pub fn run(args: &[String], t: &mut Terminal<'_>) -> EditResult {
    let (level, operands) = split_level(args)?;
    let (scope, device, path) = match operands[..] {
        ["restoremeta", path, device] if level.is_none() => return restore::restore(t, path, device),
        ["savemeta", device, ref path @ ..] if path.len() <= 1 => (SaveScope::Allocated, device, path),
        ["savemetaslow", device, ref path @ ..] if path.len() <= 1 => (SaveScope::WholeDevice, device, path),
        ["savergs", device, ref path @ ..] if path.len() <= 1 => (SaveScope::Groups, device, path),
        _ => {
            return Err("Usage: gfs2_edit savemeta|savemetaslow|savergs [-z <0-9>] <device> <file>\n       \
                        gfs2_edit restoremeta <file> <device>"
                .into());
        }
    };

    save::save(t, scope, device, path.first().copied(), level.unwrap_or(DEFAULT_LEVEL))
}

/// Reads `input` as a metadata file, both as it is and after a valid start. A file that passes validation must restore to a disk of
/// the size that it asks for.
#[cfg(feature = "fuzzing")]
pub fn fuzz(input: &[u8]) {
    let mut sector = [0; 512];
    gfs2_formats::ondisk::MetaType::Superblock.write_header(&mut sector);
    gfs2_formats::ondisk::Superblock { block_bytes: 512, ..gfs2_formats::ondisk::Superblock::read(&sector) }
        .write(&mut sector);

    let mut prefixed = Vec::new();
    assert!(format::DumpWriter::start(&mut prefixed, &sector, 1 << 20, 0).is_ok());

    prefixed.extend(input);
    for file in [input, &prefixed] {
        if let Ok(size) = restore::validate(file) {
            assert!(restore::write_blocks(file, &mut (size, block::SparseBytes::default())).is_ok());
        }
    }
}
