//! Simulated connections between nodes. A frame arrives once, in order and after a delay, unless the connection breaks. Each side
//! notices a break independently.

use std::collections::{BTreeMap, VecDeque};

use base::Mono;
use world::RandomExt;

use crate::cluster::{id, index_of};
use crate::simulation::{SimEvent, World, ms, trace_line, us};

#[derive(Default)]
pub struct SimConnection {
    /// The number of the connection that each side believes to be open, or 0 for none.
    sides: [u64; 2],
    /// The number of the working connection.
    number: u64,
    /// The frames in flight to each side.
    in_flight: [VecDeque<(u64, Vec<u8>)>; 2],
    /// The frames that each side has queued for the next connection.
    queued_frames: [Vec<Vec<u8>>; 2],
    last_arrival: [Mono; 2],
}

#[derive(Default)]
pub struct SimNetwork {
    all: BTreeMap<(usize, usize), SimConnection>,
    next: u64,
}

/// Returns the key of the connection between two nodes, and the side of `from`.
fn connection_key_and_side(from: usize, to: usize) -> ((usize, usize), usize) {
    ((from.min(to), from.max(to)), usize::from(from > to))
}

impl SimNetwork {
    pub fn has_frames_of(&self, node: usize) -> bool {
        let has_frames = |(ends, connection): (&(usize, usize), &SimConnection)| {
            let side = usize::from(ends.1 == node);
            (ends.0 == node || ends.1 == node)
                && !(connection.in_flight[1 - side].is_empty() && connection.queued_frames[side].is_empty())
        };
        self.all.iter().any(has_frames)
    }
}

impl World {
    pub fn send(&mut self, from: usize, to: usize, frame: Vec<u8>) {
        let frame = self.distort_frame(from, frame);
        let (ends, side) = connection_key_and_side(from, to);
        let connection = self.network.all.entry(ends).or_default();
        match connection.sides[side] {
            0 => connection.queued_frames[side].push(frame),
            // The frame is sent on a broken connection and is lost.
            number if number != connection.number => {}
            number => {
                let usual = self.random.time(us(50), us(900));
                let late = self.random.one_in(50);
                let after = if late { self.random.time(ms(1), ms(40)) } else { usual };
                let at = connection.last_arrival[1 - side].max(self.time.now() + after);

                connection.last_arrival[1 - side] = at;
                connection.in_flight[1 - side].push_back((number, frame));
                self.time.at(at, SimEvent::Frame(from, to, number));
            }
        }
    }

    pub fn deliver_frame(&mut self, from: usize, to: usize, number: u64) {
        let (ends, side) = connection_key_and_side(to, from);
        let is_late = self.nodes[from].is_partitioned || self.is_unreachable(to);
        let Some(connection) = self.network.all.get_mut(&ends) else { return };
        if connection.in_flight[side].front().is_none_or(|first| first.0 != number)
            || connection.sides[side] != number
        {
            return;
        }

        if is_late {
            self.time.after(ms(5), SimEvent::Frame(from, to, number));
            return;
        }

        let Some((_, mut frame)) = connection.in_flight[side].pop_front() else { return };
        self.trace.record(self.time.now(), "frame", &[from as u64, to as u64, frame.len() as u64]);
        self.distort_epoch(to, &mut frame);

        let mut is_decoded = true;
        self.with_lockspace(to, |lockspace, now| {
            is_decoded = lockspace.handle_frame(now, id(from), &frame).is_ok();
        });
        assert!(is_decoded, "{to} cannot decode a frame from {from}");
    }

    /// Breaks a connection. Frames in flight are lost, and each side notices the break later.
    pub fn break_connection(&mut self, a: usize, b: usize) {
        let (ends, _) = connection_key_and_side(a, b);
        let connection = self.network.all.entry(ends).or_default();
        connection.number = 0;

        // Some frames may still be read after the break, as if they belonged to the next connection.
        for (frames, (to, from)) in connection.in_flight.iter_mut().zip([(ends.0, ends.1), (ends.1, ends.0)])
        {
            for (_, frame) in frames.drain(..) {
                let after = self.random.time(ms(100), ms(400));
                if self.random.one_in(3) {
                    self.time.after(after, SimEvent::StaleFrame(from, to, frame));
                }
            }
        }

        for (node, other, side) in [(ends.0, ends.1, 0), (ends.1, ends.0, 1)] {
            let number = connection.sides[side];
            let after = self.random.time(us(10), ms(100));
            self.time.after(after, SimEvent::NoticeDisconnect(node, other, number));
        }
    }

    /// Delivers a frame from a broken connection. It must have no effect.
    pub fn deliver_stale_frame(&mut self, from: usize, to: usize, mut frame: Vec<u8>) {
        if !self.is_unreachable(to) && !self.is_unreachable(from) {
            self.distort_epoch(to, &mut frame);
            self.with_lockspace(to, |lockspace, now| {
                let _ = lockspace.handle_frame(now, id(from), &frame);
            });
        }
    }

    pub fn notice_disconnect(&mut self, node: usize, peer: usize, number: u64) {
        if self.nodes[node].is_paused {
            self.time.after(ms(10), SimEvent::NoticeDisconnect(node, peer, number));
            return;
        }

        let (ends, side) = connection_key_and_side(node, peer);
        let Some(connection) = self.network.all.get_mut(&ends) else { return };
        if number != 0 && connection.sides[side] == number {
            connection.sides[side] = 0;
            self.with_lockspace(node, |lockspace, now| lockspace.handle_connection_closed(now, id(peer)));
        }

        self.schedule_connect(node, peer);
    }

    fn schedule_connect(&mut self, a: usize, b: usize) {
        let after = self.random.time(us(100), ms(10));
        self.time.after(after, SimEvent::Connect(a, b));
    }

    /// Establishes a new connection if both sides are ready.
    pub fn connect(&mut self, a: usize, b: usize) {
        if self.nodes[a].lockspace.is_none() || self.nodes[b].lockspace.is_none() {
            return;
        }

        let (ends, _) = connection_key_and_side(a, b);
        let is_unreachable = self.is_unreachable(a) || self.is_unreachable(b);
        let connection = self.network.all.entry(ends).or_default();
        if connection.sides != [0, 0] {
            return;
        }

        if is_unreachable {
            self.time.after(ms(10), SimEvent::Connect(a, b));
            return;
        }

        self.network.next += 1;
        connection.number = self.network.next;
        connection.sides = [self.network.next; 2];

        let queued_frames = std::mem::take(&mut connection.queued_frames);
        for (frames, (from, to)) in queued_frames.into_iter().zip([(ends.0, ends.1), (ends.1, ends.0)]) {
            for frame in frames {
                self.resend(from, to, frame);
            }
        }
    }

    fn resend(&mut self, from: usize, to: usize, frame: Vec<u8>) {
        let active_mutation = self.active_mutation.take();
        self.send(from, to, frame);
        self.active_mutation = active_mutation;
    }

    /// Closes all connections of a node that was powered off. Its peers notice later.
    pub fn close_connections(&mut self, node: usize) {
        for other in (0..self.nodes.len()).filter(|other| *other != node).collect::<Vec<_>>() {
            self.break_connection(node, other);
            let (ends, side) = connection_key_and_side(node, other);
            if let Some(connection) = self.network.all.get_mut(&ends) {
                connection.sides[side] = 0;
                connection.queued_frames[side].clear();
            }
        }
    }

    /// Breaks a random connection, although both nodes are healthy.
    pub fn flap(&mut self) {
        let all: Vec<(usize, usize)> = self.network.all.keys().copied().collect();
        if all.is_empty() {
            return;
        }

        let (a, b) = self.random.pick(&all);
        trace_line!(self, "the connection between {a} and {b} breaks");
        self.break_connection(a, b);
    }

    pub fn drain(&mut self, node: usize) {
        loop {
            let Some(lockspace) = &mut self.nodes[node].lockspace else { return };
            if let Some((to, frame)) = lockspace.poll_frame() {
                self.send(node, index_of(to), frame);
            } else if let Some(broadcast) = lockspace.poll_broadcast() {
                let incarnation = self.nodes[node].incarnation;
                let at =
                    self.nodes[node].last_broadcast.max(self.time.now() + self.random.time(us(100), ms(5)));
                self.nodes[node].last_broadcast = at;
                self.time.at(at, SimEvent::Broadcast(node, incarnation, broadcast));
            } else if let Some(event) = lockspace.poll_event() {
                self.handle_lock_event(node, event);
            } else {
                return;
            }
        }
    }
}
