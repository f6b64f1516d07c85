//! A connection that ends in order: the other side hears of it first, and a node that goes on without this one knows that its data are
//! old from now on. So nobody freezes, and nobody is fenced, because a node is shut down.

use replicator_wire::state::StateAnswer;
use replicator_wire::{ConnectionState as Conn, DataPacket, DiskState, MetaPacket, Role, StateChange};

use crate::api::{Cx, Event, HangUp, Output};
use crate::resource::Resource;

/// What was agreed on for the end of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Parting {
    /// This node's data, or the peer's, are old afterwards.
    pub outdates_own: bool,
    pub outdates_peer: bool,
}

impl Parting {
    fn of(change: StateChange) -> Parting {
        Parting {
            outdates_own: change.disk == Some(DiskState::Outdated),
            outdates_peer: change.peer_disk == Some(DiskState::Outdated),
        }
    }

    fn change(self) -> StateChange {
        StateChange {
            connection: Some(Conn::Disconnecting),
            disk: self.outdates_own.then_some(DiskState::Outdated),
            peer_disk: self.outdates_peer.then_some(DiskState::Outdated),
            ..StateChange::default()
        }
    }
}

impl Resource {
    /// Ends the connection in agreement with the peer. [`Event::Parted`] follows, and [`HangUp::Asked`] where it agreed.
    pub fn part(&mut self, _: &mut Cx<'_>) {
        if !self.is_connected() {
            return self.tell_parted(Ok(()));
        }
        if self.is_changing() {
            return self.tell_parted(Err(StateAnswer::IN_TRANSIENT_STATE));
        }
        let plain = Parting::default();
        let parting = match self.may_part(plain) {
            Ok(()) => plain,
            // A primary that fences wants to know that the other one will not go on with old data.
            Err(StateAnswer::PRIMARY_NOP) => Parting { outdates_peer: true, ..plain },
            Err(answer) => return self.tell_parted(Err(answer)),
        };
        self.ask_to_part(parting);
    }

    fn ask_to_part(&mut self, parting: Parting) {
        if let Err(answer) = self.may_part(parting) {
            return self.tell_parted(Err(answer));
        }
        self.asked_to_part = Some(parting);
        // Without an answer the peer may have agreed all the same, or may never have heard of it: only this node's data are old then.
        self.agree_to_part(Parting { outdates_peer: false, ..parting });
        // DRBD's would take it for a wish.
        let role = (self.is_returning() && !self.is_with_drbd()).then_some(Role::Primary);
        self.ask_for_connection(StateChange { role, ..parting.change() });
    }

    /// Old peers are asked, and answer, as for a volume's state.
    fn ask_for_connection(&mut self, change: StateChange) {
        let packet = if self.names_connection() { DataPacket::ConnStChgReq } else { DataPacket::StateChgReq };
        self.put(Output::Data { volume: 0, packet: packet(change), payload: block::Bufs::new() });
    }

    fn answer_for_connection(&mut self, answer: StateAnswer) {
        let packet =
            if self.names_connection() { MetaPacket::ConnStChgReply } else { MetaPacket::StateChgReply };
        self.put(Output::Meta { volume: 0, packet: packet(answer) });
    }

    /// Whether a change that was asked for as a volume's state is about the end of the connection.
    pub(crate) fn is_about_connection(&self, change: &StateChange) -> bool {
        let ends = matches!(change.connection, Some(Conn::TearDown | Conn::Disconnecting | Conn::Connected));
        ends && !self.names_connection()
    }

    /// The same for an answer.
    pub(crate) fn awaits_parting_answer(&self) -> bool {
        (self.asked_to_part.is_some() || self.is_calling_off) && !self.names_connection()
    }

    /// The peer agreed to what cannot be any more.
    fn call_off(&mut self) {
        self.stay();
        self.is_calling_off = true;
        let change = StateChange { connection: Some(Conn::Connected), ..StateChange::default() };
        self.ask_for_connection(change);
    }

    fn tell_parted(&mut self, answer: Result<(), StateAnswer>) {
        self.put(Output::Event { volume: 0, event: Event::Parted(answer) });
    }

    /// The peer answered.
    pub(crate) fn take_parting_answer(&mut self, answer: StateAnswer) {
        if std::mem::take(&mut self.is_calling_off) {
            return;
        }
        let Some(parting) = self.asked_to_part.take() else {
            let why = "an answer to no change of the connection".to_owned();
            return self.put(Output::HangUp(HangUp::Broken(why)));
        };
        if answer.is_granted() {
            // Both may have come to something else meanwhile.
            return match self.may_part(parting) {
                Ok(()) => {
                    self.agree_to_part(parting);
                    self.tell_parted(Ok(()));
                    self.put(Output::HangUp(HangUp::Asked));
                }
                Err(StateAnswer::PRIMARY_NOP) if !parting.outdates_peer => {
                    self.ask_to_part(Parting { outdates_peer: true, ..parting });
                }
                Err(answer) => {
                    self.call_off();
                    self.tell_parted(Err(answer));
                }
            };
        }
        self.stay();
        let fences = matches!(answer, StateAnswer::PRIMARY_NOP | StateAnswer::FAILED_BY_PEER);
        if fences && parting == Parting::default() {
            // The peer is a primary that wants to know that this node will not go on with old data.
            return self.ask_to_part(Parting { outdates_own: true, ..parting });
        }
        let cannot_outdate =
            fences || matches!(answer, StateAnswer::IS_DISKLESS | StateAnswer::LOWER_THAN_OUTDATED);
        if cannot_outdate && self.lacks_a_disk() {
            // As in DRBD, a node without a disk leaves without agreement, and the primary fences it like any lost peer.
            self.tell_parted(Ok(()));
            return self.put(Output::HangUp(HangUp::Asked));
        }
        self.tell_parted(Err(answer));
    }

    /// The peer wants to end the connection.
    pub(crate) fn take_parting(&mut self, change: StateChange) {
        let change = change.mirrored();
        if change.connection == Some(Conn::Connected) {
            self.stay();
            return self.answer_for_connection(StateAnswer::GRANTED);
        }
        let parting = Parting::of(change);
        let ends = matches!(change.connection, Some(Conn::TearDown | Conn::Disconnecting));
        let answer = match ends {
            true if self.volumes_are_changing() => Err(StateAnswer::IN_TRANSIENT_STATE),
            true => self.may_part(parting),
            false => Err(StateAnswer::NOT_SUPPORTED),
        };
        if answer.is_ok() {
            self.agree_to_part(parting);
            if change.peer == Some(Role::Primary) {
                self.put(Output::Event { volume: 0, event: Event::PeerReturns });
            }
        }
        self.answer_for_connection(answer.err().unwrap_or(StateAnswer::GRANTED));
    }
}
