//! Processes and checks the target's responses.

use base::{INCARNATION_FENCED, INCARNATION_KEY, Mono};
use iscsi::digest;
use iscsi::pdu::{
    BHS_LEN, DIGEST_LEN, DataIn, LoginStage, LoginStatus, NopOut, R2t, Residual, ResponsePdu, ScsiResponse,
    SegmentLengths, Tag, TargetSequenceNumbers, TmfFunction, TmfResponse,
};
use iscsi::serial::Serial;
use world::streams::StreamNetwork;

use super::{
    CommandEnd, Initiator, InitiatorEvent, NegotiatedParams, PendingCommand, SessionPhase, defaults,
};
use crate::{Failure, fail};

impl Initiator {
    /// Processes bytes received from the link.
    pub fn receive(&mut self, now: Mono, net: &mut StreamNetwork, bytes: &[u8]) -> Result<(), Failure> {
        self.rx.extend_from_slice(bytes);
        while let Some(bhs) = self.rx.first_chunk::<BHS_LEN>().copied() {
            let frame = SegmentLengths::of(&bhs);
            let s = self.settings;
            let total = frame.wire_len(s.header_digest, s.data_digest);

            if frame.data_len > s.in_segment {
                fail!(
                    "initiator {}: received a data segment of {} bytes, but only {} are allowed",
                    self.index,
                    frame.data_len,
                    s.in_segment
                );
            }

            if self.rx.len() < total {
                break;
            }

            let pdu: Vec<u8> = self.rx.drain(..total).collect();
            let start = BHS_LEN + if s.header_digest { DIGEST_LEN } else { 0 };
            if s.header_digest && pdu[BHS_LEN..start] != digest::header(&bhs, &[]) {
                fail!("initiator {}: wrong header digest", self.index);
            }

            let data = &pdu[start..start + frame.data_len as usize];
            if s.data_digest && !data.is_empty() && pdu[total - DIGEST_LEN..] != digest::data([data]) {
                fail!("initiator {}: wrong data digest", self.index);
            }

            let response = match ResponsePdu::parse(&bhs) {
                Ok(r) => r,
                Err(e) => fail!("initiator {}: {e}", self.index),
            };

            self.respond(now, net, response, data)
                .map_err(|e| Failure(format!("initiator {}: {e}", self.index)))?;

            if self.link().is_none() {
                break;
            }
        }

        self.flush(now, net);
        Ok(())
    }

    fn respond(
        &mut self,
        now: Mono,
        net: &mut StreamNetwork,
        response: ResponsePdu,
        data: &[u8],
    ) -> Result<(), Failure> {
        if let (SessionPhase::Login { .. }, ResponsePdu::Login(l)) = (self.phase, &response) {
            if self.fenced && l.status == LoginStatus::AuthorizationFailure {
                if data != format!("{INCARNATION_KEY}={INCARNATION_FENCED}\0").as_bytes() {
                    fail!(
                        "the login response does not say that the incarnation is fenced: {:?}",
                        String::from_utf8_lossy(data)
                    );
                }

                self.drop_link(now, net);
                return Ok(());
            }

            if self.must_fail {
                fail!("the login of a fenced incarnation ended with {}", l.status.text());
            }

            if !l.status.is_success() {
                fail!("the login was refused: {}", l.status.text());
            }

            self.exp_stat_sn = l.sn.stat_sn.next();
            self.max_cmd_sn = l.sn.max_cmd_sn;
            return self.logged_in(l.transit, data);
        }

        if matches!(self.phase, SessionPhase::Login { .. }) {
            fail!("unexpected {response:?} during login");
        }

        match response {
            ResponsePdu::DataIn(d) => self.data_in(&d, data),
            ResponsePdu::Scsi(r) => self.scsi_response(&r, data),
            ResponsePdu::R2t(r) => self.r2t(&r),
            ResponsePdu::Tmf(r) => {
                self.status(&r.sn)?;
                self.managed(r.itt, r.response)
            }
            ResponsePdu::NopIn(n) => {
                if n.itt.is_reserved() {
                    self.update_sequence_numbers(&n.sn)?;
                    self.reply_to_nop(n.ttt, n.lun);
                    Ok(())
                } else {
                    fail!("received a NOP-In that matches no NOP-Out: {n:?}")
                }
            }
            ResponsePdu::Logout(l) => {
                self.status(&l.sn)?;
                if !matches!(self.phase, SessionPhase::Leaving { .. }) {
                    fail!("received a logout response without a request");
                }

                self.drop_link(now, net);
                Ok(())
            }
            ResponsePdu::Async(a) => self.status(&a.sn),
            ResponsePdu::Reject(r) => {
                if !self.link().is_some_and(|l| net.was_flipped(l)) {
                    fail!("rejected: {r:?}");
                }

                self.drop_link(now, net);
                Ok(())
            }
            other => fail!("unsolicited {other:?}"),
        }
    }

    fn logged_in(&mut self, transit: Option<LoginStage>, data: &[u8]) -> Result<(), Failure> {
        let SessionPhase::Login { link, .. } = self.phase else { return Ok(()) };
        let mut agreed = NegotiatedParams { in_segment: self.offer.in_segment, ..defaults() };
        let text = String::from_utf8_lossy(data).into_owned();
        for pair in text.split('\0').filter(|p| !p.is_empty()) {
            let Some((key, value)) = pair.split_once('=') else {
                fail!("invalid pair {pair:?} in a login response")
            };

            let number = || {
                value
                    .parse::<u32>()
                    .map_err(|_| Failure(format!("invalid number in {pair:?} in a login response")))
            };

            match key {
                // RFC 7143 6.2: earlier results make the key irrelevant (13.14: no unsolicited data).
                _ if value == "Irrelevant" => {}
                "HeaderDigest" => agreed.header_digest = value == "CRC32C",
                "DataDigest" => agreed.data_digest = value == "CRC32C",
                "InitialR2T" => agreed.initial_r2t = value == "Yes",
                "ImmediateData" => agreed.immediate = value == "Yes",
                "FirstBurstLength" => agreed.first_burst = number()?,
                "MaxBurstLength" => agreed.max_burst = number()?,
                "MaxRecvDataSegmentLength" => agreed.out_segment = number()?,
                _ => {}
            }
        }

        if transit != Some(LoginStage::FullFeature) {
            fail!("the login needs more than one exchange: {text:?}");
        }

        if agreed.initial_r2t && !agreed.immediate {
            agreed.first_burst = 0;
        }

        if agreed.first_burst > agreed.max_burst || agreed.max_burst > self.offer.max_burst {
            fail!(
                "negotiated FirstBurstLength {} and MaxBurstLength {}, but offered MaxBurstLength {}",
                agreed.first_burst,
                agreed.max_burst,
                self.offer.max_burst
            );
        }

        if agreed.header_digest && !self.offer.header_digest || agreed.data_digest && !self.offer.data_digest
        {
            fail!("negotiated a digest that was not offered");
        }

        if agreed.initial_r2t != (self.offer.initial_r2t) && !agreed.initial_r2t {
            fail!("negotiated InitialR2T=No, but offered Yes");
        }

        self.settings = agreed;
        self.phase = SessionPhase::Up { link };
        self.events.push(InitiatorEvent::Up);
        self.accessed_luns.clear();
        self.resolve();
        Ok(())
    }

    /// Processes the sequence numbers of a PDU without status.
    fn update_sequence_numbers(&mut self, sn: &TargetSequenceNumbers) -> Result<(), Failure> {
        if self.cmd_sn.precedes(sn.exp_cmd_sn) {
            fail!("received ExpCmdSN {}, but the next CmdSN is {}", sn.exp_cmd_sn, self.cmd_sn);
        }

        if sn.max_cmd_sn.precedes(sn.exp_cmd_sn.minus(1)) {
            return Ok(());
        }

        if self.max_cmd_sn.precedes(sn.max_cmd_sn) {
            self.max_cmd_sn = sn.max_cmd_sn;
        }
        Ok(())
    }

    /// Processes the sequence numbers of a PDU with status, whose StatSN must be the next one (RFC 7143 4.2.2.2).
    fn status(&mut self, sn: &TargetSequenceNumbers) -> Result<(), Failure> {
        if sn.stat_sn != self.exp_stat_sn {
            fail!("received StatSN {}, expected {}", sn.stat_sn, self.exp_stat_sn);
        }

        self.exp_stat_sn = sn.stat_sn.next();
        self.update_sequence_numbers(sn)
    }

    fn reply_to_nop(&mut self, ttt: Tag, lun: u64) {
        if ttt.is_reserved() {
            return;
        }

        let nop = NopOut {
            immediate: true,
            lun,
            itt: Tag::RESERVED,
            ttt,
            cmd_sn: self.cmd_sn,
            exp_stat_sn: self.exp_stat_sn,
            data_len: 0,
        };

        let mut bhs = [0; BHS_LEN];
        nop.encode(&mut bhs);
        self.queue_pdu(&bhs, &[]);
    }

    fn data_in(&mut self, d: &DataIn, data: &[u8]) -> Result<(), Failure> {
        if d.status.is_some() {
            self.status(&d.sn)?;
        } else {
            self.update_sequence_numbers(&d.sn)?;
        }

        let Some(t) = self.tasks.get_mut(&d.itt.0) else {
            fail!(
                "received Data-In for tag {:#x}, whose command has already completed or been aborted",
                d.itt.0
            );
        };

        if d.data_sn != Serial(t.data_sn) || d.offset as usize != t.data_in.len() {
            fail!(
                "received Data-In {} at offset {}, expected {} at offset {}",
                d.data_sn,
                d.offset,
                t.data_sn,
                t.data_in.len()
            );
        }

        t.data_sn += 1;
        t.data_in.extend_from_slice(data);

        if t.data_in.len() > t.request.read as usize {
            fail!("received {} bytes of data, but requested {}", t.data_in.len(), t.request.read);
        }

        if let Some(status) = d.status {
            let missing = t.request.read as usize - t.data_in.len();
            check_residual(d.residual, missing)?;
            return self.ended(d.itt.0, status, &[]);
        }

        Ok(())
    }

    fn scsi_response(&mut self, r: &ScsiResponse, data: &[u8]) -> Result<(), Failure> {
        self.status(&r.sn)?;
        let Some(t) = self.tasks.get(&r.itt.0) else {
            fail!(
                "received a response for tag {:#x}, whose command has already completed or been aborted",
                r.itt.0
            );
        };

        if t.request.read > 0 && r.status == 0 {
            check_residual(r.residual, t.request.read as usize - t.data_in.len())?;
        }

        let sense = match data {
            [] => &[],
            [a, b, rest @ ..] if usize::from(u16::from_be_bytes([*a, *b])) <= rest.len() => rest,
            _ => fail!("the sense length does not fit the data segment of {} bytes", data.len()),
        };

        if (r.status == 0x02) == sense.is_empty() {
            fail!("status {:#04x} with {} bytes of sense data", r.status, sense.len());
        }

        self.ended(r.itt.0, r.status, sense)
    }

    fn ended(&mut self, itt: u32, status: u8, sense: &[u8]) -> Result<(), Failure> {
        let Some(t) = self.tasks.remove(&itt) else { return Ok(()) };
        let end = CommandEnd::Status { status, sense: sense.to_vec(), data: t.data_in };
        self.events.push(InitiatorEvent::Ended { token: t.request.token, lun: t.request.lun, result: end });
        Ok(())
    }

    fn r2t(&mut self, r: &R2t) -> Result<(), Failure> {
        self.update_sequence_numbers(&r.sn)?;
        let max_burst = self.settings.max_burst;
        let Some(t) = self.tasks.get_mut(&r.itt.0) else {
            fail!(
                "received an R2T for tag {:#x}, whose command has already completed or been aborted",
                r.itt.0
            );
        };

        let end = u64::from(r.offset) + u64::from(r.desired_len);
        if r.desired_len > max_burst || end > t.request.data.len() as u64 {
            fail!(
                "invalid R2T for {} bytes at offset {} of {}; MaxBurstLength is {max_burst}",
                r.desired_len,
                r.offset,
                t.request.data.len()
            );
        }

        if r.r2t_sn != Serial(t.r2t_sn) {
            fail!("received R2TSN {}, expected {}", r.r2t_sn, t.r2t_sn);
        }

        t.r2t_sn += 1;
        self.data_out(r.itt.0, r.ttt, r.offset, r.desired_len);
        Ok(())
    }

    fn managed(&mut self, itt: Tag, response: TmfResponse) -> Result<(), Failure> {
        let Some((m, _)) = self.pending_tmfs.remove(&itt.0) else {
            fail!("received a task management response for tag {:#x}, which matches no request", itt.0);
        };

        let aborted: Vec<u32> = match (m.function, response) {
            // After Function Complete or Task Does Not Exist, the task gets no response (RFC 7143 11.6.1).
            (TmfFunction::AbortTask, TmfResponse::Complete | TmfResponse::NoTask) => {
                m.reference.into_iter().filter(|r| self.tasks.contains_key(r)).collect()
            }
            (TmfFunction::TargetWarmReset, TmfResponse::Complete) => self.before(m.before, |_| true),
            (_, TmfResponse::Complete) => self.before(m.before, |t| t.request.lun == m.lun),
            (function, response) => fail!("{function:?} was answered with {response:?}"),
        };

        for itt in aborted {
            if let Some(t) = self.tasks.remove(&itt) {
                self.events.push(InitiatorEvent::Ended {
                    token: t.request.token,
                    lun: t.request.lun,
                    result: CommandEnd::Resolved,
                });
            }
        }

        if response == TmfResponse::Complete {
            self.events.push(InitiatorEvent::Managed { function: m.function, lun: m.lun });
        }
        Ok(())
    }

    /// Returns the commands that were sent before `sn` and satisfy `which`.
    fn before(&self, sn: Serial, which: impl Fn(&PendingCommand) -> bool) -> Vec<u32> {
        self.tasks.iter().filter(|(_, t)| t.cmd_sn.precedes(sn) && which(t)).map(|(&itt, _)| itt).collect()
    }

    /// Whether a task management function that affects several tasks is outstanding. It may or may not affect commands sent now.
    pub fn is_managing(&self) -> bool {
        self.pending_tmfs.values().any(|m| m.0.function != TmfFunction::AbortTask)
    }
}

fn check_residual(residual: Residual, missing: usize) -> Result<(), Failure> {
    let want = if missing == 0 { Residual::None } else { Residual::Underflow(missing as u32) };
    if residual != want {
        fail!("received residual {residual:?}, but {missing} bytes are missing");
    }
    Ok(())
}
