//! Measures the cost of DLM locks. One thread runs all nodes and delivers their messages immediately. Times are that thread's CPU
//! time.

use std::time::Duration;

use anyhow::Result;
use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation};
use bytes::Bytes;
use ha_dlm::{Flags, LockEvent, LockId, LockReply, LockRequest, Lockspace, LockspaceConfig, Mode};
use ha_node::group::{GroupEvent, GroupMembers};
use rustix::time::{ClockId, clock_gettime};

use super::lock_sessions;

const LOCKS: u32 = 1_000_000;
/// The numbers of locks in a lockspace that loses a node.
const HELD_LOCK_COUNTS: [u32; 3] = [10_000, 100_000, 1_000_000];
/// The goals: local lock/unlock pairs per second on one core, and seconds to recover the largest number of locks.
const GOALS: (f64, f64) = (1e6, 2.0);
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
    let (node, incarnation, epoch) = (NodeId(node as u32 + 1), Incarnation(1), Epoch(1));
    NodeIncarnation { cluster: "rates".into(), node, incarnation, epoch }
}

impl DlmNodes {
    fn new(count: usize, tail: u8) -> DlmNodes {
        let mut nodes = DlmNodes { all: Vec::new(), sequence: 0, delivered: (0, 0), done: 0 };
        for node in 0..count {
            let me = NodeId(node as u32 + 1);
            nodes.all.push(Some(Lockspace::new(LockspaceConfig { me, id: 1, tail })));
            nodes.members(vec![incarnation_of(node)], Vec::new(), Vec::new());
            nodes.each(|machine| {
                machine.handle_group_event(
                    NOW,
                    &GroupEvent::Active { incarnation: incarnation_of(node), epoch: Epoch(1) },
                );
                machine.handle_lease(NOW, Mono::NEVER);
            });
            nodes.deliver_all();
        }
        nodes
    }

    fn each(&mut self, f: impl FnMut(&mut Lockspace)) {
        self.all.iter_mut().flatten().for_each(f);
    }

    fn members(&mut self, joined: Vec<NodeIncarnation>, left: Vec<NodeId>, feared: Vec<NodeIncarnation>) {
        self.sequence += 1;
        let all = self.all.iter().flatten().map(Lockspace::me).collect();
        let news = GroupEvent::Members(GroupMembers {
            position: self.sequence,
            all,
            joined,
            left,
            awaiting_fence: feared,
        });
        self.each(|machine| machine.handle_group_event(NOW, &news));
        self.deliver_all();
    }

    fn node(&mut self, node: usize) -> &mut Lockspace {
        self.all[node].as_mut().expect("it is there")
    }

    /// Delivers messages until no node has any left to send.
    fn deliver_all(&mut self) {
        loop {
            let mut moved = false;
            for from in 0..self.all.len() {
                let Some(machine) = self.all[from].as_mut() else { continue };
                let me = machine.me();
                let frame = machine.poll_frame();
                let word = machine.poll_broadcast();
                while let Some(event) = machine.poll_event() {
                    self.done += u64::from(matches!(event, LockEvent::Done(_)));
                }
                moved |= frame.is_some() || word.is_some();
                if let Some((to, frame)) = frame {
                    self.delivered.0 += 1;
                    self.delivered.1 += frame.len() as u64;
                    if let Some(to) = self.all[to.0 as usize - 1].as_mut() {
                        to.handle_frame(NOW, me, &frame).expect("a frame");
                    }
                }
                if let Some(word) = word {
                    let news = GroupEvent::Message { from: me, bytes: Bytes::from(word) };
                    self.each(|machine| machine.handle_group_event(NOW, &news));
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

fn lock(machine: &mut Lockspace, name: &[u8], mode: Mode) -> Option<LockId> {
    let request = LockRequest { name, mode, flags: Flags::NONE, pid: 1, token: 0 };
    match machine.lock(NOW, &request).expect("it may") {
        LockReply::Done(done) => Some(done.lock),
        LockReply::Pending(_) => None,
    }
}

fn print_rate(what: &str, count: u32, seconds: f64) -> f64 {
    let rate = f64::from(count) / seconds;
    println!("| {what} | {:.0} | {:.0} |", rate, 1e9 / rate);
    rate
}

fn local() -> f64 {
    let mut nodes = DlmNodes::new(1, 0);
    let machine = nodes.node(0);
    let mut slowest = f64::MAX;
    for (what, names) in [("lock and unlock, one name", 1), ("lock and unlock, of 1,000 names", 1000)] {
        let names: Vec<_> = (0..names).map(name).collect();
        let begin = thread_cpu_seconds();
        for n in 0..LOCKS {
            let id = lock(machine, &names[n as usize % names.len()], Mode::Ex).expect("granted at once");
            machine.unlock(NOW, id, Flags::NONE, 0, None).expect("it is there");
        }
        slowest = slowest.min(print_rate(what, LOCKS, thread_cpu_seconds() - begin));
    }
    let begin = thread_cpu_seconds();
    let all: Vec<LockId> = (0..LOCKS).filter_map(|n| lock(machine, &name(n), Mode::Pr)).collect();
    print_rate("a new lock on a new name", LOCKS, thread_cpu_seconds() - begin);
    let begin = thread_cpu_seconds();
    for id in &all {
        machine.convert(NOW, *id, (Mode::Ex, Flags::NONE), 0, None).expect("it is there");
    }
    print_rate("a conversion", LOCKS, thread_cpu_seconds() - begin);
    slowest
}

/// Measures lock, convert and unlock on resources mastered by another node, in batches of 100.
fn remote() {
    let mut nodes = DlmNodes::new(2, 0);
    let names: Vec<_> = (0..).map(name).filter(|n| nodes.node(0).master(n) == NodeId(1)).take(100).collect();
    let rounds = LOCKS / 10 / names.len() as u32;
    let (begin, before) = (thread_cpu_seconds(), nodes.delivered);
    for _ in 0..rounds {
        let mut ids = Vec::new();
        for name in &names {
            let request = LockRequest { name, mode: Mode::Pr, flags: Flags::NONE, pid: 1, token: 0 };
            match nodes.node(1).lock(NOW, &request).expect("it may") {
                LockReply::Pending(id) => ids.push(id),
                LockReply::Done(done) => panic!("{done:?} of another master"),
            }
        }
        nodes.deliver_all();
        for id in &ids {
            nodes.node(1).convert(NOW, *id, (Mode::Ex, Flags::NONE), 0, None).expect("it is there");
        }
        nodes.deliver_all();
        for id in &ids {
            nodes.node(1).unlock(NOW, *id, Flags::NONE, 0, None).expect("it is there");
        }
        nodes.deliver_all();
    }
    let count = rounds * names.len() as u32 * 3;
    print_rate(
        "an operation at another node, 100 at a time, both nodes together",
        count,
        thread_cpu_seconds() - begin,
    );
    let (frames, bytes) = (nodes.delivered.0 - before.0, nodes.delivered.1 - before.1);
    println!(
        "\nA frame has {:.0} operations or answers, of {:.0} bytes each.\n",
        f64::from(count) * 2.0 / frames as f64,
        bytes as f64 / f64::from(count) / 2.0
    );
    assert_eq!(nodes.done, u64::from(count), "each of them ended");
}

/// Spreads `locks` locks over three nodes, then fails the node that masters a third of them. Returns the survivors' recovery time
/// in two parts: after the failure, and after the fencing.
fn recovery(locks: u32) -> (f64, f64) {
    let mut nodes = DlmNodes::new(3, 0);
    nodes.each(|machine| machine.tick(NOW + Duration::from_secs(1)));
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
    nodes.members(Vec::new(), vec![NodeId(1)], vec![incarnation_of(0)]);
    let told = thread_cpu_seconds();
    nodes.each(|machine| machine.handle_group_event(NOW, &GroupEvent::Fenced(incarnation_of(0))));
    nodes.deliver_all();
    let over = thread_cpu_seconds();
    let change = nodes.node(1).change();
    assert!(change.sequence.0 == change.sequence.1 && change.fencing.is_empty(), "{change:?}");
    let left: usize = [1, 2].iter().map(|n| nodes.node(*n).counts().1).sum();
    assert_eq!(left, locks as usize - locks.div_ceil(3) as usize, "theirs are there");
    let late = NOW + Duration::from_secs(20);
    assert!(nodes.node(1).contention_report(late, &name(1)).blockers.is_empty());
    (told - begin, over - told)
}

/// Prints the tables.
pub fn run(rounds: u32) -> Result<()> {
    println!("| locks | a second | ns |\n|---|---:|---:|");
    let rate = local();
    remote();
    lock_sessions::rates(rounds)?;
    println!("| locks of three nodes | rebuilt, s | after the fence, s | with threads and connections, s |");
    println!("|---:|---:|---:|---:|");
    let mut last = f64::MAX;
    for locks in HELD_LOCK_COUNTS {
        let all = (0..rounds.max(1)).map(|_| recovery(locks));
        let best = all.min_by(|a, b| (a.0 + a.1).total_cmp(&(b.0 + b.1))).unwrap_or_default();
        let whole = (0..rounds.max(1)).map(|_| lock_sessions::recovery(locks)).collect::<Result<Vec<_>>>()?;
        let whole = whole.into_iter().fold(0.0, f64::max);
        println!("| {locks} | {:.3} | {:.3} | {whole:.3} |", best.0, best.1);
        last = whole.max(best.0 + best.1);
    }
    let judged = |is_met| if is_met { "met" } else { "**missed**" };
    println!("\nMore than 1 M local locks a second: {}.", judged(rate > GOALS.0));
    println!("1 M locks recovered in less than 2 s: {}.\n", judged(last < GOALS.1));
    Ok(())
}
