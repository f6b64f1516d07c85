//! What a part's transition works with: the shared state, the connection, and its outputs.

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut, Range};

use base::{Entropy, Mono};
use block::{Bufs, IoError, IoErrorKind, Pool, Request};
use checksums::Access;
use replicator_formats::wire::packet::{BarrierId, BlockAck};
use replicator_formats::wire::{BlockId, DataPacket, Extent, MetaPacket, Protocol, ReplicaState, Role};

use crate::peer::api::{ConnectionParameters, DisconnectReason, DiskToken, EngineAction, VolumeEvent};
use crate::peer::capabilities::Capabilities;
use crate::peer::effect::{Effect, ResyncStep};
use crate::peer::link::LinkState;
use crate::peer::operation::{InternalFlush, OperationId};
use crate::peer::shared::SharedState;
use crate::peer::units::SECTOR_BYTES;

/// The context of one event. It dereferences to the [`SharedState`].
pub struct Context<'a> {
    pub now: Mono,
    pub entropy: &'a mut dyn Entropy,
    pub pool: &'a Pool,
    pub shared: &'a mut SharedState,
    /// The connection, if it is established.
    pub link: Option<&'a mut LinkState>,
    /// The outputs. Parts add to them through the methods below, and only the router takes from them.
    pub actions: &'a mut VecDeque<EngineAction>,
    pub effects: &'a mut Vec<Effect>,
}

impl Deref for Context<'_> {
    type Target = SharedState;

    fn deref(&self) -> &SharedState {
        self.shared
    }
}

impl DerefMut for Context<'_> {
    fn deref_mut(&mut self) -> &mut SharedState {
        self.shared
    }
}

impl Context<'_> {
    // Effects.

    pub fn emit(&mut self, effect: impl Into<Effect>) {
        self.effects.push(effect.into());
    }

    /// Changes the state after this transition. `new` must not be based on a state that an earlier effect replaces.
    pub fn change_state(&mut self, new: ReplicaState) {
        self.emit(Effect::ChangeState(new));
    }

    pub fn mark_all_out_of_sync(&mut self) {
        self.disk.mark_all_out_of_sync();
        self.emit(ResyncStep::DiscardFallback);
    }

    // The connection.

    pub fn peer(&self) -> &Capabilities {
        self.link.as_ref().map_or(&Capabilities::WITHOUT_PEER, |link| &link.capabilities)
    }

    pub fn parameters(&self) -> Option<&ConnectionParameters> {
        self.link.as_ref().map(|link| &link.parameters)
    }

    pub fn protocol(&self) -> Option<Protocol> {
        self.parameters().map(|parameters| parameters.protocol)
    }

    pub fn allows_two_primaries(&self) -> bool {
        self.parameters().is_some_and(|parameters| parameters.two_primaries)
    }

    /// Whether this node wins ties. Exactly one node of a connection does.
    pub fn resolves_conflicts(&self) -> bool {
        self.parameters().is_some_and(|parameters| parameters.resolves_conflicts)
    }

    pub fn is_dry_run(&self) -> bool {
        self.parameters().is_some_and(|parameters| parameters.tentative)
    }

    /// Whether the peer cannot be asked for the result of a write.
    pub fn lacks_write_acks(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.lacks_write_acks())
    }

    /// Whether an epoch may last until a flush is needed. With two primaries, it may not.
    pub fn batches_epochs(&self) -> bool {
        let is_suitable = |link: &LinkState| {
            link.capabilities.epoch_batches
                && link.parameters.protocol == Protocol::C
                && !link.parameters.two_primaries
                && !link.is_disconnecting
        };

        self.link.as_deref().is_some_and(is_suitable)
            && self.state.role == Role::Primary
            && self.has_data()
            && !self.is_frozen()
    }

    /// Starts the request timeout, unless it is running.
    pub fn expect_reply(&mut self) {
        if let Some(link) = &mut self.link {
            link.last_progress_at.get_or_insert(self.now);
        }
    }

    pub fn send(&mut self, packet: DataPacket) {
        self.send_with_payload(packet, Bufs::new());
    }

    pub fn send_with_payload(&mut self, packet: DataPacket, payload: Bufs) {
        if self.link.is_some() {
            self.actions.push_back(EngineAction::Data { volume: self.shared.config.number, packet, payload });
        }
    }

    pub fn send_meta(&mut self, packet: MetaPacket) {
        if self.link.is_some() {
            self.actions.push_back(EngineAction::Meta { volume: self.shared.config.number, packet });
        }
    }

    /// Answers a request of the peer on the meta socket.
    pub fn send_ack(&mut self, packet: fn(BlockAck) -> MetaPacket, extent: Extent, id: BlockId) {
        let seq = self.reports.next_seq();

        self.send_meta(packet(BlockAck { extent, id, seq }));
    }

    /// Sends the barrier of an epoch that was just closed, if there is one.
    pub fn send_barrier(&mut self, barrier: Option<BarrierId>) {
        self.actions.extend(barrier.map(EngineAction::barrier));
    }

    /// Pings the peer. Returns the number of replies until this ping's.
    pub fn ping(&mut self) -> u32 {
        let Some(link) = &mut self.link else { return 0 };

        self.actions.push_back(link.ping());
        link.unanswered_pings
    }

    pub fn disconnect(&mut self, reason: DisconnectReason) {
        self.actions.push_back(EngineAction::Disconnect(reason));
    }

    pub fn protocol_error(&mut self, reason: impl Into<String>) {
        self.disconnect(DisconnectReason::ProtocolViolation(reason.into()));
    }

    /// Handles a packet that fits no request. That is normal after either node has lost its disk, and a protocol error otherwise.
    pub fn unexpected_reply(&mut self, reason: String) {
        if !self.reports.has_lost_a_disk() {
            self.protocol_error(reason);
        }
    }

    // The disk.

    pub fn submit(&mut self, owner: impl Into<OperationId>, request: Request) {
        let volume = self.config.number;
        let token = DiskToken(owner.into());

        self.disk.data_submitted();
        self.actions.push_back(EngineAction::Disk { volume, token, request });
    }

    pub fn flush(&mut self, flush: InternalFlush) {
        self.submit(OperationId::InternalFlush(flush), Request::flush());
    }

    /// Submits a request that the checksums treat specially. It bypasses divergence snapshots, so it must not write new data.
    pub fn submit_checked(&mut self, owner: impl Into<OperationId>, access: Access, request: Request) {
        if !self.disk.has_checksums() {
            return self.submit(owner, request);
        }

        let volume = self.config.number;
        let token = DiskToken(owner.into());

        self.disk.data_submitted();
        self.actions.push_back(EngineAction::CheckedDisk { volume, token, access, request });
    }

    /// Passes a write of the superblock, or other I/O of the metadata, to the engine.
    pub fn submit_metadata(&mut self, action: impl FnOnce(u16) -> EngineAction) {
        self.disk.metadata_submitted();
        self.actions.push_back(action(self.shared.config.number));
    }

    /// A read of these sectors into a new buffer.
    pub fn read_request(&self, sectors: &Range<u64>) -> Request {
        let bytes = (sectors.end - sectors.start) * SECTOR_BYTES;

        Request::read(sectors.start * SECTOR_BYTES, Bufs::from_iter([self.pool.get(bytes as usize)]))
    }

    pub fn payload(&self, bytes: &[u8]) -> Bufs {
        if bytes.is_empty() {
            return Bufs::new();
        }

        let mut buffer = self.pool.get(bytes.len());
        buffer.copy_from_slice(bytes);
        Bufs::from_iter([buffer])
    }

    // The engine.

    /// Completes an application request.
    pub fn finish(&mut self, request: Request, result: Result<(), IoError>) {
        let volume = self.config.number;
        let result = if self.facts.is_force_demoting { Err(IoErrorKind::Fenced.into()) } else { result };

        self.actions.push_back(EngineAction::Finish { volume, request, result });
    }

    pub fn notify(&mut self, event: VolumeEvent) {
        self.actions.push_back(EngineAction::Event { volume: self.shared.config.number, event });
    }
}
