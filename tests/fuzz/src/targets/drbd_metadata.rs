//! Fuzzes the replicator's on-disk metadata and its dumps. Any input must be decoded or rejected, and decoded data must
//! round-trip. The resulting I/O must stay within the metadata area.

use replicator_formats::ondisk::activity_log::{ActivityLogBlock, LogTransaction, replay};
use replicator_formats::ondisk::change::{MetadataStep, recover, relocate};
use replicator_formats::ondisk::dump::{BitmapPrinter, DumpReader, head};
use replicator_formats::ondisk::{MetadataLayout, MetadataLocation, Superblock};

use crate::FuzzTarget;

/// The maximum number of bitmap words of a dump that are written back.
const WORDS_MAX: usize = 4096;

/// The first input byte selects what follows: a superblock, activity log blocks, or a dump.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "drbd-metadata",
    description: "on-disk metadata of a replicated device, and its dumps",
    input_bytes_max: 8192,
    run,
};

fn run(input: &[u8]) {
    match input.split_first() {
        Some((b's', rest)) => fuzz_superblock(rest),
        Some((b'l', rest)) => fuzz_activity_log(rest),
        Some((b'd', rest)) => fuzz_dump(rest),
        _ => {}
    }
}

/// The input is the device size (eight bytes), the superblock, and then some activity log blocks. The log has no other blocks.
fn fuzz_superblock(input: &[u8]) {
    let Some((size, block)) = input.split_first_chunk() else { return };
    let device_bytes = u64::from_be_bytes(*size);

    for location in [MetadataLocation::Internal, MetadataLocation::Flexible, MetadataLocation::Indexed(3)] {
        fuzz_conversion(block, location, device_bytes);
        let Ok((found, layout)) = Superblock::decode(block, location, device_bytes) else { continue };
        let again = Superblock::decode(&found.encode(&layout), location, device_bytes);
        assert_eq!(again, Ok((found, layout)), "the superblock must round-trip");

        let text = found.generation().to_string();
        assert_eq!(
            Superblock::default().with_generation(&text).map(|g| g.generation().to_string()),
            Ok(text)
        );

        let log = replay(block.get(96..).unwrap_or_default().chunks(4096));
        let end = match location {
            MetadataLocation::Internal => layout.superblock + 4096,
            _ => layout.bitmap + layout.bitmap_bytes,
        };

        if let Ok(recovery) = recover(&found, &layout, &log) {
            assert_steps_within(&recovery.steps, layout.bitmap.min(layout.superblock)..end, &layout);
        }

        // Larger bitmaps produce too many steps to check.
        if location == MetadataLocation::Internal && layout.bitmap_bytes < 1 << 24 {
            let grown = device_bytes.saturating_add(u64::from(found.log_extents) * 512);
            if let Ok((new, steps)) = relocate(&found, &layout, grown) {
                assert!(
                    new.bitmap / 512 >= found.size_sectors,
                    "the relocated bitmap overlaps the data area"
                );
                assert_steps_within(&steps, layout.bitmap.min(new.bitmap)..new.superblock + 4096, &new);
            }
        }
    }
}

/// The conversion of DRBD 9 metadata must write only to the new metadata area.
fn fuzz_conversion(block: &[u8], location: MetadataLocation, device_bytes: u64) {
    let Ok(conversion) = replicator_formats::ondisk::v09::Conversion::plan(block, location, device_bytes)
    else {
        return;
    };

    let layout = conversion.layout;
    let moves = conversion.moves().take(4).map(|part| conversion.extract(part, block));
    let steps: Vec<_> = conversion.begin().into_iter().chain(moves).chain(conversion.finish()).collect();
    let end = (layout.superblock + 4096).max(layout.bitmap + layout.bitmap_bytes);

    assert_steps_within(&steps, layout.bitmap.min(layout.superblock)..end, &layout);
}

fn assert_steps_within(steps: &[MetadataStep], area: std::ops::Range<u64>, layout: &MetadataLayout) {
    for step in steps {
        let (offset, len) = match step {
            MetadataStep::Write { offset, .. } => (*offset, 4096),
            MetadataStep::Zero { offset, len }
            | MetadataStep::Fill { offset, len }
            | MetadataStep::Copy { to: offset, len, .. } => (*offset, *len),
            MetadataStep::Flush => continue,
        };
        assert!(
            offset >= area.start && offset + len <= area.end,
            "{step:?} is outside {area:?} of {layout:?}"
        );
    }
}

/// Builds activity log blocks by encoding transactions from the input, so that their checksums are valid.
fn fuzz_activity_log(input: &[u8]) {
    let field = |at: usize| input.get(at..).and_then(|rest| rest.first_chunk()).copied().unwrap_or([0; 2]);
    let number = |at| u16::from_be_bytes(field(at));
    let mut blocks = Vec::new();

    for at in (0..input.len()).step_by(32).take(64) {
        let transaction = LogTransaction {
            number: u32::from(number(at)) << 16 | u32::from(number(at + 2)),
            updates: (0..number(at + 4) % 65)
                .map(|i| (number(at + 6).wrapping_add(i), number(at + 8).into()))
                .collect(),
            slots: number(at + 10),
            context_start: number(at + 12),
            context: vec![number(at + 14).into(); 919],
        };

        let block = transaction.encode();
        let Ok(ActivityLogBlock::Transaction(read)) = LogTransaction::decode(&block) else {
            panic!("{transaction:?} did not decode as a transaction")
        };

        assert_eq!((read.number, &read.updates), (transaction.number, &transaction.updates));
        blocks.push(block);
    }

    let found = replay(blocks.iter().map(|block| &block[..]));
    assert_eq!((found.transactions, found.corrupt_blocks), (blocks.len(), 0));

    let raw = replay(input.chunks(4096));
    assert!(raw.transactions + raw.blank + raw.corrupt_blocks == input.len().div_ceil(4096));
}

fn fuzz_dump(input: &[u8]) {
    let Ok(mut read) = DumpReader::new(input.iter().copied()) else { return };
    let superblock = read.superblock;
    let stripes = read.stripes;
    let mut words: Vec<u64> = Vec::new();

    while let Ok(Some((count, word))) = read.next_words() {
        let remaining = WORDS_MAX - words.len();
        words.extend(std::iter::repeat_n(word, usize::try_from(count).unwrap_or(remaining).min(remaining)));
    }

    words.resize(words.len().div_ceil(512) * 512, 0);
    let Ok(layout) = MetadataLayout::new(MetadataLocation::Internal, 1 << 30, stripes) else { return };
    if superblock.needs_recovery() {
        return;
    }

    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    let mut bitmap = BitmapPrinter::default();
    let text = head(&superblock, &layout, "") + &bitmap.block(&bytes) + &bitmap.finish();
    let mut again = DumpReader::new(text.bytes()).unwrap_or_else(|e| panic!("{e}\n{text}"));

    assert_eq!((again.superblock, again.stripes), (superblock, stripes));
    let mut at = 0;

    while let Some((count, word)) = again.next_words().unwrap_or_else(|e| panic!("{e}\n{text}")) {
        assert!(
            words[at..at + count as usize].iter().all(|&w| w == word),
            "the bitmap words differ in\n{text}"
        );
        at += count as usize;
    }

    assert_eq!(at, words.len());
}
