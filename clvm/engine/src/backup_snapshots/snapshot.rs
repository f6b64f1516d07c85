//! One node's part of a backup snapshot. A write to the volume waits until a thread has saved the data that it overwrites.

use std::collections::{BTreeSet, HashSet};
use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base::lock;
use block::{BlockDevice, Buf, ChannelNotifier, IoError, IoErrorKind};
use clvm_core::map::{MappedVolume, WriteGuard};
use clvm_core::snapshot::StoreRequest;
use clvm_core::snapshot::clustered::{BATCH_MAX, CHUNK_BYTES, SavedChunkIndex, SnapshotLayout};
use clvm_formats::metadata::Uuid;
use reactor::BlockingDevice;
use runtime::task::{self, Worker};

use crate::error::VolumeError;

/// The maximum time that writes wait for one copy to the store. A limit is needed because the store may be on another disk, which
/// could hang.
const COPY_STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval between checks for a stalled copy.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A thread's handles to a volume and its snapshot store.
pub(crate) struct SnapshotHandles {
    volume: BlockingDevice,
    cow_store: Option<BlockingDevice>,
}

impl SnapshotHandles {
    pub fn open(
        volume: Arc<dyn BlockDevice>,
        cow_store: Option<Arc<MappedVolume>>,
    ) -> std::io::Result<SnapshotHandles> {
        Ok(SnapshotHandles {
            volume: BlockingDevice::open(volume)?,
            cow_store: cow_store.map(|cow_store| BlockingDevice::open(cow_store)).transpose()?,
        })
    }

    pub fn volume_io(&self, request: StoreRequest<'_>) -> Result<Buf, IoError> {
        perform_io(&self.volume, request)
    }

    pub fn cow_store_io(&self, request: StoreRequest<'_>) -> Result<Buf, IoError> {
        perform_io(self.cow_store.as_ref().ok_or(IoErrorKind::NoSpace)?, request)
    }
}

fn perform_io(device: &BlockingDevice, request: StoreRequest<'_>) -> Result<Buf, IoError> {
    match request {
        StoreRequest::Read(offset, len) => device.read(offset, len),
        // Use FUA, so that a target that loses its cache cannot lose a record.
        StoreRequest::Write(offset, bytes) => device.write(offset, bytes, true).map(|()| Buf::zeroed(0)),
    }
}

/// The devices that a node uses for a snapshot, and the node's area in the store. Only nodes on which the volume is active have a
/// `NodeArea`.
#[derive(Clone, Debug)]
pub(crate) struct NodeArea {
    pub volume: Arc<MappedVolume>,
    pub cow_store: Option<(Uuid, Arc<MappedVolume>)>,
    pub layout: SnapshotLayout,
    pub area: u32,
}

#[derive(Debug, Default)]
struct SnapshotState {
    /// `None` if the volume is not active on this node, or the snapshot is invalid.
    node_area: Option<NodeArea>,
    invalid_reason: Option<String>,
    /// The chunks that the backup has not read yet.
    unread_chunks: Range<u64>,
    saved_chunks: HashSet<u64>,
    /// The chunks to save: at most [`BATCH_MAX`] for each waiting write.
    chunks_to_save: BTreeSet<u64>,
    waiters: Vec<ChannelNotifier>,
    busy_since: Option<Instant>,
    /// How full this node's area is, in hundredths of a percent.
    fill: u32,
    /// The watchdog stops when [`BackupSnapshot::invalidate_snapshot`] replaces this state.
    _stall_watchdog: Option<Worker>,
}

/// One node's state of a backup snapshot.
#[derive(Debug)]
pub(crate) struct BackupSnapshot {
    pub id: u64,
    /// Other nodes may use the volume.
    pub is_clustered: bool,
    state: Mutex<SnapshotState>,
    work_available: Condvar,
}

impl BackupSnapshot {
    pub fn new(id: u64, is_clustered: bool) -> Arc<BackupSnapshot> {
        Arc::new(BackupSnapshot { id, is_clustered, state: Mutex::default(), work_available: Condvar::new() })
    }

    pub fn node_area(&self) -> Option<NodeArea> {
        lock(&self.state).node_area.clone()
    }

    /// Returns how much of the volume has been read and how full this node's area is, in hundredths of a percent.
    pub fn progress_and_usage(&self) -> (u32, u32) {
        let state = lock(&self.state);
        (base::basis_points(state.unread_chunks.start, state.unread_chunks.end.max(1)), state.fill)
    }

    /// Starts the copy thread and the stall watchdog.
    pub fn prepare(self: &Arc<Self>, node_area: NodeArea) -> Result<(), VolumeError> {
        let mut state = lock(&self.state);
        if let Some(reason) = &state.invalid_reason {
            return Err(VolumeError::new(reason));
        }

        state.unread_chunks = 0..node_area.layout.size_bytes.div_ceil(CHUNK_BYTES);
        state.node_area = Some(node_area.clone());

        let snapshot = Arc::clone(self);
        let body = move || {
            snapshot.run_copy_loop(&node_area).unwrap_or_else(|e| snapshot.invalidate_snapshot(&e.message));
        };
        let snapshot = Arc::clone(self);

        let check = move || {
            snapshot.invalidate_if_stalled();
            ControlFlow::Continue(())
        };

        let watchdog = task::detach("volume-snapshot", body)
            .and_then(|()| Worker::every("volume-stall", STALL_CHECK_INTERVAL, check))
            .map_err(|e| VolumeError::new(format!("cannot start a snapshot thread: {e}")))?;
        state._stall_watchdog = Some(watchdog);
        Ok(())
    }

    /// Invalidates the snapshot if a copy stalls. This needs its own thread, because the copy thread and the reader may both hang
    /// on the same disk.
    fn invalidate_if_stalled(&self) {
        if lock(&self.state).busy_since.is_some_and(|since| since.elapsed() > COPY_STALL_TIMEOUT) {
            self.invalidate_snapshot(&format!(
                "a disk did not respond for {} s while writes were waiting for it",
                COPY_STALL_TIMEOUT.as_secs()
            ));
        }
    }

    /// Starts preserving the volume's current contents. The volume must be suspended.
    pub fn start(self: &Arc<Self>) -> Result<(), VolumeError> {
        if let Some(node_area) = &lock(&self.state).node_area {
            node_area.volume.set_guard(Some(Arc::clone(self) as Arc<dyn WriteGuard>));
        }
        self.check(0)
    }

    /// Checks that the snapshot is still valid, and records that the backup has read `done` bytes.
    pub fn check(&self, done: u64) -> Result<(), VolumeError> {
        let mut state = lock(&self.state);
        state.unread_chunks.start = state.unread_chunks.start.max(done / CHUNK_BYTES);
        state.invalid_reason.as_ref().map_or(Ok(()), |reason| Err(VolumeError::new(reason)))
    }

    /// Invalidates the snapshot: stops saving chunks and releases the waiting writes. Only the first reason is kept.
    pub fn invalidate_snapshot(&self, reason: &str) {
        let mut state = lock(&self.state);
        if state.invalid_reason.is_some() {
            return;
        }

        let old_state = std::mem::replace(
            &mut *state,
            SnapshotState { invalid_reason: Some(reason.to_owned()), ..SnapshotState::default() },
        );
        if let Some(node_area) = &old_state.node_area {
            node_area.volume.set_guard(None);
        }

        drop(state);
        self.work_available.notify_all();
        old_state.waiters.iter().for_each(ChannelNotifier::notify);
    }

    fn run_copy_loop(&self, node_area: &NodeArea) -> Result<(), VolumeError> {
        let cow_store = node_area.cow_store.as_ref().map(|(_, cow_store)| Arc::clone(cow_store));
        let handles = SnapshotHandles::open(node_area.volume.ungated(), cow_store)
            .map_err(|e| VolumeError::new(format!("cannot open the volume: {e}")))?;
        let mut index = SavedChunkIndex::new(node_area.layout);

        while let Some(chunks) = self.wait_for_chunks() {
            let result = index.save_chunks(
                node_area.area,
                &chunks,
                &mut |request| handles.volume_io(request),
                &mut |request| handles.cow_store_io(request),
            );

            result.map_err(|e| VolumeError::new(e.to_string()))?;
            let mut state = lock(&self.state);
            state.busy_since = None;
            state.fill = index.fill(node_area.area);

            for chunk in chunks.iter() {
                _ = state.chunks_to_save.remove(chunk);
            }

            state.saved_chunks.extend(chunks);
            let waiters = std::mem::take(&mut state.waiters);
            drop(state);
            waiters.iter().for_each(ChannelNotifier::notify);
        }

        Ok(())
    }

    /// Waits for chunks to save. Returns `None` once the snapshot has ended.
    fn wait_for_chunks(&self) -> Option<Vec<u64>> {
        let is_idle =
            |state: &mut SnapshotState| state.invalid_reason.is_none() && state.chunks_to_save.is_empty();
        let mut state = self
            .work_available
            .wait_while(lock(&self.state), is_idle)
            .unwrap_or_else(PoisonError::into_inner);

        state.busy_since = state.invalid_reason.is_none().then(Instant::now);
        state.invalid_reason.is_none().then(|| state.chunks_to_save.iter().copied().take(BATCH_MAX).collect())
    }
}

impl WriteGuard for BackupSnapshot {
    fn admits(&self, bytes: &mut Range<u64>, notifier: &ChannelNotifier) -> bool {
        let mut state = lock(&self.state);
        let Range { start, end } = state.unread_chunks;
        let chunks = start.max(bytes.start / CHUNK_BYTES)..end.min(bytes.end.div_ceil(CHUNK_BYTES));
        let missing: Vec<u64> =
            chunks.filter(|chunk| !state.saved_chunks.contains(chunk)).take(BATCH_MAX).collect();
        let Some(first) = missing.first() else { return true };

        bytes.start = bytes.start.max(first * CHUNK_BYTES);
        state.chunks_to_save.extend(missing);
        state.waiters.push(notifier.clone());
        self.work_available.notify_one();
        false
    }
}
