//! The disk requests that an engine has in flight, and their ages in rounds of the disk watch.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use base::Mono;
use base::invariant::{Checked, require};
use block::{AbortableChannel, Channel, CompletionHandler, CompletionQueue, IoErrorKind, Request};
use replicator_core::peer::DiskToken;
use replicator_formats::ondisk::MetadataIoId;
use slab::Slab;

use super::bulk_reads::BulkReadQueue;
use super::progress::DISK_WATCH_INTERVAL;

/// A disk request in flight.
pub(crate) struct DiskIo {
    pub resource: u32,
    pub volume: u16,
    /// The round of the disk watch in which it was submitted.
    round: u64,
    pub purpose: DiskIoPurpose,
}

pub(crate) enum DiskIoPurpose {
    Data(DiskToken),
    Metadata(MetadataIoId),
    Superblock {
        number: u64,
        revision: u64,
    },
    /// The last superblock write of a truncated disk. The disk fails, whatever the result.
    Invalidation {
        number: u64,
    },
    /// The flush of `suspend-io`.
    Flush,
    /// A read by the promoting device with this ID.
    SecondaryRead(u32),
}

/// The queue of completed disk requests.
#[derive(Default)]
struct DiskCompletions(RefCell<Vec<(u64, Request)>>);

impl CompletionHandler for DiskCompletions {
    fn complete(&self, token: u64, request: Request) {
        self.0.borrow_mut().push((token, request));
    }
}

/// The requests to all disks of an engine.
pub(crate) struct DiskQueue {
    in_flight: Slab<DiskIo>,
    completed: Rc<DiskCompletions>,
    ring_completions: CompletionQueue,
    bulk: BulkReadQueue,
    round: u64,
    next_round_at: Mono,
    /// The paths and channels of detached disks that may still have requests in flight. Each channel exists until its disk has
    /// completed all requests.
    abandoned: Vec<(String, Weak<dyn Channel>)>,
}

impl DiskQueue {
    pub fn new(ring_completions: CompletionQueue) -> DiskQueue {
        DiskQueue {
            in_flight: Slab::new(),
            completed: Rc::default(),
            ring_completions,
            bulk: BulkReadQueue::default(),
            round: 0,
            next_round_at: Mono::NEVER,
            abandoned: Vec::new(),
        }
    }

    /// Submits a request for a volume. Without a channel, it fails, and its completion arrives like any other.
    pub fn submit(
        &mut self,
        (resource, volume): (u32, u16),
        purpose: DiskIoPurpose,
        channel: Option<Rc<AbortableChannel>>,
        mut request: Request,
    ) {
        let token = self.in_flight.insert(DiskIo { resource, volume, round: self.round, purpose });
        request.push_frame(self.completed.clone(), token as u64);

        match channel {
            Some(channel) => self.bulk.submit(channel, request),
            None => self.ring_completions.push(request, Err(IoErrorKind::Gone.into())),
        }
    }

    /// Submits this loop iteration's share of the large reads. Returns whether there were any.
    pub fn submit_bulk_reads(&mut self, now: Mono) -> bool {
        self.bulk.submit_batch(now)
    }

    /// The completed requests, each with its token for [`DiskQueue::finish`].
    pub fn take_completed(&self) -> Vec<(u64, Request)> {
        self.completed.0.take()
    }

    pub fn finish(&mut self, token: u64) -> Checked<DiskIo> {
        require(self.in_flight.try_remove(token as usize), "a disk request completes once")
    }

    /// The number of a volume's requests in flight.
    pub fn pending(&self, resource: u32, volume: u16) -> usize {
        self.in_flight.iter().filter(|(_, io)| (io.resource, io.volume) == (resource, volume)).count()
    }

    pub fn deadline(&self) -> Mono {
        self.bulk.deadline().min(self.next_round_at)
    }

    pub fn round(&self) -> u64 {
        self.round
    }

    pub fn is_round_due(&self, now: Mono) -> bool {
        self.next_round_at <= now
    }

    /// Ends a round. Returns how many full rounds the oldest request of each busy volume has waited. The watch pauses until the next
    /// attach.
    pub fn end_round(&mut self) -> BTreeMap<(u32, u16), u64> {
        let mut waited = BTreeMap::new();
        for (_, io) in &self.in_flight {
            let longest = waited.entry((io.resource, io.volume)).or_insert(0);
            *longest = (self.round - io.round).max(*longest);
        }

        self.round += 1;
        self.next_round_at = Mono::NEVER;

        waited
    }

    /// Schedules the next round, because a disk is attached.
    pub fn keep_watching(&mut self, now: Mono) {
        self.next_round_at = self.next_round_at.min(now + DISK_WATCH_INTERVAL);
    }

    /// Tracks the channels of a detached disk until it has completed every request.
    pub fn track_detached(&mut self, channels: Vec<(String, Weak<dyn Channel>)>) {
        self.abandoned.extend(channels);
        self.abandoned.retain(|(_, channel)| channel.strong_count() > 0);
    }

    /// Whether a detached disk has requests in flight. It must not be attached, because an old write could overwrite newer data.
    pub fn is_draining(&self, disk: &str) -> bool {
        self.abandoned.iter().any(|(path, channel)| path == disk && channel.strong_count() > 0)
    }
}
