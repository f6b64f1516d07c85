//! A resource: its volumes, and the connection that they share.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::Mono;
use block::{Bufs, Features, Geometry, IoError, Request};
use replicator_ondisk::IoId;
use replicator_wire::packet::{BarrierAck, BlockRequest, DataHead};
use replicator_wire::state::StateAnswer;
use replicator_wire::{
    Algorithm, BlockId, ConnectionState as Conn, DataPacket, Digest, DiskState, Extent, MetaPacket, Protocol,
    Seq, State, Uuids,
};

use crate::api::{Agreement, Attachment, Cx, DiskToken, HangUp, Output, Pending, VolumeConfig};
use crate::decide::Policies;
use crate::generation::Rulebook;
use crate::line::Line;
use crate::parting::Parting;
use crate::volume::{Change, Differing, Env, HAS_HEARD, Volume, Wants, Wish};

/// A read that is asked for its answer alone. No user's read has this name.
const QUESTION: BlockId = BlockId::from_u64(0);

/// See the module.
///
/// Methods stand in four classes: what is known (`state`, `uuids` ...), what an admin or a user wants (`attach`, `submit`, `promote`
/// ...), what happened (`connected`, `received`, `disk_done` ...), and [`Resource::poll_output`], to be asked after each of the others
/// until it has nothing.
#[derive(Default)]
pub struct Resource {
    volumes: BTreeMap<u16, Volume>,
    line: Option<Line>,
    /// ko-count and timeout: how long the peer may leave requests without any answer.
    patience: Option<Duration>,
    out: VecDeque<Output>,
    /// How the connection ends, if that was agreed on.
    pub(crate) parting: Option<Parting>,
    pub(crate) asked_to_part: Option<Parting>,
    pub(crate) is_calling_off: bool,
}

impl Resource {
    /// One without volumes.
    pub fn new() -> Resource {
        Resource::default()
    }

    /// Adds a volume, still without a disk.
    pub fn add(&mut self, config: VolumeConfig) {
        self.volumes.insert(config.number, Volume::new(config));
    }

    /// Takes a volume away that has no disk.
    pub fn remove(&mut self, volume: u16) {
        self.volumes.remove(&volume);
    }

    /// Changes how a volume behaves. The size of its activity log counts from the next disk on.
    pub fn configure(&mut self, config: VolumeConfig) {
        if let Some(volume) = self.volumes.get_mut(&config.number) {
            volume.config = config;
        }
    }

    /// What the connection's options allow: two primaries, and verifies.
    pub fn allow(&mut self, two_primaries: bool, verifies: bool) {
        for volume in self.volumes.values_mut() {
            (volume.config.rules.two_primaries, volume.config.rules.verifies) = (two_primaries, verifies);
        }
    }

    /// How long the peer may leave requests without any answer, though it is there; `None`: for ever.
    pub fn be_patient(&mut self, patience: Option<Duration>) {
        self.patience = patience;
    }

    pub(crate) fn put(&mut self, output: Output) {
        self.out.push_back(output);
    }

    /// From here on nobody asks for anything else on this connection.
    pub(crate) fn agree_to_part(&mut self, parting: Parting) {
        let before = self.parting.unwrap_or_default();
        self.parting = Some(Parting {
            outdates_own: before.outdates_own || parting.outdates_own,
            outdates_peer: before.outdates_peer || parting.outdates_peer,
        });
        if let Some(line) = &mut self.line {
            line.is_ending = true;
        }
    }

    pub(crate) fn stay(&mut self) {
        self.parting = None;
        if let Some(line) = &mut self.line {
            line.is_ending = false;
        }
    }

    /// Whether something is being agreed on.
    pub(crate) fn is_changing(&self) -> bool {
        self.parting.is_some() || self.is_calling_off || self.volumes_are_changing()
    }

    pub(crate) fn volumes_are_changing(&self) -> bool {
        self.volumes.values().any(Volume::is_changing)
    }

    /// Whether all volumes may lose the peer that way.
    pub(crate) fn may_part(&self, parting: Parting) -> Result<(), StateAnswer> {
        self.volumes.values().try_for_each(|volume| volume.may_part(parting))
    }

    /// Whether a volume has no disk that could be marked as outdated.
    pub(crate) fn lacks_a_disk(&self) -> bool {
        self.volumes.values().any(|volume| volume.state().disk < DiskState::Inconsistent)
    }

    // What is known.

    /// Whether the state of the connection has packets of its own.
    pub(crate) fn names_connection(&self) -> bool {
        self.line.as_ref().is_none_or(|line| line.agreed.dialect.has_connection_changes())
    }

    /// Whether both sides talk to each other.
    pub fn is_connected(&self) -> bool {
        self.line.is_some()
    }

    /// A volume's state.
    pub fn state(&self, volume: u16) -> Option<State> {
        self.volumes.get(&volume).map(Volume::state)
    }

    /// A volume's generations; none without a disk.
    pub fn uuids(&self, volume: u16) -> Option<Uuids> {
        self.volumes.get(&volume).and_then(Volume::uuids)
    }

    /// Blocks that may differ from the peer's; none until all were counted.
    pub fn out_of_sync(&mut self, volume: u16) -> Option<u64> {
        self.volumes.get_mut(&volume).and_then(Volume::out_of_sync)
    }

    /// The same blocks one by one, from `from` on; see [`Differing`].
    pub fn differing(&mut self, cx: &mut Cx<'_>, volume: u16, from: u64, most: usize) -> Option<Differing> {
        self.with(cx, volume, |v, env| v.differing(env, from, most)).flatten()
    }

    /// What the metadata of a volume's disk call it, and its snapshots, of which there is one now.
    pub fn name_snapshots(&mut self, cx: &mut Cx<'_>, volume: u16) -> Option<[u64; 2]> {
        self.with(cx, volume, Volume::name_snapshots).flatten()
    }

    /// Whether the medium has all that a volume's superblock says.
    pub fn is_saved(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(|v| !v.is_saving())
    }

    /// There are no snapshots any more that metadata call `uuid`.
    pub fn forget_snapshots(&mut self, cx: &mut Cx<'_>, volume: u16, uuid: u64) {
        self.with(cx, volume, |v, env| v.forget_snapshots(env, uuid));
    }

    /// Whether a volume's disks were taken as equal, and nobody has compared them since.
    pub fn is_uncompared(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(Volume::is_uncompared)
    }

    /// Blocks that a verify has still to compare; none where none is running.
    pub fn unverified(&self, volume: u16) -> Option<u64> {
        self.volumes.get(&volume).and_then(Volume::unverified)
    }

    /// When [`Resource::tick`] is to be called.
    pub fn due(&self) -> Option<Mono> {
        let silent = self.silent_at();
        self.volumes.values().filter_map(Volume::due).chain(silent).min()
    }

    /// A volume's sizes.
    pub fn geometry(&self, volume: u16) -> Option<Geometry> {
        self.volumes.get(&volume).map(Volume::geometry)
    }

    /// What a volume can do now.
    pub fn features(&self, volume: u16) -> Option<Features> {
        self.volumes.get(&volume).map(Volume::features)
    }

    /// Bytes of a volume whose reads would go to the disk at once and change nothing here, but for writes to the same blocks.
    pub fn plainly_readable_bytes(&self, volume: u16) -> u64 {
        self.volumes.get(&volume).map_or(0, Volume::plainly_readable_bytes)
    }

    /// Whether a connection may begin: everything is known that the peer is to be told.
    pub fn can_connect(&mut self) -> bool {
        self.line.is_none() && self.volumes.values_mut().all(Volume::can_meet)
    }

    /// Whether the link takes less than users write.
    pub fn is_congested(&self) -> bool {
        self.volumes.values().any(Volume::is_congested)
    }

    /// Epochs of the peer's writes that are under way.
    pub fn epochs(&self) -> usize {
        self.line.as_ref().map_or(1, |line| line.received.unfinished())
    }

    /// Whether nothing is under way.
    pub fn is_quiet(&self) -> bool {
        self.volumes.values().all(Volume::is_quiet) && self.out.is_empty()
    }

    /// Whether a volume was primary before its daemon restarted, and waits for its peer's word.
    pub fn asks_to_return(&self, volume: u16) -> bool {
        self.volumes.get(&volume).is_some_and(Volume::is_returning)
    }

    /// Whether this node is to be primary again.
    pub fn is_returning(&self) -> bool {
        self.volumes.values().any(Volume::is_returning)
    }

    pub(crate) fn is_with_drbd(&self) -> bool {
        self.line.as_ref().is_none_or(|line| line.agreed.policies.rules == Rulebook::Drbd)
    }

    /// Whether all disks say what they have to say of a node that is no primary: it may end.
    pub fn is_settled(&mut self) -> bool {
        self.volumes.values_mut().all(Volume::is_settled)
    }

    /// Requests of a volume that are under way.
    pub fn pending(&self, volume: u16) -> Pending {
        self.volumes.get(&volume).map(Volume::pending).unwrap_or_default()
    }

    /// Whether the peer's packets have to wait until more of the bitmap is there.
    pub fn is_busy(&self) -> bool {
        self.volumes.values().any(Volume::is_busy)
    }

    // What somebody wants.

    /// Gives a volume its disk.
    ///
    /// # Errors
    /// If its metadata cannot be used with this configuration.
    pub fn attach(&mut self, cx: &mut Cx<'_>, volume: u16, disk: Attachment) -> Result<(), IoError> {
        self.with(cx, volume, |v, env| v.attach(env, disk)).unwrap_or(Ok(()))
    }

    /// Has a volume give its disk back. [`crate::Event::Detached`] follows, or a refusal by [`crate::Event::Answered`]; `forced`: whatever
    /// becomes of the data.
    pub fn detach(&mut self, cx: &mut Cx<'_>, volume: u16, forced: bool) {
        self.with(cx, volume, |v, env| v.detach(env, forced));
    }

    /// Takes a user's request; it comes back by [`Output::Finish`].
    pub fn submit(&mut self, cx: &mut Cx<'_>, volume: u16, request: Request) {
        self.with(cx, volume, |v, env| v.submit(env, request));
        // A flush closes an epoch.
        self.ask_mute_peer();
    }

    /// Makes this node primary for a volume; `forced`: whatever its data are worth. [`crate::Event::Answered`] follows.
    pub fn promote(&mut self, cx: &mut Cx<'_>, volume: u16, forced: bool) {
        self.with(cx, volume, |v, env| v.promote(env, forced));
    }

    /// Makes it secondary.
    pub fn demote(&mut self, cx: &mut Cx<'_>, volume: u16) {
        self.with(cx, volume, Volume::demote);
    }

    /// Does what an admin wants of a volume. [`crate::Event::Answered`] follows.
    pub fn wish(&mut self, cx: &mut Cx<'_>, volume: u16, wish: Wish) {
        self.with(cx, volume, |v, env| v.wish(env, wish));
    }

    /// Has a volume's requests wait, or go on as far as that was in the way. Nobody gets an answer.
    pub fn hold(&mut self, cx: &mut Cx<'_>, volume: u16, suspended: bool) {
        self.with(cx, volume, |v, env| v.hold(env, suspended));
    }

    /// All blocks of a volume are copied: whether both disks were equal before does not matter any more.
    pub fn copies_all(&mut self, cx: &mut Cx<'_>, volume: u16) {
        self.with(cx, volume, |v, env| v.has_compared(env));
    }

    /// resync-after: a volume's resync waits while another device is being resynced.
    pub fn pause_after(&mut self, cx: &mut Cx<'_>, volume: u16, paused: bool) {
        self.with(cx, volume, |v, env| v.pause_after(env, paused));
    }

    /// Makes this node secondary for as long as its daemon is away. Its users' requests wait for the next one.
    pub fn stand_down(&mut self, cx: &mut Cx<'_>) {
        self.each(cx, Volume::stand_down);
    }

    /// Time has passed.
    pub fn tick(&mut self, cx: &mut Cx<'_>) {
        self.look_at_silence(cx.now);
        self.each(cx, Volume::tick);
    }

    /// After [`crate::Event::BeforeResync`].
    pub fn resync_may_begin(&mut self, cx: &mut Cx<'_>, volume: u16) {
        self.with(cx, volume, Volume::resync_may_begin);
    }

    /// Both sides' admins want the connection to behave otherwise.
    pub fn agree_anew(
        &mut self,
        protocol: Protocol,
        two_primaries: bool,
        policies: Policies,
        (csums, verify): (Option<Algorithm>, Option<Algorithm>),
    ) {
        if let Some(line) = &mut self.line {
            let agreed = &mut line.agreed;
            (agreed.protocol, agreed.two_primaries) = (protocol, two_primaries);
            (agreed.csums, agreed.verify) = (csums, verify);
            agreed.policies = Policies { rules: agreed.policies.rules, ..policies };
        }
    }

    // What happened.

    /// Both sides know each other, and agreed on how they speak.
    pub fn connected(&mut self, cx: &mut Cx<'_>, agreed: Agreement) {
        self.line = Some(Line::new(agreed));
        self.each(cx, |v, env| v.greet(env));
    }

    /// The connection is gone, or there was none; `connection` says what follows: StandAlone, or another try.
    pub fn disconnected(&mut self, cx: &mut Cx<'_>, connection: Conn) {
        let Some(line) = self.line.take() else {
            return self.each(cx, |v, env| v.ends_trying(env, connection));
        };
        (self.asked_to_part, self.is_calling_off) = (None, false);
        let parting = self.parting.take().unwrap_or_default();
        self.each(cx, |v, env| v.lost(env, &line, connection, parting));
    }

    /// The peer can do no harm any more, though it is not there: requests go on without it.
    pub fn peer_is_harmless(&mut self, cx: &mut Cx<'_>) {
        self.each(cx, Volume::peer_is_harmless);
    }

    /// The same as [`Resource::peer_is_harmless`], for a peer whose disks are known to be inconsistent.
    pub fn peer_is_inconsistent(&mut self, cx: &mut Cx<'_>) {
        self.each(cx, |v, env| v.peer_is_fenced(env, DiskState::Inconsistent));
    }

    /// The unreachable peer is primary: the disks of this secondary are outdated.
    pub fn outdate_self(&mut self, cx: &mut Cx<'_>) {
        self.each(cx, Volume::outdate_self);
    }

    /// Writes a volume's superblock again, unchanged.
    pub fn rewrite_superblock(&mut self, cx: &mut Cx<'_>, volume: u16) {
        self.with(cx, volume, Volume::rewrite_superblock);
    }

    /// Others may go on without this node: it is no primary any more, and refuses what its users asked for. To be called while nobody is
    /// connected.
    pub fn give_up(&mut self, cx: &mut Cx<'_>) {
        self.each(cx, Volume::give_up);
    }

    /// A disk has answered.
    pub fn disk_done(&mut self, cx: &mut Cx<'_>, volume: u16, token: DiskToken, request: Request) {
        self.with(cx, volume, |v, env| v.disk_done(env, token, request));
        self.end_epochs(cx);
    }

    /// Metadata were read or written; `None`: they could not be.
    pub fn metadata_done(&mut self, cx: &mut Cx<'_>, volume: u16, id: IoId, bytes: Option<&[u8]>) {
        self.with(cx, volume, |v, env| v.metadata_done(env, id, bytes));
        self.end_epochs(cx);
    }

    /// A superblock is on the medium, or could not be written.
    pub fn superblock_saved(&mut self, cx: &mut Cx<'_>, volume: u16, number: u64, ok: bool) {
        self.with(cx, volume, |v, env| v.superblock_saved(env, number, ok));
        self.end_epochs(cx);
    }

    /// A packet came on the data socket, with what follows it.
    pub fn received(&mut self, cx: &mut Cx<'_>, volume: u16, packet: &DataPacket, payload: Bufs) {
        if self.line.is_none() {
            return;
        }
        match packet {
            DataPacket::Barrier(id) => {
                if let Some(line) = &mut self.line {
                    line.received.barrier(*id);
                }
            }
            DataPacket::DataReply(head) if head.id == QUESTION => self.question_answered(cx),
            DataPacket::DataReply(head) if head.id == HAS_HEARD => {
                self.with(cx, volume, Volume::has_heard);
            }
            DataPacket::ConnStChgReq(change) => self.take_parting(*change),
            DataPacket::StateChgReq(change) if self.is_about_connection(change) => self.take_parting(*change),
            DataPacket::UnplugRemote | DataPacket::DelayProbe(_) | DataPacket::SyncParam(_) => {}
            _ if !self.volumes.contains_key(&volume) => {
                let why = format!("a packet for volume {volume}, which is not configured here");
                self.out.push_back(Output::HangUp(HangUp::Broken(why)));
            }
            packet => {
                if matches!(packet, DataPacket::DataReply(_)) {
                    self.hear(cx.now);
                }
                self.with(cx, volume, |v, env| of_volume(v, env, packet, payload));
                let tentative = self.line.as_ref().is_some_and(|line| line.agreed.tentative);
                if tentative && self.volumes.values().all(Volume::has_tried) {
                    self.out.push_back(Output::HangUp(HangUp::Tentative));
                }
            }
        }
        self.end_epochs(cx);
    }

    /// A packet came on the meta socket.
    pub fn answered(&mut self, cx: &mut Cx<'_>, volume: u16, packet: &MetaPacket) {
        if self.line.is_none() {
            return;
        }
        if !matches!(packet, MetaPacket::Ping | MetaPacket::PingAck) {
            self.hear(cx.now);
        }
        match packet {
            MetaPacket::BarrierAck(ack) => return self.epoch_acked(cx, *ack),
            MetaPacket::PingAck => return self.each(cx, Volume::take_ping_ack),
            MetaPacket::ConnStChgReply(answer) => return self.take_parting_answer(*answer),
            MetaPacket::StateChgReply(answer) if self.awaits_parting_answer() => {
                return self.take_parting_answer(*answer);
            }
            MetaPacket::NegDreply(ack) if ack.id == QUESTION => {
                self.with(cx, volume, |v, env| v.take_seq(env, ack.seq));
                return self.question_answered(cx);
            }
            MetaPacket::NegDreply(ack) if ack.id == HAS_HEARD => {
                self.with(cx, volume, |v, env| {
                    v.take_seq(env, ack.seq);
                    v.has_heard(env);
                });
                return self.end_epochs(cx);
            }
            _ => {}
        }
        self.with(cx, volume, |v, env| answer_for_volume(v, env, packet));
        self.end_epochs(cx);
    }

    /// What is to be done next.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    // Parts.

    /// The peer answered something.
    fn hear(&mut self, now: Mono) {
        if let Some(line) = &mut self.line {
            line.heard = Some(now);
        }
    }

    /// When the peer will have been silent for too long.
    fn silent_at(&self) -> Option<Mono> {
        Some(self.line.as_ref()?.heard? + self.patience?)
    }

    /// A peer whose disk hangs answers pings, and holds up everybody here.
    fn look_at_silence(&mut self, now: Mono) {
        if self.silent_at().is_none_or(|at| now < at) {
            return;
        }
        let Some(line) = &mut self.line else { return };
        line.heard = None;
        if line.sent.newest().is_some() || self.volumes.values().any(Volume::waits_for_peer) {
            let seconds = self.patience.unwrap_or_default().as_secs();
            let why = format!("the peer answered no request for {seconds} s (ko-count * timeout)");
            self.out.push_back(Output::HangUp(HangUp::Broken(why)));
        }
    }

    fn with<T>(
        &mut self,
        cx: &mut Cx<'_>,
        volume: u16,
        call: impl FnOnce(&mut Volume, &mut Env<'_, '_>) -> T,
    ) -> Option<T> {
        let volume = self.volumes.get_mut(&volume)?;
        let (number, refuses) = (volume.config.number, volume.gives_up);
        Some(call(volume, &mut Env { cx, line: &mut self.line, out: &mut self.out, volume: number, refuses }))
    }

    fn each(&mut self, cx: &mut Cx<'_>, mut call: impl FnMut(&mut Volume, &mut Env<'_, '_>)) {
        for volume in self.volumes.values_mut() {
            let (number, refuses) = (volume.config.number, volume.gives_up);
            call(volume, &mut Env { cx, line: &mut self.line, out: &mut self.out, volume: number, refuses });
        }
    }

    fn epoch_acked(&mut self, cx: &mut Cx<'_>, ack: BarrierAck) {
        let Some(line) = &mut self.line else { return };
        match line.sent.acked(ack) {
            Ok(()) => self.each(cx, Volume::peer_is_durable),
            Err(error) => self.out.push_back(Output::HangUp(HangUp::Broken(error.to_string()))),
        }
    }

    /// Asks for any block, where only the answer tells that the peer has flushed.
    fn ask_mute_peer(&mut self) {
        let (Some(line), Some(&volume)) = (&mut self.line, self.volumes.keys().next()) else { return };
        if line.sent.wants_question()
            && let Some(extent) = Extent::new(0, 4096)
        {
            let packet = DataPacket::DataRequest(BlockRequest { extent, id: QUESTION });
            self.out.push_back(Output::Data { volume, packet, payload: Bufs::new() });
        }
    }

    fn question_answered(&mut self, cx: &mut Cx<'_>) {
        if self.line.as_mut().is_some_and(|line| line.sent.has_answered()) {
            return self.each(cx, Volume::peer_is_durable);
        }
        let why = "an answer to no question".to_owned();
        self.out.push_back(Output::HangUp(HangUp::Broken(why)));
    }

    /// Makes the peer's epochs durable, one after the other, and answers for them.
    fn end_epochs(&mut self, cx: &mut Cx<'_>) {
        self.ask_mute_peer();
        while let Some(line) = &mut self.line {
            if line.received.wants_flush() {
                self.each(cx, Volume::flush_for_peer);
            }
            let Some(line) = &mut self.line else { return };
            if !line.received.is_flushing() || line.flushes > 0 {
                return;
            }
            let Some(ack) = line.received.durable() else { return };
            self.out.push_back(Output::Meta { volume: 0, packet: MetaPacket::BarrierAck(ack) });
            self.each(cx, Volume::epoch_ended);
        }
    }
}

impl Drop for Resource {
    /// For a thread that stops: whoever waits for a request is gone too.
    fn drop(&mut self) {
        for output in self.out.drain(..) {
            if let Output::Disk { request, .. } | Output::Finish { request, .. } = output {
                request.abandon();
            }
        }
    }
}

fn of_volume(v: &mut Volume, env: &mut Env<'_, '_>, packet: &DataPacket, payload: Bufs) {
    let covering = |w: &replicator_wire::packet::Covering| DataHead {
        extent: w.extent,
        id: w.id,
        seq: w.seq,
        flags: w.flags,
    };
    match packet {
        DataPacket::Data(head) => v.take_write(env, *head, Change::Write, payload),
        DataPacket::Trim(write) => v.take_write(env, covering(write), Change::Discard, Bufs::new()),
        DataPacket::Zeroes(write) => v.take_write(env, covering(write), Change::Zeroes, Bufs::new()),
        DataPacket::DataReply(head) => {
            v.data_came(env, head.extent, head.id, Some(&payload));
            v.advance(env);
        }
        DataPacket::RsDataReply(head) => v.take_resync_data(env, head.extent, head.id, Some(payload)),
        DataPacket::DataRequest(asked) => v.take_read(env, *asked),
        DataPacket::RsDataRequest(asked) => v.serve(env, *asked, Wants::Data),
        DataPacket::RsThinReq(asked) => v.serve(env, *asked, Wants::ThinData),
        DataPacket::CsumRsRequest(asked) => {
            if let Some(digest) = payload.first().and_then(|digest| Digest::new(digest)) {
                v.serve(env, *asked, Wants::Newer(digest));
            }
        }
        DataPacket::OvRequest(asked) => v.serve(env, *asked, Wants::Digest),
        DataPacket::OvReply(asked) => v.take_digest(env, *asked, &payload),
        DataPacket::RsDeallocated(extent) => v.take_hole(env, *extent),
        DataPacket::Bitmap(_) | DataPacket::CompressedBitmap(_) => v.take_bitmap(env, packet, &payload),
        DataPacket::Sizes(sizes) => v.take_sizes(env, sizes),
        DataPacket::Uuids(uuids) => v.take_uuids(env, uuids),
        DataPacket::State(state) => v.take_state(env, state),
        DataPacket::SyncUuid(uuid) => v.take_sync_uuid(env, *uuid),
        DataPacket::StateChgReq(change) => v.take_request(env, *change),
        DataPacket::OutOfSync(extent) => v.take_out_of_sync(env, *extent),
        other => env.out.push_back(Output::HangUp(HangUp::Broken(format!("{other:?} is not expected now")))),
    }
}

fn answer_for_volume(v: &mut Volume, env: &mut Env<'_, '_>, packet: &MetaPacket) {
    let seq = |v: &mut Volume, env: &mut Env<'_, '_>, seq: Seq| v.take_seq(env, seq);
    match packet {
        MetaPacket::RecvAck(ack) | MetaPacket::WriteAck(ack) => {
            v.write_acked(env, ack, true);
            seq(v, env, ack.seq);
        }
        MetaPacket::NegAck(ack) => {
            v.write_acked(env, ack, false);
            seq(v, env, ack.seq);
        }
        MetaPacket::Superseded(ack) | MetaPacket::RetryWrite(ack) => {
            v.write_yields(env, ack, matches!(packet, MetaPacket::RetryWrite(_)));
            seq(v, env, ack.seq);
        }
        MetaPacket::RsWriteAck(ack) => {
            v.resync_acked(env, ack);
            seq(v, env, ack.seq);
        }
        MetaPacket::RsIsInSync(ack) => {
            v.take_same(env, ack.extent);
            seq(v, env, ack.seq);
        }
        MetaPacket::NegRsDreply(ack) => {
            v.take_unreadable(env, ack.extent);
            seq(v, env, ack.seq);
        }
        MetaPacket::RsCancel(ack) => {
            v.take_cancelled(env, ack);
            seq(v, env, ack.seq);
        }
        MetaPacket::OvResult(result) => {
            v.take_result(env, result);
            seq(v, env, result.seq);
        }
        MetaPacket::NegDreply(ack) => {
            v.data_came(env, ack.extent, ack.id, None);
            seq(v, env, ack.seq);
        }
        MetaPacket::StateChgReply(answer) => v.take_answer(env, *answer),
        MetaPacket::Ping | MetaPacket::PingAck | MetaPacket::DelayProbe(_) => {}
        other => env.out.push_back(Output::HangUp(HangUp::Broken(format!("{other:?} is not expected now")))),
    }
    v.advance(env);
}
