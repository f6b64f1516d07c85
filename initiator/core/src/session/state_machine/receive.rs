//! Receives bytes, and passes each PDU to the login or the full feature phase.

use block::RxBatch;
use iscsi::params::{DigestKind, RECV_LEN_DEFAULT};
use iscsi::pdu::ResponsePdu;

use super::Session;
use crate::session::api::{ConnId, LoginFailure, SessionContext};
use crate::session::conn::ConnectionPhase;
use crate::session::rx::{DropReason, RxStage, SegmentSink};

impl Session {
    /// Returns the buffers for the next receive, or `None` if a receive is pending or the connection must not be read.
    pub fn take_rx(&mut self, cx: &mut SessionContext<'_>, conn: ConnId) -> Option<RxBatch> {
        let c = self.conns.iter_mut().find(|c| c.id == conn)?;
        if c.rx.is_batch_lent || !matches!(c.phase, ConnectionPhase::Login | ConnectionPhase::Full) {
            return None;
        }

        Some(c.rx.begin_receive(cx.pool, &mut self.tasks))
    }

    /// Takes back a batch from [`Session::take_rx`] with `n` received bytes. 0 means the end of the stream.
    pub fn rx_done(&mut self, cx: &mut SessionContext<'_>, conn: ConnId, batch: RxBatch, n: usize) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        if !c.rx.is_batch_lent {
            return;
        }

        c.rx.is_batch_lent = false;
        let mut staged = n;
        let is_staging_only = batch.direct.is_none();

        if let Some(buf) = batch.direct {
            let digest = c.params.data_digest == DigestKind::Crc32c;
            let (got, finished) = c.rx.return_direct_buffer(buf, n, digest, &mut self.tasks);
            staged -= got;

            if let Some(itt) = finished {
                self.finish(itt);
            }
        }

        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        if c.phase == ConnectionPhase::Dead {
            self.free_dead_conns();
            return;
        }

        c.rx.return_staging_buffer(batch.staging, staged, is_staging_only);
        if n == 0 {
            self.on_connection_lost(
                cx,
                conn,
                "the target closed the connection",
                LoginFailure::ConnectionLost,
            );
            return;
        }

        c.last_rx = cx.now;
        self.stats.rx_bytes += n as u64;

        if let Err(reason) = self.pump(cx, conn) {
            self.on_connection_lost(cx, conn, &reason, LoginFailure::Protocol(reason.clone().into_owned()));
        }
    }

    /// Processes all received bytes.
    fn pump(&mut self, cx: &mut SessionContext<'_>, conn: ConnId) -> Result<(), DropReason> {
        loop {
            let Some(index) = self.conns.iter().position(|c| c.id == conn) else { return Ok(()) };
            let c = &mut self.conns[index];
            let digest = c.params.data_digest == DigestKind::Crc32c && c.phase == ConnectionPhase::Full;

            let more = match (c.phase, c.rx.stage()) {
                (ConnectionPhase::Dead, _) => return Ok(()),
                (_, RxStage::Header) => self.on_header(cx, index)?,
                (_, RxStage::Data) => c.rx.read_data(digest, &mut self.tasks),
                (_, RxStage::Trailer) => {
                    let is_complete = c.rx.read_trailer(digest, &mut self.stats)?;
                    if is_complete {
                        self.on_pdu(cx, index)?;
                    }
                    is_complete
                }
            };
            if !more {
                return Ok(());
            }
        }
    }

    #[inline]
    fn on_header(&mut self, cx: &mut SessionContext<'_>, index: usize) -> Result<bool, DropReason> {
        let conn = &mut self.conns[index];
        let is_full = conn.phase == ConnectionPhase::Full;
        let has_digest = is_full && conn.params.header_digest == DigestKind::Crc32c;
        let max = if is_full { conn.params.max_recv_len } else { RECV_LEN_DEFAULT };
        let Some((pdu, data_len)) = conn.rx.read_header(has_digest, max, &mut self.stats)? else {
            return Ok(false);
        };

        let sink = match &pdu {
            ResponsePdu::DataIn(p) if is_full => self.data_in_header(index, p)?,
            _ => SegmentSink::Gather,
        };

        if data_len > 0 {
            self.conns[index].rx.begin_data(sink);
        } else {
            self.on_pdu(cx, index)?;
        }
        Ok(true)
    }

    /// Dispatches a completely received PDU.
    #[inline]
    fn on_pdu(&mut self, cx: &mut SessionContext<'_>, index: usize) -> Result<(), DropReason> {
        let conn = &mut self.conns[index];
        let Some(pdu) = conn.rx.take_pdu() else { return Ok(()) };
        let id = conn.id;
        let phase = conn.phase;
        if phase == ConnectionPhase::Full
            && let ResponsePdu::DataIn(p) = &pdu
        {
            return self.data_in(index, p);
        }

        let data = conn.rx.take_gathered();
        let result = if phase == ConnectionPhase::Full {
            self.on_full_feature_pdu(cx, index, &pdu, &data)
        } else {
            self.login_pdu(cx, id, &pdu, &data);
            Ok(())
        };

        if let Some(conn) = self.conns.iter_mut().find(|c| c.id == id) {
            conn.rx.return_gathered(data);
        }
        result
    }
}
