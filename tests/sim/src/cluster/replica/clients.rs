//! The clients of both nodes, and the check that their results are consistent with a single disk.
//!
//! Acknowledged writes are durable, because they use FUA if the disks have caches. No acknowledged write may therefore be lost,
//! however many nodes lose power.
//!
//! The check skips one kind of read: a read, while the nodes are connected, that returns an unacknowledged write of the other node.
//! That write may have reached only the reader's disk, so a later resync from the writer's disk can undo it. The reader cannot wait
//! until both disks have the write, because DRBD's protocol has no message that reports this.

use std::collections::BTreeMap;
use std::rc::Rc;

use base::Entropy;
use block::{Buf, Bufs, IoError, Request};
use replicator_formats::wire::{ConnectionState, Role};
use replicator_kit::CompletionCollector;
use world::{BlockRegister, RandomExt};

use super::node::{EXTENT, EXTENTS};
use super::{ClusterSim, ReplicaEvent, ReplicaSim, us};
use crate::Failure;

const BLOCK: u64 = 4096;
/// The number of blocks used per extent. It is small so that requests collide.
const BLOCKS_PER_EXTENT: u64 = 2;
/// The maximum number of outstanding requests per node.
const IN_FLIGHT_MAX: usize = 12;

#[derive(Debug)]
enum ClientRequest {
    Write(Vec<u64>),
    /// The blocks and the start time of a read.
    Read(Vec<u64>, u64),
}

/// The clients' outstanding requests and the history of each block.
pub(super) struct ReplicaClients {
    registers: BTreeMap<u64, BlockRegister>,
    /// The outstanding requests, each with the index of the node that issued it.
    outstanding: BTreeMap<u64, (usize, ClientRequest)>,
    /// The writes since the last handshake that were never acknowledged, each with the index of the node that issued it.
    unacknowledged: BTreeMap<u64, usize>,
    /// The logical clock of the history, which counts the clients' actions.
    clock: u64,
    is_durable: bool,
    completions: Rc<CompletionCollector>,
    /// The clients issue no more reads.
    pub only_write: bool,
    /// The clients issue no more requests.
    pub is_stopped: bool,
    /// The number of successful completions on each node since the last reset.
    pub completion_counts: [u32; 2],
}

/// Returns all blocks that the clients use.
pub(super) fn blocks() -> std::ops::Range<u64> {
    0..EXTENTS * BLOCKS_PER_EXTENT
}

/// Returns the byte offset of a block.
pub(super) fn block_offset(number: u64) -> u64 {
    number / BLOCKS_PER_EXTENT * EXTENT + number % BLOCKS_PER_EXTENT * BLOCK
}

impl ReplicaClients {
    pub fn new(is_durable: bool) -> ReplicaClients {
        ReplicaClients {
            registers: BTreeMap::new(),
            outstanding: BTreeMap::new(),
            unacknowledged: BTreeMap::new(),
            clock: 0,
            is_durable,
            completions: Rc::default(),
            only_write: false,
            is_stopped: false,
            completion_counts: [0; 2],
        }
    }

    /// Whether no request is outstanding.
    pub fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    /// Marks the outstanding requests of a node that lost power as lost.
    pub fn mark_requests_lost(&mut self, node: usize) {
        let lost = &mut self.unacknowledged;
        self.outstanding.retain(|id, (of, _)| *of != node || lost.insert(*id, node).is_some());
    }

    /// Called at a handshake. From now on, a disk's data either stays or is overwritten by resync before any client reads it.
    pub fn record_handshake(&mut self) {
        self.unacknowledged.clear();
    }

    /// Whether `value` is an unacknowledged write of the other node.
    fn is_unacknowledged_peer_write(&self, value: u64, reader: usize) -> bool {
        let writer = self
            .outstanding
            .get(&value)
            .map(|(writer, _)| writer)
            .or_else(|| self.unacknowledged.get(&value));
        writer.is_some_and(|&writer| writer != reader)
    }

    /// Records and checks a read of a block.
    pub fn check_read(&mut self, block: u64, value: u64, begin: u64) -> Result<(), Failure> {
        let register = self.registers.entry(block).or_default();
        let checked = register.read(value, begin, self.clock);
        checked
            .map_err(|reason| Failure(format!("clients do not see a single disk: block {block}: {reason}")))
    }

    /// Checks a block's final on-disk value against the history.
    pub fn check_final_value(&mut self, block: u64, value: u64) -> Result<(), Failure> {
        self.clock += 1;
        self.check_read(block, value, self.clock)
    }

    /// Checks that the history of each block is linearizable.
    pub fn check(&self) -> Result<(), Failure> {
        self.registers.iter().try_for_each(|(block, register)| {
            let checked = register.check();
            checked.map_err(|reason| {
                Failure(format!("clients do not see a single disk: block {block}: {reason}"))
            })
        })
    }

    fn check_completion(&mut self, id: u64, request: &Request, is_connected: bool) -> Result<(), Failure> {
        self.clock += 1;
        let Some((node, kind)) = self.outstanding.remove(&id) else {
            return Err(Failure(format!("{request:?} completed twice")));
        };

        if request.result.is_err() {
            // It is unknown whether the failed write took effect.
            self.unacknowledged.insert(id, node);
            return Ok(());
        }

        self.completion_counts[node] += 1;
        match kind {
            ClientRequest::Write(blocks) => {
                for block in blocks {
                    self.registers.entry(block).or_default().record_write_success(id, self.clock, true);
                }
                Ok(())
            }
            ClientRequest::Read(blocks, begin) => {
                let bytes = request.bufs.iter().map(|buf| &buf[..]).collect::<Vec<_>>().concat();
                blocks.iter().zip(bytes.chunks(BLOCK as usize)).try_for_each(|(&block, bytes)| {
                    if bytes[8..] != bytes[..bytes.len() - 8] {
                        return Err(Failure(format!("block {block} contains parts of two writes")));
                    }

                    let value = block_value(bytes);
                    let is_seen = !(is_connected && self.is_unacknowledged_peer_write(value, node));
                    if is_seen { self.check_read(block, value, begin) } else { Ok(()) }
                })
            }
        }
    }
}

/// Returns the first eight bytes of a block as a number.
pub(super) fn block_value(bytes: &[u8]) -> u64 {
    bytes.first_chunk().map_or(0, |word| u64::from_le_bytes(*word))
}

impl ReplicaSim {
    /// Issues a client request on a node.
    pub fn issue_request(&mut self, cluster: &mut ClusterSim, node: usize) {
        if self.nodes[node].live.is_none() {
            return;
        }

        // Mix occasional idle periods with bursts of requests.
        let most = if self.random.one_in(20) { 400_000 } else { 12_000 };
        let after = self.random.time(us(0), us(most));
        cluster.plan(after, ReplicaEvent::ClientRequest(node));

        let open = self.clients.outstanding.values().filter(|(of, _)| *of == node).count();

        // The I/O gate is closed unless the node is primary.
        let is_open = self.nodes[node].state().role == Role::Primary && !self.is_new;
        if self.clients.is_stopped || !is_open || open >= IN_FLIGHT_MAX {
            return;
        }

        let clients = &mut self.clients;
        clients.clock += 1;

        let id = clients.clock;
        let first = self.random.below(blocks().end);
        let count = 1 + self.random.below(BLOCKS_PER_EXTENT - first % BLOCKS_PER_EXTENT);
        let all: Vec<u64> = (first..first + count).collect();
        let len = (count * BLOCK) as usize;

        let (mut request, kind) = if !clients.only_write && self.random.one_in(2) {
            (
                Request::read(block_offset(first), Bufs::from_iter([Buf::zeroed(len)])),
                ClientRequest::Read(all, id),
            )
        } else {
            for block in &all {
                clients.registers.entry(*block).or_default().record_write_start(id, id, false);
            }

            let bytes = Buf::copy_of(&id.to_le_bytes().repeat(len / 8));
            let request = Request::write(block_offset(first), Bufs::from_iter([bytes]), clients.is_durable);
            (request, ClientRequest::Write(all))
        };

        cluster
            .trace
            .log(cluster.time.now(), format_args!("replica {node}: client request {id} submitted: {kind:?}"));
        request.push_frame(clients.completions.clone(), id);
        clients.outstanding.insert(id, (node, kind));
        self.nodes[node].call(cluster.time.now(), |r, cx| r.submit(cx, 0, request));
    }

    /// Completes a client request and checks its result.
    pub fn finish(
        &mut self,
        cluster: &mut ClusterSim,
        node: usize,
        request: Request,
        result: Result<(), IoError>,
    ) {
        request.complete(result);
        for (id, request) in self.clients.completions.take() {
            let value = request.bufs.first().map_or(0, |bytes| block_value(bytes));
            let line =
                format_args!("replica {node}: client request {id} completed: {:?}, {value}", request.result);
            cluster.trace.log(cluster.time.now(), line);

            let is_connected = self.nodes[node].state().connection >= ConnectionState::Connected;
            let checked = self.clients.check_completion(id, &request, is_connected);
            cluster.check(checked);
        }
    }
}
