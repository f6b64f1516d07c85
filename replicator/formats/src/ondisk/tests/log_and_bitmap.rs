//! Tests the activity log and the bitmap separately.

use crate::ondisk::activity_log::{
    ActivityLogBlock, BeginResult, EXTENT_BLOCKS, ExtentRange, LogError, LogTransaction, TransactionStep,
    WriteGrant,
};
use crate::ondisk::bitmap::{BitmapCursor, BitmapError, CursorResult, PAGE_BITS, PageIo, PinResult};
use crate::ondisk::{ActivityLog, AttachedMetadata, Bitmap, LogStripes, MetadataLayout, MetadataLocation};

fn extent(first: u64, count: u64) -> ExtentRange {
    ExtentRange::of(&(first * EXTENT_BLOCKS..(first + count) * EXTENT_BLOCKS))
}

/// Performs the log's pending steps. Returns the last transaction, and the extents that it evicted.
fn run(log: &mut ActivityLog) -> Option<(LogTransaction, Vec<u32>)> {
    let mut gone = Vec::new();
    let mut last = None;

    while let Some(step) = log.next_step() {
        match step {
            TransactionStep::Prepare { leaving, .. } => {
                gone = leaving;
                assert_eq!(log.next_step(), None, "no transaction before the bitmap is ready");
                log.prepared(Ok(()));
            }
            TransactionStep::Write { block, .. } => {
                let Ok(ActivityLogBlock::Transaction(transaction)) = LogTransaction::decode(&block[..])
                else {
                    panic!()
                };

                last = Some((transaction, std::mem::take(&mut gone)));
                log.on_transaction_written(Ok(()));
            }
        }
    }

    last
}

fn granted(log: &mut ActivityLog) -> Vec<u64> {
    std::iter::from_fn(|| log.next_granted()).map(|g| g.id).collect()
}

#[test]
fn several_writes_share_a_transaction() {
    let mut log = ActivityLog::new(1237, LogStripes::default()).unwrap();
    for id in 0..100 {
        assert_eq!(log.begin(id, extent(id, 1)), Ok(BeginResult::Wait));
    }

    let (last, _) = run(&mut log).unwrap();
    assert_eq!((last.number, last.updates.len(), last.context_start), (1, 36, 919));
    assert_eq!((last.updates[0], last.context[1236 - 919 - 63]), ((1172, 64), 63));
    assert_eq!(granted(&mut log), (0..100).collect::<Vec<_>>());
    assert_eq!(log.begin(100, extent(98, 2)), Ok(BeginResult::Proceed));
    assert!(log.is_used(99) && !log.is_used(100) && !log.is_idle());
}

#[test]
fn oldest_unused_extent_is_evicted_first() {
    let mut log = ActivityLog::new(7, LogStripes::default()).unwrap();
    for e in 0..7 {
        assert_eq!(log.begin(e, extent(e, 1)), Ok(BeginResult::Wait));
    }

    run(&mut log);
    assert_eq!(log.begin(7, extent(7, 1)), Ok(BeginResult::Wait));
    assert_eq!((run(&mut log), granted(&mut log).len()), (None, 7));

    // This write's extent has a slot, but it must wait, because the earlier write could otherwise starve.
    assert_eq!(log.begin(8, extent(3, 1)), Ok(BeginResult::Wait));
    log.end(extent(4, 1));

    let (transaction, leaving) = run(&mut log).unwrap();
    assert_eq!((transaction.updates, leaving), (vec![(2, 7)], vec![4]));
    assert_eq!(granted(&mut log), [8, 7]);
}

#[test]
fn oversized_write_and_invalid_slot_count_are_rejected() {
    let mut log = ActivityLog::new(7, LogStripes::default()).unwrap();
    assert_eq!(log.begin(0, extent(0, 8)), Err(LogError::TooLarge { count: 8, max: 7 }));
    assert_eq!(
        ActivityLog::new(6, LogStripes::default()).unwrap_err(),
        LogError::Slots { requested: 6, max: 6433 }
    );
    assert!(
        ActivityLog::new(6433, LogStripes::default()).is_ok()
            && ActivityLog::new(6434, LogStripes::default()).is_err()
    );
    assert!(ActivityLog::new(65534, LogStripes::new(1, 73).unwrap()).is_ok());
}

#[test]
fn log_failure_fails_all_waiters() {
    let mut log = ActivityLog::new(7, LogStripes::default()).unwrap();
    assert_eq!(log.begin(1, extent(1, 1)), Ok(BeginResult::Wait));
    assert!(matches!(log.next_step(), Some(TransactionStep::Prepare { .. })));

    log.prepared(Err(LogError::Failed));
    assert_eq!(log.next_step(), None);
    assert_eq!(log.next_granted().unwrap().result, Err(LogError::Failed));
    assert_eq!(log.begin(2, extent(1, 1)), Err(LogError::Failed));
}

/// Serves the bitmap's I/O from a disk of zeroes until it is idle. Returns the pages that were written.
fn serve(bitmap: &mut Bitmap) -> Vec<u32> {
    let mut saved = Vec::new();
    while let Some(io) = bitmap.next_io() {
        match io {
            PageIo::Load(page) => bitmap.loaded(page, Ok(&[0; 4096])),
            PageIo::Save(pages, _) => {
                for page in pages {
                    saved.push(page);
                    bitmap.saved(page, Ok(()));
                }
            }
            PageIo::CountBits(pages) => bitmap.count_read_done(pages.start, Ok(&vec![0; pages.len() * 4096])),
        }
    }

    saved
}

#[test]
fn pages_in_memory_are_bounded() {
    let mut bitmap = Bitmap::new(100 * PAGE_BITS, 2);
    assert_eq!(bitmap.set(0..1), Err(BitmapError::NotLoaded(0)));
    assert_eq!((bitmap.pin(0), bitmap.pin(1)), (Ok(PinResult::Loading), Ok(PinResult::Loading)));

    serve(&mut bitmap);
    assert_eq!(bitmap.pin(2), Err(BitmapError::CacheFull));
    assert_eq!(bitmap.set(PAGE_BITS - 5..PAGE_BITS + 5), Ok(10));
    assert_eq!(bitmap.set(PAGE_BITS..2 * PAGE_BITS + 1), Err(BitmapError::NotLoaded(2)));

    bitmap.release(0);
    assert_eq!(bitmap.pin(2), Err(BitmapError::CacheFull), "the page has not been written back yet");
    assert_eq!(serve(&mut bitmap), [0]);
    assert_eq!(
        (bitmap.pin(2), bitmap.is_ready(0), bitmap.total()),
        (Ok(PinResult::Loading), false, (10, 98))
    );
    assert_eq!(bitmap.pin(100), Err(BitmapError::OutOfRange(100 * PAGE_BITS)));
}

#[test]
fn marking_and_clearing_everything_takes_few_writes_and_no_reads() {
    let pages = 4096;
    let mut bitmap = Bitmap::new(u64::from(pages) * PAGE_BITS, 512);
    bitmap.start_bit_count();
    serve(&mut bitmap);

    for byte in [0xff, 0] {
        let mut writes = 0;
        let mut drain = |bitmap: &mut Bitmap| {
            while let Some(io) = bitmap.next_io() {
                let PageIo::Save(pages, bytes) = io else { panic!("{io:?}") };
                assert_eq!(bytes, vec![byte; pages.len() * 4096]);

                for page in pages {
                    bitmap.saved(page, Ok(()));
                }

                writes += 1;
            }
        };

        for page in 0..pages {
            while bitmap.pin(page) == Err(BitmapError::CacheFull) {
                drain(&mut bitmap);
            }

            let blocks = u64::from(page) * PAGE_BITS..u64::from(page + 1) * PAGE_BITS;
            assert_eq!(if byte == 0 { bitmap.clear(blocks) } else { bitmap.set(blocks) }, Ok(PAGE_BITS));

            bitmap.release(page);
        }
        bitmap.write_all();
        drain(&mut bitmap);

        assert!(bitmap.is_clean());
        assert_eq!(writes, 16);
    }
}

#[test]
fn scattered_writes_on_large_device_use_bounded_memory() {
    let layout = MetadataLayout::new(MetadataLocation::Internal, 40 << 30, LogStripes::default()).unwrap();
    let pages = 300;
    let mut metadata = AttachedMetadata::new(layout, pages * PAGE_BITS, 7, 0).unwrap();

    for page in 0..pages {
        let blocks = page * PAGE_BITS..page * PAGE_BITS + 1;
        assert_eq!(metadata.begin_write(page, &blocks), Ok(BeginResult::Wait));

        while let Some(io) = metadata.next_io() {
            metadata.done(io.id, Some(&[0; 4096]));
        }

        assert_eq!(metadata.next_granted(), Some(WriteGrant { id: page, result: Ok(()) }));
        assert_eq!(metadata.set(blocks.clone()), Ok(1));

        metadata.end_write(&blocks);
        let in_memory = (0..pages as u32).filter(|&p| metadata.bitmap().is_ready(p)).count();
        assert!(in_memory <= 7 + 64 + 64);
    }

    assert_eq!(metadata.bitmap().total(), (pages, 0));
}

#[test]
fn bits_set_during_page_writeback_are_written_again() {
    let mut bitmap = Bitmap::new(PAGE_BITS, 4);
    bitmap.pin(0).unwrap();
    serve(&mut bitmap);
    bitmap.set(0..1).unwrap();

    let first = bitmap.write_back(0);
    assert!(matches!(bitmap.next_io(), Some(PageIo::Save(pages, _)) if pages == (0..1)));

    bitmap.set(1..2).unwrap();
    let second = bitmap.write_back(0);
    assert_eq!(bitmap.next_io(), None, "one write of a page at a time");

    bitmap.saved(0, Ok(()));
    assert!(bitmap.is_saved(0, first) && !bitmap.is_saved(0, second));
    assert_eq!(serve(&mut bitmap), [0]);
    assert!(bitmap.is_saved(0, second) && bitmap.is_clean());

    // Cleared bits can be written back at any time.
    bitmap.clear(0..1).unwrap();
    assert_eq!(bitmap.write_back(0), second);
    assert!(bitmap.is_saved(0, second) && !bitmap.is_clean());

    bitmap.write_all();
    assert_eq!(serve(&mut bitmap), [0]);
}

#[test]
fn cursor_skips_empty_pages() {
    let mut bitmap = Bitmap::new(1000 * PAGE_BITS - 7, 4);
    bitmap.start_bit_count();
    serve(&mut bitmap);
    assert_eq!(bitmap.total(), (0, 0));

    let end = bitmap.blocks();
    for range in [3..5, 9..10, end - 1..end] {
        let page = Bitmap::page_of(range.start);
        bitmap.pin(page).unwrap();
        serve(&mut bitmap);
        bitmap.set(range).unwrap();
        bitmap.write_all();
        serve(&mut bitmap);

        if page > 0 {
            bitmap.release(page);
        }
    }

    let mut cursor = BitmapCursor::default();
    let mut found = Vec::new();

    loop {
        match bitmap.next_blocks(&mut cursor).unwrap() {
            CursorResult::Blocks(blocks) => found.push(blocks),
            CursorResult::Wait => drop(serve(&mut bitmap)),
            CursorResult::End => break,
        }
    }

    assert_eq!(found, [3..5, 9..10, end - 1..end]);
    assert_eq!(bitmap.count(0..9), Ok(2));
}

#[test]
fn resize_preserves_bits_within_new_size() {
    let mut bitmap = Bitmap::new(2 * PAGE_BITS, 4);
    bitmap.start_bit_count();

    for page in 0..2 {
        assert_eq!(bitmap.pin(page), Ok(PinResult::Loading));
    }

    serve(&mut bitmap);
    bitmap.set(10..2 * PAGE_BITS).unwrap();
    bitmap.resize(20);
    assert_eq!((bitmap.total(), bitmap.count(0..20)), ((10, 0), Ok(10)));
    assert_eq!(bitmap.set(20..21), Err(BitmapError::OutOfRange(21)));

    bitmap.resize(5 * PAGE_BITS);
    assert_eq!((bitmap.total(), bitmap.count(0..PAGE_BITS)), ((10, 4), Ok(10)));

    serve(&mut bitmap);
    assert_eq!(bitmap.total(), (10, 0));
}
