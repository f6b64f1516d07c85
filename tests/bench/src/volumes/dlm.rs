//! Measures the cost of DLM locks. One thread runs all nodes and delivers their messages immediately. Times are that thread's CPU
//! time.

use std::time::Duration;

use anyhow::Result;
use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use bytes::Bytes;
use ha_cluster::node::group::{GroupEvent, GroupMembers};
use ha_locks::{Flags, LockEvent, LockId, LockReply, LockRequest, Lockspace, LockspaceConfig, Mode};
use rustix::time::{ClockId, clock_gettime};

use super::lock_sessions;

const LOCKS: u32 = 1_000_000;
/// The lock counts for which recovery from a node failure is measured.
const HELD_LOCK_COUNTS: [u32; 3] = [10_000, 100_000, 1_000_000];
/// The goal for local lock/unlock pairs per second on one core.
const LOCAL_RATE_GOAL: f64 = 1e6;
/// The goal for recovering the largest number of locks, in seconds.
const RECOVERY_SECONDS_GOAL: f64 = 2.0;
const NOW: Mono = Mono::from_nanos(1_000_000_000);

/// Returns this thread's CPU time in seconds, which excludes other load on the host.
fn thread_cpu_seconds() -> f64 {
    let t = clock_gettime(ClockId::ThreadCPUTime);
    t.tv_sec as f64 + t.tv_nsec as f64 / 1e9
}

/// Nodes whose messages are delivered immediately.
struct DlmNodes {
    all: Vec<Option<Lockspace>>,
    sequence: u64,
    /// The number of frames delivered, and their total size in bytes.
    delivered: (u64, u64),
    done: u64,
}

fn incarnation_of(node: usize) -> NodeIncarnation {
    let node = NodeId(node as u32 + 1);
    let incarnation = Incarnation(1);
    let epoch = Epoch(1);
    NodeIncarnation { cluster: "rates".into(), node, incarnation, epoch }
}

impl DlmNodes {
    fn new(count: usize, tail: u8) -> DlmNodes {
        let mut nodes = DlmNodes { all: Vec::new(), sequence: 0, delivered: (0, 0), done: 0 };
        for node in 0..count {
            let me = NodeId(node as u32 + 1);
            nodes.all.push(Some(Lockspace::new(LockspaceConfig { me, id: 1, tail })));
            nodes.change_membership(vec![incarnation_of(node)], Vec::new(), Vec::new());

            nodes.each(|lockspace| {
                lockspace.handle_group_event(
                    NOW,
                    &GroupEvent::Active { incarnation: incarnation_of(node), epoch: Epoch(1) },
                );
                lockspace.handle_lease(NOW, Mono::NEVER);
            });

            nodes.deliver_all();
        }

        nodes
    }

    fn each(&mut self, f: impl FnMut(&mut Lockspace)) {
        self.all.iter_mut().flatten().for_each(f);
    }

    fn change_membership(
        &mut self,
        joined: Vec<NodeIncarnation>,
        left: Vec<NodeId>,
        awaiting_fence: Vec<NodeIncarnation>,
    ) {
        self.sequence += 1;
        let all = self.all.iter().flatten().map(Lockspace::me).collect();
        let group_event =
            GroupEvent::Members(GroupMembers { position: self.sequence, all, joined, left, awaiting_fence });

        self.each(|lockspace| lockspace.handle_group_event(NOW, &group_event));
        self.deliver_all();
    }

    fn node(&mut self, node: usize) -> &mut Lockspace {
        self.all[node].as_mut().expect("the node is running")
    }

    /// Delivers messages until no node has any left to send.
    fn deliver_all(&mut self) {
        loop {
            let mut moved = false;
            for from in 0..self.all.len() {
                let Some(lockspace) = self.all[from].as_mut() else { continue };
                let me = lockspace.me();
                let frame = lockspace.poll_frame();
                let broadcast = lockspace.poll_broadcast();

                while let Some(event) = lockspace.poll_event() {
                    self.done += u64::from(matches!(event, LockEvent::Done(_)));
                }

                moved |= frame.is_some() || broadcast.is_some();
                if let Some((to, frame)) = frame {
                    self.delivered.0 += 1;
                    self.delivered.1 += frame.len() as u64;

                    if let Some(to) = self.all[to.0 as usize - 1].as_mut() {
                        to.handle_frame(NOW, me, &frame).expect("the frame is valid");
                    }
                }

                if let Some(broadcast) = broadcast {
                    let group_event = GroupEvent::Message { from: me, bytes: Bytes::from(broadcast) };
                    self.each(|lockspace| lockspace.handle_group_event(NOW, &group_event));
                }
            }

            if !moved {
                return;
            }
        }
    }
}

pub fn name(n: u32) -> [u8; 24] {
    let mut name = *b"       2                ";
    let digits = format!("{n:>16x}");
    name[8..].copy_from_slice(digits.as_bytes());
    name
}

fn lock(lockspace: &mut Lockspace, name: &[u8], mode: Mode) -> Option<LockId> {
    let request = LockRequest { name, mode, flags: Flags::NONE, pid: 1, token: 0 };
    match lockspace.lock(NOW, &request).expect("the lock request is accepted") {
        LockReply::Done(done) => Some(done.lock),
        LockReply::Pending(_) => None,
    }
}

fn print_rate(label: &str, count: u32, seconds: f64) -> f64 {
    let rate = f64::from(count) / seconds;
    println!("| {label} | {:.0} | {:.0} |", rate, 1e9 / rate);
    rate
}

fn local() -> f64 {
    let mut nodes = DlmNodes::new(1, 0);
    let lockspace = nodes.node(0);
    let mut slowest = f64::MAX;

    for (label, names) in [("lock and unlock, one resource", 1), ("lock and unlock, 1,000 resources", 1000)] {
        let names: Vec<_> = (0..names).map(name).collect();
        let begin = thread_cpu_seconds();

        for n in 0..LOCKS {
            let id = lock(lockspace, &names[n as usize % names.len()], Mode::Ex)
                .expect("the lock is granted immediately");
            lockspace.unlock(NOW, id, Flags::NONE, 0, None).expect("the lock exists");
        }

        slowest = slowest.min(print_rate(label, LOCKS, thread_cpu_seconds() - begin));
    }

    let begin = thread_cpu_seconds();
    let all: Vec<LockId> = (0..LOCKS).filter_map(|n| lock(lockspace, &name(n), Mode::Pr)).collect();
    print_rate("new lock on a new resource", LOCKS, thread_cpu_seconds() - begin);

    let begin = thread_cpu_seconds();
    for id in &all {
        lockspace.convert(NOW, *id, (Mode::Ex, Flags::NONE), 0, None).expect("the lock exists");
    }

    print_rate("conversion", LOCKS, thread_cpu_seconds() - begin);
    slowest
}

/// Measures lock, convert and unlock on resources mastered by another node, in batches of 100.
fn remote() {
    let mut nodes = DlmNodes::new(2, 0);
    let names: Vec<_> = (0..).map(name).filter(|n| nodes.node(0).master(n) == NodeId(1)).take(100).collect();
    let rounds = LOCKS / 10 / names.len() as u32;
    let begin = thread_cpu_seconds();
    let before = nodes.delivered;

    for _ in 0..rounds {
        let mut ids = Vec::new();
        for name in &names {
            let request = LockRequest { name, mode: Mode::Pr, flags: Flags::NONE, pid: 1, token: 0 };
            match nodes.node(1).lock(NOW, &request).expect("the lock request is accepted") {
                LockReply::Pending(id) => ids.push(id),
                LockReply::Done(done) => {
                    panic!("a request to a remote master completed immediately: {done:?}")
                }
            }
        }

        nodes.deliver_all();
        for id in &ids {
            nodes.node(1).convert(NOW, *id, (Mode::Ex, Flags::NONE), 0, None).expect("the lock exists");
        }

        nodes.deliver_all();
        for id in &ids {
            nodes.node(1).unlock(NOW, *id, Flags::NONE, 0, None).expect("the lock exists");
        }

        nodes.deliver_all();
    }

    let count = rounds * names.len() as u32 * 3;
    print_rate(
        "remote operation, in batches of 100, counting both nodes",
        count,
        thread_cpu_seconds() - begin,
    );

    let frames = nodes.delivered.0 - before.0;
    let bytes = nodes.delivered.1 - before.1;
    println!(
        "\nA frame carries {:.0} requests or replies of {:.0} bytes each.\n",
        f64::from(count) * 2.0 / frames as f64,
        bytes as f64 / f64::from(count) / 2.0
    );
    assert_eq!(nodes.done, u64::from(count), "every operation must complete");
}

/// Spreads `locks` locks over three nodes, then fails the node that masters a third of them. Returns the survivors' recovery time
/// in two parts: after the failure, and after the fencing.
fn recovery(locks: u32) -> (f64, f64) {
    let mut nodes = DlmNodes::new(3, 0);
    nodes.each(|lockspace| lockspace.tick(NOW + Duration::from_secs(1)));
    nodes.deliver_all();

    for n in 0..locks {
        lock(nodes.node(n as usize % 3), &name(n), Mode::Pr);
        if n % 10_000 == 0 {
            nodes.deliver_all();
        }
    }

    nodes.deliver_all();
    nodes.all[0] = None;

    let begin = thread_cpu_seconds();
    nodes.change_membership(Vec::new(), vec![NodeId(1)], vec![incarnation_of(0)]);

    let rebuilt = thread_cpu_seconds();
    nodes.each(|lockspace| lockspace.handle_group_event(NOW, &GroupEvent::Fenced(incarnation_of(0))));
    nodes.deliver_all();

    let recovered = thread_cpu_seconds();
    let change = nodes.node(1).change();
    assert!(change.sequence.0 == change.sequence.1 && change.fencing.is_empty(), "{change:?}");

    let left: usize = [1, 2].iter().map(|n| nodes.node(*n).counts().1).sum();
    assert_eq!(left, locks as usize - locks.div_ceil(3) as usize, "the survivors must keep their locks");

    let late = NOW + Duration::from_secs(20);
    assert!(nodes.node(1).contention_report(late, &name(1)).blockers.is_empty());
    (rebuilt - begin, recovered - rebuilt)
}

/// Prints the tables.
pub fn run(rounds: u32) -> Result<()> {
    println!("| operation | per second | ns each |\n|---|---:|---:|");
    let rate = local();
    remote();
    lock_sessions::rates(rounds)?;
    println!("| locks on three nodes | rebuild, s | after fencing, s | end to end, s |");
    println!("|---:|---:|---:|---:|");

    let mut last = f64::MAX;
    for locks in HELD_LOCK_COUNTS {
        let all = (0..rounds.max(1)).map(|_| recovery(locks));
        let best = all.min_by(|a, b| (a.0 + a.1).total_cmp(&(b.0 + b.1))).unwrap_or_default();
        let end_to_end =
            (0..rounds.max(1)).map(|_| lock_sessions::recovery(locks)).collect::<Result<Vec<_>>>()?;
        let end_to_end = end_to_end.into_iter().fold(0.0, f64::max);

        println!("| {locks} | {:.3} | {:.3} | {end_to_end:.3} |", best.0, best.1);
        last = end_to_end.max(best.0 + best.1);
    }

    let verdict = |is_met| if is_met { "met" } else { "**missed**" };
    println!("\nGoal: more than 1 million local locks per second: {}.", verdict(rate > LOCAL_RATE_GOAL));
    println!("Goal: recover 1 million locks in less than 2 s: {}.\n", verdict(last < RECOVERY_SECONDS_GOAL));
    Ok(())
}
