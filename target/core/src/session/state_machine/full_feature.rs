//! The full feature phase (RFC 7143 7, 8.1 S5): handles each initiator PDU, in CmdSN order.

use iscsi::pdu::{
    LogoutReason, LogoutRequest, LogoutResponse, PduError, RejectReason, RequestPdu, ResponsePdu, Tag,
    TextRequest,
};
use iscsi::serial::Serial;

use crate::session::api::*;
use crate::session::conn::CloseReason;
use crate::session::rx::SegmentSink;
use crate::session::session_state::{CmdSnVerdict, OutOfOrderItem};
use crate::session::state_machine::SessionMachine;
use crate::session::text::{TextContext, TextRequestError};
use crate::session::tmf::TmfKind;

/// Maximum bytes per session in PDUs that wait for their CmdSN. PDUs wait only if the session has several connections, and only
/// briefly.
const HELD_BYTES_MAX: usize = 256 * 1024;

impl SessionMachine {
    /// Handles a header, and decides where the data segment goes.
    pub(super) fn on_full_feature_header(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        if let Some(s) = conn.session.and_then(|s| self.sessions.get_mut(s)) {
            s.info.stats.pdus_in += 1;
        }

        let request = match RequestPdu::parse(conn.rx.bhs()) {
            Ok(request) => request,
            Err(error @ PduError::UnknownOpcode(_)) => {
                conn.count_format_error(&mut self.sessions);
                conn.reject(error.reject_reason(), &mut self.actions);
                return;
            }
            Err(error) => {
                // RFC 7143 7.7: a format error ends the connection.
                tracing::debug!(conn = %id, %error, "malformed PDU");
                conn.count_format_error(&mut self.sessions);
                self.protocol_error(cx, id, error.reject_reason(), "malformed PDU");
                return;
            }
        };

        conn.rx.request = Some(request);
        if let Some(sn) = exp_stat_sn(&request) {
            conn.retained.acknowledge(sn, conn.stat_sn);
        }

        match &request {
            RequestPdu::ScsiCommand(pdu) => self.command_header(cx, id, pdu),
            RequestPdu::DataOut(pdu) => self.data_out_header(id, pdu),
            RequestPdu::NopOut(_) | RequestPdu::Text(_) => conn.rx.sink = SegmentSink::Gather,
            RequestPdu::Login(_) => {
                self.protocol_error(
                    cx,
                    id,
                    RejectReason::ProtocolError,
                    "Login Request in the full feature phase",
                );
            }
            RequestPdu::Tmf(_) | RequestPdu::Logout(_) | RequestPdu::Snack(_) => {}
        }
    }

    /// Handles a complete PDU. `intact` says whether its data digest is correct.
    pub(super) fn on_full_feature_pdu(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        request: RequestPdu,
        sink: SegmentSink,
        data: Vec<u8>,
        intact: bool,
    ) {
        match &request {
            RequestPdu::ScsiCommand(pdu) => return self.command_pdu(cx, id, pdu, sink, intact),
            RequestPdu::DataOut(pdu) => return self.data_out_pdu(cx, id, pdu, sink, intact),

            _ => {}
        }

        let Some(conn) = self.conns.get_mut(id) else { return };
        let Some(session) = conn.session else { return };
        let Some(s) = self.sessions.get_mut(session) else { return };

        if let RequestPdu::Snack(pdu) = &request {
            if !conn.retains_responses {
                return self.protocol_error(
                    cx,
                    id,
                    RejectReason::CommandNotSupported,
                    "SNACK at error recovery level 0",
                );
            }

            let task = s.tasks.get(&pdu.itt.0).and_then(|task| self.tasks.get(*task));
            return conn.answer_snack(pdu, task, &mut self.actions);
        }

        if !intact {
            if s.recovery_level() == 0 {
                self.protocol_error(cx, id, RejectReason::DataDigestError, "data digest error");
            } else {
                conn.reject(RejectReason::DataDigestError, &mut self.actions);
            }
            return;
        }

        let Some((sn, immediate)) = cmd_sn(&request) else { return };
        match s.admit(sn, immediate) {
            CmdSnVerdict::Ignore => {}
            CmdSnVerdict::InOrder => {
                if !immediate {
                    s.exp_cmd_sn = s.exp_cmd_sn.next();
                }

                self.deliver(cx, id, request, data);
                self.deliver_held(cx, session);
            }
            CmdSnVerdict::OutOfOrder if s.held_bytes + data.len() > HELD_BYTES_MAX => {
                self.protocol_error(
                    cx,
                    id,
                    RejectReason::ProtocolError,
                    "too much data received ahead of its CmdSN",
                );
            }
            CmdSnVerdict::OutOfOrder => {
                self.consume_cmd_sn(cx, session, sn, immediate, OutOfOrderItem::Pdu(id, request, data));
            }
        }
    }

    /// Handles a PDU whose CmdSN is due.
    pub(super) fn deliver(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        request: RequestPdu,
        data: Vec<u8>,
    ) {
        let Some(conn) = self.conns.live_mut(id) else { return };
        match request {
            RequestPdu::NopOut(pdu) => conn.answer_nop_out(&pdu, data, &mut self.actions),
            RequestPdu::Text(pdu) => self.text_request(cx, id, &pdu, &data),
            RequestPdu::Tmf(pdu) => self.task_management(cx, id, pdu),
            RequestPdu::Logout(pdu) => self.logout(cx, id, &pdu),
            _ => {}
        }
    }

    /// Handles a Text Request whose CmdSN is due.
    fn text_request(&mut self, cx: &mut MachineContext<'_>, id: ConnId, pdu: &TextRequest, data: &[u8]) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let Some(session) = conn.session.and_then(|s| self.sessions.get(s)) else { return };
        if pdu.ttt.is_reserved() {
            let ttt = conn.next_ping_tag();
            conn.text.start(pdu.itt, ttt);
        }

        let max_segment = &mut conn.format.max_segment;
        let mut context = TextContext { session, peer: conn.peer, directory: &*cx.directory, max_segment };
        let (reason, detail) = match conn.text.on_request(&mut context, pdu, data) {
            Ok((response, data)) => return conn.reply(&ResponsePdu::Text(response), data, &mut self.actions),
            Err(TextRequestError::UnknownExchange) => {
                (RejectReason::InvalidPduField, "Text Request for an unknown exchange")
            }
            Err(TextRequestError::ResponseIncomplete) => (
                RejectReason::ProtocolError,
                "expected an empty Text Request while the response is incomplete",
            ),
            Err(TextRequestError::Invalid(error)) => {
                tracing::debug!(conn = %id, error, "invalid Text Request");
                conn.count_format_error(&mut self.sessions);
                (RejectReason::ProtocolError, "invalid Text Request")
            }
        };

        self.protocol_error(cx, id, reason, detail);
    }

    /// RFC 7143 11.14.
    fn logout(&mut self, cx: &mut MachineContext<'_>, id: ConnId, pdu: &LogoutRequest) {
        let Some(session) = self.conns.get(id).and_then(|c| c.session) else { return };
        let Some(s) = self.sessions.get(session) else { return };
        let named = self.conns.live_of(s).find(|c| c.cid == pdu.cid).map(|c| c.id);

        let response = match (pdu.reason, named) {
            (LogoutReason::CloseSession, _) | (LogoutReason::CloseConnection, Some(_)) => {
                let closes = named.filter(|_| pdu.reason == LogoutReason::CloseConnection);
                let tasks = self
                    .sessions
                    .tasks_of(session, &self.tasks, |t| closes.is_none_or(|conn| t.conn == conn));
                if let Some(conn) = self.conns.get_mut(closes.unwrap_or(id)) {
                    conn.rx.is_input_suspended = true;
                }

                self.start_job(cx, session, TmfKind::Logout { conn: id, itt: pdu.itt, closes }, tasks, false);
                return;
            }
            (LogoutReason::CloseConnection, None) => LogoutResponse::CidNotFound,
            (LogoutReason::RemoveForRecovery, _) if s.recovery_level() < 2 => {
                LogoutResponse::RecoveryNotSupported
            }
            (LogoutReason::RemoveForRecovery, Some(lost)) if lost == id => LogoutResponse::CleanupFailed,
            (LogoutReason::RemoveForRecovery, lost) => {
                if let Some(lost) = lost {
                    self.end_conn(cx, lost, CloseReason::Recovery);
                }
                LogoutResponse::Success
            }
            (LogoutReason::Other(_), _) => {
                if let Some(conn) = self.conns.get_mut(id) {
                    conn.reject(RejectReason::InvalidPduField, &mut self.actions);
                }
                return;
            }
        };

        if let Some((conn, s)) = self.conns.get_mut(id).zip(self.sessions.get(session)) {
            conn.send_logout_response(pdu.itt, response, &s.info.params, &mut self.actions);
        }
    }

    /// Completes a logout, once its tasks have ended.
    pub(super) fn logout_done(
        &mut self,
        cx: &mut MachineContext<'_>,
        session: SessionId,
        conn: ConnId,
        itt: Tag,
        closes: Option<ConnId>,
    ) {
        if let Some((conn, s)) = self.conns.get_mut(conn).zip(self.sessions.get(session)) {
            conn.send_logout_response(itt, LogoutResponse::Success, &s.info.params, &mut self.actions);
        }

        match closes {
            None => {
                if let Some(s) = self.sessions.get_mut(session) {
                    s.logged_out = true;
                }

                self.end_conn(cx, conn, CloseReason::Clean);
                self.session_down(cx, session);
            }
            Some(closes) => self.end_conn(cx, closes, CloseReason::Clean),
        }
    }
}

/// The CmdSN and immediate bit of a non-command PDU that has them.
fn cmd_sn(request: &RequestPdu) -> Option<(Serial, bool)> {
    match request {
        RequestPdu::NopOut(p) => Some((p.cmd_sn, p.immediate)),
        RequestPdu::Text(p) => Some((p.cmd_sn, p.immediate)),
        RequestPdu::Tmf(p) => Some((p.cmd_sn, p.immediate)),
        RequestPdu::Logout(p) => Some((p.cmd_sn, p.immediate)),
        RequestPdu::ScsiCommand(_) | RequestPdu::DataOut(_) | RequestPdu::Snack(_) | RequestPdu::Login(_) => {
            None
        }
    }
}

fn exp_stat_sn(request: &RequestPdu) -> Option<Serial> {
    Some(match request {
        RequestPdu::NopOut(p) => p.exp_stat_sn,
        RequestPdu::ScsiCommand(p) => p.exp_stat_sn,
        RequestPdu::Tmf(p) => p.exp_stat_sn,
        RequestPdu::Text(p) => p.exp_stat_sn,
        RequestPdu::DataOut(p) => p.exp_stat_sn,
        RequestPdu::Logout(p) => p.exp_stat_sn,
        RequestPdu::Snack(p) => p.exp_stat_sn,
        RequestPdu::Login(_) => return None,
    })
}
