//! Tests of lock managers with real threads and connections.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use ha_engine::locks::api::{HeldLockRef, TakeLockRequest};
use ha_engine::locks::session::{LockSessionEvent, LockSessionRequest, Session, TOKEN_MAX};
use ha_engine::locks::{LockManager, LockManagerError};
use ha_kit::Nodes;
use ha_locks::{Completion, Flags, LockRefusal, LockStatus, Mode, ResourceName};
use testkit::wait::wait_for_value;

/// The timeout for each wait in a test.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn lock(locks: &LockManager, mode: Mode) -> Result<u64, LockManagerError> {
    let lockspace = "clvmd".to_owned();
    let name = "volume".to_owned();
    let pid = std::process::id();
    locks.lock(&TakeLockRequest { lockspace, name, mode, timeout_ms: 0, pid }).map(|held| held.lock)
}

#[test]
fn shared_lock_converts_to_exclusive_without_release() {
    let nodes = Nodes::start(1).unwrap();
    let locks = nodes.node(1);
    let convert =
        |lock: u64, mode: Mode, timeout: Duration| locks.convert(("clvmd", lock), "volume", mode, timeout);

    let modes = || {
        let mut all: Vec<_> = locks
            .explain_contention("clvmd", "volume")
            .unwrap()
            .holders
            .into_iter()
            .map(|party| party.mode)
            .collect();

        all.sort_unstable();
        all
    };

    let one = lock(locks, Mode::Cr).unwrap();
    let other = lock(locks, Mode::Cr).unwrap();

    for timeout in [Duration::ZERO, Duration::from_millis(20)] {
        assert!(matches!(convert(one, Mode::Ex, timeout), Err(LockManagerError::Busy(_))));
        assert_eq!(modes(), [Some(Mode::Cr); 2], "a failed conversion must keep the mode");
    }

    let lock_ref = |lock| HeldLockRef { lockspace: "clvmd".into(), lock, value: None };
    locks.unlock(&lock_ref(other)).unwrap();
    convert(one, Mode::Ex, Duration::ZERO).unwrap();
    assert!(matches!(lock(locks, Mode::Cr), Err(LockManagerError::Busy(_))));

    convert(one, Mode::Cr, Duration::ZERO).unwrap();
    lock(locks, Mode::Cr).unwrap();
    locks.unlock(&lock_ref(one)).unwrap();
    assert!(
        matches!(convert(one, Mode::Ex, Duration::ZERO), Err(LockManagerError::Refused(_))),
        "a released lock cannot be converted"
    );
}

/// A session and its events. When a lock with the token `YIELDING_TOKEN` blocks a request, the session converts it to NL and
/// writes a value.
struct User(Session, Receiver<LockSessionEvent>);

const YIELDING_TOKEN: u64 = TOKEN_MAX;

impl User {
    fn new(locks: &LockManager) -> User {
        let (event_tx, event_rx) = channel();
        let callback = move |all: &[LockSessionEvent], requests: &mut Vec<LockSessionRequest>| {
            for event in all {
                if let LockSessionEvent::Blocks { lock, token: YIELDING_TOKEN, .. } = *event {
                    requests.push(LockSessionRequest::Convert {
                        lock,
                        mode: Mode::Nl,
                        flags: Flags::VALBLK,
                        token: 0,
                        value: Some([7; 32]),
                    });
                }
                if !matches!(event, LockSessionEvent::AwaitingFence(_) | LockSessionEvent::Fenced(_)) {
                    drop(event_tx.send(event.clone()));
                }
            }
        };

        User(locks.open("fs", 0, callback).unwrap(), event_rx)
    }

    fn next(&self) -> LockSessionEvent {
        self.1.recv_timeout(TEST_TIMEOUT).unwrap()
    }

    fn done(&self) -> Completion {
        loop {
            match self.next() {
                LockSessionEvent::Done(done) => return done,
                LockSessionEvent::Pending { .. } | LockSessionEvent::Blocks { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }

    fn request_exclusive(&self, number: u64, token: u64) {
        self.0.submit(vec![exclusive(number, token)]).unwrap();
    }

    fn try_exclusive(&self, number: u64, flags: Flags) -> Option<Completion> {
        self.0.try_lock(name(number), Mode::Ex, flags, 1).unwrap()
    }
}

fn name(number: u64) -> ResourceName {
    ResourceName::new(format!("inode{number}").as_bytes()).unwrap()
}

fn exclusive(number: u64, token: u64) -> LockSessionRequest {
    LockSessionRequest::Lock { name: name(number), mode: Mode::Ex, flags: Flags::VALBLK, token }
}

#[test]
fn batched_requests_complete_and_holders_get_callbacks() {
    let nodes = Nodes::start(2).unwrap();
    let [one, other] = [1, 2].map(|node| User::new(nodes.node(node)));

    // Test with the holder both on the master and on another node.
    for (holder, waiter, first) in [(&one, &other, 0), (&other, &one, 100)] {
        holder
            .0
            .submit((first..first + 100).map(|number| exclusive(number, YIELDING_TOKEN)).collect())
            .unwrap();
        assert!((0..100).all(|_| holder.done().status == LockStatus::Granted));
        assert_eq!(waiter.try_exclusive(first, Flags::NONE), None);

        waiter.0.submit((first..first + 100).map(|number| exclusive(number, number)).collect()).unwrap();
        let mut all: Vec<_> = (0..100).map(|_| waiter.done()).map(|done| (done.token, done.value)).collect();
        all.sort_unstable();
        assert!(all.into_iter().eq((first..first + 100).map(|token| (token, Some([7; 32])))));
        assert!((0..100).all(|_| holder.done().mode == Some(Mode::Nl)));
    }

    one.request_exclusive(0, 5);
    let LockSessionEvent::Pending { lock, token: 5 } = one.next() else {
        panic!("the request must wait for the other holder")
    };

    let unlock = LockSessionRequest::Unlock { lock, flags: Flags::NONE, token: 6, value: None };
    one.0.submit(vec![unlock, exclusive(1, TOKEN_MAX + 1), LockSessionRequest::Cancel { lock }]).unwrap();
    assert_eq!(one.next(), LockSessionEvent::Refused { token: 6, reason: LockRefusal::Busy });
    assert!(matches!(one.next(), LockSessionEvent::Refused { reason: LockRefusal::Invalid(_), .. }));
    assert!(matches!(one.done(), Completion { token: 5, status: LockStatus::Cancelled, .. }));
}

#[test]
fn locks_end_with_their_session_unless_they_are_persistent() {
    let nodes = Nodes::start(1).unwrap();
    let [closing, remaining] = [1, 1].map(|node| User::new(nodes.node(node)));
    assert!(
        closing.try_exclusive(1, Flags::NONE).is_some() && remaining.try_exclusive(3, Flags::NONE).is_some()
    );

    let left = closing.try_exclusive(2, Flags::PERSISTENT).unwrap();
    drop(closing);
    assert_eq!(
        [1, 2, 3].map(|number| remaining.try_exclusive(number, Flags::NONE).is_some()),
        [true, false, false]
    );
    assert_eq!(remaining.try_exclusive(2, Flags::ORPHAN).map(|done| done.lock), Some(left.lock));
}

#[test]
fn non_member_queries_lockspace_without_joining() {
    let nodes = Nodes::start(4).unwrap();
    let all = [1, 2, 3, 4].map(base::NodeId);
    let [holder, waiter] = [2, 3].map(|node| User::new(nodes.node(node)));
    holder.request_exclusive(1, 1);
    holder.done();
    waiter.request_exclusive(1, 2);
    wait_for_value("a waiter", || nodes.node(2).explain_contention("fs", "inode1").unwrap().waiters.pop());

    for non_member in [1, 4].map(|node| nodes.node(node)) {
        let contention = non_member.explain_contention_among(&all, "fs", "inode1").unwrap();
        assert_eq!(
            (contention.holders[0].node, contention.waiters[0].node, contention.is_partial),
            (2, 3, false)
        );

        let explained = non_member.explain(&all).unwrap();
        assert_eq!(
            (explained.len(), &*explained[0].lockspace, &*explained[0].contended[0].0),
            (1, "fs", "inode1")
        );

        let nowhere = non_member.explain_contention_among(&all, "other", "inode1").unwrap_err().to_string();
        assert_eq!(nowhere, "no reachable node is a member of lockspace other");
        assert_eq!(non_member.lockspaces().unwrap(), []);
    }

    // The connections opened for the queries also work for locking.
    let late = User::new(nodes.node(4));
    late.request_exclusive(2, 3);
    assert_eq!(late.done().status, LockStatus::Granted);
}

#[test]
fn all_nodes_report_locks_blocked_by_failed_node() {
    let nodes = Nodes::start(3).unwrap();
    let [failed, waiter, _] = [3, 2, 1].map(|node| User::new(nodes.node(node)));
    failed.request_exclusive(1, 1);
    failed.done();
    waiter.request_exclusive(1, 2);

    let explained = || nodes.node(1).explain(&[]).unwrap().remove(0);
    let (resource, contention) = wait_for_value("a contended resource", || explained().contended.pop());
    assert_eq!((&*resource, contention.holders[0].node, contention.waiters[0].node), ("inode1", 3, 2));
    assert!(!contention.holders[0].command.is_empty() && contention.holders[0].pid == std::process::id());

    nodes.lose(3);
    wait_for_value("the wait for fencing", || {
        explained().recovery_blockers.into_iter().find(|blocker| blocker.starts_with("the fencing of node 3"))
    });
    nodes.evict(3);
    wait_for_value("the loss of the lock", || (failed.next() == LockSessionEvent::Lost).then_some(()));
    assert_eq!(failed.0.try_lock(name(9), Mode::Nl, Flags::NONE, 1), Err(LockRefusal::NoMember.into()));
    assert!(!nodes.has_released(3), "the session may still use its locks");

    drop(failed);
    wait_for_value("the release by node 3", || nodes.has_released(3).then_some(()));
    assert!(waiter.1.try_iter().all(|event| matches!(event, LockSessionEvent::Pending { .. })));

    nodes.fence(3);
    assert!(matches!(
        waiter.done(),
        Completion { token: 2, status: LockStatus::Granted, is_value_invalid: true, .. }
    ));

    wait_for_value("the end of contention", || {
        Some(explained()).filter(|all| all.recovery_blockers.is_empty() && all.contended.is_empty())
    });

    let log: Vec<String> = nodes.node(1).event_log().unwrap().into_iter().map(|line| line.text).collect();
    for part in [
        "members 1 2; joined; left 3; to be fenced 3",
        "node 3 was fenced or has left",
        "recovery from membership change 2 finished after",
    ] {
        assert!(log.iter().any(|line| line.starts_with(part)), "{log:#?}");
    }
}

#[test]
fn lock_granted_after_its_timeout_is_released() {
    let nodes = Nodes::start(2).unwrap();
    let one = nodes.node(1);
    let two = nodes.node(2);

    let take = |locks: &LockManager, name: &str| {
        let lockspace = "clvmd".to_owned();
        let name = name.to_owned();
        let pid = std::process::id();
        locks.lock(&TakeLockRequest { lockspace, name, mode: Mode::Ex, timeout_ms: 0, pid })
    };

    for locks in [one, two] {
        locks.join("clvmd").unwrap();
    }

    let is_remote = |name: &String| one.explain_contention("clvmd", name).unwrap().master == 2;
    let name = wait_for_value("a resource that node 2 masters", || {
        (0..64).map(|n| format!("volume{n}")).find(is_remote)
    });

    // Block the lock manager of node 2 in a session's callback.
    let (enter, entered) = channel();
    let (stall, resumed) = channel::<()>();
    let callback = move |all: &[LockSessionEvent], _: &mut Vec<LockSessionRequest>| {
        if all.iter().any(|event| matches!(event, LockSessionEvent::Done(_))) {
            enter.send(()).unwrap();
            resumed.recv().unwrap_err();
        }
    };

    let session = two.open("fs", 0, callback).unwrap();
    session.submit(vec![exclusive(1, 1)]).unwrap();
    entered.recv_timeout(TEST_TIMEOUT).unwrap();
    assert!(matches!(take(one, &name), Err(LockManagerError::Failed(_))));

    drop(stall);
    wait_for_value("the release of the lock", || take(two, &name).ok());
}
