//! Generates user requests on both nodes, and checks that the results are consistent with a single disk.

use base::Entropy;
use block::{Bufs, IoError, Op, Request};
use plinth_replicator_peer::state_rules::is_suspended;
use replicator_wire::{ConnectionState as Conn, DiskState, Features, Role};
use world::RandomExt;

use super::{BLOCK, BLOCKS_PER_EXTENT, PairSimulation, SimEvent, block_offset, blocks, say, us};
use crate::invariants::Invariant;
use crate::mutation::Mutation;

#[derive(Clone, Debug)]
pub enum UserRequest {
    Write { blocks: Vec<u64>, value: u64 },
    Read { blocks: Vec<u64>, started_at: u64 },
    Flush { started_at: u64 },
}

impl PairSimulation {
    /// Submits a random user request on a node.
    pub(super) fn submit_random_request(&mut self, node: usize) {
        if self.requests_left == 0 {
            return;
        }
        if self.is_powered_off[node] || self.is_blackout || self.state(node).role != Role::Primary {
            self.time.after(
                us(2000),
                SimEvent::SubmitRequest(if self.plan.primaries == 1 { 1 - node } else { node }),
            );
            return;
        }
        self.requests_left -= 1;
        self.clock += 1;
        let first = self.random.below(blocks().end);
        let count = 1 + self.random.below(BLOCKS_PER_EXTENT - first % BLOCKS_PER_EXTENT);
        let value = self.clock;
        let (mut request, user_request) = self.request(first, count, value);
        say!(self, "{node} submits {value}: {user_request:?}");
        request.push_frame(self.users.clone(), value);
        self.pending_requests.insert(value, (node, user_request.clone()));
        let now = self.time.now();
        self.nodes[node].call(now, |r, cx| r.submit(cx, 0, request));
        if let UserRequest::Write { blocks, value } = user_request
            && self.does(Mutation::CompleteEarly)
        {
            self.record_write(node, &blocks, value, false);
        }
        let pause = if self.plan.ahead && self.random.one_in(20) { us(2_000_000) } else { us(600) };
        let after = self.random.time(us(0), pause);
        self.time.after(after, SimEvent::SubmitRequest(node));
    }

    fn request(&mut self, first: u64, count: u64, value: u64) -> (Request, UserRequest) {
        let blocks: Vec<u64> = (first..first + count).collect();
        let (offset, len) = (block_offset(first), count * BLOCK);
        let is_hole = self.plan.discards && self.random.one_in(4);
        match self.random.below(10) {
            0 => (Request::flush(), UserRequest::Flush { started_at: value }),
            1..=4 => {
                let buf = self.nodes[0].buffer(&vec![0; len as usize]);
                let request = Request::read(offset, Bufs::from_iter([buf]));
                (request, UserRequest::Read { blocks, started_at: value })
            }
            how => {
                for block in &blocks {
                    self.registers.entry(*block).or_default().record_write_start(value, value, is_hole);
                }
                let request = if is_hole {
                    // Issue no discards if the peer does not support them.
                    let discards = super::network::dialect(self.plan).features.has(Features::TRIM);
                    let op =
                        if how == 5 && discards { Op::Discard } else { Op::WriteZeroes { unmap: how < 8 } };
                    Request::new(op, offset, len)
                } else {
                    let words: Vec<u8> = value.to_le_bytes().repeat(len as usize / 8);
                    let buf = self.nodes[0].buffer(&words);
                    Request::write(offset, Bufs::from_iter([buf]), how == 9)
                };
                (request, UserRequest::Write { blocks, value })
            }
        }
    }

    /// Handles a user request that a state machine has completed.
    pub(super) fn finish(&mut self, node: usize, request: Request, result: Result<(), IoError>) {
        let state = self.state(node);
        let lies = self.does(Mutation::PropagateErrors) && state.disk < DiskState::Inconsistent;
        let result = if lies { Err(block::IoErrorKind::Medium.into()) } else { result };
        // Errors are allowed if the only disk is failing, or was still waiting for its data from the peer.
        let alone = state.connection < Conn::Connected || state.peer_disk != DiskState::UpToDate;
        let may_fail =
            self.plan.self_fences || alone && (self.plan.disk_errors > 0 || state.disk < DiskState::UpToDate);
        request.complete(result);
        for (name, request) in self.users.take() {
            if request.result.is_ok() {
                self.finished(node, name, &request);
                continue;
            }
            // The peer's users may have overwritten this write, so it can neither be retried nor reported as successful.
            let acked_before_peer_loss = name <= self.primary_lost_at[node]
                && matches!(self.pending_requests.get(&name), Some((_, UserRequest::Write { .. })));
            Invariant::NoError
                .check(may_fail || acked_before_peer_loss, || format!("{:?}: {request:?}", self.plan));
            // It is unknown whether the data was written.
            self.pending_requests.remove(&name);
        }
    }

    fn finished(&mut self, node: usize, name: u64, request: &Request) {
        self.clock += 1;
        let now = self.clock;
        let Some((_, user_request)) = self.pending_requests.remove(&name) else {
            panic!("{request:?} had already completed")
        };
        say!(self, "{node} completes request {name}");
        match user_request {
            UserRequest::Flush { started_at: begin } => {
                assert_eq!(request.op, Op::Flush);
                self.registers.values_mut().for_each(|register| register.record_flush(begin));
            }
            UserRequest::Write { blocks, value } => {
                self.record_write(node, &blocks, value, request.op == Op::Write { fua: true });
            }
            UserRequest::Read { blocks, started_at: begin } => {
                for (&block, bytes) in blocks.iter().zip(request.bufs[0].chunks(BLOCK as usize)) {
                    let value = u64::from_le_bytes(bytes[..8].try_into().unwrap());
                    assert!(bytes.chunks(8).all(|word| word == &bytes[..8]), "{:?}: a torn block", self.plan);
                    self.has_read(block, value, begin, now);
                }
            }
        }
    }

    /// Checks an observed block value against that block's history.
    pub(super) fn has_read(&mut self, block: u64, value: u64, begin: u64, now: u64) {
        say!(self, "block {block} is {value}");
        let register = self.registers.entry(block).or_default();
        let legal = register.read(value, begin, now).and_then(|()| register.check());
        Invariant::SingleCopyView
            .check(legal.is_ok(), || format!("{:?}: block {block}: {legal:?}", self.plan));
    }

    /// Records and checks a write that has completed successfully.
    fn record_write(&mut self, node: usize, blocks: &[u64], value: u64, is_durable: bool) {
        for &block in blocks {
            self.registers.entry(block).or_default().record_write_success(value, self.clock, is_durable);
        }
        let (own, other) = (self.state(node), self.state(1 - node));
        if own.connection < Conn::Connected {
            if self.plan.splits {
                return;
            }
            // A suspended peer completes nothing, and neither does a peer that gets its data from this node. A peer that still
            // counts as a resync target, and has not noticed the disconnect, serves nothing from its disk.
            let is_target = own.peer_disk == DiskState::Inconsistent && other.connection >= Conn::Connected;
            let goes_on = !self.is_powered_off[1 - node]
                && !is_target
                && (other.role, other.disk) == (Role::Primary, DiskState::UpToDate)
                && !is_suspended(&other);
            return Invariant::SingleWriter.check(!goes_on, || {
                format!("{:?}: {node} completes {value} alone: {own:?} and {other:?}", self.plan)
            });
        }
        let is_with_both = !self.plan.ahead
            && !self.is_connection_lost
            && self.is_up == [true; 2]
            && [own.disk, own.peer_disk, other.disk] == [DiskState::UpToDate; 3];
        for block in blocks.iter().filter(|_| is_with_both) {
            let has = self.nodes.each_ref().map(|node| node.peek(block_offset(*block)));
            let register = &self.registers[block];
            Invariant::OnBoth.check(has.iter().all(|content| !register.is_older(*content, value)), || {
                format!("{:?}: {value} has completed, but block {block} is {has:?}", self.plan)
            });
        }
    }
}
