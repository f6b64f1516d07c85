//! Reads big-endian fields from a device's data. A field beyond the end of the data is `None`.

pub(crate) use base::bytes::{be16, be32, be64};

pub(crate) fn u8_at(b: &[u8], at: usize) -> Option<u8> {
    b.get(at).copied()
}

/// Truncates a page to the size that its length field gives. The field is `width` bytes wide, starts at offset `at`, and counts the
/// bytes that follow it. If less data was received, the page ends with the received data.
pub(crate) fn length_prefixed(b: &[u8], at: usize, width: usize) -> Option<&[u8]> {
    let n = match width {
        1 => usize::from(u8_at(b, at)?),
        2 => usize::from(be16(b, at)?),
        _ => be32(b, at)? as usize,
    };

    let end = (at + width).saturating_add(n).min(b.len());
    Some(&b[..end])
}

/// Returns the text without padding, with a question mark for each byte that is not printable ASCII.
pub(crate) fn text(b: &[u8]) -> String {
    let b = b.split(|&c| c == 0).next().unwrap_or(b);
    let shown: String =
        b.iter().map(|&c| if (0x20..0x7f).contains(&c) { char::from(c) } else { '?' }).collect();
    shown.trim().to_owned()
}
