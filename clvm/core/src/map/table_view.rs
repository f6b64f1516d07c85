//! A volume's current table, and one thread's view of it with a channel to each underlying device.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use block::{
    Channel, ChannelContext, CompletionHandler, Extent, ExtentState, IoError, IoErrorKind, Op, Request,
};

use crate::map::flush_tracker::FlushTracker;
use crate::map::range_mapping::{RangeTarget, modifies_data};
use crate::map::table::MappingTable;
use crate::map::write_guard::WriteGuard;

/// The current table and write guard. `generation` is incremented whenever either changes, so a channel detects a change by checking
/// only `generation`.
#[derive(Debug)]
pub(crate) struct CurrentTable {
    generation: AtomicU64,
    table: Mutex<Arc<MappingTable>>,
    guard: Mutex<Option<Arc<dyn WriteGuard>>>,
}

impl CurrentTable {
    pub fn new(table: MappingTable) -> CurrentTable {
        CurrentTable {
            generation: AtomicU64::new(0),
            table: Mutex::new(Arc::new(table)),
            guard: Mutex::default(),
        }
    }

    pub fn table(&self) -> Arc<MappingTable> {
        Arc::clone(&base::lock(&self.table))
    }

    pub fn replace(&self, table: MappingTable) {
        *base::lock(&self.table) = Arc::new(table);
        self.generation.fetch_add(1, Ordering::Release);
    }

    pub fn set_guard(&self, guard: Option<Arc<dyn WriteGuard>>) {
        *base::lock(&self.guard) = guard;
        self.generation.fetch_add(1, Ordering::Release);
    }

    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }
}

/// One thread's channel to one underlying device.
pub(crate) struct TargetChannel {
    pub channel: Rc<dyn Channel>,
    flush_tracker: Arc<FlushTracker>,
}

impl TargetChannel {
    /// Submits a request to the device at byte offset `target_offset`. The original offset is restored on completion.
    pub fn submit(self: &Rc<Self>, mut request: Request, target_offset: u64) {
        request.push_frame(Rc::clone(self) as Rc<dyn CompletionHandler>, request.offset);
        request.offset = target_offset;
        self.channel.submit(request);
    }

    pub fn flush(self: &Rc<Self>, mut request: Request) {
        request.push_frame(Rc::clone(self) as Rc<dyn CompletionHandler>, self.flush_tracker.begin_flush());
        self.channel.submit(request);
    }
}

impl CompletionHandler for TargetChannel {
    fn complete(&self, token: u64, mut request: Request) {
        let mut result = request.result;
        if request.op == Op::Flush {
            if result.is_ok() {
                self.flush_tracker.record_flush(token);
            }
            return request.complete(result);
        }

        // A failed write may have been applied in part.
        if modifies_data(request.op) && !(request.op == Op::Write { fua: true } && result.is_ok()) {
            self.flush_tracker.record_write();
        }

        if let (Op::Discard | Op::Map, Err(IoError { kind: IoErrorKind::Unsupported, .. })) =
            (request.op, result)
        {
            // If the device cannot discard or map, the space stays allocated and is reported as mapped.
            result = Ok(());
        }

        if request.op == Op::Map && result.is_ok() && request.extents.is_empty() {
            let Request { offset, len, .. } = request;
            request.extents = vec![Extent { offset, len, state: ExtentState::Mapped }];
        }

        let target_offset = std::mem::replace(&mut request.offset, token);
        let to_volume_offset = |offset: u64| offset.wrapping_sub(target_offset).wrapping_add(token);

        if let Err(IoError { offset: Some(offset), .. }) = &mut result {
            *offset = to_volume_offset(*offset);
        }

        for extent in request.extents.iter_mut() {
            extent.offset = to_volume_offset(extent.offset);
        }

        request.complete(result);
    }
}

/// A table, with this thread's channels to its devices.
pub(crate) struct TableView {
    pub generation: u64,
    pub table: Arc<MappingTable>,
    pub target_channels: Box<[OnceCell<Rc<TargetChannel>>]>,
    pub guard: Option<Arc<dyn WriteGuard>>,
}

impl TableView {
    pub fn new(current: &CurrentTable) -> TableView {
        // Read the generation before the table. If the table is replaced in between, the only effect is one extra reload.
        let generation = current.generation();
        let table = current.table();
        let target_channels = table.targets.iter().map(|_| OnceCell::new()).collect();
        let guard = base::lock(&current.guard).clone();

        TableView { generation, table, target_channels, guard }
    }

    /// Returns the channel to a device, and opens it on first use.
    pub fn target_channel(
        &self,
        target: usize,
        context: &ChannelContext,
    ) -> Result<&Rc<TargetChannel>, IoError> {
        let slot = &self.target_channels[target];
        let target_device = &self.table.targets[target];
        if let Some(target) = slot.get() {
            return Ok(target);
        }

        let channel = target_device.device.open(context)?;
        Ok(slot.get_or_init(|| {
            Rc::new(TargetChannel { channel, flush_tracker: Arc::clone(&target_device.flush_tracker) })
        }))
    }
}

/// Serves a request to a zero or error segment.
pub(crate) fn serve_zero_or_error(to: RangeTarget, request: &mut Request) -> Result<(), IoError> {
    let Request { op, offset, len, .. } = *request;
    match op {
        Op::Map => {
            let state = if to == RangeTarget::Zero { ExtentState::Hole } else { ExtentState::Mapped };
            request.extents = vec![Extent { offset, len, state }];
        }
        _ if to == RangeTarget::Error => return Err(IoError::at(IoErrorKind::Medium, offset)),
        Op::Read => {
            for buf in request.bufs.iter_mut() {
                buf.fill(0);
            }
        }
        _ => {}
    }

    Ok(())
}
