//! Passes received packets to the state machine and the checksums, and sends the packets of the checksums.

use std::sync::mpsc::Receiver;

use block::Bufs;
use replicator_core::peer::ReplicatedResource;
use replicator_formats::wire::{ConnectionState, DataPacket};
use serde::Serialize;

use super::{Router, payload_bytes};
use crate::connection::Connection;
use crate::integrity::{self, Incoming, Message, OldClone, Query, REJECTED_CLONE, Reply, Report};
use crate::resource::Context;
use crate::sockets::Packet;

impl<'a> Router<'a> {
    /// Calls the connection, and then handles the packets that it has received.
    pub fn with_connection<T>(&mut self, call: impl FnOnce(&mut Connection, &mut Context<'a>) -> T) -> T {
        let result = call(self.connection, &mut self.cx);

        // The peer may name a volume that this node does not have.
        while let Some((number, packet)) = self.connection.next_packet(&mut self.cx) {
            match packet {
                Packet::Data(DataPacket::IntegrityReport(_), payload) => {
                    self.on_integrity_packet(number, &payload);
                }
                Packet::Data(packet, payload) => {
                    if let Some(found) = self.cx.find_volume(number) {
                        found.volume.counters.received_bytes += payload_bytes(&payload);
                    }
                    self.cx.with_state_machine(|m, cx| m.received(cx, number, &packet, payload));
                }
                Packet::Meta(packet) => {
                    self.cx.with_state_machine(|m, cx| m.handle_meta_packet(cx, number, &packet));
                }
            }
        }

        result
    }

    fn on_integrity_packet(&mut self, number: u16, payload: &Bufs) {
        match integrity::decode(payload) {
            Some(Incoming::Message(message)) => self.on_integrity_message(number, message),
            Some(Incoming::Report(report)) => self.on_integrity_report(number, *report),
            None => self.connection.handle_link_lost(&mut self.cx, "received an invalid INTEGRITY_REPORT"),
        }
    }

    fn on_integrity_message(&mut self, number: u16, message: Message) {
        let me = self.me.clone();
        let on_answered = move |id, reply| {
            me.post(move |router| {
                let message =
                    router.cx.find_checksums(number).and_then(|checksums| checksums.reply(id, reply));
                router.send_integrity_packet(number, message);
            });
        };

        let reply = self
            .cx
            .find_checksums(number)
            .and_then(|mut checksums| checksums.handle_message(message, on_answered));
        self.send_integrity_packet(number, reply);
    }

    fn on_integrity_report(&mut self, number: u16, report: Report) {
        // The report may follow the packet that has connected the volume.
        self.drain_outputs();
        let Some(mut checksums) = self.cx.find_checksums(number) else { return };

        // Close the link first, so that the peer's writes that follow the report never reach an old clone.
        match checksums.detect_old_clone(&report) {
            Some(OldClone::MayBeChosen) => {
                self.connection.close_link(&mut self.cx, REJECTED_CLONE, true);
                self.cx.with_state_machine(ReplicatedResource::outdate_self);
            }
            Some(OldClone::MustBeDiscarded) => {
                self.connection
                    .handle_link_lost(&mut self.cx, "this node's disk is an older clone of itself");
                self.cx.with_state_machine(|m, cx| m.discard_data(cx, number));
            }
            None if checksums.state().connection < ConnectionState::Connected => {}
            None => {
                if checksums.record_peer_report(report) {
                    self.send_integrity_report(number);
                }
                if let Some(mut checksums) = self.checksums(number) {
                    checksums.follow_peer();
                }
            }
        }
    }

    /// Runs after anything that a volume's checksums or its resync depend on may have changed.
    pub fn review_integrity(&mut self, number: u16) {
        let report = self.checksums(number).and_then(|mut checksums| {
            checksums.review();
            checksums.report()
        });
        self.send_integrity_packet(number, report);
    }

    pub fn send_integrity_report(&mut self, number: u16) {
        let report = self.checksums(number).and_then(|checksums| checksums.report());
        self.send_integrity_packet(number, report);
    }

    /// The result disconnects if the peer does.
    pub fn send_query(&mut self, number: u16, query: Query) -> Option<Receiver<Option<Reply>>> {
        let (message, reply) = self.checksums(number)?.begin_query(query)?;
        self.send_integrity_packet(number, Some(message)).then_some(reply)
    }

    /// Returns whether there was a payload, and the peer takes it.
    fn send_integrity_packet(&mut self, number: u16, payload: Option<impl Serialize>) -> bool {
        let payload = payload.filter(|_| self.connection.peer_has_integrity());
        let Some((packet, bytes)) = payload.as_ref().and_then(integrity::encode) else { return false };
        self.connection.send_data(&mut self.cx, number, &packet, bytes);

        true
    }
}
