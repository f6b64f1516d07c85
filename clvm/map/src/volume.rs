//! The device: a table behind a gate.

use std::fmt;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, Features, FencedReads, Gate, GateState, Gated, Geometry, IoError,
    ResizeWatcher, Watchers,
};
use thiserror::Error;

use crate::channel::{Current, TableChannel};
use crate::guard::Guard;
use crate::table::{Table, is_same};

/// Why a volume cannot have another table while it is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Misfit {
    /// Its users write blocks that the new devices do not take.
    #[error("its users write blocks of {now} bytes, and the new devices take {next} at least")]
    Blocks {
        /// At present.
        now: u32,
        /// Then.
        next: u32,
    },
}

/// See the module.
///
/// Its table is exchanged in four steps: [`Volume::suspend`], a flush of what [`Volume::leaving`] names, [`Volume::exchange`],
/// [`Volume::resume`]. Of volumes that lie on each other, the upper ones are suspended first.
pub struct Volume {
    gate: Arc<Gate>,
    gated: Gated,
    parts: Arc<Parts>,
    /// How often it was suspended: the gate wants an epoch.
    turns: Mutex<u64>,
}

impl fmt::Debug for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Volume({} bytes)", self.geometry().size_bytes)
    }
}

impl Volume {
    /// A volume with this table.
    pub fn new(table: Table) -> Arc<Volume> {
        let parts = Arc::new(Parts { current: Arc::new(Current::new(table)), watchers: Watchers::default() });
        let gate = Arc::new(Gate::new(FencedReads::Refused));
        let gated = Gated::new(Arc::clone(&parts) as Arc<dyn BlockDevice>, Arc::clone(&gate));
        Arc::new(Volume { gate, gated, parts, turns: Mutex::default() })
    }

    /// From now on requests wait; `settled` is called once none is under way that came before. On any thread.
    pub fn suspend(&self, settled: impl FnOnce() + Send + 'static) {
        self.turn(|epoch| GateState::Frozen { epoch });
        self.gate.when_settled(settled);
    }

    /// Those who wait go on, and all others.
    pub fn resume(&self) {
        self.turn(|epoch| GateState::Open { epoch });
    }

    /// Whoever has it open is refused from now on, for good. Others may use what it lies on once `settled` is called: nothing is under way then.
    pub fn fence(&self, settled: impl FnOnce() + Send + 'static) {
        self.turn(|epoch| GateState::Fenced { epoch });
        self.gate.when_settled(settled);
    }

    fn turn(&self, to: impl FnOnce(u64) -> GateState) {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        *turns += 1;
        let moved = self.gate.set(to(*turns));
        debug_assert!(moved, "epochs only grow");
    }

    /// Whether users could go on with that table.
    ///
    /// # Errors
    /// They could not.
    pub fn check(&self, table: &Table) -> Result<(), Misfit> {
        let (now, next) = (self.geometry().logical_block_bytes, table.geometry.logical_block_bytes);
        if next > now { Err(Misfit::Blocks { now, next }) } else { Ok(()) }
    }

    /// The devices that it would leave for that table, and that have something of it which is not flushed.
    pub fn leaving(&self, table: &Table) -> Vec<Arc<dyn BlockDevice>> {
        let now = self.parts.current.table();
        let leaves = |below: &&crate::table::Below| {
            below.marks.is_due() && !table.below.iter().any(|next| is_same(&next.device, &below.device))
        };
        now.below.iter().filter(leaves).map(|below| Arc::clone(&below.device)).collect()
    }

    /// Gives a suspended volume another table. Watchers hear of another size.
    pub fn exchange(&self, mut table: Table) {
        let now = self.parts.current.table();
        for below in &mut table.below {
            if let Some(known) = now.below.iter().find(|known| is_same(&known.device, &below.device)) {
                below.marks = Arc::clone(&known.marks);
            }
        }
        let (before, after) = (now.geometry, table.geometry);
        self.parts.current.replace(table);
        if before != after {
            self.parts.watchers.notify(after);
        }
    }

    /// Has somebody asked before each change, whatever the table is. That holds of all changes where the volume is suspended meanwhile.
    /// A guard that goes has to call who waits for it.
    pub fn set_guard(&self, guard: Option<Arc<dyn Guard>>) {
        self.parts.current.set_guard(guard);
    }

    /// The volume without its gate, for a guard to read what a change waits for: a suspension waits for that change.
    pub fn ungated(&self) -> Arc<dyn BlockDevice> {
        Arc::clone(&self.parts) as Arc<dyn BlockDevice>
    }

    /// Whether somebody has it open.
    pub fn is_open(&self) -> bool {
        Arc::strong_count(&self.parts.current) > 1
    }

    /// What it is made of.
    pub fn table(&self) -> Arc<Table> {
        self.parts.current.table()
    }
}

impl BlockDevice for Volume {
    fn geometry(&self) -> Geometry {
        self.gated.geometry()
    }

    fn features(&self) -> Features {
        self.gated.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        self.gated.open(context)
    }

    fn lost(&self) -> Option<IoError> {
        self.gated.lost()
    }

    fn accept_loss(&self) {
        self.gated.accept_loss();
    }

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.gated.watch(watcher);
    }
}

/// What is behind the gate.
#[derive(Debug)]
struct Parts {
    current: Arc<Current>,
    watchers: Watchers,
}

impl BlockDevice for Parts {
    fn geometry(&self) -> Geometry {
        self.current.table().geometry
    }

    fn features(&self) -> Features {
        self.current.table().features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(TableChannel::open(&self.current, context)?)
    }

    fn lost(&self) -> Option<IoError> {
        self.current.table().devices().find_map(|device| device.lost())
    }

    fn accept_loss(&self) {
        self.current.table().devices().for_each(|device| device.accept_loss());
    }

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.watchers.add(watcher);
    }
}
