//! A unit whose memory is a cluster's: what it asks of that cluster, and what it is told by it.
//!
//! ```text
//!   task ── Wish ──▶ Cluster ── one order ──▶ every node that serves the unit: LogicalUnit::install, hold, ...
//!     ▲                                            │
//!     └───────────────── Verdict ◀── done by all of them, and durable
//! ```
//!
//! While [`Cluster::serves`] says no, no task of the unit takes a step: nothing is changed, and nothing answered.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use block::IoErrorKind;
use serde::{Deserialize, Serialize};

use crate::range_lock::{Range, Ticket};
use crate::sanitize::{Activity, Interrupted};
use crate::sense::Asc;
use crate::unit::AtomicWrite;
use crate::{Input, LogicalUnit, LuConfig, NexusId, Step, StepContext, Waker};

pub use crate::reservation::agreed::{Cause, Proposal, REGISTRATIONS_MAX, Registry, Reserver};

/// Between two looks of a task whether its unit is served again, and before it repeats a wish.
pub(crate) const PAUSE: Duration = Duration::from_millis(5);

/// The cluster, as one of its units sees it. Both calls come from any thread, and wait for nothing.
pub trait Cluster: Send + Sync + std::fmt::Debug {
    /// Whether this node has the unit's memory, and may act at this moment.
    fn serves(&self) -> bool;
    /// Takes a wish. Its [`Answer`] is called once.
    fn ask(&self, wish: Wish);
}

/// What became of a wish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// All nodes go by it, and no crash takes it back.
    Agreed,
    /// Another one came first, or the unit is not served here.
    Again,
    /// The cluster has no room for it.
    Full,
}

/// Is told a verdict.
pub type Answer = Box<dyn FnOnce(Verdict) + Send>;

/// What a unit asks of its cluster.
pub enum Wish {
    /// Other reservations.
    Reserve(Proposal, Answer),
    /// Remember [`LogicalUnit::settings`].
    Keep(Answer),
    /// The unit was reset here: other nodes do the same.
    Reset(Answer),
    /// Its task set was cleared here: other nodes do the same.
    Clear(Answer),
    /// No node is to write to these bytes, but the task that asks, until [`Wish::Unlock`] of that number.
    Lock(u64, std::ops::Range<u64>, Answer),
    /// The end of it, granted or not.
    Unlock(u64),
    /// [`LogicalUnit::path`] may be another one, or a nexus is gone.
    Look,
    /// The device was taken from this node: its sessions are to end without a word.
    Cut,
}

/// What initiators have made of a unit, beside reservations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Mode parameters, where MODE SELECT made them differ from what is configured.
    write_cache: Option<bool>,
    swp: Option<bool>,
    descriptor_sense: Option<bool>,
    /// A sanitize or format operation that has not ended.
    interrupted: Option<Interrupted>,
}

/// This node's way to a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Path {
    /// Its portal groups.
    pub groups: Vec<u16>,
    /// Its device takes requests.
    pub is_usable: bool,
}

/// What a unit has of its cluster.
#[derive(Debug)]
pub(crate) struct Tie {
    pub(crate) cluster: Box<dyn Cluster>,
    /// Other nodes serve it at the same time.
    pub(crate) is_shared: bool,
    is_usable: AtomicBool,
    locks: AtomicU64,
}

impl Tie {
    /// Asks for a task, which is woken by the verdict.
    pub(crate) fn ask(&self, cx: &StepContext<'_>, wish: impl FnOnce(Answer) -> Wish) -> Asked {
        let (asked, wake) = (Asked::default(), (cx.waker)());
        let told = Arc::clone(&asked.0);
        self.cluster.ask(wish(Box::new(move |verdict| {
            told.get_or_init(|| verdict);
            wake();
        })));
        asked
    }

    fn set_usable(&self, is_usable: bool) {
        if self.is_usable.load(Ordering::Acquire) != is_usable {
            self.is_usable.store(is_usable, Ordering::Release);
            self.cluster.ask(Wish::Look);
        }
    }
}

/// A wish on its way.
#[derive(Debug, Default)]
pub(crate) struct Asked(Arc<OnceLock<Verdict>>);

impl Asked {
    pub(crate) fn verdict(&self) -> Option<Verdict> {
        self.0.get().copied()
    }
}

/// What a task waits for beside its own business.
#[derive(Debug)]
pub(crate) enum Tether {
    /// That the unit is served again: then it goes on with this.
    Parked(Input),
    /// That the cluster has what it wanted persisted; none: that is to be asked for again.
    Kept(Option<Asked>),
    /// The end of its session.
    Cut,
}

impl Tether {
    /// What the task is to be stepped with, or what it does instead.
    pub(crate) fn before(
        tether: &mut Option<Box<Tether>>,
        tie: &Tie,
        cx: &StepContext<'_>,
        input: Input,
    ) -> Result<Input, Step> {
        let input = match tether.take().map(|tether| *tether) {
            None => input,
            Some(Tether::Parked(input)) => input,
            Some(Tether::Cut) => return Err(Tether::Cut.stay(tether, Step::Wait)),
            Some(Tether::Kept(None)) => return Err(Tether::keep(tether, tie, cx)),
            Some(Tether::Kept(Some(asked))) => match asked.verdict() {
                None => return Err(Tether::Kept(Some(asked)).stay(tether, Step::Wait)),
                Some(Verdict::Agreed) => Input::Persisted(Ok(())),
                Some(Verdict::Full) => Input::Persisted(Err(IoErrorKind::NoSpace.into())),
                Some(Verdict::Again) => return Err(Tether::Kept(None).stay(tether, again(cx))),
            },
        };
        if !tie.cluster.serves() {
            return Err(Tether::Parked(input).stay(tether, again(cx)));
        }
        match &input {
            Input::Io { result: Ok(()), .. } => tie.set_usable(true),
            // Beside another path that is said. With none, the unit is about to be another node's, and an error would end its use.
            Input::Io { result: Err(e), .. } if e.kind == IoErrorKind::Fenced => {
                if !tie.is_shared {
                    tie.cluster.ask(Wish::Cut);
                    return Err(Tether::Cut.stay(tether, Step::Wait));
                }
                tie.set_usable(false);
            }
            _ => {}
        }
        Ok(input)
    }

    /// In the place of [`Step::Persist`].
    pub(crate) fn keep(tether: &mut Option<Box<Tether>>, tie: &Tie, cx: &StepContext<'_>) -> Step {
        Tether::Kept(Some(tie.ask(cx, Wish::Keep))).stay(tether, Step::Wait)
    }

    fn stay(self, tether: &mut Option<Box<Tether>>, step: Step) -> Step {
        *tether = Some(Box::new(self));
        step
    }
}

/// The task comes back in a moment.
pub(crate) fn again(cx: &StepContext<'_>) -> Step {
    Step::Pause(cx.now + PAUSE)
}

/// Bytes of a shared unit that a task has for itself on all nodes, or waits for.
#[derive(Debug)]
pub(crate) struct Lock {
    unit: Arc<LogicalUnit>,
    number: u64,
    pub(crate) asked: Asked,
}

impl Lock {
    /// None where no other node serves the unit.
    pub(crate) fn ask(unit: &Arc<LogicalUnit>, cx: &StepContext<'_>, range: Range) -> Option<Lock> {
        let tie = unit.tie.get().filter(|tie| tie.is_shared)?;
        let number = tie.locks.fetch_add(1, Ordering::Relaxed);
        let asked = tie.ask(cx, |answer| Wish::Lock(number, range.start..range.end, answer));
        Some(Lock { unit: Arc::clone(unit), number, asked })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.unit.ask(Wish::Unlock(self.number));
    }
}

/// Bytes that no task of this node writes to, and that are read again where a read overlapped with it in time.
#[derive(Debug)]
pub struct Hold {
    unit: Arc<LogicalUnit>,
    ticket: Ticket,
    _atomic: AtomicWrite,
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.unit.ranges.release(self.ticket);
    }
}

impl LogicalUnit {
    /// Makes a new unit the cluster's. `is_shared`: other nodes serve it at the same time.
    pub fn tie(&self, cluster: Box<dyn Cluster>, is_shared: bool) {
        self.tie.get_or_init(|| Tie { cluster, is_shared, is_usable: true.into(), locks: 0.into() });
        let state = &mut *self.lock();
        for config in [&mut state.config, &mut state.defaults] {
            (config.is_tied, config.at_once, config.place) = (true, is_shared, 0);
        }
        state.reservations.lock().tie();
    }

    /// Whether its commands are carried out at this moment.
    pub fn is_served(&self) -> bool {
        self.tie.get().is_none_or(|tie| tie.cluster.serves())
    }

    /// Hands a wish to the unit's cluster; false where it has none.
    pub fn ask(&self, wish: Wish) -> bool {
        self.tie.get().map(|tie| tie.cluster.ask(wish)).is_some()
    }

    /// What is to be remembered of it beside reservations.
    pub fn settings(&self) -> Settings {
        let state = self.lock();
        let differs =
            |of: fn(&LuConfig) -> bool| Some(of(&state.config)).filter(|&on| on != of(&state.defaults));
        Settings {
            write_cache: differs(|c| c.write_cache),
            swp: differs(|c| c.swp),
            descriptor_sense: differs(|c| c.descriptor_sense),
            interrupted: state.reservations.activity().interrupted(),
        }
    }

    /// Takes over what another node has left, before the first command. `place` tells this node's ports from those of others.
    pub fn adopt(&self, settings: Settings, place: u16) {
        let mut state = self.lock();
        state.defaults.place = place;
        let configured = state.defaults.clone();
        state.config = LuConfig {
            write_cache: settings.write_cache.unwrap_or(configured.write_cache),
            swp: settings.swp.unwrap_or(configured.swp),
            descriptor_sense: settings.descriptor_sense.unwrap_or(configured.descriptor_sense),
            ..configured
        };
        self.set_write_through(!state.config.write_cache);
        *state.reservations.activity_lock() = settings.interrupted.map_or(Activity::Idle, Activity::from);
        state.reservations.lock().set_place(place);
        drop(state);
        self.renewed();
        self.moved();
    }

    /// Its device was opened anew.
    pub fn renewed(&self) {
        self.tie.get().into_iter().for_each(|tie| tie.set_usable(true));
    }

    /// How this node reaches it.
    pub fn path(&self) -> Path {
        let is_usable = self.tie.get().is_none_or(|tie| tie.is_usable.load(Ordering::Acquire));
        let state = self.lock();
        Path { groups: state.alua.groups(), is_usable: is_usable && state.loaded().is_ok() }
    }

    /// How all nodes reach it, by their places. Initiators hear of a change.
    pub fn set_paths(&self, paths: &[Path]) {
        let numbered = (0..).zip(paths).flat_map(|(place, path)| {
            path.groups.iter().map(move |&group| (crate::config::port_number(place, group), path.is_usable))
        });
        let ports: Vec<(u16, bool)> = numbered.collect();
        let mut state = self.lock();
        state.reservations.lock().set_all_ports(ports.iter().map(|&(number, _)| number).collect());
        if state.alua.set_all(ports) {
            state.raise(Asc::ALUA_STATE_CHANGED, None);
            drop(state);
            self.moved();
        }
    }

    /// Whether that nexus is there.
    pub fn knows(&self, nexus: NexusId) -> bool {
        self.lock().nexuses.contains_key(&nexus)
    }

    /// Holds bytes for an atomic write of any node. False: writes are under way there, and `waker` is called at their end.
    pub fn hold(self: &Arc<Self>, bytes: std::ops::Range<u64>, waker: &dyn Fn() -> Waker) -> (Hold, bool) {
        let _atomic = self.atomic_write();
        let (ticket, is_held) =
            self.ranges.acquire(Range { start: bytes.start, end: bytes.end }, true, waker);
        (Hold { unit: Arc::clone(self), ticket, _atomic }, is_held)
    }
}
