//! The state machine's environment: connections that a target writes to, and users that submit commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::Mono;
use base::random::SeededRandom;
use block::{Buf, Pool};
use initiator_core::scsi::{Command, CommandData};
use initiator_core::session::{
    ChapCredentials, ConnId, Session, SessionAction, SessionConfig, SessionContext, SessionPurpose,
    SessionTimeouts,
};
use iscsi::address::{Host, TargetAddress};
use iscsi::chap::Account;
use iscsi::isid::Isid;
use iscsi::negotiate::{Negotiator, Role};
use iscsi::params::NegotiationSettings;
use iscsi::pdu::{BHS_LEN, Bhs, LoginStage, RequestPdu, SegmentLengths, TmfFunction, padding, set_data_len};
use iscsi::text::{DuplicateKeyPolicy, Text, TextLimits, TextWriter};

/// Target opcodes (RFC 7143 11.2.1.2), one initiator opcode and one undefined opcode.
const OPCODES: [u8; 16] =
    [0x20, 0x21, 0x21, 0x22, 0x23, 0x24, 0x25, 0x25, 0x25, 0x26, 0x31, 0x31, 0x32, 0x3f, 0x01, 0x3e];
const COMMANDS_MAX: usize = 64;
/// Longer than every configured timeout.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3600);

/// The input bytes that select the fields of a target PDU.
pub(super) struct PduShape {
    pub opcode: u8,
    pub flags: u8,
    pub response: u8,
    pub status: u8,
    pub tag: u8,
    pub number: u8,
    pub header_fields: [u8; 3],
}

struct FuzzConnection {
    id: ConnId,
    stat_sn: u32,
    /// The tags that the initiator has used on this connection.
    tags: Vec<u32>,
    /// Answers login requests until a login has completed.
    negotiator: Option<Negotiator>,
}

pub(super) struct InitiatorEnv {
    session: Session,
    pool: Pool,
    random: SeededRandom,
    now: Mono,
    open_conns: Vec<FuzzConnection>,
    opened: BTreeSet<ConnId>,
    cmd_sn: u32,
    /// Commands in flight, with the sizes of their buffers in bytes.
    commands_in_flight: BTreeMap<u64, usize>,
    tmfs_in_flight: BTreeSet<u64>,
    next: u64,
    ended: bool,
    /// Whether new connections are refused.
    pub refuses_connections: bool,
    /// Whether logins are answered correctly.
    pub accepts_logins: bool,
    /// The maximum number of bytes per receive.
    pub receive_bytes_max: usize,
}

macro_rules! cx {
    ($env:expr) => {
        &mut SessionContext { now: $env.now, pool: &$env.pool, entropy: &mut $env.random }
    };
}

impl InitiatorEnv {
    /// Creates a session. Each bit of `choice` enables one option. 1: the target answers logins correctly. 2: discovery session. 4:
    /// CHAP. 8: three connections. 16: R2T for all data. 32: small burst lengths.
    pub fn new(choice: u8) -> InitiatorEnv {
        let account = |user: &str| Account { user: user.into(), secret: "a secret of sixteen".into() };
        let mut settings = NegotiationSettings::default();
        settings.session.initial_r2t = choice & 16 != 0;

        if choice & 32 != 0 {
            settings.session.max_burst_len = 1024;
            settings.session.first_burst_len = 512;
        }

        let target = "iqn.2001-04.com.example:disk".to_owned();
        let credentials = ChapCredentials {
            initiator: Some(account("alice")),
            target: Some(account("target")),
            algorithms: Vec::new(),
        };

        let config = SessionConfig {
            initiator: "iqn.2001-04.com.example:host".into(),
            alias: None,
            purpose: if choice & 2 != 0 {
                SessionPurpose::Discovery
            } else {
                SessionPurpose::Normal { target }
            },
            incarnation: None,
            isid: Isid([0x80, 1, 2, 3, 0, 1]),
            portal: TargetAddress { host: Host::Domain("portal".into()), port: 3260, group: None },
            credentials: if choice & 4 != 0 { credentials } else { ChapCredentials::default() },
            settings,
            connections: if choice & 8 != 0 { 3 } else { 1 },
            commands_max: 32,
            initial_attempts: 3,
            timeouts: SessionTimeouts::default(),
        };

        let pool = Pool::default();
        let mut random = SeededRandom::new(choice.into());
        let now = Mono::from_nanos(1);
        let session = Session::new(&mut SessionContext { now, pool: &pool, entropy: &mut random }, config);

        InitiatorEnv {
            session,
            pool,
            random,
            now,
            open_conns: Vec::new(),
            opened: BTreeSet::new(),
            cmd_sn: 1,
            commands_in_flight: BTreeMap::new(),
            tmfs_in_flight: BTreeSet::new(),
            next: 0,
            ended: false,
            refuses_connections: false,
            accepts_logins: choice & 1 != 0,
            receive_bytes_max: usize::MAX,
        }
    }

    /// Runs the state machine's actions and consumes its output until it is idle.
    pub fn run_until_idle(&mut self) {
        for _ in 0..10_000 {
            let mut progressed = false;
            while let Some(action) = self.session.poll_action() {
                progressed = true;
                self.execute_action(action);
            }

            for at in 0..self.open_conns.len() {
                progressed |= self.consume_output(at);
            }

            if !progressed {
                return;
            }
        }
        panic!("the state machine never becomes idle: {:?}", self.session.info());
    }

    fn execute_action(&mut self, action: SessionAction) {
        assert!(
            !self.ended || !matches!(action, SessionAction::Connect { .. } | SessionAction::Up),
            "action after the session ended: {action:?}"
        );
        match action {
            SessionAction::Connect { conn, .. } => {
                assert!(self.opened.insert(conn), "{conn:?} was opened twice");
                if self.refuses_connections || self.open_conns.len() > 8 {
                    self.session.connect_failed(cx!(self), conn, "refused");
                } else {
                    let negotiator = Some(Negotiator::leading(Role::Target, NegotiationSettings::default()));
                    self.open_conns.push(FuzzConnection {
                        id: conn,
                        stat_sn: 1,
                        tags: Vec::new(),
                        negotiator,
                    });

                    self.session.connected(cx!(self), conn);
                }
            }
            SessionAction::Close(conn) => {
                assert!(self.opened.remove(&conn), "{conn:?} was already closed");
                self.open_conns.retain(|c| c.id != conn);
            }
            SessionAction::Completed { token, completed } => {
                let bytes = self.commands_in_flight.remove(&token);
                let returned = completed.bufs.iter().map(|b| b.len()).sum::<usize>();
                assert_eq!(bytes, Some(returned), "command {token} completed twice, or its buffers changed");
            }
            SessionAction::Managed { token, .. } => {
                assert!(self.tmfs_in_flight.remove(&token), "a task management function completed twice");
            }
            SessionAction::Ended(_) => {
                assert!(!self.ended, "the session ended twice");
                self.ended = true;
            }
            SessionAction::Transmit(_)
            | SessionAction::Resume(_)
            | SessionAction::Up
            | SessionAction::Down { .. }
            | SessionAction::ReplacementTimedOut
            | SessionAction::Discovered(_)
            | SessionAction::LunEvent { .. } => {}
        }
    }

    /// Consumes the state machine's output on a connection. Returns false if there is none.
    fn consume_output(&mut self, at: usize) -> bool {
        let Some(id) = self.open_conns.get(at).map(|c| c.id) else { return false };
        let mut bytes = Vec::new();

        while let Some(batch) = self.session.take_tx(cx!(self), id, 64, 256 * 1024) {
            for &s in batch.segments.iter() {
                bytes.extend_from_slice(batch.bytes(s));
            }

            let n = batch.total;
            assert!(n > 0, "the send batch is empty");

            self.session.tx_done(cx!(self), id, batch, n);
        }

        let mut rest = &bytes[..];
        while let Some(bhs) = rest.first_chunk::<BHS_LEN>() {
            let frame = SegmentLengths::of(bhs);
            let request = RequestPdu::parse(bhs)
                .unwrap_or_else(|e| panic!("the initiator sent an invalid header {bhs:02x?}: {e}"));
            let data = rest.get(frame.header_len()..).and_then(|d| d.get(..frame.data_len as usize));

            self.handle_request(at, bhs, &request, data.unwrap_or_default());
            rest = rest.get(frame.wire_len(false, false)..).unwrap_or_default();
        }

        !bytes.is_empty()
    }

    fn handle_request(&mut self, at: usize, bhs: &Bhs, request: &RequestPdu, data: &[u8]) {
        let Some(connection) = self.open_conns.get_mut(at) else { return };
        let tag = u32::from_be_bytes([bhs[16], bhs[17], bhs[18], bhs[19]]);
        if !connection.tags.contains(&tag) {
            connection.tags.push(tag);
        }

        if let RequestPdu::ScsiCommand(c) = request {
            self.cmd_sn = c.cmd_sn.0.wrapping_add(1);
        }

        if let (RequestPdu::Login(_), true) = (request, self.accepts_logins) {
            self.accept_login(at, bhs, data);
        }
    }

    /// Accepts a login without authentication.
    fn accept_login(&mut self, at: usize, bhs: &Bhs, data: &[u8]) {
        let Ok(RequestPdu::Login(p)) = RequestPdu::parse(bhs) else { return };
        let Some(negotiator) = self.open_conns.get_mut(at).and_then(|c| c.negotiator.as_mut()) else {
            return;
        };

        let text = Text::parse(data.to_vec(), TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused);
        let text = text.unwrap_or_else(|e| panic!("the initiator sent invalid login text: {e}"));
        let mut out = TextWriter::new();
        let Ok(received) = negotiator.receive(&text, p.stage, &mut out) else { return };
        if !received.security.is_empty() {
            out.pair("AuthMethod", "None");
            out.pair("TargetPortalGroupTag", 1);
        }

        let mut head = [0; BHS_LEN];
        (head[0], head[1]) = (0x23, bhs[1]);
        head[8..14].copy_from_slice(&bhs[8..14]);
        head[15] = 7;
        head[16..20].copy_from_slice(&bhs[16..20]);

        if p.transit == Some(LoginStage::FullFeature)
            && let Some(connection) = self.open_conns.get_mut(at)
        {
            connection.negotiator = None;
        }

        self.send(at, head, 0, out.as_bytes());
    }

    /// Fills in a header's sequence numbers and sends the PDU. The numbers are correct if `number` is 0.
    fn send(&mut self, at: usize, mut head: Bhs, number: u8, data: &[u8]) {
        let Some(connection) = self.open_conns.get_mut(at) else { return };
        let off = |n: u8| u32::from(n).wrapping_sub(2);
        let stat_sn = if number & 3 == 0 {
            connection.stat_sn
        } else {
            connection.stat_sn.wrapping_add(off(number & 3))
        };

        if number & 4 == 0 {
            connection.stat_sn = connection.stat_sn.wrapping_add(1);
        }

        let expected =
            if number >> 6 == 0 { self.cmd_sn } else { self.cmd_sn.wrapping_add(off(number >> 6)) };
        let window = [31, 0, u32::MAX, 1 << 30][usize::from(number >> 4 & 3)];
        for (offset, value) in [(24, stat_sn), (28, expected), (32, expected.wrapping_add(window))] {
            head[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
        }

        set_data_len(&mut head, data.len() as u32);
        let mut bytes = head.to_vec();
        bytes.extend_from_slice(data);
        bytes.resize(bytes.len() + padding(data.len() as u32), 0);
        self.feed(at, &bytes);
    }

    /// Sends a target PDU on connection `which`.
    pub fn send_pdu(&mut self, which: usize, shape: &PduShape, data: &[u8]) {
        let Some(at) = which.checked_rem(self.open_conns.len()) else { return };
        let tags = &self.open_conns[at].tags;
        let tag = match usize::from(shape.tag & 0x7f).checked_rem(tags.len()) {
            Some(i) if shape.tag < 0x80 => tags[i],
            _ if shape.tag & 1 == 0 => u32::MAX,
            _ => shape.tag.into(),
        };

        let mut head = [0; BHS_LEN];
        head[..4].copy_from_slice(&[
            OPCODES[usize::from(shape.opcode & 15)],
            shape.flags,
            shape.response,
            shape.status,
        ]);

        head[16..20].copy_from_slice(&tag.to_be_bytes());
        let other = if shape.opcode & 16 != 0 { u32::from(shape.opcode) } else { u32::MAX };
        head[20..24].copy_from_slice(&other.to_be_bytes());

        for (i, word) in shape.header_fields.into_iter().enumerate() {
            // Generate both small numbers and transfer lengths.
            let value = if word < 128 { word.into() } else { u32::from(word - 128) * 512 };
            head[36 + i * 4..40 + i * 4].copy_from_slice(&value.to_be_bytes());
        }

        self.send(at, head, shape.number, data);
    }

    /// Delivers raw bytes on connection `which`.
    pub fn feed(&mut self, which: usize, mut bytes: &[u8]) {
        let Some(at) = which.checked_rem(self.open_conns.len()) else { return };
        let id = self.open_conns[at].id;

        while !bytes.is_empty() {
            // If the state machine is not reading or the connection is closed, drop the remaining bytes.
            let Some(mut batch) = self.session.take_rx(cx!(self), id) else { return };
            let mut n = 0;

            for to in batch.direct.iter_mut().chain([&mut batch.staging]) {
                let k = to.len().min(bytes.len()).min(self.receive_bytes_max - n);
                to[..k].copy_from_slice(&bytes[..k]);
                bytes = &bytes[k..];
                n += k;
            }

            assert!(n > 0, "the receive batch has no buffer space");
            self.session.rx_done(cx!(self), id, batch, n);
        }
    }

    pub fn submit(&mut self, read: bool, len: usize, seconds: u64) {
        if self.commands_in_flight.len() >= COMMANDS_MAX || self.ended {
            return;
        }

        let bufs = if len == 0 { Vec::new() } else { vec![Buf::zeroed(len)] };
        let data = match (len, read) {
            (0, _) => CommandData::None,
            (_, true) => CommandData::In(bufs.into_iter().collect()),
            (_, false) => CommandData::Out(bufs.into_iter().collect()),
        };

        let command = Command { lun: 0, cdb: [0x28; 16], data, timeout: Duration::from_secs(seconds) };
        self.next += 1;
        self.commands_in_flight.insert(self.next, len);
        self.session.submit(cx!(self), self.next, command);
    }

    pub fn wait(&mut self, seconds: u64) {
        let until = self.now + Duration::from_secs(seconds);
        for _ in 0..100_000 {
            let due = self.session.next_deadline();
            if due > until {
                self.now = until;
                return;
            }

            self.now = self.now.max(due);
            self.session.tick(cx!(self));
            self.run_until_idle();
        }

        panic!("the deadline does not advance: {:?} at {:?}", self.session.next_deadline(), self.now);
    }

    pub fn fail_connection(&mut self, which: usize) {
        if let Some(at) = which.checked_rem(self.open_conns.len()) {
            let id = self.open_conns[at].id;
            self.session.conn_failed(cx!(self), id, "lost");
        }
    }

    pub fn manage(&mut self, function: u8) {
        if self.ended || self.tmfs_in_flight.len() >= COMMANDS_MAX {
            return;
        }
        if function & 3 == 3 {
            return self.session.logout(cx!(self));
        }

        self.next += 1;
        self.tmfs_in_flight.insert(self.next);

        let function =
            if function & 1 == 0 { TmfFunction::LogicalUnitReset } else { TmfFunction::TargetWarmReset };
        self.session.manage(cx!(self), self.next, function, 0);
    }

    /// Checks that a logout ends the session and all its commands and connections, whatever the target did.
    pub fn finish(mut self) {
        if !self.ended {
            self.session.logout(cx!(self));
            self.run_until_idle();
        }

        if !self.ended {
            self.wait(SHUTDOWN_TIMEOUT.as_secs());
            self.run_until_idle();
        }

        assert!(self.ended, "the logout did not end the session: {:?}", self.session.info());
        assert!(self.commands_in_flight.is_empty(), "commands {:?} never completed", self.commands_in_flight);
        assert!(
            self.tmfs_in_flight.is_empty(),
            "task management functions {:?} never completed",
            self.tmfs_in_flight
        );
        assert!(self.opened.is_empty(), "connections {:?} were never closed", self.opened);
    }
}
