//! Tests what a new process finds in the journal.

use std::sync::Arc;

use super::*;
use crate::{IoErrorKind, WriteLossTracker};

fn restart(memory: &HeapMemory) -> (WriteJournal, Vec<InheritedWrite>) {
    let mut journal = WriteJournal::open(Box::new(memory.clone()));
    let mut inherited = Vec::new();
    journal.inherit(|write| {
        inherited.push(write);
        inherited.len() as u64
    });

    (journal, inherited)
}

fn begin(journal: &mut WriteJournal, offset: u64, len: usize, fill: u8) -> JournalTicket {
    journal.begin_write(Mono::from_nanos(7), offset, &[vec![fill; len]])
}

fn write(journal: &mut WriteJournal, offset: u64, len: usize, mark: u64) {
    let ticket = begin(journal, offset, len, mark as u8);
    journal.acknowledge(ticket, mark);
}

#[test]
fn unflushed_writes_are_inherited_in_order_until_a_flush() {
    let memory = HeapMemory::new(1024);
    let (mut journal, _) = restart(&memory);
    write(&mut journal, 0, 512, 1);
    write(&mut journal, 8192, 5120, 2);
    journal.discard_flushed(1);
    write(&mut journal, 0, 1024, 3);

    for _ in 0..2 {
        let (_, inherited) = restart(&memory);
        let ranges = Vec::from_iter(inherited.iter().map(InheritedWrite::range));
        assert_eq!(ranges, [8192..12288, 12288..13312, 0..1024]);
        assert!(inherited[1].matches(12800, &[2; 512]) && !inherited[1].matches(12800, &[0; 512]));
        assert_eq!(inherited[2].sent_at(), Mono::from_nanos(7));
    }

    restart(&memory).0.discard_flushed(3);
    assert!(restart(&memory).1.is_empty());
}

#[test]
fn only_a_newer_unanswered_write_explains_a_difference() {
    let memory = HeapMemory::new(1024);
    let (mut journal, _) = restart(&memory);
    write(&mut journal, 4096, 512, 1);

    let older = begin(&mut journal, 0, 512, 8);
    journal.abandon(older, 1);
    write(&mut journal, 0, 1024, 2);
    let _newer = begin(&mut journal, 512, 512, 9);

    let (_, inherited) = restart(&memory);
    let matches = |first, second| inherited[1].matches(0, &[[first; 512], [second; 512]].concat());
    assert_eq!([matches(2, 2), matches(2, 9), matches(9, 2), matches(8, 2)], [true, true, false, false]);
}

#[test]
fn hashes_do_not_depend_on_buffer_boundaries() {
    let memory = HeapMemory::new(1024);
    let (mut journal, _) = restart(&memory);
    let data = Vec::from_iter((0..2048_u32).map(|i| (i % 251) as u8));

    let ticket =
        journal.begin_write(Mono::ZERO, 0, &[&data[..100], &data[100..200], &data[200..1300], &data[1300..]]);
    journal.acknowledge(ticket, 1);

    assert!(restart(&memory).1[0].matches(0, &data));
}

#[test]
fn loss_survives_restarts_until_it_is_cleared() {
    let memory = HeapMemory::new(1024);
    let (mut journal, _) = restart(&memory);
    write(&mut journal, 512, 512, 1);
    write(&mut journal, 4096, 512, 2);
    journal.record_loss();
    journal.discard_flushed(2);

    let (mut journal, _) = restart(&memory);
    assert_eq!(journal.loss(), Some(512..4608));

    let tracker = Arc::new(WriteLossTracker::default());
    journal.announce_inherited_writes(&tracker);
    assert!(tracker.flush(|| Ok(()), || Some(IoErrorKind::Medium.into())).is_err());
    assert!(tracker.pending().is_some());

    journal.clear_loss();
    assert_eq!(restart(&memory).0.loss(), None);
}

#[test]
fn write_that_did_not_fit_counts_as_lost_unless_it_was_flushed() {
    for is_flushed in [false, true] {
        let memory = HeapMemory::new(16);
        let (mut journal, _) = restart(&memory);
        write(&mut journal, 0, 8192, 1);
        journal.discard_flushed(is_flushed.into());

        assert_eq!(restart(&memory).0.loss().is_none(), is_flushed);
    }
}

#[test]
fn unknown_version_counts_as_a_loss() {
    let memory = HeapMemory::new(1024);
    write(&mut restart(&memory).0, 0, 512, 1);
    memory.words()[0].store(format::SIGNATURE + 1, Release);

    let (journal, inherited) = restart(&memory);
    assert_eq!((journal.loss(), inherited.len()), (Some(WHOLE_DISK), 0));
}
