//! Text requests in the full feature phase (RFC 7143 11.10, 11.11, appendix C): SendTargets, and renegotiation at the target's
//! request.

use base::Mono;
use iscsi::discovery::parse_records;
use iscsi::negotiate::{Negotiator, Role};
use iscsi::params::Key;
use iscsi::pdu::{LoginStage, RequestPdu, Tag, TextRequest, TextResponse};
use iscsi::serial::Serial;
use iscsi::text::{DuplicateKeyPolicy, Text, TextAccumulator, TextLimits, TextWriter};

use crate::session::rx::DropReason;
use crate::session::tasks::TagUse;
use crate::session::tx::PduFormat;
use crate::session::{ConnId, Session, SessionAction, SessionContext};

/// The maximum number of Text Responses in one exchange: enough for the 16 MiB text limit at 512 bytes each.
const RESPONSES_MAX: u32 = 32 * 1024;

pub(super) struct TextExchange {
    conn: ConnId,
    itt: Tag,
    discovery: bool,
    incoming: TextAccumulator,
    responses: u32,
    pub deadline: Mono,
}

impl Session {
    /// Sends SendTargets=All.
    pub(super) fn discover(&mut self, cx: &mut SessionContext<'_>, conn: ConnId) {
        let mut out = TextWriter::new();
        out.pair(Key::SendTargets.name(), "All");
        self.start_text_exchange(cx, conn, true, &out);
    }

    /// Handles a negotiation request (RFC 7143 11.9.1 event 4). The initiator has nothing to change, so it declares its current
    /// MaxRecvDataSegmentLength again.
    pub(super) fn renegotiate(&mut self, cx: &mut SessionContext<'_>, index: usize) {
        if self.exchange.is_some() {
            return;
        }

        let conn = self.conns[index].id;
        let mut out = TextWriter::new();
        out.pair(Key::MaxRecvDataSegmentLength.name(), self.conns[index].params.max_recv_len);
        self.start_text_exchange(cx, conn, false, &out);
    }

    fn start_text_exchange(
        &mut self,
        cx: &mut SessionContext<'_>,
        conn: ConnId,
        discovery: bool,
        text: &TextWriter,
    ) {
        let itt = TagUse::Text.tag(self.next_tag_number());
        let limits = if discovery { TextLimits::DISCOVERY } else { TextLimits::NEGOTIATION };
        self.exchange = Some(TextExchange {
            conn,
            itt,
            discovery,
            incoming: TextAccumulator::new(limits),
            responses: 0,
            deadline: cx.now + self.config.timeouts.login,
        });

        self.text_request(conn, itt, Tag::RESERVED, 0, text.as_bytes().to_vec());
    }

    fn text_request(&mut self, conn: ConnId, itt: Tag, ttt: Tag, lun: u64, data: Vec<u8>) {
        self.stats.text_cmd_pdus += 1;
        let pdu = TextRequest {
            immediate: true,
            final_: true,
            continues: false,
            lun,
            itt,
            ttt,
            cmd_sn: self.cmd_sn,
            exp_stat_sn: Serial(0),
            data_len: 0,
        };

        self.send(conn, &RequestPdu::Text(pdu), data);
    }

    /// Handles a Text Response, which may be only a part of the reply.
    pub(super) fn text_response(
        &mut self,
        cx: &mut SessionContext<'_>,
        index: usize,
        p: &TextResponse,
        data: &[u8],
    ) -> Result<(), DropReason> {
        self.stats.text_rsp_pdus += 1;
        let conn = self.conns[index].id;
        let Some(exchange) = self.exchange.as_mut().filter(|e| e.itt == p.itt && e.conn == conn) else {
            return Err("a Text Response that matches no request".into());
        };

        exchange.responses += 1;
        if exchange.responses > RESPONSES_MAX {
            return Err("a text reply is split into too many Text Responses".into());
        }

        // Targets from the RFC 3720 era omit the C bit on the pieces of a long reply, so use the F bit to find the last piece.
        let duplicate_keys =
            if exchange.discovery { DuplicateKeyPolicy::TargetRecords } else { DuplicateKeyPolicy::Refused };
        let text =
            exchange.incoming.push(data, !p.final_, duplicate_keys).map_err(|error| error.to_string())?;
        let Some(text) = text else {
            self.text_request(conn, p.itt, p.ttt, p.lun, Vec::new());
            return Ok(());
        };

        let discovery = exchange.discovery;
        self.exchange = None;

        if discovery {
            self.on_send_targets_reply(cx, &text)
        } else {
            self.on_negotiation_reply(index, &text)
        }
    }

    fn on_send_targets_reply(&mut self, cx: &mut SessionContext<'_>, text: &Text) -> Result<(), DropReason> {
        if let Some(value) = text.get(Key::SendTargets.name()) {
            return Err(format!("the target replied with SendTargets={value}").into());
        }

        self.actions.push_back(SessionAction::Discovered(parse_records(text)));
        self.is_local_logout = true;
        self.send_logout(cx);
        Ok(())
    }

    fn on_negotiation_reply(&mut self, index: usize, text: &Text) -> Result<(), DropReason> {
        let mut negotiator =
            Negotiator::joining(Role::Initiator, self.config.settings.clone(), self.params.clone());
        let mut out = TextWriter::new();
        negotiator.receive(text, LoginStage::FullFeature, &mut out).map_err(|error| error.to_string())?;

        if text.get(Key::MaxRecvDataSegmentLength.name()).is_some() {
            let conn = &mut self.conns[index];
            conn.params.max_send_len = negotiator.connection().max_send_len;
            conn.format = PduFormat::of(&conn.params, &self.params);
        }
        Ok(())
    }
}
