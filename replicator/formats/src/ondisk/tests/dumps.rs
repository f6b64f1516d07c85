//! Tests writing and parsing metadata dumps.

use proptest::prelude::*;

use crate::ondisk::dump::{BitmapPrinter, DumpError, DumpReader, head};
use crate::ondisk::{LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags};

fn bitmap_words(text: &str) -> Vec<u64> {
    let mut dump = DumpReader::new(text.bytes()).unwrap();
    let mut all = Vec::new();

    while let Some((count, word)) = dump.next_words().unwrap() {
        all.extend(std::iter::repeat_n(word, count as usize));
    }
    all
}

fn bitmap(words: &[u64]) -> String {
    let bytes: Vec<u8> = words.iter().flat_map(|w| w.to_le_bytes()).collect();
    let mut text = BitmapPrinter::default();
    let mut all: String = bytes.chunks(4096).map(|block| text.block(block)).collect();
    all.push_str(&text.finish());
    all
}

fn sample_metadata() -> (Superblock, MetadataLayout) {
    let superblock = Superblock {
        size_sectors: 32688,
        current: 0xabcd,
        history: [7, 8],
        device_uuid: 0x5566,
        flags: SuperblockFlags(0x95),
        peer_request_bytes: 1 << 20,
        ..Superblock::default()
    };
    (
        superblock,
        MetadataLayout::new(MetadataLocation::Internal, 16 << 20, LogStripes::new(2, 8).unwrap()).unwrap(),
    )
}

#[test]
fn bitmap_dump_matches_drbd_format() {
    let mut all = vec![0; 512];
    all[16..32].fill(u64::MAX);
    assert_eq!(
        bitmap(&all),
        "   # at 0kB\n    16 times 0x0000000000000000;\n    16 times 0xFFFFFFFFFFFFFFFF;\n   # at 8192kB\n    \
         480 times 0x0000000000000000;\n}\n# bits-set 1024;\n"
    );

    let mut all = vec![0; 512];
    (all[4], all[9], all[10]) = (5, 5, 5);

    let text = bitmap(&all);
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let zero = "0x0000000000000000;";
    assert_eq!(lines[1], [zero; 4].join(" "), "a single line of zeroes is not printed as a run");
    assert_eq!(lines[2], format!("0x0000000000000005; {zero} {zero} {zero}"));
    assert_eq!(lines[4], format!("500 times {zero}"));
}

#[test]
fn dump_round_trips() {
    let (superblock, layout) = sample_metadata();
    let text = head(&superblock, &layout, "") + &bitmap(&[3; 512]);
    let dump = DumpReader::new(text.bytes()).unwrap();
    assert_eq!((dump.superblock, dump.stripes), (superblock, layout.stripes));
    assert_eq!(bitmap_words(&text), [3; 512]);

    // The format that DRBD 8.3 wrote.
    let old: String = text
        .lines()
        .filter(|l| !l.starts_with("al-") && !l.starts_with("la-peer"))
        .collect::<Vec<_>>()
        .join("\n");

    assert_eq!(DumpReader::new(old.bytes()).unwrap().stripes, LogStripes::default());
}

#[test]
fn malformed_dump_is_rejected_with_line_number() {
    let (superblock, layout) = sample_metadata();
    let text = head(&superblock, &layout, "") + &bitmap(&[0; 512]);
    let refused = |from: &str, to: &str| {
        let changed = text.replacen(from, to, 1);
        let mut dump = match DumpReader::new(changed.bytes()) {
            Ok(dump) => dump,
            Err(error) => return error.to_string(),
        };

        loop {
            match dump.next_words() {
                Ok(Some(_)) => {}
                Ok(None) => panic!("{from} to {to} was accepted"),
                Err(error) => return error.to_string(),
            }
        }
    };

    assert_eq!(refused("v08", "v09"), "unsupported dump version 'v09': expected 'v08'");
    assert_eq!(
        refused("0x000000000000ABCD", "0xABCD"),
        "Parse error in line 9: a 16-digit hex number expected, not '0xABCD'"
    );
    assert_eq!(
        refused("bm-byte-per-bit 4096", "bm-byte-per-bit 8192"),
        "line 14: unsupported bm-byte-per-bit 8192: v08 requires 4096"
    );
    assert!(refused("al-stripes 2", "al-stripes 0").starts_with("line 18: activity log stripes"));
    assert!(refused("times", "time").contains("keyword 'times' expected"));
    assert!(refused("}\n# bits", "} x\n# bits").contains("end of file expected, not 'x'"));
    assert!(refused("}\n# bits", "# bits").ends_with("but end of file encountered"));

    let attached = head(&Superblock { is_attached: true, ..superblock }, &layout, "");
    assert_eq!(DumpReader::new(attached.bytes()).unwrap_err(), DumpError::Unclean(3));
}

proptest! {
    #[test]
    fn arbitrary_bitmap_words_round_trip(picked in prop::collection::vec((0..4usize, 1..40usize), 1..60)) {
        let of = [0, u64::MAX, 5, 0x8000_0000_0000_0000];
        let mut all: Vec<u64> = picked.iter().flat_map(|&(i, n)| std::iter::repeat_n(of[i], n)).collect();
        all.resize(all.len().div_ceil(512) * 512, 0);
        let (superblock, layout) = sample_metadata();
        prop_assert_eq!(bitmap_words(&(head(&superblock, &layout, "") + &bitmap(&all))), all);
    }

    #[test]
    fn arbitrary_text_never_panics(text in "(version \"v08\";|uuid|[{};\"#\n ]|0x[0-9A-F]{8}|0x[0-9A-F]{16}|[0-9]{1,25}|bm|[a-z-]{1,90}){0,40}") {
        if let Ok(mut dump) = DumpReader::new(text.bytes()) {
            while let Ok(Some(_)) = dump.next_words() {}
        }
    }
}
