//! Tests of user-visible behavior, with instant message delivery. tests/world covers delays, loss and reordering.

use std::time::Duration;

use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use ha_cluster::node::group::{GroupEvent, GroupMembers};

use crate::{
    Completion, Flags, GrantBlocker, LockEvent, LockId, LockRefusal, LockReply, LockRequest, LockStatus,
    Lockspace, LockspaceConfig, Mode, VALUE_BYTES,
};

struct Nodes {
    all: Vec<Option<Lockspace>>,
    now: Mono,
    position: u64,
    frames: usize,
    events: Vec<(usize, LockEvent)>,
}

fn incarnation_of(node: usize) -> NodeIncarnation {
    let node = NodeId(node as u32 + 1);
    let incarnation = Incarnation(1);
    let epoch = Epoch(1);
    NodeIncarnation { cluster: "c".into(), node, incarnation, epoch }
}

impl Nodes {
    fn new(count: usize, tail: u8) -> Nodes {
        let now = Mono::from_nanos(1_000_000_000);
        let events = Vec::new();
        let mut nodes = Nodes { all: Vec::new(), now, position: 0, frames: 0, events };

        for _ in 0..count {
            nodes.add_node(tail);
        }

        nodes.wait(2);
        nodes
    }

    fn add_node(&mut self, tail: u8) {
        let node = self.all.len();
        self.all.push(Some(Lockspace::new(LockspaceConfig { me: incarnation_of(node).node, id: 1, tail })));
        self.members(vec![incarnation_of(node)], &[]);

        let now = self.now;
        self.node(node).handle_group_event(
            now,
            &GroupEvent::Active { incarnation: incarnation_of(node), epoch: Epoch(1) },
        );

        self.node(node).handle_lease(now, Mono::NEVER);
        self.deliver_all();
        assert!(self.events.contains(&(node, LockEvent::Joined)));
    }

    fn node(&mut self, node: usize) -> &mut Lockspace {
        self.all[node].as_mut().unwrap()
    }

    fn deliver(&mut self, event: &GroupEvent) {
        let now = self.now;
        for lockspace in self.all.iter_mut().flatten() {
            lockspace.handle_group_event(now, event);
        }

        self.deliver_all();
    }

    fn members(&mut self, joined: Vec<NodeIncarnation>, left: &[usize]) {
        self.position += 1;
        let all = self.all.iter().flatten().map(Lockspace::me).collect();
        let awaiting_fence = left.iter().map(|n| incarnation_of(*n)).collect();
        let left = left.iter().map(|n| incarnation_of(*n).node).collect();

        self.deliver(&GroupEvent::Members(GroupMembers {
            position: self.position,
            all,
            joined,
            left,
            awaiting_fence,
        }));
    }

    fn evict(&mut self, node: usize) {
        self.all[node] = None;
        self.members(Vec::new(), &[node]);
    }

    fn deliver_all(&mut self) {
        let mut moved = true;
        while std::mem::take(&mut moved) {
            for n in 0..self.all.len() {
                let now = self.now;
                let Some(lockspace) = self.all[n].as_mut() else { continue };
                let me = lockspace.me();
                let frame = lockspace.poll_frame();
                let broadcast = lockspace.poll_broadcast();

                self.events.extend(std::iter::from_fn(|| lockspace.poll_event()).map(|event| (n, event)));
                moved |= frame.is_some() || broadcast.is_some();

                if let Some((to, frame)) = frame {
                    self.frames += 1;
                    if let Some(to) = self.all[to.0 as usize - 1].as_mut() {
                        to.handle_frame(now, me, &frame).unwrap();
                    }
                }

                if let Some(broadcast) = broadcast {
                    let group_event = GroupEvent::Message { from: me, bytes: broadcast.into() };
                    for m in self.all.iter_mut().flatten() {
                        m.handle_group_event(now, &group_event);
                    }
                }
            }
        }
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            let now = self.now;

            for lockspace in self.all.iter_mut().flatten() {
                lockspace.tick(now);
            }

            self.deliver_all();
        }
    }

    /// Returns the completion of a request, if it has completed.
    fn result(&mut self, node: usize, reply: Result<LockReply, LockRefusal>) -> Option<Completion> {
        self.deliver_all();
        match reply.unwrap() {
            LockReply::Done(done) => Some(done),
            LockReply::Pending(id) => self.events.iter().rev().find_map(|(n, event)| match event {
                LockEvent::Done(done) if *n == node && done.lock == id => Some(*done),
                _ => None,
            }),
        }
    }

    fn lock(&mut self, node: usize, name: &str, mode: Mode, flags: Flags) -> Option<Completion> {
        let now = self.now;
        let token = 7;
        let request = LockRequest { name: name.as_bytes(), mode, flags, pid: 1, token };
        let reply = self.node(node).lock(now, &request);

        self.result(node, reply)
    }

    fn acquire(&mut self, node: usize, name: &str, mode: Mode) -> LockId {
        let done = self.lock(node, name, mode, Flags::VALBLK).unwrap();
        assert_eq!((done.status, done.mode), (LockStatus::Granted, Some(mode)));
        done.lock
    }

    fn unlock(&mut self, node: usize, lock: LockId, flags: Flags, value: u8) -> Option<Completion> {
        let now = self.now;
        let reply = self.node(node).unlock(now, lock, flags, 8, Some(&[value; VALUE_BYTES]));
        self.result(node, reply)
    }

    /// Returns a resource name that this node masters.
    fn name_mastered_by(&mut self, master: usize) -> String {
        let is_mastered =
            |name: &String| self.node(master).master(name.as_bytes()) == incarnation_of(master).node;
        (0..).map(|n| format!("name{n}")).find(is_mastered).unwrap()
    }
}

#[test]
fn masters_are_distributed_and_agreed_by_all_nodes() {
    let mut nodes = Nodes::new(3, 0);
    for name in (0..100).map(|n| format!("{n}")) {
        let masters = [0, 1, 2].map(|n| nodes.node(n).master(name.as_bytes()));
        assert!(masters[0] == masters[1] && masters[1] == masters[2], "{masters:?}");
    }

    for n in 0..3 {
        drop(nodes.name_mastered_by(n));
    }

    // A node that joins later also knows the masters, and locks the resources that it masters without sending messages.
    nodes.add_node(0);
    nodes.wait(2);

    let name = nodes.name_mastered_by(3);
    let frames = nodes.frames;
    nodes.acquire(3, &name, Mode::Ex);
    assert_eq!(nodes.frames, frames);

    let refused = nodes.lock(0, &name, Mode::Cr, Flags::NOQUEUE).unwrap();
    assert_eq!((refused.status, refused.mode), (LockStatus::WouldBlock, None));
}

#[test]
fn adjacent_names_are_locked_without_messages() {
    let mut nodes = Nodes::new(2, 3);
    let name = |n: u32| format!("       2{:>16x}", 0x10_0000 + n);

    // After using some of the names, the node becomes master of all of them.
    for round in 0..100 {
        let id = nodes.acquire(1, &name(round % 5), Mode::Ex);
        nodes.unlock(1, id, Flags::NONE, 0).unwrap();
    }

    nodes.wait(2);
    let frames = nodes.frames;

    for n in 1000..1100 {
        nodes.acquire(1, &name(n), Mode::Ex);
    }

    assert_eq!(nodes.frames, frames, "new names in the same shard must need no messages");
}

#[test]
fn value_blocks_survive_unlock_and_master_change() {
    let mut nodes = Nodes::new(3, 0);
    let name = nodes.name_mastered_by(0);
    let writer = nodes.acquire(1, &name, Mode::Ex);
    nodes.unlock(1, writer, Flags::VALBLK, 5).unwrap();

    let read = nodes.lock(2, &name, Mode::Pr, Flags::VALBLK).unwrap();
    assert_eq!((read.value, read.is_value_invalid), (Some([5; VALUE_BYTES]), false));

    // The value survives when the master retires voluntarily.
    let now = nodes.now;
    nodes.node(0).retire(now);
    nodes.wait(2);
    assert!(nodes.events.contains(&(0, LockEvent::Retired)));
    assert_ne!(nodes.node(1).master(name.as_bytes()), NodeId(1));

    let late = LockRequest { name: b"late", mode: Mode::Ex, flags: Flags::NONE, pid: 1, token: 99 };
    let now = nodes.now;
    assert!(
        matches!(nodes.node(0).lock(now, &late), Err(LockRefusal::NoMember)),
        "a departing node takes no lock"
    );

    let read = nodes.lock(1, &name, Mode::Cr, Flags::VALBLK).unwrap();
    assert_eq!((read.value, read.is_value_invalid), (Some([5; VALUE_BYTES]), false));

    // A writer invalidates the value.
    let reader = only_lock(&mut nodes, 2);
    nodes.unlock(2, reader, Flags::NONE, 0).unwrap();

    let writer = nodes.acquire(1, &name, Mode::Pw);
    nodes.unlock(1, writer, Flags::IVVALBLK, 0).unwrap();
    assert!(nodes.lock(2, &name, Mode::Pr, Flags::VALBLK).unwrap().is_value_invalid);
}

/// A node releases the lock that wrote the value block while the reply to another request is in flight. The connection then
/// breaks before the master receives the unlock.
#[test]
fn undelivered_value_block_is_not_replaced_by_older_value() {
    let mut nodes = Nodes::new(2, 0);
    let name = nodes.name_mastered_by(0);
    let now = nodes.now;
    let first = nodes.acquire(1, &name, Mode::Ex);

    nodes.unlock(1, first, Flags::VALBLK, 5).unwrap();
    let writer = nodes.acquire(1, &name, Mode::Ex);
    let mode = Mode::Nl;
    let flags = Flags::VALBLK;
    let request = LockRequest { name: name.as_bytes(), mode, flags, pid: 1, token: 7 };

    nodes.node(1).lock(now, &request).unwrap();
    let (_, request_frame) = nodes.node(1).poll_frame().unwrap();
    nodes.node(0).handle_frame(now, incarnation_of(1).node, &request_frame).unwrap();

    let (_, reply_frame) = nodes.node(0).poll_frame().unwrap();
    nodes.node(1).unlock(now, writer, Flags::VALBLK, 8, Some(&[9; VALUE_BYTES])).unwrap();
    drop(nodes.node(1).poll_frame().unwrap());
    nodes.node(1).handle_frame(now, incarnation_of(0).node, &reply_frame).unwrap();
    nodes.node(0).handle_connection_closed(now, incarnation_of(1).node);
    nodes.node(1).handle_connection_closed(now, incarnation_of(0).node);

    let read = nodes.lock(0, &name, Mode::Pr, Flags::VALBLK).unwrap();
    assert_eq!((read.value, read.is_value_invalid), (Some([9; VALUE_BYTES]), false));
}

fn only_lock(nodes: &mut Nodes, node: usize) -> LockId {
    let now = nodes.now;
    let me = incarnation_of(node).node;
    LockId(nodes.node(node).dump(now).find(|(_, lock)| lock.node == me).unwrap().1.lock)
}

#[test]
fn locks_of_failed_node_are_held_until_it_is_fenced() {
    let mut nodes = Nodes::new(3, 0);
    let held = nodes.name_mastered_by(1);
    let orphaned = nodes.name_mastered_by(0);
    let free = nodes.name_mastered_by(2);

    nodes.acquire(0, &held, Mode::Ex);
    nodes.acquire(1, &orphaned, Mode::Pr);
    nodes.evict(0);
    nodes.acquire(1, &free, Mode::Ex);
    assert_eq!(nodes.lock(2, &held, Mode::Cr, Flags::VALBLK), None, "the failed node still holds the lock");
    assert_eq!(
        nodes.lock(2, &orphaned, Mode::Pr, Flags::NONE),
        None,
        "the failed master may have granted the lock to an unknown holder"
    );

    let tried = nodes.lock(2, &orphaned, Mode::Cr, Flags::NOQUEUE).unwrap();
    assert_eq!(tried.status, LockStatus::WouldBlock, "a NOQUEUE request must be refused immediately");

    let now = nodes.now;
    let report = nodes.node(1).contention_report(now, held.as_bytes());
    assert!(
        report.holders[0].is_awaiting_fence && report.waiters.len() == 1 && report.blockers.is_empty(),
        "{report:?}"
    );

    let master = nodes.node(1).master(orphaned.as_bytes()).0 as usize - 1;
    let report = nodes.node(master).contention_report(now, orphaned.as_bytes());
    assert_eq!(report.blockers, [GrantBlocker::Fencing(NodeId(1))]);

    nodes.events.clear();
    nodes.deliver(&GroupEvent::Fenced(incarnation_of(0)));

    let done = |event: &(usize, LockEvent)| match event {
        (2, LockEvent::Done(done)) => Some((done.status, done.is_value_invalid)),
        _ => None,
    };

    let done: Vec<_> = nodes.events.iter().filter_map(done).collect();
    assert_eq!(done.len(), 2);
    assert!(done.contains(&(LockStatus::Granted, true)), "the failed holder may have been writing: {done:?}");
}

#[test]
fn orphan_locks_outlive_their_process() {
    let mut nodes = Nodes::new(2, 0);
    for master in [0, 1] {
        let name = nodes.name_mastered_by(master);
        let held = nodes.lock(0, &name, Mode::Ex, Flags::PERSISTENT).unwrap();
        let now = nodes.now;
        nodes.node(0).exit(now, 1);
        assert_eq!(nodes.lock(1, &name, Mode::Cr, Flags::NOQUEUE).unwrap().status, LockStatus::WouldBlock);

        let request =
            |mode| LockRequest { name: name.as_bytes(), mode, flags: Flags::ORPHAN, pid: 2, token: 9 };
        assert_eq!(nodes.node(0).lock(now, &request(Mode::Pr)), Err(LockRefusal::OtherMode));
        assert_eq!(nodes.node(1).lock(now, &request(Mode::Ex)), Err(LockRefusal::NoOrphan));

        let adopted = nodes.node(0).lock(now, &request(Mode::Ex));
        assert!(matches!(adopted, Ok(LockReply::Done(done)) if done.lock == held.lock && done.token == 9));
        assert_eq!(
            nodes.node(0).lock(now, &request(Mode::Ex)),
            Err(LockRefusal::NoOrphan),
            "an adopted lock is no longer an orphan"
        );

        // A purge from another node releases only the orphans of the given process.
        for (process, expected) in [(3, LockStatus::WouldBlock), (2, LockStatus::Granted)] {
            nodes.node(0).exit(now, 2);
            nodes.node(1).purge(now, NodeId(1), process);
            nodes.deliver_all();
            assert_eq!(nodes.lock(1, &name, Mode::Cr, Flags::NOQUEUE).unwrap().status, expected);
        }
    }
}

#[test]
fn no_lock_is_granted_without_quorum() {
    let mut nodes = Nodes::new(2, 0);
    let name = nodes.name_mastered_by(0);
    let held = nodes.acquire(0, &name, Mode::Ex);
    assert_eq!(nodes.lock(1, &name, Mode::Ex, Flags::NONE), None);

    let now = nodes.now;
    for by_suspension in [true, false] {
        match by_suspension {
            true => nodes.node(0).handle_group_event(now, &GroupEvent::Suspended),
            false => nodes.node(0).handle_lease(now, now),
        }

        let request = LockRequest { name: b"new", mode: Mode::Nl, flags: Flags::NONE, pid: 1, token: 1 };
        assert_eq!(nodes.node(0).lock(now, &request), Err(LockRefusal::NoQuorum));

        let report = nodes.node(0).contention_report(now, name.as_bytes());
        assert_eq!(report.blockers, [GrantBlocker::Quorum]);

        nodes
            .node(0)
            .handle_group_event(now, &GroupEvent::Active { incarnation: incarnation_of(0), epoch: Epoch(2) });
    }

    nodes.events.clear();
    assert_eq!(nodes.unlock(0, held, Flags::NONE, 0).unwrap().status, LockStatus::Unlocked);
    assert!(nodes.events.is_empty(), "the next request must keep waiting");

    nodes.node(0).handle_lease(now, Mono::NEVER);
    nodes.deliver_all();
    assert!(matches!(nodes.events[..], [(1, LockEvent::Done(done))] if done.status == LockStatus::Granted));
}

/// Every fence is followed by a new view, which briefly suspends all nodes. If a journal's lock is refused, GFS2 assumes that the
/// journal belongs to a live node.
#[test]
fn suspended_master_does_not_refuse_free_lock() {
    for (was_master, is_free) in [(0, true), (0, false), (2, true), (2, false)] {
        let mut nodes = Nodes::new(3, 0);
        let name = nodes.name_mastered_by(was_master);
        nodes.acquire(if is_free { 2 } else { 0 }, &name, Mode::Ex);
        nodes.evict(2);

        let now = nodes.now;
        let master =
            (0..2).find(|n| nodes.node(*n).master(name.as_bytes()) == incarnation_of(*n).node).unwrap();
        nodes.node(master).handle_group_event(now, &GroupEvent::Suspended);
        nodes.deliver(&GroupEvent::Fenced(incarnation_of(2)));
        nodes.events.clear();
        assert_eq!(nodes.lock(1 - master, &name, Mode::Ex, Flags::NOQUEUE), None);

        nodes.node(master).handle_group_event(
            now,
            &GroupEvent::Active { incarnation: incarnation_of(master), epoch: Epoch(2) },
        );

        nodes.deliver_all();
        let completions = nodes.events.iter().filter_map(|(node, event)| match event {
            LockEvent::Done(done) => Some((*node, done.status)),
            _ => None,
        });

        let expected = if is_free { LockStatus::Granted } else { LockStatus::WouldBlock };
        assert_eq!(completions.collect::<Vec<_>>(), [(1 - master, expected)], "{was_master} was master");
    }
}

#[test]
fn request_completes_once_despite_cancel_or_forced_unlock() {
    let mut nodes = Nodes::new(2, 0);
    let name = nodes.name_mastered_by(0);
    let held = nodes.acquire(0, &name, Mode::Pr);
    let now = nodes.now;
    let request = LockRequest { name: name.as_bytes(), mode: Mode::Ex, flags: Flags::NONE, pid: 1, token: 1 };

    for forced in [false, true] {
        let Ok(LockReply::Pending(id)) = nodes.node(1).lock(now, &request) else {
            panic!("the request must wait")
        };

        nodes.deliver_all();
        nodes.events.clear();
        assert_eq!(nodes.node(1).unlock(now, id, Flags::NONE, 2, None), Err(LockRefusal::Busy));

        if forced {
            assert_eq!(
                nodes.node(1).unlock(now, id, Flags::FORCEUNLOCK, 2, None),
                Ok(LockReply::Pending(id))
            );
        } else {
            assert_eq!(nodes.node(1).cancel(now, id), Ok(()));
        }

        nodes.deliver_all();
        let completions = nodes.events.iter().filter_map(|(_, event)| match event {
            LockEvent::Done(done) => Some((done.token, done.status)),
            _ => None,
        });

        let expected = [(1, LockStatus::Cancelled), (2, LockStatus::Unlocked)];
        assert_eq!(completions.collect::<Vec<_>>(), expected[..1 + usize::from(forced)]);
        assert_eq!(nodes.node(1).cancel(now, id), Err(LockRefusal::Unknown));
    }

    assert_eq!(nodes.node(0).cancel(now, held), Err(LockRefusal::NothingToCancel));
    assert_eq!((nodes.node(0).counts().0, nodes.node(1).counts()), (1, (0, 0, 0)));
}

#[test]
fn conversions_are_batched_in_one_frame() {
    let mut nodes = Nodes::new(2, 0);
    let candidates: Vec<String> = (0..400).map(|n| format!("r{n}")).collect();
    let is_mastered = |nodes: &mut Nodes, name: &String| nodes.node(1).master(name.as_bytes()) == NodeId(1);
    let names: Vec<String> = candidates.into_iter().filter(|name| is_mastered(&mut nodes, name)).collect();
    let ids: Vec<LockId> = names.iter().map(|name| nodes.acquire(1, name, Mode::Pr)).collect();
    let now = nodes.now;

    let frames = nodes.frames;
    assert!(ids.len() > 100);

    for id in &ids {
        let reply = nodes.node(1).convert(now, *id, (Mode::Ex, Flags::NONE), 3, None);
        assert_eq!(reply, Ok(LockReply::Pending(*id)));
    }

    nodes.deliver_all();
    assert_eq!(nodes.frames, frames + 2, "one frame in each direction");
}

#[test]
fn evicted_node_is_notified_of_lost_locks() {
    let mut nodes = Nodes::new(2, 0);
    let name = nodes.name_mastered_by(0);
    nodes.acquire(0, &name, Mode::Ex);
    assert_eq!(nodes.lock(1, &name, Mode::Ex, Flags::NONE), None);

    nodes.events.clear();
    let now = nodes.now;
    nodes.node(1).handle_group_event(now, &GroupEvent::Evicted { reason: "it was fenced".into() });
    nodes.deliver_all();

    let Some((_, LockEvent::Done(done))) = nodes.events.first() else { panic!("{:?}", nodes.events) };
    assert_eq!((done.status, done.mode), (LockStatus::Lost, None));
    assert_eq!(nodes.events[1], (1, LockEvent::Lost { reason: "it was fenced".into() }));

    let request = LockRequest { name: b"r", mode: Mode::Nl, flags: Flags::NONE, pid: 1, token: 1 };
    assert_eq!(nodes.node(1).lock(now, &request), Err(LockRefusal::NoMember));
}

#[test]
fn unused_resources_are_freed() {
    let mut nodes = Nodes::new(1, 0);
    for n in 0..100 {
        let id = nodes.acquire(0, &format!("{n}"), Mode::Ex);
        nodes.unlock(0, id, Flags::VALBLK, 9).unwrap();
    }

    nodes.wait(8);
    let read = nodes.lock(0, "5", Mode::Cr, Flags::VALBLK).unwrap();
    assert_eq!(read.value, Some([9; VALUE_BYTES]));

    nodes.wait(8);
    assert_eq!(nodes.node(0).counts(), (1, 1, 1));
}

#[test]
fn node_evicted_before_joining_lockspace_is_notified() {
    let now = Mono::from_nanos(1);
    let reason = "the other nodes continued without this node".to_owned();
    let evicted = GroupEvent::Evicted { reason: reason.clone() };
    let mut lockspace = Lockspace::new(LockspaceConfig { me: incarnation_of(1).node, id: 1, tail: 0 });
    let all = vec![incarnation_of(0).node, incarnation_of(1).node];

    let join_event = GroupEvent::Members(GroupMembers {
        position: 1,
        all,
        joined: vec![incarnation_of(1)],
        ..GroupMembers::default()
    });

    // The node never learns the masters. It cannot become a member again until all lockspaces have released their locks.
    for event in [None, Some(join_event)] {
        for event in event.iter() {
            lockspace.handle_group_event(now, event);
        }

        lockspace.handle_group_event(now, &evicted);
        assert_eq!(
            [lockspace.poll_event(), lockspace.poll_event()],
            [Some(LockEvent::Lost { reason: reason.clone() }), None]
        );
    }
}

#[test]
fn node_failure_after_disconnect_invalidates_value_blocks() {
    for moves in [false, true] {
        let mut nodes = Nodes::new(3, 0);
        let is_mastered = |name: &String| nodes.node(0).master(name.as_bytes()) == incarnation_of(0).node;
        let names: Vec<String> = (0..30).map(|n| format!("name{n}")).filter(is_mastered).collect();
        for name in &names {
            let writer = nodes.acquire(1, name, Mode::Ex);
            nodes.unlock(1, writer, Flags::VALBLK, 5).unwrap();
            nodes.acquire(1, name, Mode::Ex);
        }

        // The node never resends its locks, either to the current master or to the next one.
        nodes.all[1] = None;
        let now = nodes.now;

        if moves {
            nodes.node(0).retire(now);
        } else {
            nodes.node(0).handle_connection_closed(now, incarnation_of(1).node);
        }

        nodes.deliver_all();
        let moved = names
            .iter()
            .filter(|name| nodes.node(2).master(name.as_bytes()) == incarnation_of(2).node)
            .count();

        assert_eq!(moved > 0, moves);
        nodes.members(Vec::new(), &[1]);
        nodes.deliver(&GroupEvent::Fenced(incarnation_of(1)));

        for name in &names {
            let read = nodes.lock(2, name, Mode::Pr, Flags::VALBLK).unwrap();
            assert!(read.is_value_invalid, "{moves}: {name}: {read:?}");
        }
    }
}
