//! Receives bytes, and passes each PDU to the login, the fast path or the full feature phase.

use block::RxBatch;
use iscsi::pdu::RequestPdu;

use super::SessionMachine;
use crate::session::api::{ConnId, MachineContext};
use crate::session::conn::{CloseReason, ConnectionPhase};
use crate::session::fast_path::{
    DECLINED_MAX, FastPathOutcome, FastPathUnits, is_steady_state, serve_commands,
};
use crate::session::login::parse_login_header;
use crate::session::rx::{HeaderError, RxStage, SegmentSink};

impl SessionMachine {
    /// Provides the buffers for the next receive. Returns `None` if a receive is in flight, if the connection must not be read
    /// for now ([`crate::session::TargetAction::Resume`] follows), or if it has ended.
    pub fn take_rx(&mut self, cx: &mut MachineContext<'_>, id: ConnId) -> Option<RxBatch> {
        let limit = self.config.connection_tx_bytes_max;
        let conn = self.conns.get_mut(id)?;
        if conn.rx.receive_in_flight || conn.phase == ConnectionPhase::Closing {
            return None;
        }

        if conn.rx.is_input_suspended || conn.tx.queued_bytes() > limit {
            conn.rx.awaits_resume = true;
            return None;
        }

        let session = conn.session;
        Some(conn.rx.begin_receive(cx.pool, |task, at, len| {
            // At recovery level 2 a command outlives its connection, and so must its memory.
            self.sessions.get(session?).filter(|s| s.recovery_level() < 2)?;
            self.tasks.get_mut(task)?.write.lend(cx.pool, at, len)
        }))
    }

    /// Returns a batch from [`SessionMachine::take_rx`] with `n` received bytes, and processes them. 0 means the end of the stream.
    pub fn rx_done(&mut self, cx: &mut MachineContext<'_>, id: ConnId, batch: RxBatch, n: usize) {
        self.rx_store(cx, id, batch, n);
        self.pump(cx, id);
    }

    /// Like `rx_done`, without processing the bytes. [`SessionMachine::pump_fast_path`] or [`SessionMachine::pump`] must follow.
    pub fn rx_store(&mut self, cx: &mut MachineContext<'_>, id: ConnId, batch: RxBatch, n: usize) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        conn.rx.end_receive(batch, n, conn.format.data_digest, &mut self.tasks);

        if n == 0 {
            self.end_conn(cx, id, CloseReason::ConnectionLost);
            return;
        }

        conn.keepalive.on_input(cx.now);
    }

    /// Processes all received bytes.
    pub fn pump(&mut self, cx: &mut MachineContext<'_>, id: ConnId) {
        while self.step(cx, id) {}
    }

    /// Processes the received bytes, and completes commands through `units` where possible. Returns true if it stopped early because
    /// `bytes_max` bytes, or a few large reads, are queued for sending. The caller must then call this method or
    /// [`SessionMachine::pump`] again.
    pub fn pump_fast_path(
        &mut self,
        cx: &mut MachineContext<'_>,
        id: ConnId,
        units: &mut dyn FastPathUnits,
        bytes_max: usize,
    ) -> bool {
        let mut declined = 0;
        while declined < DECLINED_MAX {
            let Some(conn) = self.conns.get_mut(id) else { return false };
            let session = conn.session.and_then(|session| self.sessions.get_mut(session));
            let Some(session) = session.filter(|session| is_steady_state(conn, session)) else { break };
            let (next, any) = serve_commands(conn, session, cx.pool, units, bytes_max);
            if any {
                declined = 0;
                conn.request_transmit(&mut self.actions);
            }

            match next {
                FastPathOutcome::Full => return true,
                FastPathOutcome::Missing => return false,
                FastPathOutcome::Declined => declined += 1,
                FastPathOutcome::Other | FastPathOutcome::Completed => break,
            }

            loop {
                if !self.step(cx, id) {
                    return false;
                }
                if self.conns.get(id).is_none_or(|conn| conn.rx.is_between_pdus()) {
                    break;
                }
            }
        }

        self.pump(cx, id);
        false
    }

    /// Processes the next part of a PDU. Returns false if it has not arrived, or must not be processed yet.
    #[inline]
    fn step(&mut self, cx: &mut MachineContext<'_>, id: ConnId) -> bool {
        let Some(conn) = self.conns.get_mut(id) else { return false };
        if conn.phase == ConnectionPhase::Closing || conn.rx.is_input_suspended {
            return false;
        }

        match conn.rx.stage() {
            RxStage::Header => self.on_header(cx, id),
            RxStage::Data => conn.rx.read_data(conn.format.data_digest, cx.pool, &mut self.tasks),
            RxStage::Trailer => {
                let Some(intact) = conn.rx.read_trailer(conn.format.data_digest) else { return false };
                self.on_pdu(cx, id, intact);
                true
            }
        }
    }

    fn on_header(&mut self, cx: &mut MachineContext<'_>, id: ConnId) -> bool {
        let Some(conn) = self.conns.get_mut(id) else { return false };
        let data_len = match conn.rx.read_header(conn.format.header_digest, conn.max_recv_segment) {
            Ok(data_len) => data_len,
            Err(HeaderError::Incomplete) => return false,
            Err(HeaderError::Digest) => {
                // The length cannot be trusted either, so the next PDU cannot be found (RFC 7143 7.8).
                conn.count_digest_error(&mut self.sessions);
                self.end_conn(cx, id, CloseReason::Protocol("header digest error"));
                return false;
            }
            Err(HeaderError::SegmentTooLong) => {
                conn.count_format_error(&mut self.sessions);
                self.end_conn(
                    cx,
                    id,
                    CloseReason::Protocol("data segment longer than MaxRecvDataSegmentLength"),
                );
                return false;
            }
        };

        match conn.phase {
            ConnectionPhase::Login => match parse_login_header(conn.rx.bhs()) {
                Ok(request) => {
                    conn.rx.request = Some(request);
                    conn.rx.sink = SegmentSink::Gather;
                }
                Err(rejection) => self.refuse_login(cx, id, rejection),
            },
            ConnectionPhase::Full => self.on_full_feature_header(cx, id),
            ConnectionPhase::Closing => return false,
        }

        let Some(conn) = self.conns.get_mut(id) else { return false };
        if data_len > 0 {
            conn.rx.begin_data();
        } else if conn.phase != ConnectionPhase::Closing {
            self.on_pdu(cx, id, true);
        }
        true
    }

    /// Handles a complete PDU. `intact` says whether its data digest is correct.
    fn on_pdu(&mut self, cx: &mut MachineContext<'_>, id: ConnId, intact: bool) {
        let Some(conn) = self.conns.get_mut(id) else { return };
        let data = conn.rx.take_gathered();
        let Some(request) = conn.rx.request.take() else { return };
        let sink = std::mem::take(&mut conn.rx.sink);

        if !intact {
            conn.count_digest_error(&mut self.sessions);
        }

        match (conn.phase, &request) {
            (ConnectionPhase::Login, RequestPdu::Login(pdu)) => self.login_pdu(cx, id, pdu, &data),
            (ConnectionPhase::Full, _) => self.on_full_feature_pdu(cx, id, request, sink, data, intact),
            _ => {}
        }
    }
}
