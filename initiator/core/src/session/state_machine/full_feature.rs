//! PDUs of the full feature phase: sequence numbers, and everything other than SCSI commands (RFC 7143 4.2.2, 11.9, 11.15, 11.17
//! to 11.19).

use iscsi::params::TaskReporting;
use iscsi::pdu::{
    AsyncEvent, AsyncMessage, NopIn, NopOut, Opcode, Reject, RequestPdu, ResponsePdu, Tag,
    TargetSequenceNumbers, TmfResponse,
};
use iscsi::serial::Serial;

use crate::session::rx::DropReason;
use crate::session::state_machine::SessionPhase;
use crate::session::tasks::TagUse;
use crate::session::tx::TxItem;
use crate::session::{ConnId, Session, SessionAction, SessionContext};

/// The maximum number of queued replies to pings. A target that sends more pings without reading the replies is disconnected.
const PING_REPLIES_MAX: u32 = 256;

/// The longest Time2Wait that is honoured, so that a target that requests hours does not make its disks unavailable for hours.
pub(super) const TIME2WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(60);

impl Session {
    /// Handles any PDU except Data-In.
    pub(super) fn on_full_feature_pdu(
        &mut self,
        cx: &mut SessionContext<'_>,
        index: usize,
        pdu: &ResponsePdu,
        data: &[u8],
    ) -> Result<(), DropReason> {
        let sn = match pdu {
            ResponsePdu::Scsi(p) => {
                self.advance_stat_sn(index, p.sn.stat_sn)?;
                self.scsi_response(index, p, data)?;
                p.sn
            }
            ResponsePdu::R2t(p) => {
                self.r2t(index, p)?;
                p.sn
            }
            ResponsePdu::NopIn(p) => {
                self.nop_in(index, p)?;
                p.sn
            }
            ResponsePdu::Reject(p) => {
                self.advance_stat_sn(index, p.sn.stat_sn)?;
                self.reject(cx, index, p, data)?;
                p.sn
            }
            ResponsePdu::Tmf(p) => {
                self.advance_stat_sn(index, p.sn.stat_sn)?;
                self.stats.tmf_rsp_pdus += 1;
                self.on_tmf_response(cx, p.itt, p.response)?;
                p.sn
            }
            ResponsePdu::Text(p) => {
                self.advance_stat_sn(index, p.sn.stat_sn)?;
                self.text_response(cx, index, p, data)?;
                p.sn
            }
            ResponsePdu::Async(p) => {
                self.advance_stat_sn(index, p.sn.stat_sn)?;
                self.async_message(cx, index, p, data)?;
                p.sn
            }
            ResponsePdu::Logout(p) => {
                self.advance_stat_sn(index, p.sn.stat_sn)?;
                return self.logged_out(cx, p);
            }
            ResponsePdu::Login(_) => return Err("a Login Response after the login had finished".into()),
            ResponsePdu::DataIn(_) => return Ok(()),
        };
        self.update_cmd_window(sn)
    }

    /// Checks and advances StatSN. At error recovery level 0, a gap is an error, because the missing PDU is lost (RFC 7143
    /// 4.2.2.2).
    #[inline]
    pub(super) fn advance_stat_sn(&mut self, index: usize, stat_sn: Serial) -> Result<(), DropReason> {
        let conn = &mut self.conns[index];
        if stat_sn != conn.exp_stat_sn {
            return Err(format!("received StatSN {}, expected {}", stat_sn.0, conn.exp_stat_sn.0).into());
        }

        conn.exp_stat_sn = stat_sn.next();
        Ok(())
    }

    /// Applies ExpCmdSN and MaxCmdSN (RFC 7143 4.2.2.1). The window does not shrink if another connection has already delivered a
    /// newer MaxCmdSN.
    #[inline]
    pub(super) fn update_cmd_window(&mut self, sn: TargetSequenceNumbers) -> Result<(), DropReason> {
        if self.cmd_sn.precedes(sn.exp_cmd_sn) {
            return Err(
                format!("ExpCmdSN {} is ahead of the next CmdSN {}", sn.exp_cmd_sn.0, self.cmd_sn.0).into()
            );
        }

        if sn.max_cmd_sn.next().precedes(sn.exp_cmd_sn) {
            return Ok(());
        }

        if self.max_cmd_sn.precedes(sn.max_cmd_sn) {
            self.max_cmd_sn = sn.max_cmd_sn;
        }

        self.fill_window();
        Ok(())
    }

    fn nop_in(&mut self, index: usize, p: &NopIn) -> Result<(), DropReason> {
        self.stats.noop_rx_pdus += 1;
        if !p.itt.is_reserved() {
            self.advance_stat_sn(index, p.sn.stat_sn)?;
            let conn = &mut self.conns[index];
            if TagUse::of(p.itt) != Some(TagUse::Ping) {
                return Err("a NOP-In that matches no request".into());
            }

            if conn.ping.is_some_and(|ping| ping.itt == p.itt) {
                conn.ping = None;
            }
        }

        if !p.ttt.is_reserved() {
            let conn = &mut self.conns[index];
            conn.tx.ping_replies += 1;

            if conn.tx.ping_replies > PING_REPLIES_MAX {
                return Err("the target keeps sending pings without reading the replies".into());
            }

            let id = conn.id;
            self.nop_out(id, Tag::RESERVED, p.ttt, p.lun);
        }

        Ok(())
    }

    /// Sends a ping, or answers one.
    pub(super) fn nop_out(&mut self, conn: ConnId, itt: Tag, ttt: Tag, lun: u64) {
        self.stats.noop_tx_pdus += 1;
        let cmd_sn = self.cmd_sn;
        let exp_stat_sn = Serial(0);
        let pdu = NopOut { immediate: true, lun, itt, ttt, cmd_sn, exp_stat_sn, data_len: 0 };
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        let mut bhs = [0; 48];

        pdu.encode(&mut bhs);
        c.tx.push_nop(bhs);
        self.request_transmit(conn);
    }

    /// Queues a PDU. Its ExpStatSN and length are filled in when it is sent.
    pub(super) fn send(&mut self, conn: ConnId, pdu: &RequestPdu, data: Vec<u8>) {
        let Some(c) = self.conns.iter_mut().find(|c| c.id == conn) else { return };
        let mut bhs = [0; 48];
        pdu.encode(&mut bhs);
        c.tx.push(TxItem::Pdu { bhs, data });
        self.request_transmit(conn);
    }

    /// Handles a Reject (RFC 7143 11.17). At error recovery level 0, the session cannot survive the rejection of a SCSI command.
    fn reject(
        &mut self,
        cx: &mut SessionContext<'_>,
        index: usize,
        p: &Reject,
        data: &[u8],
    ) -> Result<(), DropReason> {
        self.stats.rjt_pdus += 1;
        let Some(bhs) = data.first_chunk::<48>() else {
            return Err("a Reject without the header of the rejected PDU".into());
        };

        let itt = Tag(u32::from_be_bytes([bhs[16], bhs[17], bhs[18], bhs[19]]));
        let opcode = Opcode::of(bhs[0]);
        match (opcode, TagUse::of(itt)) {
            (Some(Opcode::TmfRequest), Some(TagUse::Tmf)) => {
                self.on_tmf_response(cx, itt, TmfResponse::Rejected)
            }
            // Rejecting a ping also proves that the target is alive.
            (Some(Opcode::NopOut), Some(TagUse::Ping)) => {
                self.conns[index].ping.take_if(|ping| ping.itt == itt);
                Ok(())
            }
            // The target rejected the reply to one of its own pings, because it is no longer waiting for that reply.
            (Some(Opcode::NopOut), None) if itt.is_reserved() => Ok(()),
            _ => Err(format!(
                "the target rejected {}: reason {:#04x} ({:?})",
                opcode.map_or_else(|| "a PDU".to_owned(), |o| format!("{o:?}")),
                p.reason.code(),
                p.reason
            )
            .into()),
        }
    }

    fn async_message(
        &mut self,
        cx: &mut SessionContext<'_>,
        index: usize,
        p: &AsyncMessage,
        data: &[u8],
    ) -> Result<(), DropReason> {
        self.stats.async_pdus += 1;
        let seconds = |n: u16| std::time::Duration::from_secs(n.into());

        match p.event {
            AsyncEvent::Scsi => {
                let len = data.first_chunk::<2>().map_or(0, |len| usize::from(u16::from_be_bytes(*len)));
                let Some(sense) = data.get(2..2 + len).filter(|s| !s.is_empty()) else {
                    return Err("a SCSI event without sense data".into());
                };

                self.actions.push_back(SessionAction::LunEvent { lun: p.lun, sense: sense.to_vec() });
            }
            AsyncEvent::LogoutRequest => {
                // Allow half of the target's time limit for the commands in flight, and half for the logout.
                if self.phase == SessionPhase::Up && self.requested_logout_deadline.is_none() {
                    self.requested_logout_deadline = Some(cx.now + seconds(p.parameter3) / 2);
                    self.is_ended_by_target = true;

                    if self.tasks.is_empty() {
                        self.send_logout(cx);
                    }
                }
            }
            AsyncEvent::ConnectionDrop | AsyncEvent::SessionDrop => {
                self.is_ended_by_target = true;
                self.reconnect.wait_until(cx.now + seconds(p.parameter2).min(TIME2WAIT_MAX));
                return Err(
                    "the target announced that it is dropping the connection (asynchronous message)".into()
                );
            }
            AsyncEvent::NegotiationRequest => self.renegotiate(cx, index),
            AsyncEvent::TasksTerminated if self.params.task_reporting == TaskReporting::FastAbort => {
                // RFC 7143 4.2.3.4: the commands that had reached the target are terminated, and the target waits for an
                // acknowledgment.
                self.complete_terminated_tasks(cx, Some(p.lun), p.sn.exp_cmd_sn);
                let conn = self.conns[index].id;
                self.nop_out(conn, Tag::RESERVED, Tag::RESERVED, 0);
            }
            AsyncEvent::TasksTerminated => {
                return Err("the target reported FastAbort task termination, which was not negotiated".into());
            }
            AsyncEvent::Vendor | AsyncEvent::Other(_) => {}
        }

        Ok(())
    }
}
