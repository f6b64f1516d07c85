//! Explores every interleaving of two nodes' administrative requests, their packets, a lost connection and a failed disk, up to a bound.
//!
//! The nodes are the real state machines, on disks that complete at once. A node's behavior depends only on the sequence of its own
//! inputs, so two schedules with the same sequences lead to the same state, which is explored once. Each state is reached by a replay.
//!
//! `REQUESTS=2 FAULTS=1 cargo test -p plinth-replicator-core --test pair exhaustive -- --nocapture` sets the bound.

use std::collections::{HashSet, VecDeque};

use base::Mono;
use base::random::SeededRandom;
use block::{Buf, Bufs, Geometry, IoError, Pool, Request};
use replicator_core::peer::state_rules::FencingPolicy;
use replicator_core::peer::{
    AdminAction, CallContext, DisconnectReason, DiskAttachment, EngineAction, ReplicatedResource,
    VolumeConfig, VolumeEvent,
};
use replicator_formats::ondisk::{LogStripes, MetadataIoKind, MetadataLayout, MetadataLocation, Superblock};
use replicator_formats::wire::{
    ConnectionState as Conn, DataPacket, DiskState, MetaPacket, ReplicaState, Role,
};

use crate::simulation::{SimPlan, connection_parameters};

const DISK_BYTES: u64 = 1 << 20;
/// So small that a resync or a verify is one request.
const DEVICE_SECTORS: u64 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Command {
    Promote,
    ForcePromote,
    Demote,
    Detach,
    Invalidate,
    InvalidatePeer,
    Verify,
    Disconnect,
}

const COMMANDS: [Command; 8] = {
    use Command::*;
    [Promote, ForcePromote, Demote, Detach, Invalidate, InvalidatePeer, Verify, Disconnect]
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Input {
    Request(Command),
    DataPacket,
    MetaPacket,
    /// The node loses the connection. That is a fault, unless its peer has closed it.
    Close,
    FailDisk,
}

/// The state before the first request. Node 0 resolves conflicts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    NewDisks,
    Secondaries,
    Primary(usize),
}

#[derive(Clone, Copy, Debug, Default)]
struct Bound {
    requests: u32,
    faults: u32,
}

struct Node {
    resource: ReplicatedResource,
    random: SeededRandom,
    data: VecDeque<(DataPacket, Bufs)>,
    meta: VecDeque<MetaPacket>,
    unanswered: u32,
    is_disk_broken: bool,
    results: Vec<Result<(), IoError>>,
}

struct Pair {
    nodes: [Node; 2],
    pool: Pool,
    used: Bound,
}

impl Pair {
    fn new(start: Start) -> Pair {
        let node = |seed| Node {
            resource: ReplicatedResource::new(),
            random: SeededRandom::new(seed),
            data: VecDeque::new(),
            meta: VecDeque::new(),

            unanswered: 0,
            is_disk_broken: false,
            results: Vec::new(),
        };
        let mut pair = Pair { nodes: [node(1), node(2)], pool: Pool::default(), used: Bound::default() };

        let layout =
            MetadataLayout::new(MetadataLocation::Internal, DISK_BYTES, LogStripes::default()).unwrap();
        let attachment = DiskAttachment {
            layout,
            superblock: Superblock::default(),
            data_sectors: DEVICE_SECTORS,
            geometry: Geometry {
                size_bytes: DISK_BYTES,
                logical_block_bytes: 512,
                physical_block_bytes: 4096,
                optimal_io_bytes: 0,
                discard_granularity_bytes: 0,
            },
            volatile_cache: true,
            discards: false,
        };
        let mut config =
            VolumeConfig { log_extents: 7, resync_min_bytes_per_second: None, ..VolumeConfig::default() };
        config.rules.fencing = FencingPolicy::ResourceOnly;
        config.rules.verifies = true;

        for side in 0..2 {
            pair.nodes[side].resource.add(config);
            pair.call(side, |resource, cx| resource.attach(cx, 0, attachment).unwrap());
            pair.call(side, |resource, cx| {
                resource.connected(cx, connection_parameters(side == 0, SimPlan::new(0)));
            });
        }
        pair.settle();

        if start != Start::NewDisks {
            pair.nodes[0].unanswered += 1;
            pair.call(0, |resource, cx| resource.run_admin_action(cx, 0, AdminAction::SkipInitialSync));
            pair.settle();
        }
        if let Start::Primary(side) = start {
            pair.request(side, Command::Promote);
            pair.settle();
            assert_eq!(pair.state(side).role, Role::Primary);
        }
        pair
    }

    fn state(&self, side: usize) -> ReplicaState {
        self.nodes[side].resource.state(0).unwrap()
    }

    /// Calls a node, and performs its actions. Packets that were sent before a connection was closed can still arrive.
    fn call(&mut self, side: usize, event: impl FnOnce(&mut ReplicatedResource, &mut CallContext<'_>)) {
        let [node, peer] = self.nodes.get_disjoint_mut([side, 1 - side]).unwrap();
        let Node { resource, random, .. } = node;
        let cx = &mut CallContext { now: Mono::ZERO, entropy: random, pool: &self.pool };
        event(resource, cx);

        while let Some(action) = resource.poll_output() {
            match action {
                EngineAction::Disk { token, mut request, .. }
                | EngineAction::CheckedDisk { token, mut request, .. } => {
                    for buffer in &mut request.bufs {
                        buffer.fill(0);
                    }
                    resource.disk_done(cx, 0, token, request);
                }
                EngineAction::Metadata { io, .. } => {
                    let len = if let MetadataIoKind::Read(len) = io.kind { len as usize } else { 0 };
                    resource.metadata_done(cx, 0, io.id, Some(&vec![0; len]));
                }
                EngineAction::Superblock { number, .. } => {
                    resource.superblock_saved(cx, 0, number, !node.is_disk_broken);
                }
                EngineAction::Data { packet, payload, .. } if resource.is_connected() => {
                    peer.data.push_back((packet, payload));
                }
                EngineAction::Meta { packet, .. } if resource.is_connected() => peer.meta.push_back(packet),
                EngineAction::Finish { result, .. } => node.results.push(result),
                EngineAction::Disconnect(reason) => {
                    // A source can take a late STATE for the end of a resync that has just started. The nodes then reconnect.
                    let is_late_state = reason
                        == DisconnectReason::ProtocolViolation(
                            "the peer restarted a resync that is still running".into(),
                        );

                    assert!(
                        is_late_state
                            || matches!(reason, DisconnectReason::Requested | DisconnectReason::OnlyCopyLost),
                        "{side} hangs up: {reason:?}"
                    );

                    self.used.faults += u32::from(is_late_state);
                    resource.disconnected(cx, Conn::StandAlone);
                }
                EngineAction::Event {
                    event:
                        VolumeEvent::AdminResult(_) | VolumeEvent::DisconnectResult(_) | VolumeEvent::Detached,
                    ..
                } => {
                    node.unanswered = node.unanswered.saturating_sub(1);
                }
                _ => {}
            }
        }

        assert_eq!(resource.check_invariants(), Ok(()));
        assert!(
            self.state(0).role != Role::Primary || self.state(1).role != Role::Primary,
            "both nodes are primary"
        );
    }

    fn request(&mut self, side: usize, command: Command) {
        // The engine answers these itself.
        let is_done = command == Command::Detach && self.state(side).disk == DiskState::Diskless;
        self.nodes[side].unanswered += u32::from(!is_done && command != Command::Disconnect);

        self.call(side, |resource, cx| match command {
            _ if is_done => {}
            Command::Promote => resource.promote(cx, 0, false),
            Command::ForcePromote => resource.promote(cx, 0, true),
            Command::Demote => resource.demote(cx, 0),
            Command::Detach => resource.detach(cx, 0, false),
            Command::Invalidate => resource.run_admin_action(cx, 0, AdminAction::Invalidate),
            Command::InvalidatePeer => resource.run_admin_action(cx, 0, AdminAction::InvalidatePeer),
            Command::Verify => resource.run_admin_action(cx, 0, AdminAction::Verify(0..0)),
            Command::Disconnect => resource.disconnect_gracefully(cx),
        });
    }

    /// What can happen on a node without a request or a fault.
    fn due_inputs(&self, side: usize) -> impl Iterator<Item = Input> + use<> {
        let node = &self.nodes[side];
        let is_connected = node.resource.is_connected();
        let inputs = [
            (Input::MetaPacket, !node.meta.is_empty()),
            (Input::DataPacket, !node.data.is_empty()),
            (Input::Close, !self.nodes[1 - side].resource.is_connected()),
        ];

        inputs.into_iter().filter(move |(_, is_due)| is_connected && *is_due).map(|(input, _)| input)
    }

    fn inputs(&self, side: usize, bound: Bound) -> Vec<Input> {
        let mut inputs = Vec::from_iter(self.due_inputs(side));

        if self.used.requests < bound.requests {
            // Without a connection, forcing a promotion overrides every safeguard, as intended.
            let is_safe = |command: &Command| {
                *command != Command::ForcePromote || self.nodes[side].resource.is_connected()
            };
            inputs.extend(COMMANDS.into_iter().filter(is_safe).map(Input::Request));
        }
        if self.used.faults < bound.faults {
            inputs.extend(self.nodes.iter().all(|node| node.resource.is_connected()).then_some(Input::Close));
            inputs.extend((self.state(side).disk >= DiskState::Inconsistent).then_some(Input::FailDisk));
        }
        inputs
    }

    fn apply(&mut self, side: usize, input: Input) {
        match input {
            Input::Request(command) => {
                self.used.requests += 1;
                self.request(side, command);
            }
            Input::DataPacket => {
                let (packet, payload) = self.nodes[side].data.pop_front().unwrap();
                self.call(side, |resource, cx| resource.received(cx, 0, &packet, payload));
            }
            Input::MetaPacket => {
                let packet = self.nodes[side].meta.pop_front().unwrap();
                self.call(side, |resource, cx| resource.handle_meta_packet(cx, 0, &packet));
            }
            Input::Close => {
                self.used.faults += u32::from(self.nodes[1 - side].resource.is_connected());
                self.call(side, |resource, cx| resource.disconnected(cx, Conn::WFConnection));
            }
            Input::FailDisk => {
                self.used.faults += 1;
                self.nodes[side].is_disk_broken = true;
                self.call(side, |resource, cx| resource.rewrite_superblock(cx, 0));
            }
        }
    }

    fn settle(&mut self) {
        while let Some((side, input)) = (0..2).find_map(|side| Some((side, self.due_inputs(side).next()?))) {
            self.apply(side, input);
        }
    }

    /// Lets the pair come to rest while its primary reads, and checks the outcome.
    fn check_outcome(mut self, start: Start) {
        let reader = (0..2).find(|side| self.state(*side).role == Role::Primary);
        if let Some(side) = reader {
            self.call(side, |resource, cx| {
                resource.submit(cx, 0, Request::read(0, Bufs::from_iter([Buf::zeroed(512)])));
            });
        }
        self.settle();

        let states = [self.state(0), self.state(1)];
        let summary = states.map(|state| {
            format!("{} {}/{} {}/{}", state.connection, state.role, state.peer, state.disk, state.peer_disk)
        });
        let has_faults = self.used.faults > 0;
        assert!(
            has_faults || reader.is_none_or(|side| self.nodes[side].results == [Ok(())]),
            "a primary cannot read: {summary:?}"
        );

        for (node, [own, peer]) in self.nodes.iter().zip([states, [states[1], states[0]]]) {
            assert_eq!(node.unanswered, 0, "a request is never answered: {summary:?}");

            if node.resource.is_connected() {
                // A source that has lost its disk no longer knows whether the target has all blocks.
                let doubts_peer = own.disk == DiskState::Diskless && own.peer_disk == DiskState::Inconsistent;
                let peer_disk = if doubts_peer { peer.disk.min(own.peer_disk) } else { peer.disk };
                assert_eq!(
                    (own.connection, own.peer, own.peer_disk),
                    (Conn::Connected, peer.role, peer_disk),
                    "the nodes disagree: {summary:?}"
                );
            } else {
                let may_continue_alone =
                    own.disk > DiskState::Outdated && own.peer_disk <= DiskState::Outdated;
                assert!(
                    !may_continue_alone || peer.disk <= DiskState::Outdated,
                    "the peer is wrongly taken for outdated: {summary:?}"
                );
            }
        }

        // Only an administrator who detaches a disk, or who invalidates one while disconnected, can give up the last good copy.
        let may_lose_data = has_faults
            || start == Start::NewDisks
            || states
                .iter()
                .any(|state| state.disk == DiskState::Diskless || state.connection == Conn::StandAlone);
        assert!(
            may_lose_data || states.iter().all(|state| state.disk == DiskState::UpToDate),
            "the data is lost: {summary:?}"
        );
    }
}

/// Returns the number of states, and the schedules that fail.
fn explore(start: Start, bound: Bound) -> (usize, Vec<String>) {
    let mut seen = HashSet::new();
    let mut schedules: Vec<Vec<(usize, Input)>> = vec![Vec::new()];
    let mut failures = Vec::new();

    while let Some(schedule) = schedules.pop().filter(|_| failures.len() < 3) {
        let visit = || {
            let mut pair = Pair::new(start);
            for &(side, input) in &schedule {
                pair.apply(side, input);
            }

            let successors = Vec::from_iter(
                (0..2).flat_map(|side| pair.inputs(side, bound).into_iter().map(move |input| (side, input))),
            );
            pair.check_outcome(start);
            successors
        };

        for next in ::world::seeds::catch_panic(visit)
            .inspect_err(|reason| failures.push(format!("{start:?} {schedule:?}: {reason}")))
            .unwrap_or_default()
        {
            let longer = [&schedule[..], &[next]].concat();
            let by_node = [0, 1].map(|node| {
                Vec::from_iter(longer.iter().filter(|(side, _)| *side == node).map(|(_, input)| *input))
            });

            if seen.insert(by_node) {
                schedules.push(longer);
            }
        }
    }

    (seen.len() + 1, failures)
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a longer run sets its bounds in the environment")]
fn every_interleaving_of_requests_and_faults_is_safe() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
    let bounds = match number("REQUESTS").zip(number("FAULTS")) {
        Some((requests, faults)) => vec![Bound { requests, faults }],
        None => vec![Bound { requests: 2, faults: 0 }, Bound { requests: 1, faults: 2 }],
    };

    let mut all_failures = Vec::new();
    for bound in bounds {
        for start in [Start::NewDisks, Start::Secondaries, Start::Primary(0), Start::Primary(1)] {
            let (states, failures) = explore(start, bound);

            println!("{start:?}, {bound:?}: {states} states");
            all_failures.extend(failures);
        }
    }

    assert!(all_failures.is_empty(), "{}", all_failures.join("\n"));
}
