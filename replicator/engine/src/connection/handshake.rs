//! A connection attempt: the DRBD handshake that establishes the two sockets.

use std::time::Duration;

use base::invariant::{Checked, Violation};
use base::{Entropy, Mono};
use reactor::SystemEntropy;
use replicator_core::peer::handshake::{
    Handshake, HandshakeAction, HandshakeOutcome, ReconnectDecision, SocketId,
};

use super::disconnect_cause::DisconnectCause;
use super::{Connection, ConnectionStage, ONLY_COPY_LOST, encryption};
use crate::resource::Context;
use crate::sockets::{PeerSocket, SocketPurpose};
use crate::violations;

/// The resource's sockets that are in the DRBD handshake and match `filter`.
fn handshake_sockets(cx: &Context<'_>, filter: impl Fn(&PeerSocket) -> bool) -> Vec<SocketId> {
    let sockets = cx.env.sockets.of_resource(cx.resource.key());
    let matching =
        sockets.filter(|(_, socket)| matches!(socket.usage, SocketPurpose::Handshaking) && filter(socket));

    matching.map(|(conn, _)| conn).collect()
}

impl Connection {
    /// Starts the attempt that is due, once every volume is ready for the handshake.
    pub(super) fn try_to_connect(&mut self, cx: &mut Context<'_>) {
        let now = cx.env.now;

        if !cx.resource.may_connect() {
            self.last_error = Some("the cluster has not admitted the peer yet".into());
            self.stage = ConnectionStage::Waiting(now + Duration::from_millis(200));
        } else if !cx.resource.machine.can_connect() {
            if cx.resource.machine.lacks_only_copy() {
                self.last_error = Some(ONLY_COPY_LOST.into());
            }
            self.stage = ConnectionStage::Waiting(now + Duration::from_millis(20));
        } else {
            self.stage = ConnectionStage::ResolvingPeer;
            violations::report(self.resolve_peer(cx));
        }
    }

    /// Starts the handshake, now that it is known whether to encrypt.
    pub(super) fn begin_handshake(&mut self, cx: &mut Context<'_>) -> Checked {
        match cx.resource.net()?.config() {
            Ok(config) => {
                self.stage = ConnectionStage::Handshaking(Box::new(Handshake::new(cx.env.now, config)));
            }
            Err(reason) => {
                tracing::error!(resource = %cx.resource.name, error = %reason, "cannot start the handshake; going StandAlone");
                self.stage = ConnectionStage::StandAlone;
            }
        }

        if self.is_handshaking() {
            for conn in std::mem::take(&mut self.pending_incoming) {
                // The connection may have closed in the meantime.
                if cx.env.sockets.get(conn).is_some() {
                    self.handle_incoming(cx, conn)?;
                }
            }
        }
        self.drive_handshake(cx, |_, _, _| ());

        Ok(())
    }

    /// Calls the handshake, if there is one, and executes its actions.
    pub(super) fn drive_handshake(
        &mut self,
        cx: &mut Context<'_>,
        call: impl FnOnce(&mut Handshake, Mono, &mut dyn Entropy),
    ) {
        if let Some(handshake) = self.handshake() {
            call(handshake, cx.env.now, &mut SystemEntropy);
        }
        while let Some(action) = self.handshake().and_then(Handshake::poll_action) {
            violations::report(self.run_handshake_action(cx, action));
        }

        // The handshake may now want bytes that it has left in a socket, or in the buffer of an encrypted one.
        for conn in handshake_sockets(cx, |_| true) {
            self.arm_recv(cx, conn);
        }
        for conn in handshake_sockets(cx, |socket| socket.cipher.is_some()) {
            if self.handshake_capacity(conn) > 0 {
                self.decrypt_for_handshake(cx, conn);
                self.arm_recv(cx, conn);
            }
        }

        if let Some(handshake) = self.handshake() {
            cx.env.wake_at(handshake.next_deadline());
        }
    }

    pub(super) fn is_handshaking(&self) -> bool {
        matches!(self.stage, ConnectionStage::Handshaking(_))
    }

    fn handshake(&mut self) -> Option<&mut Handshake> {
        if let ConnectionStage::Handshaking(handshake) = &mut self.stage { Some(handshake) } else { None }
    }

    /// How many bytes the handshake accepts from a socket.
    pub(super) fn handshake_capacity(&self, conn: SocketId) -> usize {
        if let ConnectionStage::Handshaking(handshake) = &self.stage {
            handshake.bytes_to_read(conn)
        } else {
            0
        }
    }

    fn run_handshake_action(&mut self, cx: &mut Context<'_>, action: HandshakeAction) -> Checked {
        match action {
            HandshakeAction::Connect => {
                if !self.paths.dial_first(&mut cx.env.sockets, cx.resource.key(), cx.resource.net()?) {
                    let ConnectionStage::Handshaking(handshake) = &mut self.stage else {
                        return Err(Violation::new("only a handshake dials"));
                    };
                    handshake.handle_connect_failed(cx.env.now, &mut SystemEntropy);
                }
            }
            HandshakeAction::Send(conn, bytes) => {
                self.send_raw(cx, conn, &bytes);
                self.arm_recv(cx, conn);
            }
            HandshakeAction::Close(conn) => self.close_when_sent(cx, conn),
            HandshakeAction::Done(HandshakeOutcome::Connected(connected)) => {
                self.handle_link_up(cx, &connected)?;
            }
            HandshakeAction::Done(HandshakeOutcome::Failed { reason, next }) => {
                self.handle_attempt_failed(cx, reason, next);
            }
        }

        Ok(())
    }

    pub(super) fn handle_attempt_failed(
        &mut self,
        cx: &mut Context<'_>,
        reason: impl Into<DisconnectCause>,
        next: ReconnectDecision,
    ) {
        self.record_error(cx.resource, reason);
        encryption::close_auth_handshakes(cx);

        self.stage = match next {
            ReconnectDecision::Retry(after) => ConnectionStage::Waiting(cx.env.now + after),
            ReconnectDecision::StandAlone => ConnectionStage::StandAlone,
        };
        cx.env.wake_now();
    }
}
