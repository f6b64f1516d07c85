//! Fuzz entry point: treats arbitrary bytes as a node's state file, and as messages from other nodes to a node that serves a LUN.

use std::sync::{Arc, Mutex, PoisonError};

use base::{Epoch, Incarnation, Life, NodeId};
use ha_node::group::{Members, News};
use scsi::cluster::{Cluster, Wish};
use scsi::{LogicalUnit, LuConfig};

use crate::wire::Message;
use crate::{Event, FenceTable, File, Kept, Machine, Opening, Output, Seat};

#[derive(Debug)]
struct Silent;

impl Cluster for Silent {
    fn serves(&self) -> bool {
        true
    }

    fn ask(&self, _: Wish) {}
}

fn life(node: u32) -> Life {
    Life { cluster: "c".into(), node: NodeId(node), incarnation: Incarnation(1), epoch: Epoch(1) }
}

/// Handles `event` and runs all resulting outputs, including delivery of the state machine's own messages.
fn run(machine: &mut Machine, posted: &Mutex<Vec<Event>>, event: Event) {
    let mut events = vec![event];
    while let Some(event) = events.pop() {
        machine.handle(event);
        let mut next = std::mem::take(&mut *posted.lock().unwrap_or_else(PoisonError::into_inner));
        while let Some(output) = machine.poll() {
            next.extend(match output {
                Output::Send(bytes) => {
                    assert!(
                        crate::fences::is_fence_message(&bytes) || Message::decode(&bytes).is_some(),
                        "it sends an invalid message"
                    );
                    Some(Event::News(News::Message { from: NodeId(1), bytes: bytes.into() }))
                }
                Output::Store(kept) => {
                    assert_eq!(kept.check(), Ok(()), "it stores what it would not read");
                    Some(Event::Stored)
                }
                Output::Enforce(table) => {
                    assert!(table.is_valid(), "it stores a table that it would not read");
                    Some(Event::Enforced)
                }
                Output::Abort(seat, _, round) => Some(Event::Done(seat, round)),
                Output::Cut(_) => Some(Event::Cut),
                Output::Released | Output::Part => None,
            });
        }
        events.splice(0..0, next.into_iter().rev());
    }
}

/// Must never panic. Parses `data` as a state file, and then as a sequence of records: kind, length and payload.
pub fn fuzz(data: &[u8]) {
    let kept = base::stored::from_bytes::<Kept>(data).ok().filter(|kept| kept.check().is_ok());
    let posted = Arc::new(Mutex::new(Vec::new()));
    let to = Arc::clone(&posted);
    let post = move |event| to.lock().unwrap_or_else(PoisonError::into_inner).push(event);
    let mut machine =
        Machine::new(kept.map_or(File::Missing, File::Whole), FenceTable::new(1), Arc::new(post));
    machine.configure(NodeId(1), [NodeId(1)].into());
    let unit = LogicalUnit::controller(LuConfig::default());
    unit.tie(Box::new(Silent), true);
    let (seat, is_served, told) = (Seat(1), Arc::default(), Box::new(drop));
    run(
        &mut machine,
        &posted,
        Event::Open(Opening { seat, name: "u".into(), is_shared: true, unit, is_served, told }),
    );
    let members = |place, all: &[u32], joined: &[u32], left: &[u32]| {
        let [all, left] = [all, left].map(|ids| ids.iter().copied().map(NodeId).collect());
        let joined = joined.iter().copied().map(life).collect();
        News::Members(Members { place, all, joined, left, feared: Vec::new() })
    };
    // Either the other node joined first and this node has no ledger, or the other node joins second and is sent the ledger.
    if data.first().is_some_and(|kind| kind & 0x80 != 0) {
        run(&mut machine, &posted, Event::News(members(1, &[1, 2], &[1], &[])));
    } else {
        run(&mut machine, &posted, Event::News(members(0, &[1], &[1], &[])));
        run(&mut machine, &posted, Event::News(members(1, &[1, 2], &[2], &[])));
    }
    let fence = [&[2], data].concat();
    run(&mut machine, &posted, Event::News(News::Message { from: NodeId(2), bytes: fence.into() }));
    let mut rest = data;
    while let [kind, length, more @ ..] = rest {
        let bytes;
        (bytes, rest) = more.split_at(usize::from(*length).min(more.len()));
        let say = |head: &[u8]| News::Message { from: NodeId(2), bytes: [head, bytes].concat().into() };
        let news = match kind & 7 {
            0 => say(&[]),
            1 => say(&[1]),
            2 => members(2, &[1], &[], &[2]),
            3 => News::Harmless(life(2)),
            4 => members(3, &[1, 2], &[2], &[]),
            // A message about the served LUN.
            _ => say(&[1, 5, 1, b'u', 0]),
        };
        run(&mut machine, &posted, Event::News(news));
    }
    machine.report();
}
