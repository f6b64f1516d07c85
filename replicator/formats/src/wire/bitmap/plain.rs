//! Plain bitmaps, least significant bit first, as on disk and in BITMAP packets.

use std::ops::Range;

/// Sets the bits in `range`.
pub(super) fn set(bytes: &mut [u8], range: Range<usize>) {
    let first = range.start / 8;
    let last = range.end / 8;
    let from = 0xff << (range.start % 8);
    let end_mask = (1 << (range.end % 8)) - 1;

    if first == last {
        if end_mask & from != 0 {
            bytes[first] |= from & end_mask;
        }
        return;
    }

    bytes[first] |= from;
    bytes[first + 1..last].fill(0xff);

    if end_mask != 0 {
        bytes[last] |= end_mask;
    }
}

/// The first set bit at or after `from`, or the first clear bit if `flip` is all ones.
fn find(bytes: &[u8], from: usize, flip: u8) -> Option<usize> {
    let first = (bytes.get(from / 8)? ^ flip) & (0xff << (from % 8));
    if first != 0 {
        return Some(from / 8 * 8 + first.trailing_zeros() as usize);
    }

    let next = from / 8 + 1;
    let skipped = bytes[next..].iter().position(|byte| byte ^ flip != 0)?;
    let at = next + skipped;
    Some(at * 8 + (bytes[at] ^ flip).trailing_zeros() as usize)
}

/// The first run of set bits at or after `from`.
pub(super) fn next_run(bytes: &[u8], from: usize) -> Option<Range<usize>> {
    let start = find(bytes, from, 0)?;
    Some(start..find(bytes, start, 0xff).unwrap_or(bytes.len() * 8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_run_finds_the_bits_that_were_set() {
        for start in 0..40 {
            for end in start..=40 {
                let mut bytes = [0; 5];
                set(&mut bytes, start..end);
                assert_eq!(bytes.iter().map(|b| b.count_ones()).sum::<u32>() as usize, end - start);

                let run = (end > start).then_some(start..end);
                assert_eq!(next_run(&bytes, 0), run);
                assert_eq!(next_run(&bytes, end), None);
            }
        }
    }
}
