//! The quorum disk state machine: one write and one read per interval, and the immediate consequences of their results.

use std::collections::VecDeque;
use std::time::Duration;

use base::{Mono, NodeId};
use ha_conf::qdisk::{ElectionMessage, SLOTS, SlotState, StatusBlock};
use ha_conf::qdisk_record::{BLOCK_BYTES, QdiskRecord};

use super::peer::{INQUORATE_WITH_DISK, PeerChange, PeerSlot, was_master_flags};
use super::{Cx, DiskConfig, DiskStatus, LocalPartition, QdiskOutput};

/// This node's role in the election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ElectionRole {
    None,
    /// The node is bidding to become master.
    Bidding {
        since: Mono,
    },
    Master {
        since: Mono,
    },
    /// The node is releasing the disk. The others are not told until it has stopped using the votes.
    Leaving,
}

/// The I/O that is in flight.
#[derive(Clone, Copy, Debug)]
enum InFlightIo {
    Read,
    /// A write of this node's slot.
    Write {
        /// The number of the claim in the slot, if any.
        claim: Option<u16>,
        /// The number of the unsaved record in the slot, if any.
        record: Option<u64>,
        /// Whether the slot announces that this node has stopped.
        is_final: bool,
    },
    /// An eviction notice written to another node's slot.
    Notice,
}

/// One node's quorum disk state machine. See [`super`] for the protocol.
#[derive(Debug)]
pub struct Qdisk {
    pub(super) config: DiskConfig,
    pub(super) interval: Duration,
    /// How long a write sustains this node's claim, measured from the start of the write.
    pub(super) lease: Duration,
    /// How long another node must be silent before its claim has expired.
    pub(super) claim_timeout: Duration,
    pub(super) score: u32,
    pub(super) partition: LocalPartition,
    /// When `partition.enough` last changed.
    pub(super) partition_changed_at: Mono,
    /// The other nodes' slots. Empty before the first read.
    pub(super) peers: Vec<PeerSlot>,
    pub(super) role: ElectionRole,
    /// The expiry of this node's claim, or `None` until the claim is on the disk.
    pub(super) claim_until: Option<Mono>,
    /// The number of this node's latest bid.
    pub(super) bid_number: u16,
    /// This node's vote on another's bid: the bidder, the bid's number, and the vote.
    pub(super) vote: Option<(NodeId, u16, ElectionMessage)>,
    /// The earliest time at which this node may bid.
    pub(super) wait_until: Mono,
    /// How long the last master's partition may continue after losing its master.
    pub(super) handover: Duration,
    /// The time since which no other node can have been the master.
    pub(super) free_since: Option<Mono>,
    /// When this node stopped being the master.
    pub(super) resigned_at: Option<Mono>,
    /// The time since which reads and writes have worked.
    pub(super) healthy_since: Option<Mono>,
    /// The nodes whose slots need an eviction notice.
    pub(super) pending_evictions: Vec<NodeId>,
    /// Whether the next cycle starts immediately.
    pub(super) urgent: bool,
    /// The current I/O error, if any.
    io_error: Option<String>,
    records: [QdiskRecord; 2],
    /// The index of the record that is certainly on the disk. A new record replaces the other one.
    durable_index: usize,
    newest_index: usize,
    /// The number of the newest record, if it is not on the disk yet.
    unsaved_record: Option<u64>,
    writes: u64,
    io: Option<(InFlightIo, Mono)>,
    cycle_began: Mono,
    /// When the next cycle starts.
    next_cycle: Mono,
    cycle_last: Duration,
    cycle_average: Duration,
    is_stopping: bool,
    ended: bool,
    outputs: VecDeque<QdiskOutput>,
}

impl Qdisk {
    /// Creates the state machine for a disk that has just been found.
    pub fn new(cx: Cx, config: DiskConfig) -> Qdisk {
        let settings = &config.settings;
        let interval = Duration::from_secs(settings.interval.max(1).into());
        let lease = interval * settings.tko.max(1) + interval / 2;

        let mut disk = Qdisk {
            interval,
            lease,
            // One clock may be 1% too fast and another 1% too slow.
            claim_timeout: lease + lease / 32,
            score: 0,
            partition: LocalPartition::default(),
            partition_changed_at: cx.now,
            peers: Vec::new(),
            role: ElectionRole::None,
            claim_until: None,
            bid_number: 0,
            vote: None,
            wait_until: Mono::ZERO,
            handover: config.handover,
            free_since: None,
            resigned_at: None,
            healthy_since: None,
            pending_evictions: Vec::new(),
            urgent: false,
            io_error: None,
            records: [QdiskRecord::default(), QdiskRecord::default()],
            durable_index: 0,
            newest_index: 0,
            unsaved_record: None,
            writes: 0,
            io: None,
            cycle_began: cx.now,
            next_cycle: cx.now,
            cycle_last: Duration::ZERO,
            cycle_average: Duration::ZERO,
            is_stopping: false,
            ended: false,
            outputs: VecDeque::new(),
            config,
        };

        disk.log("Quorum Daemon Initializing".into());
        disk.start_next_io(cx);
        disk
    }

    /// Handles expired timers.
    pub fn tick(&mut self, cx: Cx) {
        self.expire_claim(cx);
        self.start_next_io(cx);
    }

    /// Returns the latest time at which [`Qdisk::tick`] must be called.
    pub fn next_deadline(&self) -> Mono {
        let next = match (&self.io, self.ended) {
            (None, false) => self.next_cycle,
            _ => Mono::NEVER,
        };
        next.min(self.claim_until.unwrap_or(Mono::NEVER))
    }

    /// Returns the next action to perform. After any other call, call this until it returns `None`.
    pub fn poll_output(&mut self) -> Option<QdiskOutput> {
        self.outputs.pop_front()
    }

    /// Reports the result of a [`QdiskOutput::Read`].
    pub fn read_done(&mut self, cx: Cx, result: Result<Vec<u8>, String>) {
        self.expire_claim(cx);
        let Some((InFlightIo::Read, began)) = self.io else { return };
        self.io = None;
        self.cycle_last = cx.now.since(self.cycle_began);
        self.cycle_average = (self.cycle_average * 7 + self.cycle_last) / 8;

        if self.cycle_last > self.interval {
            let limit = self.interval.as_secs();
            let took = self.cycle_last;
            let plural = if limit == 1 { "" } else { "s" };
            self.log(format!(
                "qdisk cycle took more than {limit} second{plural} to complete ({}.{:06})",
                took.as_secs(),
                took.subsec_micros()
            ));
        }

        match result {
            Ok(bytes) if bytes.len() == self.slots_bytes() => {
                if self.cycle_last > self.claim_timeout {
                    self.healthy_since = None;
                }

                self.healthy_since.get_or_insert(cx.now);
                if self.io_error.take().is_some() {
                    self.log("the quorum disk is accessible again".into());
                }

                self.process_slots(cx, began, &bytes);
            }
            Ok(bytes) => {
                let reason = format!("read {} bytes, expected {}", bytes.len(), self.slots_bytes());
                self.record_io_error("reading from", &reason);
            }
            Err(reason) => self.record_io_error("reading from", &reason),
        }

        let is_bidding = matches!(self.role, ElectionRole::Bidding { .. });
        let cycle_time = if is_bidding { self.interval / 4 } else { self.interval };
        self.next_cycle = if std::mem::take(&mut self.urgent) {
            cx.now
        } else {
            (self.cycle_began + cycle_time).max(cx.now)
        };

        self.start_next_io(cx);
    }

    /// Reports the result of a [`QdiskOutput::Write`].
    pub fn write_done(&mut self, cx: Cx, result: Result<(), String>) {
        self.expire_claim(cx);
        let Some((operation @ (InFlightIo::Write { .. } | InFlightIo::Notice), began)) = self.io else {
            return;
        };

        self.io = None;
        let is_final = matches!(operation, InFlightIo::Write { is_final: true, .. });

        match (result, operation) {
            (Ok(()), InFlightIo::Write { claim, record, .. }) => {
                self.handle_write_done(cx, began, claim, record);
            }
            (Ok(()), _) => {}
            (Err(reason), _) => self.record_io_error("writing to", &reason),
        }

        if is_final {
            self.ended = true;
            self.emit(QdiskOutput::Ended);
        } else if matches!(operation, InFlightIo::Write { .. }) {
            self.begin_read(cx);
        }

        self.start_next_io(cx);
    }

    /// Handles a successful write of this node's slot. The write was started at `began`.
    fn handle_write_done(&mut self, cx: Cx, began: Mono, claim: Option<u16>, record: Option<u64>) {
        self.durable_index =
            if record == self.unsaved_record { self.newest_index } else { self.durable_index };

        // The previous claim had not expired, because `expire_claim` would have dropped it at the start of this call.
        if claim != Some(self.bid_number) || matches!(self.role, ElectionRole::None | ElectionRole::Leaving) {
            return;
        }

        let until = began + self.lease;
        self.claim_until = Some(until);
        self.expire_claim(cx);

        if let ElectionRole::Master { .. } = self.role {
            // The master's first write includes the record that starts its term.
            let memory = self.records[self.newest_index].bytes.clone();
            self.emit(QdiskOutput::VoteHeld { until, memory });

            if let Some(number) = record.filter(|n| self.unsaved_record == Some(*n)) {
                self.unsaved_record = None;
                self.emit(QdiskOutput::RecordStored(number));
            }
        }
    }

    /// Starts this node's term as master by renumbering the disk's record. Delayed writes from earlier masters may still arrive,
    /// but their records have a lower `order`.
    pub(super) fn begin_term(&mut self) {
        let last = &self.records[self.newest_index];
        let term = QdiskRecord {
            order: ((last.order >> 32) + 1) << 32,
            disk_created_s: self.config.disk_created_s,
            ..last.clone()
        };

        self.newest_index = 1 - self.durable_index;
        self.records[self.newest_index] = term;
        self.unsaved_record = None;
    }

    fn record_io_error(&mut self, operation: &str, reason: &str) {
        self.healthy_since = None;
        let text = format!("Error {operation} quorum disk: {reason}");

        // Log only once until the disk recovers, because reads and writes may fail with different messages.
        if self.io_error.is_none() {
            self.log(text.clone());
        }

        self.io_error = Some(text);
    }

    /// Drops a claim that was not renewed in time.
    fn expire_claim(&mut self, cx: Cx) {
        if self.claim_until.is_none_or(|until| until > cx.now) {
            return;
        }

        if let ElectionRole::Master { .. } = self.role {
            let reason = self.io_error.clone().unwrap_or_else(|| "the disk is not responding".into());
            let reason = format!("no write to the quorum disk succeeded for {:?}: {reason}", self.lease);
            self.log(format!("{reason}; this node is no longer the master"));
            self.emit(QdiskOutput::ReleaseVote { reason });
        }

        self.step_down(cx);
    }

    /// Withdraws this node's claim. The next write tells the other nodes.
    pub(super) fn step_down(&mut self, cx: Cx) {
        if !matches!(self.role, ElectionRole::None | ElectionRole::Bidding { .. }) {
            (self.resigned_at, self.handover) = (Some(cx.now), self.own_handover());
        }

        self.role = ElectionRole::None;
        self.claim_until = None;
        self.free_since = None;
        self.wait_until = cx.now + self.interval * self.config.settings.upgrade_wait;
        self.run_cycle_now(cx);
    }

    /// Confirms, in response to [`QdiskOutput::ReleaseVote`], that nothing on this node relies on the disk's votes.
    pub fn confirm_release(&mut self, cx: Cx) {
        self.expire_claim(cx);
        if self.role == ElectionRole::Leaving {
            self.step_down(cx);
        }

        self.start_next_io(cx);
    }

    /// Starts the next cycle as soon as possible.
    pub(super) fn run_cycle_now(&mut self, cx: Cx) {
        self.urgent = true;
        self.next_cycle = cx.now;
    }

    /// Replaces the disk's record with `bytes`. [`QdiskOutput::RecordStored`] follows if this node is still the master by then. A
    /// later record supersedes earlier ones.
    pub fn store_record(&mut self, cx: Cx, number: u64, bytes: Vec<u8>) {
        self.expire_claim(cx);
        if matches!(self.role, ElectionRole::Master { .. }) {
            let order = self.records[self.newest_index].order + 1;
            self.newest_index = 1 - self.durable_index;
            self.records[self.newest_index] =
                QdiskRecord { disk_created_s: self.config.disk_created_s, order, bytes };
            self.unsaved_record = Some(number);
            self.run_cycle_now(cx);
        }

        self.start_next_io(cx);
    }

    /// Reports a change in this node's partition.
    pub fn set_partition(&mut self, cx: Cx, partition: LocalPartition) {
        self.expire_claim(cx);
        if partition.enough != self.partition.enough {
            self.partition_changed_at = cx.now;
            self.run_cycle_now(cx);
        }

        self.partition = partition;
        self.start_next_io(cx);
    }

    /// Reports that an incarnation of `node` and all earlier ones are fenced. `None` means the incarnation that wrote last.
    pub fn fenced(&mut self, cx: Cx, node: NodeId, incarnation: Option<base::Incarnation>) {
        self.expire_claim(cx);
        for peer in self.peers.iter_mut().filter(|p| p.node == node) {
            peer.record_fenced(incarnation.map(|l| l.0));
        }

        self.run_cycle_now(cx);
        self.start_next_io(cx);
    }

    /// Announces on the disk that this node has stopped. [`QdiskOutput::Ended`] follows.
    pub fn shut_down(&mut self, cx: Cx) {
        self.expire_claim(cx);
        self.is_stopping = true;

        if let ElectionRole::Master { .. } = self.role {
            self.release("this node is shutting down".into());
        } else if self.role != ElectionRole::Leaving {
            self.step_down(cx);
        }

        self.run_cycle_now(cx);
        self.start_next_io(cx);
    }

    /// Starts to release the master role. The node stops using the votes first, and only then updates the disk.
    pub(super) fn release(&mut self, reason: String) {
        self.role = ElectionRole::Leaving;
        self.emit(QdiskOutput::ReleaseVote { reason });
    }

    /// Starts the next I/O, if one is due.
    fn start_next_io(&mut self, cx: Cx) {
        if self.io.is_some() || self.ended || cx.now < self.next_cycle && self.pending_evictions.is_empty() {
            return;
        }
        if self.peers.is_empty() {
            if self.is_stopping {
                self.ended = true;
                self.emit(QdiskOutput::Ended);
                return;
            }

            self.cycle_began = cx.now;
            self.begin_read(cx);
        } else if let Some(node) = self.pending_evictions.pop() {
            self.begin_eviction_notice(cx, node);
        } else {
            self.urgent = false;
            self.cycle_began = cx.now;
            self.begin_write(cx);
        }
    }

    fn slots_bytes(&self) -> usize {
        usize::try_from(self.config.layout.block()).unwrap_or(BLOCK_BYTES) * SLOTS
    }

    fn begin_read(&mut self, cx: Cx) {
        let offset = self.config.layout.slot(NodeId(1)).unwrap_or_default();
        self.io = Some((InFlightIo::Read, cx.now));
        self.emit(QdiskOutput::Read { offset, bytes: self.slots_bytes() });
    }

    fn begin_eviction_notice(&mut self, cx: Cx, node: NodeId) {
        let last = self.peers.iter().find(|p| p.node == node).and_then(|p| p.last.clone());
        let (Some(last), Some(offset)) = (last, self.config.layout.slot(node)) else { return };
        let status = StatusBlock {
            updated_by: self.config.me,
            written_s: cx.unix,
            state: SlotState::Evicted,
            message: ElectionMessage::None,
            ..last
        };

        self.log(format!("Writing eviction notice for node {node}"));
        self.io = Some((InFlightIo::Notice, cx.now));
        self.emit(QdiskOutput::Write { offset, data: status.encode(self.config.layout) });
    }

    fn begin_write(&mut self, cx: Cx) {
        let Some(offset) = self.config.layout.slot(self.config.me) else { return };
        self.writes += 1;

        let status = self.status_block(cx);
        let mut data = status.encode(self.config.layout);
        data.resize(usize::try_from(self.config.layout.block()).unwrap_or(BLOCK_BYTES), 0);

        for (index, record) in self.records.iter().enumerate().filter(|(_, m)| m.order > 0) {
            record.write_to(&mut data, index == 1);
        }

        let claim = (self.role != ElectionRole::None).then_some(self.bid_number);
        let is_final = self.is_stopping && self.role == ElectionRole::None;
        self.io = Some((InFlightIo::Write { claim, record: self.unsaved_record, is_final }, cx.now));
        self.emit(QdiskOutput::Write { offset, data });
    }

    fn state(&self) -> SlotState {
        match self.role {
            ElectionRole::Master { .. } | ElectionRole::Leaving => SlotState::Master,
            _ if self.is_stopping => SlotState::None,
            _ if self.meets_min_score() => SlotState::Running,
            _ => SlotState::Initializing,
        }
    }

    fn status_block(&self, cx: Cx) -> StatusBlock {
        let me = self.config.me;
        let (message, sequence, argument) = match (self.role, self.vote) {
            (ElectionRole::Bidding { .. }, _) => (ElectionMessage::Bid, self.bid_number, 0),
            (ElectionRole::None, Some((node, bid, vote_message))) => (vote_message, bid, node.0),
            (ElectionRole::Master { .. } | ElectionRole::Leaving, _) => {
                (ElectionMessage::None, self.bid_number, self.handover_ms())
            }
            _ => (ElectionMessage::None, self.bid_number, 0),
        };

        let kind = match message {
            ElectionMessage::None | ElectionMessage::Mask => 0,
            ElectionMessage::Bid => 3,
            ElectionMessage::Ack | ElectionMessage::Nack => 5,
        };

        let was_recent_master = self.resigned_at.is_some_and(|at| cx.now < at + self.interval * 3);
        let flag_if = |is_set: bool, flag: u16| if is_set { flag } else { 0 };
        let saturate = |score: u32| u16::try_from(score).unwrap_or(u16::MAX);
        let is_master = matches!(self.role, ElectionRole::Master { .. });
        let members = self.partition.members.keys().copied().filter(|_| is_master).collect();

        StatusBlock {
            updated_by: me,
            writes: self.writes,
            state: self.state(),
            flags: kind
                | flag_if(!self.partition.enough, INQUORATE_WITH_DISK)
                | flag_if(was_recent_master, was_master_flags(self.own_handover())),
            score: saturate(self.score),
            score_max: saturate(self.score_max()),
            cycle_average: self.cycle_average,
            cycle_last: self.cycle_last,
            incarnation: self.config.incarnation.0,
            message,
            sequence,
            argument,
            online: self.peers.iter().filter(|p| p.up).map(|p| p.node).chain([me]).collect(),
            members,
            ..StatusBlock::unused(me, cx.unix)
        }
    }

    /// Returns how long this node's partition continues without it.
    pub(super) fn own_handover(&self) -> Duration {
        self.partition.handover.max(self.config.handover)
    }

    /// Returns the handover time in milliseconds. It is published in the slot's message argument, which qdiskd does not use while the
    /// slot has no message.
    fn handover_ms(&self) -> u32 {
        u32::try_from(self.own_handover().as_millis()).unwrap_or(u32::MAX)
    }

    /// Processes all slots from a read that started at `began`.
    fn process_slots(&mut self, cx: Cx, began: Mono, bytes: &[u8]) {
        let me = self.config.me;
        let is_first_read = self.peers.is_empty();
        if is_first_read {
            // Wait before bidding, so that the other nodes have time to be seen as up.
            let settings = &self.config.settings;
            self.wait_until = cx.now
                + self.interval * settings.tko_up.saturating_add(settings.upgrade_wait).saturating_add(1);

            let others = (1..=SLOTS as u32).map(NodeId).filter(|&n| n != me);
            self.peers = others.map(|n| PeerSlot::new(n, cx.now)).collect();
            self.log("Initialization complete".into());
        }

        let timeouts = (self.claim_timeout, self.interval * 3 / 2);
        let blocks = bytes.chunks(bytes.len() / SLOTS).zip((1..).map(NodeId));
        let mut changes = Vec::new();

        for (block, node) in blocks {
            let slot = StatusBlock::decode(node, block);
            if let Some((record, is_second_copy)) = QdiskRecord::find(block, self.config.disk_created_s) {
                self.adopt_record(
                    record,
                    (node == me && is_first_read).then_some(usize::from(is_second_copy)),
                );
            }

            if node == me {
                self.process_own_slot(is_first_read, slot.ok());
            } else if let Some(peer) = self.peers.iter_mut().find(|p| p.node == node) {
                let tko_up = self.config.settings.tko_up;
                let change = peer.read((began, cx.now), &slot, timeouts, tko_up);
                changes.extend(change.map(|c| (node, c)));
            }
        }

        for (node, change) in changes {
            self.log(match change {
                PeerChange::Up => format!("Node {node} is UP"),
                PeerChange::TimedOut => format!("Node {node} DOWN"),
                PeerChange::Shutdown => format!("Node {node} shutdown"),
                PeerChange::Evicted => format!("Node {node} evicted"),
                PeerChange::Master => format!("Node {node} is the master"),
            });
        }

        self.advance_election(cx);
    }

    /// Adopts a record from any slot if it is newer. If the record comes from this node's own slot, `index` is its position in that
    /// slot.
    fn adopt_record(&mut self, record: QdiskRecord, index: Option<usize>) {
        if record.order <= self.records[self.newest_index].order {
            return;
        }

        self.newest_index = index.unwrap_or(1 - self.durable_index);
        self.durable_index = index.unwrap_or(self.durable_index);
        self.records[self.newest_index] = record;
        self.unsaved_record = None;
    }

    fn process_own_slot(&mut self, is_first_read: bool, slot: Option<StatusBlock>) {
        let Some(slot) = slot else { return };
        if is_first_read {
            self.bid_number = slot.sequence;
            self.writes = slot.writes;
        } else if slot.state == SlotState::Evicted && slot.updated_by != self.config.me {
            self.log(format!("this node was evicted by node {}", slot.updated_by));
        }
    }

    /// Returns the status for display.
    pub fn status(&self, cx: Cx) -> DiskStatus {
        let is_hung = self.io.as_ref().is_some_and(|(_, began)| cx.now.since(*began) > self.interval * 2);
        let mut online: Vec<NodeId> = self.peers.iter().filter(|p| p.up).map(|p| p.node).collect();
        online.push(self.config.me);
        online.sort_unstable();

        DiskStatus {
            online: self.io_error.is_none() && !is_hung && !self.peers.is_empty(),
            state: self.state().to_string(),
            master: self.master(),
            score: self.score,
            score_max: self.score_max(),
            score_needed: self.score_needed(),
            nodes: online,
            reason: match &self.io_error {
                Some(error) => error.clone(),
                None if is_hung => "the disk is not responding".into(),
                None => self.explain_role(cx),
            },
        }
    }

    pub(super) fn emit(&mut self, output: QdiskOutput) {
        self.outputs.push_back(output);
    }

    pub(super) fn log(&mut self, text: String) {
        self.emit(QdiskOutput::Log(text));
    }
}
