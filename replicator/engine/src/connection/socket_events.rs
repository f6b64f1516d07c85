//! Passes what happens on a resource's sockets to the authentication, the handshake or the packet reader.

use std::io;
use std::os::fd::OwnedFd;

use base::invariant::{Checked, require};
use block::RxBatch;
use reactor::{Event, net};
use replicator_core::peer::handshake::SocketId;

use super::disconnect_cause::DisconnectCause;
use super::{Connection, ConnectionStage, INCOMING_SOCKETS_MAX};
use crate::resource::Context;
use crate::sockets::{PeerSocket, SocketPurpose};
use crate::violations;

fn open_socket<'c>(cx: &'c mut Context<'_>, conn: SocketId) -> Checked<&'c mut PeerSocket> {
    require(cx.env.sockets.get(conn), "only the events of open sockets reach their resource")
}

impl Connection {
    /// Handles an event of an open socket. The socket table handles the completion of sends itself.
    pub fn on_socket_event(&mut self, cx: &mut Context<'_>, conn: SocketId, event: Event) -> Checked {
        match event {
            Event::Accepted { result, .. } => self.accepted(cx, conn, result),
            Event::Connected { result, .. } => self.connected(cx, conn, &result),
            Event::Received { batch, result, .. } => self.received(cx, conn, batch, result.unwrap_or(0)),
            Event::Ready { .. } => self.ready(cx, conn),
            Event::Sent { .. } | Event::Woken => Ok(()),
        }
    }

    fn accepted(&mut self, cx: &mut Context<'_>, listener: SocketId, result: io::Result<OwnedFd>) -> Checked {
        cx.env.sockets.accept(listener);
        let Ok(fd) = result else { return Ok(()) };

        let config = cx.resource.net()?;
        let from = net::peer(&fd).ok().map(|address| address.ip().to_canonical());
        if !from.is_some_and(|ip| self.paths.is_peer(config, ip)) {
            tracing::info!(
                resource = cx.resource.name.as_str(), address = ?from,
                "closing a connection from an address that is not the peer's"
            );
            return Ok(());
        }
        if net::tune(&fd).is_err() {
            return Ok(());
        }

        let conn = cx.env.sockets.add(cx.resource.key(), fd, SocketPurpose::Handshaking);
        match self.stage {
            // The peer is there, so the next attempt starts now.
            ConnectionStage::Waiting(_) => {
                self.stage = ConnectionStage::Waiting(cx.env.now);
                cx.env.wake_now();
            }
            ConnectionStage::ResolvingPeer => {}
            _ => return self.handle_incoming(cx, conn),
        }

        self.pending_incoming.push(conn);
        if self.pending_incoming.len() > INCOMING_SOCKETS_MAX {
            cx.env.sockets.close(self.pending_incoming.remove(0));
        }

        Ok(())
    }

    fn connected(&mut self, cx: &mut Context<'_>, conn: SocketId, result: &io::Result<()>) -> Checked {
        let socket = open_socket(cx, conn)?;
        if result.is_ok() && socket.clear_dial_timeout().is_ok() {
            socket.usage = SocketPurpose::Handshaking;
            return self.handle_outgoing(cx, conn);
        }

        if self.is_handshaking()
            && self.paths.dial_next(&mut cx.env.sockets, cx.resource.key(), cx.resource.net()?)
        {
            cx.env.sockets.close(conn);
        } else {
            self.handle_outgoing_failure(cx, conn);
        }

        Ok(())
    }

    /// Starts a receive on a socket, if its data is wanted.
    pub fn arm_recv(&self, cx: &mut Context<'_>, conn: SocketId) {
        cx.env.sockets.arm_recv(conn, || cx.resource.machine.is_busy(), || self.handshake_capacity(conn));
    }

    /// Handles data or end of file on a socket that is not being read.
    fn ready(&mut self, cx: &mut Context<'_>, conn: SocketId) -> Checked {
        let socket = open_socket(cx, conn)?;
        socket.end_recv();
        if matches!(socket.usage, SocketPurpose::Established(_) | SocketPurpose::Authenticating(_)) {
            // The poll was submitted before the socket reached this stage.
            self.arm_recv(cx, conn);
            return Ok(());
        }

        let mut first = [0_u8; 8];
        match socket.peek(&mut first) {
            Ok(count @ 1..) if self.detect_encrypted_peer(cx, &first[..count])? => {}
            Ok(1..) | Err(rustix::io::Errno::AGAIN) => {
                // Data that the handshake does not want yet stays in the socket, which is checked again later.
                if self.handshake_capacity(conn) > 0 {
                    self.arm_recv(cx, conn);
                }
            }
            Ok(0) | Err(_) => self.on_socket_closed(cx, conn),
        }

        Ok(())
    }

    /// `count` is 0 if the connection has ended or failed.
    fn received(&mut self, cx: &mut Context<'_>, conn: SocketId, batch: RxBatch, count: usize) -> Checked {
        let socket = open_socket(cx, conn)?;
        socket.end_recv();
        if count == 0 {
            self.on_socket_closed(cx, conn);
            return Ok(());
        }

        match (&mut socket.cipher, &mut socket.usage) {
            (Some(encryption), SocketPurpose::Established(_)) => {
                encryption.opener.return_buffer(batch, count);
                self.unread.push_back(conn);
                return Ok(());
            }
            (None, SocketPurpose::Established(reader)) => {
                reader.on_received(batch, count);
                self.unread.push_back(conn);
                return Ok(());
            }
            (Some(encryption), _) => {
                encryption.opener.return_buffer(batch, count);
                self.decrypt_for_handshake(cx, conn);
            }
            (None, SocketPurpose::Authenticating(_)) => {
                self.on_auth_bytes(cx, conn, &batch.staging[..count])?;
            }
            (None, _) => {
                let bytes = &batch.staging[..count];
                if self.detect_encrypted_peer(cx, bytes)? {
                    return Ok(());
                }
                self.drive_handshake(cx, |h, now, entropy| h.handle_received(now, entropy, conn, bytes));
            }
        }
        self.arm_recv(cx, conn);

        Ok(())
    }

    /// Handles a connection that has ended or can no longer send, unless it has been closed already.
    pub fn on_socket_closed(&mut self, cx: &mut Context<'_>, conn: SocketId) {
        let Some(socket) = cx.env.sockets.get(conn) else { return };

        match &socket.usage {
            SocketPurpose::Authenticating(auth) if auth.is_outgoing => self.handle_auth_aborted(cx, conn),
            SocketPurpose::Authenticating(_) => cx.env.sockets.close(conn),
            SocketPurpose::Established(_) => {
                cx.env.sockets.close(conn);
                self.handle_link_lost(cx, DisconnectCause::inconclusive("the connection ended"));
            }
            _ => {
                cx.env.sockets.close(conn);
                self.drive_handshake(cx, |handshake, now, entropy| {
                    handshake.handle_closed(now, entropy, conn);
                });
            }
        }
    }

    /// Handles an outgoing connection that failed or is unusable.
    pub(super) fn handle_outgoing_failure(&mut self, cx: &mut Context<'_>, conn: SocketId) {
        cx.env.sockets.close(conn);
        self.fail_handshake_connect(cx);
    }

    pub(super) fn fail_handshake_connect(&mut self, cx: &mut Context<'_>) {
        self.drive_handshake(cx, |handshake, now, entropy| handshake.handle_connect_failed(now, entropy));

        if self.is_handshaking() {
            violations::report(self.resolve_peer(cx));
        }
    }

    pub(super) fn send_raw(&mut self, cx: &mut Context<'_>, conn: SocketId, bytes: &[u8]) {
        cx.env.sockets.queue_raw_bytes(conn, bytes);
        self.transmit(cx, conn);
    }

    pub(super) fn close_when_sent(&mut self, cx: &mut Context<'_>, conn: SocketId) {
        cx.env.sockets.close_after_send(conn);
        self.transmit(cx, conn);
    }

    fn transmit(&mut self, cx: &mut Context<'_>, conn: SocketId) {
        if cx.env.sockets.transmit(conn).is_err() {
            self.on_socket_closed(cx, conn);
        }
    }
}
