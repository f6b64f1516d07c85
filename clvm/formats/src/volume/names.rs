//! The rules for LV names and tags.

use crate::metadata::VolumeGroup;
use crate::metadata::vg::{NAME_BYTES_MAX, check_name};
use crate::volume::VgChangeError;

/// The maximum length of a tag.
pub const TAG_BYTES_MAX: usize = 1024;
const RESERVED_PREFIXES: [&str; 2] = ["pvmove", "snapshot"];
const RESERVED_SUBSTRINGS: [&str; 17] = [
    "_cdata", "_cmeta", "_corig", "_cpool", "_cvol", "_wcorig", "_mimage", "_mlog", "_rimage", "_rmeta",
    "_tdata", "_tmeta", "_vdata", "_imeta", "_iorig", "_pmspare", "_vorigin",
];

/// Whether a name is reserved for internal LVs.
pub fn is_reserved(name: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || RESERVED_SUBSTRINGS.iter().any(|part| name.contains(part))
}

/// Checks that a user may give an LV this name.
///
/// # Errors
/// The name is invalid or reserved.
pub fn check_lv_name(name: &str) -> Result<(), VgChangeError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(VgChangeError::NameLength(name.to_owned()));
    }

    check_name(name).map_err(|_| VgChangeError::Name(name.to_owned()))?;
    if let Some(prefix) = RESERVED_PREFIXES.into_iter().find(|prefix| name.starts_with(prefix)) {
        return Err(VgChangeError::ReservedPrefix(prefix));
    }

    match RESERVED_SUBSTRINGS.into_iter().find(|part| name.contains(part)) {
        Some(part) => Err(VgChangeError::ReservedSubstring(part)),
        None => Ok(()),
    }
}

pub(crate) fn check_tag(tag: &str) -> Result<(), VgChangeError> {
    let is_tag_char = |byte: u8| byte.is_ascii_alphanumeric() || b"_+.-/=!:&#".contains(&byte);
    let is_valid = (1..=TAG_BYTES_MAX).contains(&tag.len()) && tag.bytes().all(is_tag_char);
    if is_valid { Ok(()) } else { Err(VgChangeError::Tag(tag.to_owned())) }
}

/// Returns `prefix` followed by the next number, such as `lvol3` if the highest existing name is `lvol2`.
pub(crate) fn next_numbered_name(group: &VolumeGroup, prefix: &str) -> String {
    let number = |name: &str| {
        let digits = name.strip_prefix(prefix)?;
        let end = digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len());
        digits[..end].parse::<u32>().ok()
    };

    let next = group
        .lvs
        .iter()
        .filter_map(|lv| number(&lv.name))
        .max()
        .map_or(0, |highest| highest.saturating_add(1));

    format!("{prefix}{next}")
}

/// Validates the requested name of a new LV, or generates one.
pub(crate) fn name_for(group: &VolumeGroup, requested: Option<&str>) -> Result<String, VgChangeError> {
    let Some(name) = requested else { return Ok(next_numbered_name(group, "lvol")) };
    check_lv_name(name)?;

    if group.lv(name).is_some() {
        return Err(VgChangeError::Exists(name.to_owned(), group.name.clone()));
    }

    Ok(name.to_owned())
}

/// Returns the name for a new LV, and checks that the VG allows another LV.
pub(crate) fn new_name(group: &VolumeGroup, requested: Option<&str>) -> Result<String, VgChangeError> {
    let name = name_for(group, requested)?;
    let visible = group.visible().into_iter().filter(|is_visible| *is_visible).count();
    if group.max_lv > 0 && visible >= group.max_lv as usize {
        return Err(VgChangeError::MaxLv(group.max_lv, group.name.clone()));
    }

    Ok(name)
}
