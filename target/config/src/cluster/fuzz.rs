//! Fuzz entry point: treats arbitrary bytes as a node's state file, and as messages from other nodes to a node that serves a LUN.

use std::sync::{Arc, Mutex};

use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use ha_cluster::node::group::{GroupEvent, GroupMembers};
use target_core::scsi::cluster::{ClusterRequest, LunCluster};
use target_core::scsi::{LogicalUnit, LuConfig};

use crate::cluster::wire::LedgerMessage;
use crate::cluster::{
    FenceTable, LedgerAction, LedgerEvent, LedgerFile, LedgerMachine, LocalLunId, OpenLunRequest,
    PersistedLedger,
};

#[derive(Debug)]
struct StubCluster;

impl LunCluster for StubCluster {
    fn serves(&self) -> bool {
        true
    }

    fn now(&self) -> base::Mono {
        base::Mono::ZERO
    }

    fn submit(&self, _: ClusterRequest) {}
}

fn incarnation(node: u32) -> NodeIncarnation {
    NodeIncarnation { cluster: "c".into(), node: NodeId(node), incarnation: Incarnation(1), epoch: Epoch(1) }
}

/// Handles `event` and runs all resulting actions, including delivery of the state machine's own messages.
fn run(machine: &mut LedgerMachine, posted: &Mutex<Vec<LedgerEvent>>, event: LedgerEvent) {
    let mut events = vec![event];
    while let Some(event) = events.pop() {
        machine.handle(event);
        let mut next = std::mem::take(&mut *base::lock(posted));

        while let Some(output) = machine.poll() {
            next.extend(match output {
                LedgerAction::Send(bytes) => {
                    assert!(
                        crate::cluster::fences::is_fence_message(&bytes)
                            || LedgerMessage::decode(&bytes).is_some(),
                        "the state machine sent an invalid message"
                    );
                    Some(LedgerEvent::Group(GroupEvent::Message { from: NodeId(1), bytes: bytes.into() }))
                }
                LedgerAction::Store(ledger) => {
                    assert_eq!(ledger.check(), Ok(()), "the state machine stored an invalid ledger");
                    Some(LedgerEvent::Stored)
                }
                LedgerAction::Enforce(table) => {
                    assert!(table.is_valid(), "the state machine stored an invalid fence table");
                    Some(LedgerEvent::Enforced)
                }
                LedgerAction::StoreInPools(_, id) => Some(LedgerEvent::StoredInPools(id)),
                LedgerAction::Abort(lun_id, _, round) => Some(LedgerEvent::Done(lun_id, round)),
                LedgerAction::DropSessions(_) => Some(LedgerEvent::SessionsDropped),
                LedgerAction::Released | LedgerAction::LeaveGroup => None,
            });
        }

        events.splice(0..0, next.into_iter().rev());
    }
}

/// Must never panic. Parses `data` as a state file, and then as a sequence of records: kind, length and payload.
pub fn fuzz(data: &[u8]) {
    let ledger =
        base::stored::from_bytes::<PersistedLedger>(data).ok().filter(|ledger| ledger.check().is_ok());
    let posted = Arc::new(Mutex::new(Vec::new()));
    let queue = Arc::clone(&posted);
    let post = move |event| base::lock(&queue).push(event);
    let mut machine = LedgerMachine::new(
        ledger.map_or(LedgerFile::Missing, LedgerFile::Valid),
        FenceTable::new(1),
        Arc::new(post),
    );

    machine.configure(NodeId(1), [NodeId(1)].into());
    let unit = LogicalUnit::controller(LuConfig::default());
    unit.attach_to_cluster(Box::new(StubCluster), true);

    let lun_id = LocalLunId(1);
    let is_served = Arc::default();
    let on_result = Box::new(drop);
    run(
        &mut machine,
        &posted,
        LedgerEvent::Open(OpenLunRequest {
            lun_id,
            name: "u".into(),
            is_shared: true,
            unit,
            is_served,
            on_result,
        }),
    );

    let members = |position, all: &[u32], joined: &[u32], left: &[u32]| {
        let [all, left] = [all, left].map(|ids| ids.iter().copied().map(NodeId).collect());
        let joined = joined.iter().copied().map(incarnation).collect();
        GroupEvent::Members(GroupMembers { position, all, joined, left, awaiting_fence: Vec::new() })
    };

    // Either the other node joined first and this node has no ledger, or the other node joins second and is sent the ledger.
    if data.first().is_some_and(|kind| kind & 0x80 != 0) {
        run(&mut machine, &posted, LedgerEvent::Group(members(1, &[1, 2], &[1], &[])));
    } else {
        run(&mut machine, &posted, LedgerEvent::Group(members(0, &[1], &[1], &[])));
        run(&mut machine, &posted, LedgerEvent::Group(members(1, &[1, 2], &[2], &[])));
    }

    let fence = [&[2], data].concat();
    run(
        &mut machine,
        &posted,
        LedgerEvent::Group(GroupEvent::Message { from: NodeId(2), bytes: fence.into() }),
    );

    let mut rest = data;
    while let [kind, length, more @ ..] = rest {
        let bytes;
        (bytes, rest) = more.split_at(usize::from(*length).min(more.len()));

        let message =
            |head: &[u8]| GroupEvent::Message { from: NodeId(2), bytes: [head, bytes].concat().into() };
        let group_event = match kind & 7 {
            0 => message(&[]),
            1 => message(&[1]),
            2 => members(2, &[1], &[], &[2]),
            3 => GroupEvent::Fenced(incarnation(2)),
            4 => members(3, &[1, 2], &[2], &[]),
            // A message about the served LUN.
            _ => message(&[1, 5, 1, b'u', 0]),
        };

        run(&mut machine, &posted, LedgerEvent::Group(group_event));
    }

    machine.report();
}
