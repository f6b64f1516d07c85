//! A volume's attached disk: its channels, the revisions of its superblock, and its health.

pub(crate) mod backing;
mod bulk_reads;
mod checksum_layer;
mod offload;
mod open_paths;
mod progress;
mod queue;
mod truncation;

use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{AbortableChannel, BlockDevice, Buf, Bufs, Channel, ChannelContext, IoError, Op, Request};
pub(crate) use checksum_layer::{DiskChecksums, OpenChecksums};
pub(crate) use open_paths::OpenPaths;
pub(crate) use progress::{DiskObservation, DiskRemedy};
pub(crate) use queue::{DiskIoPurpose, DiskQueue};
use reactor::FileDevice;
use replicator_core::snapshot::CowChannel;
use replicator_formats::conf::options::{DiskOptions, OnIoError};
use replicator_formats::ondisk::{MetadataLayout, MetadataLocation, Superblock, SuperblockFlags};

use self::backing::BackingDisk;
use self::open_paths::OpenPath;
use self::progress::{DEFAULT_TIMEOUT_ROUNDS, DiskProgress};
use self::truncation::TruncationWatch;

/// The disk options that the engine implements itself, instead of passing them to the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskPolicy {
    pub timeout_rounds: u64,
    pub runs_error_handler: bool,
    pub zeroes_by_discard: bool,
    pub resync_after: Option<u32>,
}

impl DiskPolicy {
    pub fn of(options: &DiskOptions) -> DiskPolicy {
        DiskPolicy {
            timeout_rounds: match options.disk_timeout_tenths {
                0 => DEFAULT_TIMEOUT_ROUNDS,
                tenths => tenths.div_ceil(10).into(),
            },
            runs_error_handler: options.on_io_error == OnIoError::CallLocalIoError,
            zeroes_by_discard: options.discard_zeroes_if_aligned,
            resync_after: options.resync_after,
        }
    }
}

pub(crate) struct AttachedDisk {
    pub path: String,
    data: Rc<AbortableChannel>,
    /// The copy-on-write layer. Requests on `data` pass through it.
    pub cow: CowChannel,
    pub checksums: DiskChecksums,
    metadata: Rc<AbortableChannel>,
    layout: MetadataLayout,
    /// The disk's size when it was opened or last resized.
    bytes: u64,
    /// The size of the data area.
    pub data_sectors: u64,
    pub block_bytes: u32,
    has_logged_error: bool,
    /// The `local-io-error` handler has run for this disk.
    has_run_handler: bool,
    progress: DiskProgress,
    truncation: TruncationWatch,
    /// The revision of the last superblock that was submitted.
    revision: u64,
    /// The data disk, if it is local.
    file: Option<FileDevice>,
    /// The same image file without the page cache. Its channel is opened by the first verify.
    uncached: Option<(FileDevice, Option<Rc<AbortableChannel>>)>,
    /// The underlying channels of `data` and `metadata`.
    lower_channels: [Weak<dyn Channel>; 2],
    _open_path: Option<Arc<OpenPath>>,
}

/// The channel that a request uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskRoute {
    Data,
    /// A verify must read the disk, not the page cache.
    Uncached,
    Checked(checksums::Access),
    Metadata,
}

impl AttachedDisk {
    /// `channels` are the result of [`BackingDisk::open_channels`]. The disk belongs to `minor` of `resource`.
    pub fn new(
        path: String,
        backing: &BackingDisk,
        [data, metadata]: [Rc<dyn Channel>; 2],
        (resource, minor): (&str, u32),
        context: &ChannelContext,
    ) -> AttachedDisk {
        let geometry = backing.disk.geometry();
        let checksums = DiskChecksums::new(backing, data);
        let cow = CowChannel::new(
            reactor::SmallSectorChannel::wrap(
                checksums.data_channel(),
                &backing.disk,
                Arc::default(),
                context,
            ),
            context,
        );
        let data: Rc<dyn Channel> = Rc::new(cow.clone());

        AttachedDisk {
            lower_channels: [Rc::downgrade(&data), Rc::downgrade(&metadata)],
            data: AbortableChannel::new(data, context.completions.clone()),
            cow,
            checksums,
            metadata: AbortableChannel::new(metadata, context.completions.clone()),
            layout: backing.attachment.layout,
            bytes: geometry.size_bytes,
            data_sectors: backing.attachment.data_sectors,
            block_bytes: geometry.logical_block_bytes,
            has_logged_error: false,
            has_run_handler: false,
            progress: DiskProgress::new(resource, minor, &path),
            truncation: TruncationWatch::new(backing.size_probe.clone(), &backing.attachment),
            revision: backing.attachment.superblock.revision,
            file: backing.file.clone(),
            uncached: backing.uncached.clone().map(|file| (file, None)),
            _open_path: backing.open_path.clone(),
            path,
        }
    }

    /// Fails all requests in flight.
    pub fn fail_in_flight(&self) {
        self.data.abort();
        self.metadata.abort();
        self.checksums.abort();

        for channel in self.uncached.iter().filter_map(|(_, channel)| channel.as_ref()) {
            channel.abort();
        }
    }

    /// Closes the disk. The returned channels exist until the disk has completed every request.
    pub fn close(self) -> Vec<(String, Weak<dyn Channel>)> {
        self.fail_in_flight();
        let channels = self.lower_channels.iter().cloned().chain(self.checksums.lower_channels());
        channels.map(|channel| (self.path.clone(), channel)).collect()
    }

    /// Follows the metadata of a disk that has grown to `bytes`.
    pub fn set_layout(&mut self, layout: MetadataLayout, bytes: u64) {
        self.layout = layout;
        self.bytes = bytes;

        if layout.location == MetadataLocation::Internal {
            self.truncation.extend(layout.superblock + replicator_formats::ondisk::BLOCK_BYTES);
        }
    }

    pub fn configure(&self, policy: DiskPolicy) {
        for file in self.file.iter() {
            file.set_zeroing_by_discard(policy.zeroes_by_discard);
        }
    }

    pub fn channel(
        &mut self,
        route: DiskRoute,
        request: &Request,
        context: impl FnOnce() -> ChannelContext,
    ) -> Option<Rc<AbortableChannel>> {
        if let DiskRoute::Checked(access) = route {
            return self.checksums.channel(access);
        }

        if let Some((file, channel)) = self.uncached.as_mut().filter(|_| route == DiskRoute::Uncached)
            && file.geometry().has(request.offset, request.len)
        {
            if channel.is_none() {
                let context = context();
                *channel =
                    file.open(&context).ok().map(|opened| AbortableChannel::new(opened, context.completions));
            }
            if let Some(channel) = channel {
                return Some(Rc::clone(channel));
            }
        }

        Some(Rc::clone(if route == DiskRoute::Metadata { &self.metadata } else { &self.data }))
    }

    /// Abandons a disk that hangs. Its requests fail, and late completions are ignored.
    pub fn abandon(&self, minor: u32) {
        tracing::error!(minor, disk = %self.path, "abandoning the unresponsive disk and failing its requests in flight");
        self.fail_in_flight();
    }

    /// The size of the data area, if the metadata is at the end of `bytes` or beyond.
    pub fn data_sectors_if_grown_to(&self, bytes: u64) -> Option<u64> {
        (self.bytes >= bytes).then(|| backing::data_sectors(&self.layout, self.bytes))
    }

    /// Whether a metadata write at `offset` goes to the activity log.
    pub fn is_in_log(&self, offset: u64) -> bool {
        (self.layout.log..self.layout.log + self.layout.log_bytes()).contains(&offset)
    }

    /// Notes a request to the data area. Call this before submitting it, because a write may hide a truncation.
    pub fn note_data_request(&mut self, request: &Request, round: u64) {
        if matches!(request.op, Op::Write { .. } | Op::WriteZeroes { .. }) {
            self.progress.first_write_round.get_or_insert(round);
            if self.truncation.is_hidden_by(request.offset + request.len) {
                self.truncation.check(&self.path);
            }
        }
    }

    /// Whether the disk has been modified since its last revision.
    pub fn needs_revision(&self) -> bool {
        self.progress.first_write_round.is_some()
    }

    /// The request for the superblock write `number`, with the next revision.
    pub fn superblock_write(&mut self, number: u64, superblock: &Superblock) -> (DiskIoPurpose, Request) {
        self.truncation.extend(superblock.size_sectors.min(self.data_sectors) * 512);

        if self.truncation.check(&self.path) {
            // The disk must never be attached as consistent again. Internal metadata was cut off, and a write would restore it.
            let flags = superblock
                .flags
                .with(SuperblockFlags::CONSISTENT, false)
                .with(SuperblockFlags::WAS_UP_TO_DATE, false)
                .with(SuperblockFlags::FULL_SYNC, true);
            let invalid = Superblock { flags, revision: self.revision, ..*superblock };
            let request = match self.layout.location {
                MetadataLocation::Internal => Request::flush(),
                _ => fua_write(self.layout.superblock, &invalid.encode(&self.layout)),
            };
            return (DiskIoPurpose::Invalidation { number }, request);
        }

        self.revision = self.revision.wrapping_add(1);
        self.progress.first_write_round = None;
        let revision = self.revision;
        let block = Superblock { revision, ..*superblock }.encode(&self.layout);

        (DiskIoPurpose::Superblock { number, revision }, fua_write(self.layout.superblock, &block))
    }

    /// Logs the first error with its sector, because later messages say only that an error occurred.
    pub fn log_first_error(&mut self, minor: u32, request: &Request, error: &IoError) {
        if !std::mem::replace(&mut self.has_logged_error, true) {
            let sector = request.offset / 512;
            tracing::error!(minor, disk = %self.path, op = ?request.op, sector, %error, "disk I/O error");
        }
    }

    /// Returns true only once, because `local-io-error` often halts the host.
    pub fn claim_error_handler(&mut self) -> bool {
        !std::mem::replace(&mut self.has_run_handler, true)
    }

    /// Runs once per round of the disk watch.
    pub fn watch(&mut self, observed: &DiskObservation) -> Option<DiskRemedy> {
        let is_truncated = self.truncation.check(&self.path);
        self.progress.check(observed, &self.path, is_truncated)
    }

    /// How long the disk has been stalled, if it is.
    pub fn stalled_seconds(&self) -> Option<u64> {
        self.progress.stalled_seconds()
    }

    /// Whether the peer was asked to agree to a detach, because the disk hangs.
    pub fn has_timed_out(&self) -> bool {
        self.progress.has_timed_out()
    }
}

pub(crate) fn fua_write(offset: u64, block: &[u8]) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(block)]), true)
}
