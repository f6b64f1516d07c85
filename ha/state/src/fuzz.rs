//! Fuzz entry point: treats arbitrary bytes as a node's files, and each line as a message from another member.

use base::stored::{checksum, from_bytes};
use base::{Epoch, Incarnation, NodeId};
use ha_cluster::node::group::{GroupEvent, GroupMembers};

use crate::machine::{ClusterInfo, StateMachine};
use crate::stored::{Journal, StoredState};

/// Runs the parsers and the state machine on `bytes`.
pub fn fuzz(bytes: &[u8]) {
    let lines = || bytes.split(|byte| *byte == b'\n');
    let records = lines().flat_map(|line| [line, b"\n", checksum(line).as_bytes(), b"\n"].concat());
    let journal = Journal::decode(bytes).or_else(|_| Journal::decode(&records.collect::<Vec<_>>()));
    let stored = StoredState {
        header: lines().find_map(|line| from_bytes(line).ok()).unwrap_or_default(),
        state: journal.map(|journal| journal.state).unwrap_or_default(),
        unmerged: None,
    };

    let [me, other] = [NodeId(1), NodeId(2)];
    let info = ClusterInfo {
        cluster: "c".into(),
        me,
        incarnation: Incarnation(1),
        nodes: [(me, "a".into()), (other, "b".into())].into(),
        view_epoch: Epoch(1),
        view_members: vec![me, other],
        has_old_member: false,
        holds_device: false,
        history: Default::default(),
    };

    let mut machine = StateMachine::new(stored, info, 1);
    machine.handle(GroupEvent::Members(GroupMembers { all: vec![me, other], ..GroupMembers::default() }));

    for frame in lines().flat_map(|line| [line.to_vec(), [&[1, 1, 0, 0, 0, 0], line].concat()]) {
        machine.handle(GroupEvent::Message { from: other, bytes: frame.into() });
        while let Some(write) = machine.next_write() {
            machine.finish_write(write, Ok(()));
        }

        machine.advance();
        while let Some(own) = machine.frames().pop_front() {
            machine.handle(GroupEvent::Message { from: me, bytes: own.into() });
        }
    }

    let written = Journal::encode(machine.state()).ok().and_then(|bytes| Journal::decode(&bytes).ok());
    assert!(written.is_none_or(|journal| journal.state.version() == machine.state().version()));
}
