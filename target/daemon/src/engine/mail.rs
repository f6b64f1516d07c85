//! What workers are told by each other and by the control plane.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use block::IoError;
use scsi::NexusId;
use target_session::{PeerInfo, Transfer};

use super::admission::{Closing, Swept};
use super::moving::Traveller;
use crate::keeper::{Order, Underway};
use target_control::backend::{LunHandle, NexusStats, SessionView, Tid};

/// Where the answer to a control-plane question goes.
pub(crate) type Answer<T> = SyncSender<T>;

/// Whose tasks on which units are to be aborted.
#[derive(Clone, Debug)]
pub(crate) struct AbortOrder {
    /// The worker that asked.
    pub from: u32,
    /// Its job.
    pub job: u64,
    /// The units.
    pub units: Arc<[LunHandle]>,
    /// The nexuses; none: every one.
    pub nexuses: Option<Arc<[NexusId]>>,
    /// A nexus whose tasks are left alone, since its own session machine takes care of them.
    pub spare: Option<NexusId>,
    /// Afterwards, close the sessions of this target that have such tasks (cold reset).
    pub close: Option<Tid>,
}

/// One piece of mail.
pub(crate) enum Mail {
    /// A new connection.
    Connection { socket: OwnedFd, peer: PeerInfo },
    /// A connection whose session lives here.
    Adopt { socket: Arc<OwnedFd>, peer: PeerInfo, transfer: Transfer },
    /// A session that was another worker's.
    Session(Box<Traveller>),
    /// A busy worker looks for one that is less so; answered by `Busy`.
    HowBusy { from: u32 },
    /// Thousandths of its time.
    Busy { busy: u64, from: u32 },
    /// A task may go on.
    Wake { key: usize, serial: u64 },
    /// A task's reservation state is durable, or is not.
    Persisted { key: usize, serial: u64, result: Result<(), IoError> },
    /// Abort tasks; answered by `AbortDone`.
    Abort(AbortOrder),
    /// Another worker is done with its part of a job.
    AbortDone { job: u64 },
    /// The other nodes of the cluster have done their part of a job, or will not.
    Elsewhere { job: u64, is_done: bool },
    /// Do something with a unit for the cluster.
    Order { unit: LunHandle, order: Order, underway: Arc<Underway> },
    /// The snapshot has these targets new, changed, or not any more: bring their sessions up to it.
    Refresh { targets: Arc<[Tid]>, answer: Answer<()> },
    /// Listen.
    Listen { socket: OwnedFd, address: SocketAddr, tag: u16, answer: Answer<()> },
    /// Listen no more.
    Unlisten { address: SocketAddr, answer: Answer<()> },
    /// How many tasks of the unit are in flight.
    CountTasks { unit: LunHandle, answer: Answer<usize> },
    /// Take the unit away from every session, abort its tasks, and answer when nothing here holds it any more.
    CloseUnit { unit: LunHandle, answer: Answer<()> },
    /// The unit's medium changed: channels are opened anew.
    ReopenUnit { unit: LunHandle, answer: Answer<()> },
    /// Counters of the unit.
    UnitStats { unit: LunHandle, answer: Answer<Vec<NexusStats>> },
    /// Counters of all units.
    AllStats { answer: Answer<Vec<(LunHandle, NexusStats)>> },
    /// Sessions of a target.
    Sessions { tid: Tid, answer: Answer<Vec<SessionView>> },
    /// Drop a connection. Answers whether the session, and whether the connection, was here.
    DropConnection { tid: Tid, sid: u64, cid: u32, answer: Answer<(bool, bool)> },
    /// Drop all sessions of a target, or the one of that id; answered when they are gone.
    DropSessions { tid: Tid, sid: Option<u64>, answer: Answer<()> },
    /// Ask the sessions to log out that have a connection with these ends, the target's first. Answers how many.
    AskAway { connections: Arc<BTreeSet<(SocketAddr, SocketAddr)>>, answer: Answer<usize> },
    /// Cut the sessions that a fence concerns, and say what is left of them; with the number of the asked.
    Fence { closing: Arc<Closing>, index: usize, answer: Answer<(usize, Swept)> },
}
