//! Generates user requests on both nodes, and checks that the results are consistent with a single disk.

use base::Entropy;
use block::{Bufs, CopyHint, IoError, Op, Request};
use replicator_core::peer::state_rules::is_suspended;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, Features, Role};
use world::RandomExt;

use super::{BLOCK, BLOCKS_PER_EXTENT, PairSimulation, SimEvent, block_offset, blocks, trace_event, us};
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
        let (mut request, user_request) = self.random_request(first, count, value);

        trace_event!(self, "{node} submits {value}: {user_request:?}");
        request.push_frame(self.users.clone(), value);
        self.pending_requests.insert(value, (node, user_request.clone()));

        let now = self.time.now();
        self.nodes[node].call(now, |r, cx| r.submit(cx, 0, request));

        if let UserRequest::Write { blocks, value } = user_request
            && self.has_mutation(Mutation::CompleteEarly)
        {
            self.record_write(node, &blocks, value, false);
        }

        let pause = if self.plan.ahead && self.random.one_in(20) { us(2_000_000) } else { us(600) };
        let after = self.random.time(us(0), pause);
        self.time.after(after, SimEvent::SubmitRequest(node));
    }

    fn random_request(&mut self, first: u64, count: u64, value: u64) -> (Request, UserRequest) {
        let blocks: Vec<u64> = (first..first + count).collect();
        let offset = block_offset(first);
        let len = count * BLOCK;
        let is_hole = self.plan.discards && self.random.one_in(4);

        match self.random.below(10) {
            0 if !self.plan.long_epochs || self.random.one_in(15) => {
                (Request::flush(), UserRequest::Flush { started_at: value })
            }
            1..=4 => {
                let buf = self.nodes[0].buffer(&vec![0; len as usize]);
                let request = Request::read(offset, Bufs::from_iter([buf]));
                (request, UserRequest::Read { blocks, started_at: value })
            }
            choice => {
                for block in &blocks {
                    self.registers.entry(*block).or_default().record_write_start(value, value, is_hole);
                }

                let request = if is_hole {
                    // Issue no discards if the peer does not support them.
                    let discards = super::network::wire_format(self.plan).features.has(Features::TRIM);
                    let op = if choice == 5 && discards {
                        Op::Discard
                    } else {
                        Op::WriteZeroes { unmap: choice < 8 }
                    };

                    Request::new(op, offset, len)
                } else {
                    let words: Vec<u8> = value.to_le_bytes().repeat(len as usize / 8);
                    let buf = self.nodes[0].buffer(&words);
                    let mut write = Request::write(offset, Bufs::from_iter([buf]), choice == 9);

                    // The hint is right only if its changed part is the whole write.
                    let changed_len = if choice % 2 == 0 { len } else { BLOCK } as u32;
                    let hint = CopyHint { source: block_offset(0), changed_offset: 0, changed_len };
                    write.copy_hint = (self.plan.seed % 3 == 1).then_some(hint);
                    write
                };

                (request, UserRequest::Write { blocks, value })
            }
        }
    }

    /// Handles a user request that a state machine has completed.
    pub(super) fn finish(&mut self, node: usize, request: Request, result: Result<(), IoError>) {
        let state = self.state(node);
        let injects_error =
            self.has_mutation(Mutation::PropagateErrors) && state.disk < DiskState::Inconsistent;
        let result = if injects_error { Err(block::IoErrorKind::Medium.into()) } else { result };

        // Errors are allowed if the only disk is failing, or was still waiting for its data from the peer.
        let is_only_copy = state.connection < Conn::Connected || state.peer_disk != DiskState::UpToDate;
        let has_corrupt_block = |node: usize| {
            request.op == Op::Read
                && self.ever_corrupted[node]
                    .range(request.offset..request.offset + request.len)
                    .next()
                    .is_some()
        };

        let may_fail = self.plan.self_fences
            || self.plan.fails_only_copy && (node == 1 || state.role == Role::Secondary)
            || state.disk < DiskState::UpToDate && has_corrupt_block(1 - node)
            || is_only_copy
                && (self.plan.disk_errors > 0 || has_corrupt_block(node) || state.disk < DiskState::UpToDate);

        request.complete(result);
        for (id, request) in self.users.take() {
            if request.result.is_ok() {
                self.check_successful_request(node, id, &request);
                continue;
            }

            // The peer's users may have overwritten this write, so it can neither be retried nor reported as successful.
            let predates_peer_loss = id <= self.primary_lost_at[node]
                && matches!(self.pending_requests.get(&id), Some((_, UserRequest::Write { .. })));
            Invariant::NoError
                .check(may_fail || predates_peer_loss, || format!("{:?}: {request:?}", self.plan));

            // It is unknown whether the data was written.
            self.pending_requests.remove(&id);
        }
    }

    fn check_successful_request(&mut self, node: usize, id: u64, request: &Request) {
        self.clock += 1;
        let now = self.clock;
        let Some((_, user_request)) = self.pending_requests.remove(&id) else {
            panic!("{request:?} had already completed")
        };

        trace_event!(self, "{node} completes request {id}");
        match user_request {
            UserRequest::Flush { started_at } => {
                assert_eq!(request.op, Op::Flush);
                for register in self.registers.values_mut() {
                    register.record_flush(started_at);
                }
            }
            UserRequest::Write { blocks, value } => {
                self.record_write(node, &blocks, value, request.op == Op::Write { fua: true });
            }
            UserRequest::Read { blocks, started_at } => {
                for (&block, bytes) in blocks.iter().zip(request.bufs[0].chunks(BLOCK as usize)) {
                    let value = u64::from_le_bytes(bytes[..8].try_into().unwrap());
                    Invariant::SingleCopyView.check(bytes[8..] == bytes[..bytes.len() - 8], || {
                        format!("{:?}: block {block} is torn", self.plan)
                    });
                    self.check_read(block, value, started_at, now);
                }
            }
        }
    }

    /// Checks an observed block value against that block's history.
    pub(super) fn check_read(&mut self, block: u64, value: u64, started_at: u64, now: u64) {
        trace_event!(self, "block {block} is {value}");
        let register = self.registers.entry(block).or_default();
        let legal = register.read(value, started_at, now).and_then(|()| register.check());
        Invariant::SingleCopyView
            .check(legal.is_ok(), || format!("{:?}: block {block}: {legal:?}", self.plan));
    }

    /// Records and checks a write that has completed successfully.
    fn record_write(&mut self, node: usize, blocks: &[u64], value: u64, is_durable: bool) {
        for &block in blocks {
            self.registers.entry(block).or_default().record_write_success(value, self.clock, is_durable);
        }

        let local = self.state(node);
        let other = self.state(1 - node);
        if local.connection < Conn::Connected {
            if self.plan.splits {
                return;
            }

            // A suspended peer completes no writes, and neither does a peer that gets its data from this node. If the peer is still
            // recorded as a resync target and has not noticed the disconnect, it serves nothing from its own disk.
            let is_target = local.peer_disk == DiskState::Inconsistent && other.connection >= Conn::Connected;
            let peer_can_write = !self.is_powered_off[1 - node]
                && !is_target
                && (other.role, other.disk) == (Role::Primary, DiskState::UpToDate)
                && !is_suspended(&other);

            return Invariant::SingleWriter.check(!peer_can_write, || {
                format!("{:?}: {node} completes {value} alone: {local:?} and {other:?}", self.plan)
            });
        }

        let is_replicated = !self.plan.ahead
            && !self.is_connection_lost
            && self.is_up == [true; 2]
            && [local.disk, local.peer_disk, other.disk] == [DiskState::UpToDate; 3];
        for block in blocks.iter().filter(|_| is_replicated) {
            let contents = self.nodes.each_ref().map(|node| node.peek(block_offset(*block)));
            let register = &self.registers[block];
            Invariant::WriteOnBothDisks
                .check(contents.iter().all(|content| !register.is_older(*content, value)), || {
                    format!("{:?}: {value} has completed, but block {block} is {contents:?}", self.plan)
                });
        }
    }
}
