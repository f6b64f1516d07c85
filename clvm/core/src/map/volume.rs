//! The volume device: a table behind an I/O gate.

use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, Mutex, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, Features, FencedReads, Gate, GateState, GatedDevice, Geometry,
    IoError, ResizeWatcher, ResizeWatchers, ShareId,
};
use thiserror::Error;

use crate::map::channel::TableChannel;
use crate::map::table::{MappingTable, is_same};
use crate::map::table_view::CurrentTable;
use crate::map::write_guard::WriteGuard;

/// Why a volume that is in use cannot switch to a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TableMismatch {
    /// The new devices have a larger logical block size than the volume's users rely on.
    #[error(
        "the volume is in use with a block size of {now} bytes, but the new devices require at least {next} bytes"
    )]
    Blocks {
        /// The current block size.
        now: u32,
        /// The new block size.
        next: u32,
    },
}

/// A block device whose table can be swapped while it is in use.
///
/// A swap has four steps: [`MappedVolume::suspend`], a flush of the devices that [`MappedVolume::unflushed_removed_devices`]
/// returns, [`MappedVolume::exchange`] and [`MappedVolume::resume`]. Stacked volumes are suspended from the top down.
pub struct MappedVolume {
    gate: Arc<Gate>,
    gated: GatedDevice,
    ungated: Arc<UngatedVolume>,
    /// The gate's epoch, which is incremented on each state change.
    epoch: Mutex<u64>,
}

impl fmt::Debug for MappedVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Volume({} bytes)", self.geometry().size_bytes)
    }
}

impl MappedVolume {
    /// Creates a volume with this table.
    pub fn new(table: MappingTable) -> Arc<MappedVolume> {
        let ungated = Arc::new(UngatedVolume {
            current: Arc::new(CurrentTable::new(table)),
            watchers: ResizeWatchers::default(),
        });

        let gate = Arc::new(Gate::new(FencedReads::Refused));
        let gated = GatedDevice::new(Arc::clone(&ungated) as Arc<dyn BlockDevice>, Arc::clone(&gate));
        Arc::new(MappedVolume { gate, gated, ungated, epoch: Mutex::default() })
    }

    /// Queues all new requests. `on_drained` is called, on any thread, once the earlier requests have drained.
    pub fn suspend(&self, on_drained: impl FnOnce() + Send + 'static) {
        self.transition(|epoch| GateState::Frozen { epoch });
        self.gate.when_drained(on_drained);
    }

    /// Resumes the queued requests and admits new ones.
    pub fn resume(&self) {
        self.transition(|epoch| GateState::Open { epoch });
    }

    /// Permanently fails all requests on the open handles. Once `on_drained` is called, no I/O is in flight, and others may use the
    /// underlying devices.
    pub fn fence(&self, on_drained: impl FnOnce() + Send + 'static) {
        self.transition(|epoch| GateState::Fenced { epoch });
        self.gate.when_drained(on_drained);
    }

    fn transition(&self, to: impl FnOnce(u64) -> GateState) {
        let mut epoch = base::lock(&self.epoch);
        *epoch += 1;
        let is_accepted = self.gate.set(to(*epoch));
        debug_assert!(is_accepted, "gate epochs must increase");
    }

    /// Checks that the current users could continue with `table`.
    ///
    /// # Errors
    /// The table needs a larger block size.
    pub fn check(&self, table: &MappingTable) -> Result<(), TableMismatch> {
        let now = self.geometry().logical_block_bytes;
        let next = table.geometry.logical_block_bytes;
        if next > now { Err(TableMismatch::Blocks { now, next }) } else { Ok(()) }
    }

    /// Returns the devices that `table` no longer uses and that still have unflushed writes from this volume.
    pub fn unflushed_removed_devices(&self, table: &MappingTable) -> Vec<Arc<dyn BlockDevice>> {
        let now = self.ungated.current.table();
        let is_removed_unflushed = |target: &&crate::map::table::TargetDevice| {
            target.flush_tracker.needs_flush()
                && !table.targets.iter().any(|next| is_same(&next.device, &target.device))
        };

        now.targets.iter().filter(is_removed_unflushed).map(|target| Arc::clone(&target.device)).collect()
    }

    /// Swaps the table of a suspended volume. Watchers are notified of a size change.
    pub fn exchange(&self, mut table: MappingTable) {
        let now = self.ungated.current.table();
        for target in &mut table.targets {
            if let Some(existing) =
                now.targets.iter().find(|existing| is_same(&existing.device, &target.device))
            {
                target.flush_tracker = Arc::clone(&existing.flush_tracker);
            }
        }

        let before = now.geometry;
        let after = table.geometry;
        self.ungated.current.replace(table);

        if before != after {
            self.ungated.watchers.notify(after);
        }
    }

    /// Sets a guard that is consulted before each write, whichever table is in use. Suspend the volume during this call, or else
    /// the guard may miss writes. After a guard is removed, it must wake the writes that are waiting for it.
    pub fn set_guard(&self, guard: Option<Arc<dyn WriteGuard>>) {
        self.ungated.current.set_guard(guard);
    }

    /// Returns the volume without its gate. A guard uses this device to read the old data while a write waits. A read through the gate
    /// could deadlock: a suspension would block the read, and wait for the write, which itself waits for the read.
    pub fn ungated(&self) -> Arc<dyn BlockDevice> {
        Arc::clone(&self.ungated) as Arc<dyn BlockDevice>
    }

    /// Whether the volume is open.
    pub fn is_open(&self) -> bool {
        Arc::strong_count(&self.ungated.current) > 1
    }

    /// Returns the current table.
    pub fn table(&self) -> Arc<MappingTable> {
        self.ungated.current.table()
    }
}

impl BlockDevice for MappedVolume {
    fn geometry(&self) -> Geometry {
        self.gated.geometry()
    }

    fn features(&self) -> Features {
        self.gated.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        self.gated.open(context)
    }

    fn share_id(&self) -> Option<ShareId> {
        self.gated.share_id()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.gated.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        self.gated.lower_devices()
    }
}

/// The device behind the gate.
#[derive(Debug)]
struct UngatedVolume {
    current: Arc<CurrentTable>,
    watchers: ResizeWatchers,
}

impl BlockDevice for UngatedVolume {
    fn geometry(&self) -> Geometry {
        self.current.table().geometry
    }

    fn features(&self) -> Features {
        self.current.table().features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(TableChannel::open(&self.current, context)?)
    }

    fn share_id(&self) -> Option<ShareId> {
        self.current.table().sole_device()?.share_id()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.watchers.add(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        self.current.table().devices().cloned().collect()
    }
}
