//! A scripted target. It completes the login, and then sends whatever the test specifies.
#![allow(dead_code, missing_docs, clippy::unwrap_used)]

use std::time::Duration;

use base::Mono;
use base::random::SeededRandom;
use block::{Buf, Pool};
use initiator_core::scsi::{Command, CommandData, CompletedCommand};
use initiator_core::session::*;
use iscsi::address::TargetAddress;
use iscsi::isid::Isid;
use iscsi::negotiate::{Negotiator, Role};
use iscsi::params::NegotiationSettings;
use iscsi::pdu::*;
use iscsi::serial::Serial;
use iscsi::text::{DuplicateKeyPolicy, Text, TextLimits, TextWriter};

pub struct ScriptedTarget {
    pub session: Session,
    pub pool: Pool,
    pub rng: SeededRandom,
    pub now: Mono,
    pub conn: ConnId,
    pub stat_sn: u32,
    pub cmd_sn: u32,
    pub window: u32,
    pub actions: Vec<SessionAction>,
    pub done: Vec<(u64, CompletedCommand)>,
    /// The maximum number of bytes per receive.
    pub max_receive_bytes: usize,
    pub closed: bool,
}

#[macro_export]
macro_rules! call_session {
    ($target:expr, $method:ident $(, $arg:expr)*) => {{
        let mut cx = initiator_core::session::SessionContext { now: $target.now, pool: &$target.pool, entropy: &mut $target.rng };
        $target.session.$method(&mut cx $(, $arg)*)
    }};
}

pub fn config() -> SessionConfig {
    SessionConfig {
        initiator: "iqn.2026-11.plinth.test:initiator".into(),
        alias: None,
        purpose: SessionPurpose::Normal { target: "iqn.2026-11.plinth.test:target".into() },
        incarnation: None,
        isid: Isid([0x80, 1, 2, 3, 0, 1]),
        portal: TargetAddress::parse("10.0.0.1:3260").unwrap(),
        credentials: ChapCredentials::default(),
        settings: NegotiationSettings::default(),
        connections: 1,
        commands_max: 128,
        initial_attempts: 1,
        timeouts: SessionTimeouts::default(),
    }
}

/// Encodes a PDU and its data, without digests.
pub fn encode_pdu(pdu: &ResponsePdu, data: &[u8]) -> Vec<u8> {
    let mut bhs = [0; BHS_LEN];
    pdu.encode(&mut bhs);
    set_data_len(&mut bhs, data.len() as u32);

    let mut bytes = bhs.to_vec();
    bytes.extend_from_slice(data);
    bytes.resize(bytes.len() + padding(data.len() as u32), 0);
    bytes
}

impl ScriptedTarget {
    /// Returns a connected session whose first Login Request is ready to send.
    pub fn connected(config: SessionConfig) -> ScriptedTarget {
        let pool = Pool::default();
        let mut rng = SeededRandom::new(5);
        let now = Mono::from_nanos(1_000_000_000);
        let session = Session::new(&mut SessionContext { now, pool: &pool, entropy: &mut rng }, config);

        let mut target = ScriptedTarget {
            session,
            pool,
            rng,
            now,
            conn: ConnId(0),
            stat_sn: 100,
            cmd_sn: 1,
            window: 64,
            actions: vec![],
            done: vec![],
            max_receive_bytes: usize::MAX,
            closed: false,
        };

        target.connect();
        target
    }

    /// Accepts the connection that the session requests.
    pub fn connect(&mut self) {
        let conn = loop {
            match self.session.poll_action().expect("the session must request a connection") {
                SessionAction::Connect { conn, .. } => break conn,
                other => self.actions.push(other),
            }
        };

        self.conn = conn;
        self.closed = false;
        self.cmd_sn = 1;
        call_session!(self, connected, conn);
    }

    /// Returns a session in the full feature phase.
    pub fn up(config: SessionConfig) -> ScriptedTarget {
        let mut target = ScriptedTarget::connected(config);
        target.login();
        target.poll();
        assert!(matches!(target.actions[..], [SessionAction::Up]), "{:?}", target.actions);

        target.actions.clear();
        target
    }

    /// Returns the sequence numbers for the next response, and advances StatSN.
    pub fn sn(&mut self) -> TargetSequenceNumbers {
        self.stat_sn = self.stat_sn.wrapping_add(1);
        self.sequence_numbers(self.stat_sn.wrapping_sub(1))
    }

    pub fn sequence_numbers(&self, stat_sn: u32) -> TargetSequenceNumbers {
        TargetSequenceNumbers {
            stat_sn: Serial(stat_sn),
            exp_cmd_sn: Serial(self.cmd_sn),
            max_cmd_sn: Serial(self.cmd_sn.wrapping_add(self.window).wrapping_sub(1)),
        }
    }

    /// Completes the login as a target that agrees to everything.
    pub fn login(&mut self) {
        let mut negotiator = Negotiator::leading(Role::Target, NegotiationSettings::default());
        loop {
            let [(RequestPdu::Login(request), data)] = &self.requests()[..] else {
                panic!("expected one Login Request")
            };

            let text =
                Text::parse(data.clone(), TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused).unwrap();
            let mut out = TextWriter::new();
            let security = negotiator.receive(&text, request.stage, &mut out).unwrap().security.len();
            if security > 0 {
                out.pair("AuthMethod", "None");
                out.pair("TargetPortalGroupTag", 1);
            }

            let sn = self.sn();
            let response = LoginResponse {
                continues: false,
                stage: request.stage,
                transit: request.transit,
                version_max: 0,
                version_active: 0,
                isid: request.isid,
                tsih: 77,
                itt: request.itt,
                sn,
                status: LoginStatus::Success,
                data_len: 0,
            };

            self.send_pdu(&ResponsePdu::Login(response), out.as_bytes());
            if request.transit == Some(LoginStage::FullFeature) {
                return;
            }
        }
    }

    /// Returns all bytes that the initiator has ready to send.
    pub fn sent(&mut self) -> Vec<u8> {
        let mut bytes = vec![];
        while let Some(batch) = call_session!(self, take_tx, self.conn, 64, 256 * 1024) {
            for &s in batch.segments.iter() {
                bytes.extend_from_slice(batch.bytes(s));
            }

            let n = batch.total;
            call_session!(self, tx_done, self.conn, batch, n);
        }

        bytes
    }

    /// Returns the initiator's pending output as PDUs with their data.
    pub fn requests(&mut self) -> Vec<(RequestPdu, Vec<u8>)> {
        let bytes = self.sent();
        let mut at = 0;
        let mut out = vec![];

        while at < bytes.len() {
            let bhs: &Bhs = bytes[at..].first_chunk().unwrap();
            let frame = SegmentLengths::of(bhs);
            let pdu = RequestPdu::parse(bhs).unwrap();
            if let RequestPdu::ScsiCommand(c) = &pdu {
                assert_eq!(c.cmd_sn.0, self.cmd_sn);
                self.cmd_sn = self.cmd_sn.wrapping_add(1);
            }

            let data = bytes[at + frame.header_len()..][..frame.data_len as usize].to_vec();
            out.push((pdu, data));
            at += frame.wire_len(false, false);
        }

        out
    }

    pub fn send_pdu(&mut self, pdu: &ResponsePdu, data: &[u8]) {
        self.feed(&encode_pdu(pdu, data));
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        let mut rest = bytes;
        while !rest.is_empty() {
            let Some(mut batch) = call_session!(self, take_rx, self.conn) else { break };
            let mut n = 0;

            for to in batch.direct.iter_mut().chain([&mut batch.staging]) {
                let k = to.len().min(rest.len()).min(self.max_receive_bytes - n);
                to[..k].copy_from_slice(&rest[..k]);
                rest = &rest[k..];
                n += k;
            }

            assert!(n > 0, "the receive batch has no free space");
            call_session!(self, rx_done, self.conn, batch, n);
        }

        self.poll();
    }

    pub fn poll(&mut self) {
        while let Some(action) = self.session.poll_action() {
            match action {
                SessionAction::Transmit(_) | SessionAction::Resume(_) => {}
                SessionAction::Close(conn) => {
                    assert!(!std::mem::replace(&mut self.closed, true));
                    assert_eq!(conn, self.conn);
                }
                SessionAction::Completed { token, completed } => self.done.push((token, completed)),
                other => self.actions.push(other),
            }
        }
    }

    pub fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        while self.session.next_deadline() <= until {
            self.now = self.now.max(self.session.next_deadline());
            call_session!(self, tick);
        }

        self.now = until;
        self.poll();
    }

    pub fn submit(&mut self, token: u64, data: CommandData) {
        let command = Command { lun: 0, cdb: [0x28; 16], data, timeout: Duration::from_secs(30) };
        call_session!(self, submit, token, command);
    }

    /// Sends a command, and returns its tag.
    pub fn command(&mut self, token: u64, data: CommandData) -> Tag {
        self.submit(token, data);
        match &self.requests()[..] {
            [(RequestPdu::ScsiCommand(c), _), ..] => c.itt,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the reason why the session was lost.
    pub fn down_reason(&mut self) -> String {
        self.poll();
        let at = self.actions.iter().position(|a| matches!(a, SessionAction::Down { .. }));
        match at.map(|at| self.actions.remove(at)) {
            Some(SessionAction::Down { reason }) => reason,
            _ => panic!("the session is still up: {:?}", self.actions),
        }
    }
}

pub fn read_buffer(len: usize) -> CommandData {
    CommandData::In(std::iter::once(Buf::zeroed(len)).collect())
}

pub fn data_out(len: usize) -> CommandData {
    CommandData::Out(std::iter::once(Buf::copy_of(&vec![7; len])).collect())
}

pub fn data_in(itt: Tag, sn: TargetSequenceNumbers, data_sn: u32, offset: u32, status: Option<u8>) -> DataIn {
    DataIn {
        final_: status.is_some(),
        acknowledge: false,
        status,
        residual: Residual::None,
        lun: 0,
        itt,
        ttt: Tag::RESERVED,
        sn,
        data_sn: Serial(data_sn),
        offset,
        data_len: 0,
    }
}
