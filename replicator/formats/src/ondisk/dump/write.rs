//! Prints a metadata dump.

use std::fmt::Write;

use super::UNCLEAN_MARKER;
use crate::ondisk::{BLOCK_BYTES, MetadataLayout, Superblock};

/// Words per line.
const WORDS_PER_LINE: usize = 4;
/// The interval, in words, between position comments.
const WORDS_PER_COMMENT: u64 = 32;
/// The KiB of the device that one word covers.
const WORD_KIB: u64 = 256;

/// Prints everything except the bitmap. `remark` holds comments about the metadata's location.
pub fn head(found: &Superblock, layout: &MetadataLayout, remark: &str) -> String {
    let unclean = match found.needs_recovery() {
        true => {
            format!("{UNCLEAN_MARKER}\n# You should \"apply-al\" first, if you plan to restore this.\n\n")
        }
        false => String::new(),
    };
    format!(
        "version \"v08\";\n\n{unclean}# md_size_sect {}\n{remark}# md_offset {}\n# al_offset {}\n# bm_offset {}\n\n\
         uuid {{\n    0x{:016X}; 0x{:016X}; 0x{:016X}; 0x{:016X};\n    flags 0x{:08X};\n}}\n\
         # al-extents {};\nla-size-sect {};\nbm-byte-per-bit {BLOCK_BYTES};\ndevice-uuid 0x{:016X};\n\
         la-peer-max-bio-size {};\nal-stripes {};\nal-stripe-size-4k {};\n# bm-bytes {};\nbm {{\n",
        layout.area_sectors,
        layout.superblock,
        layout.log,
        layout.bitmap,
        found.current,
        found.bitmap,
        found.history[0],
        found.history[1],
        found.flags.0,
        found.log_extents,
        found.size_sectors,
        found.device_uuid,
        found.peer_request_bytes,
        layout.stripes.count(),
        layout.stripes.blocks(),
        layout.bitmap_bytes_of(found.size_sectors),
    )
}

/// Prints the bitmap's words, with long runs as repeat counts.
#[derive(Debug, Default)]
pub struct BitmapPrinter {
    /// The number of words printed so far.
    at: u64,
    /// The pending run: its word, which is all zeroes or all ones, and its number of lines.
    run: Option<(u64, u64)>,
    bits: u64,
}

impl BitmapPrinter {
    /// Prints a bitmap block, except for a run that may continue in the next block.
    pub fn block(&mut self, block: &[u8]) -> String {
        let mut text = String::new();
        for line in block.as_chunks::<{ 8 * WORDS_PER_LINE }>().0 {
            let mut words = [0; WORDS_PER_LINE];
            for (word, bytes) in words.iter_mut().zip(line.as_chunks().0) {
                *word = u64::from_le_bytes(*bytes);
            }

            self.bits += words.iter().map(|w| u64::from(w.count_ones())).sum::<u64>();
            self.write_line(words, &mut text);
        }

        text
    }

    fn write_line(&mut self, words: [u64; WORDS_PER_LINE], text: &mut String) {
        let first = words[0];
        let is_run = (first == 0 || first == u64::MAX) && words == [first; WORDS_PER_LINE];

        match &mut self.run {
            Some((word, lines)) if is_run && *word == first => {
                *lines += 1;
                return;
            }
            _ => self.end_run(text),
        }

        if is_run {
            self.run = Some((first, 1));
        } else {
            self.literal(words, text);
        }
    }

    fn literal(&mut self, words: [u64; WORDS_PER_LINE], text: &mut String) {
        self.write_position_comment(text);
        let all: Vec<String> = words.iter().map(|w| format!("0x{w:016X};")).collect();
        let _ = writeln!(text, "    {}", all.join(" "));
        self.at += WORDS_PER_LINE as u64;
    }

    fn end_run(&mut self, text: &mut String) {
        match self.run.take() {
            None => {}
            Some((word, 1)) => self.literal([word; WORDS_PER_LINE], text),
            Some((word, lines)) => {
                self.write_position_comment(text);
                let count = lines * WORDS_PER_LINE as u64;
                let _ = writeln!(text, "    {count} times 0x{word:016X};");
                self.at += count;
            }
        }
    }

    fn write_position_comment(&self, text: &mut String) {
        if self.at.is_multiple_of(WORDS_PER_COMMENT) {
            let _ = writeln!(text, "   # at {}kB", self.at * WORD_KIB);
        }
    }

    /// Prints the end of the dump.
    pub fn finish(mut self) -> String {
        let mut text = String::new();
        self.end_run(&mut text);
        let _ = writeln!(text, "}}\n# bits-set {};", self.bits);
        text
    }
}
