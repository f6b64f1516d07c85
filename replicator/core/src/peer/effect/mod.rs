//! What a part asks of the other parts.

mod steps;

use std::ops::Range;

use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState, DataPacket, MetaPacket, ReplicaState};
pub use steps::{
    ApplicationStep, ComparisonStep, PeerIoStep, RepairStep, Requester, ResyncCause, ResyncStep, Waiter,
};

use crate::peer::api::VolumeEvent;
use crate::peer::operation::WriteKey;

/// The router applies a transition's effects in order, after the transition has returned. An effect's own effects precede the next
/// one, as with nested calls.
///
/// A transition therefore does not see the results of its effects. If it has more to do after one, it ends with a step of its own part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    // Steps, with which a part continues.
    Application(ApplicationStep),
    PeerIo(PeerIoStep),
    Comparison(ComparisonStep),
    Resync(ResyncStep),
    Repair(RepairStep),

    // The state.
    ChangeState(ReplicaState),
    /// Starts a generation as if this node were primary already, and sends it to the peer.
    StartForcedGeneration,
    SendState,
    /// Sends a packet after the earlier effects.
    Send(DataPacket),
    SendMeta(MetaPacket),
    /// Reports an event after the earlier effects.
    Notify(VolumeEvent),
    /// Answers an administrative request.
    Reply(Result<(), StateChangeReply>),
    /// A requested change was refused, or the role has changed on request.
    RequestDecided(Result<(), StateChangeReply>),
    /// Both nodes have agreed to compare these blocks. The state says which one asks.
    StartVerify(ConnectionState, Range<u64>),
    /// This node is about to receive the peer's data.
    BecomingTarget(ResyncCause),

    // The disk.
    DiskAttached,
    BeginDetach,
    FailDisk,
    /// A read or write of application data has failed on the local disk.
    DataError,
    /// The activity log has gone with its disk.
    LogDiscarded,

    // Requests of one part that need another.
    /// Resumes the application's suspended requests.
    ThawRequests,
    /// Schedules that for the end of the event.
    WakeRequests,
    ResyncEnded,
    /// Repairs these bytes, and then continues the request.
    StartRepair(Range<u64>, Requester),
    /// A write changes these sectors, so the peer's earlier copy of them must not repair anything.
    OvertakeRepairs(Range<u64>),
    /// Continues a write that has lost a conflict, depending on whether the peer's write has completed.
    ResolveConflict(WriteKey),
}

macro_rules! steps {
    ($($step:ident => $variant:ident,)*) => {$(
        impl From<$step> for Effect {
            fn from(step: $step) -> Effect {
                Effect::$variant(step)
            }
        }
    )*};
}

steps! {
    ApplicationStep => Application,
    PeerIoStep => PeerIo,
    ComparisonStep => Comparison,
    ResyncStep => Resync,
    RepairStep => Repair,
}
