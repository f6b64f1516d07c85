//! Both ends and the wire between them, on a virtual clock.

use std::collections::BTreeMap;
use std::time::Duration;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{Buf, Pool};
use initiator_core::scsi::{Command, CommandData, CommandOutcome, CompletedCommand, Status};
use initiator_core::session::{
    ChapCredentials, ConnId, RxBatch, Session, SessionAction, SessionConfig, SessionContext,
    SessionEndReason, SessionPurpose, SessionTimeouts, TxBatch,
};
use iscsi::address::TargetAddress;
use iscsi::isid::Isid;
use iscsi::params::NegotiationSettings;

use super::target_end::{TARGET, TargetEnd, call_target};

/// An initiator socket, with the data and buffers that its kernel holds.
struct Socket {
    target_conn: Option<target_core::session::ConnId>,
    to_target: Vec<u8>,
    to_initiator: Vec<u8>,
    receiving: Option<RxBatch>,
    sending: Option<TxBatch>,
    transmit: bool,
    /// The socket is closed, but its batches must still be returned.
    closed: bool,
    /// The target has closed its end. Data in flight still arrives.
    ended: bool,
    rearm_target: bool,
}

pub struct PairFixture {
    pub s: Session,
    pub target: TargetEnd,
    pub pool: Pool,
    pub rng: SeededRandom,
    pub now: Mono,
    sockets: BTreeMap<ConnId, Socket>,
    /// The maximum size of the random pieces that a socket transfers. With 0, everything is transferred at once.
    pub chunk_bytes_max: u64,
    /// The connection breaks after this many more bytes, counting both directions.
    pub cut_after: Option<u64>,
    /// The number of bytes transferred.
    pub bytes_transferred: u64,
    /// Connections are refused.
    pub refuses_connections: bool,
    /// Nothing arrives.
    pub stalled: bool,
    pub connects: Vec<TargetAddress>,
    pub actions: Vec<SessionAction>,
    pub done: BTreeMap<u64, CompletedCommand>,
    pub submitted: u64,
    pub ended: Option<SessionEndReason>,
    open: u32,
}

macro_rules! call_initiator {
    ($r:expr, $method:ident $(, $arg:expr)*) => {{
        let mut cx = initiator_core::session::SessionContext { now: $r.now, pool: &$r.pool, entropy: &mut $r.rng };
        $r.s.$method(&mut cx $(, $arg)*)
    }};
}
pub(crate) use call_initiator;

pub fn config() -> SessionConfig {
    SessionConfig {
        initiator: "iqn.2026-11.plinth.pair:initiator".into(),
        alias: Some("pair".into()),
        purpose: SessionPurpose::Normal { target: TARGET.into() },
        incarnation: None,
        isid: Isid([0x80, 1, 2, 3, 0, 1]),
        portal: TargetAddress::parse("10.0.0.1:3260").unwrap(),
        credentials: ChapCredentials::default(),
        settings: NegotiationSettings::default(),
        connections: 1,
        commands_max: 128,
        initial_attempts: 4,
        timeouts: SessionTimeouts::default(),
    }
}

/// A READ(16) or WRITE(16) of blocks of 512 bytes.
pub fn cdb(opcode: u8, lba: u64, blocks: u32) -> [u8; 16] {
    let mut cdb = [0; 16];
    cdb[0] = opcode;
    cdb[2..10].copy_from_slice(&lba.to_be_bytes());
    cdb[10..14].copy_from_slice(&blocks.to_be_bytes());
    cdb
}

impl PairFixture {
    pub fn new(config: SessionConfig) -> PairFixture {
        PairFixture::with(config, TargetEnd::new(2), 1)
    }

    pub fn with(config: SessionConfig, far: TargetEnd, seed: u64) -> PairFixture {
        let pool = Pool::default();
        let mut rng = SeededRandom::new(seed);
        let now = Mono::from_nanos(1_000_000_000);
        let s = Session::new(&mut SessionContext { now, pool: &pool, entropy: &mut rng }, config);

        PairFixture {
            s,
            target: far,
            pool,
            rng,
            now,
            sockets: BTreeMap::new(),
            chunk_bytes_max: 0,
            cut_after: None,
            bytes_transferred: 0,
            refuses_connections: false,
            stalled: false,
            connects: vec![],
            actions: vec![],
            done: BTreeMap::new(),
            submitted: 0,
            ended: None,
            open: 0,
        }
    }

    fn execute_actions(&mut self) -> bool {
        let mut any = false;
        while let Some(action) = self.s.poll_action() {
            any = true;
            match action {
                SessionAction::Connect { conn, to } => {
                    self.open += 1;
                    let far = (!self.refuses_connections).then(|| self.target.accept(self.now, to.port));
                    self.connects.push(to);

                    let socket = Socket {
                        target_conn: far,
                        to_target: Vec::new(),
                        to_initiator: Vec::new(),
                        receiving: None,
                        sending: None,
                        transmit: false,
                        closed: false,
                        ended: false,
                        rearm_target: true,
                    };

                    assert!(self.sockets.insert(conn, socket).is_none(), "a connection ID was used twice");
                    if self.refuses_connections {
                        call_initiator!(self, connect_failed, conn, "connection refused");
                    } else {
                        call_initiator!(self, connected, conn);
                    }
                }
                SessionAction::Transmit(conn) => self.sockets.get_mut(&conn).unwrap().transmit = true,
                SessionAction::Resume(_) => {}
                SessionAction::Close(conn) => {
                    self.open -= 1;
                    let socket = self.sockets.get_mut(&conn).unwrap();
                    assert!(!socket.closed, "the connection was closed twice");
                    socket.closed = true;
                }
                SessionAction::Completed { token, completed } => {
                    assert!(self.ended.is_none(), "a command completed after the session ended");
                    assert!(self.done.insert(token, completed).is_none(), "command {token} completed twice");
                }
                SessionAction::Ended(end) => {
                    assert_eq!(
                        self.done.len() as u64,
                        self.submitted,
                        "the session ended with outstanding commands"
                    );
                    assert!(self.ended.replace(end).is_none(), "the session ended twice");
                }
                other => self.actions.push(other),
            }
        }

        any
    }

    fn size(&mut self, n: usize) -> usize {
        let n = if self.chunk_bytes_max > 0 && n > 1 {
            n.min(1 + self.rng.below(self.chunk_bytes_max) as usize)
        } else {
            n
        };

        let left = self.cut_after.map_or(n, |left| n.min(left as usize));
        self.cut_after = self.cut_after.map(|c| c - left as u64);
        self.bytes_transferred += left as u64;
        left
    }

    /// Breaks a connection for both ends.
    pub fn cut(&mut self, conn: ConnId) {
        let Some(socket) = self.sockets.get_mut(&conn).filter(|s| !s.closed) else { return };
        if let Some(far) = socket.target_conn.take() {
            call_target!(self.target, self.now, conn_failed, far);
        }

        call_initiator!(self, conn_failed, conn, "connection reset");
    }

    pub fn cut_all(&mut self) {
        let ids: Vec<ConnId> = self.sockets.keys().copied().collect();
        for id in ids {
            self.cut(id);
        }
    }

    fn initiator_io(&mut self, conn: ConnId) -> bool {
        let mut any = false;
        let socket = self.sockets.get_mut(&conn).unwrap();
        if socket.closed {
            // The kernel returns its batches late, with no bytes or some bytes transferred.
            if let Some(batch) = socket.receiving.take() {
                let n = self.rng.below(2) as usize * batch.staging.len().min(3);
                call_initiator!(self, rx_done, conn, batch, n);
            } else if let Some(batch) = socket.sending.take() {
                let n = self.rng.below(batch.total as u64 + 1) as usize;
                call_initiator!(self, tx_done, conn, batch, n);
            } else {
                let socket = self.sockets.remove(&conn).unwrap();
                if let Some(far) = socket.target_conn {
                    call_target!(self.target, self.now, conn_failed, far);
                }
            }
            return true;
        }

        if socket.receiving.is_none() {
            socket.receiving = call_initiator!(self, take_rx, conn);
        }

        let socket = self.sockets.get_mut(&conn).unwrap();
        let at_eof = socket.ended && socket.to_initiator.is_empty();
        if socket.receiving.is_some() && !self.stalled && (at_eof || !socket.to_initiator.is_empty()) {
            let mut batch = socket.receiving.take().unwrap();
            let capacity = batch.staging.len() + batch.direct.as_ref().map_or(0, |d| d.len());
            assert!(capacity > 0, "the receive batch has no capacity");

            let n = socket.to_initiator.len().min(capacity);
            let n = self.size(n);
            let socket = self.sockets.get_mut(&conn).unwrap();

            if n == 0 && !at_eof {
                socket.receiving = Some(batch);
                return any;
            }

            fill_batch(&mut socket.to_initiator, &mut batch, n);
            call_initiator!(self, rx_done, conn, batch, n);
            any = true;
        }

        let socket = self.sockets.get_mut(&conn).unwrap();
        if socket.sending.is_none() && std::mem::take(&mut socket.transmit) {
            socket.sending = call_initiator!(self, take_tx, conn, 64, 256 * 1024);
            any = true;
        } else if let Some(batch) = socket.sending.take() {
            let bytes: Vec<u8> = Vec::from_iter(batch.segments.iter().map(|&s| batch.bytes(s))).concat();
            assert_eq!(bytes.len(), batch.total);

            let n = if self.stalled { 0 } else { self.size(bytes.len()) };
            let socket = self.sockets.get_mut(&conn).unwrap();
            if n == 0 {
                socket.sending = Some(batch);
                return any;
            }

            socket.to_target.extend_from_slice(&bytes[..n]);
            call_initiator!(self, tx_done, conn, batch, n);
            any = true;
        }

        any
    }

    fn target_io(&mut self, conn: ConnId) -> bool {
        let mut any = false;
        let socket = self.sockets.get_mut(&conn).unwrap();
        let Some(id) = socket.target_conn else { return false };

        if !self.stalled && !socket.to_target.is_empty() && std::mem::take(&mut socket.rearm_target) {
            if let Some(mut batch) = call_target!(self.target, self.now, take_rx, id) {
                let n = fill_batch(&mut socket.to_target, &mut batch, usize::MAX);
                socket.rearm_target = true;
                call_target!(self.target, self.now, rx_done, id, batch, n);
            }
            any = true;
        }

        if let Some(at) = self.target.transmit.iter().position(|&c| c == id) {
            self.target.transmit.swap_remove(at);
            if let Some(batch) = call_target!(self.target, self.now, take_tx, id, 128, 256 * 1024) {
                for &s in batch.segments.iter() {
                    socket.to_initiator.extend_from_slice(batch.bytes(s));
                }

                let n = batch.total;
                call_target!(self.target, self.now, tx_done, id, batch, n);
            }

            any = true;
        }

        if let Some(at) = self.target.resume.iter().position(|&c| c == id) {
            self.target.resume.swap_remove(at);
            socket.rearm_target = true;
            any = true;
        }

        if self.target.closed.contains(&id) {
            socket.target_conn = None;
            socket.ended = true;
            any = true;
        }
        any
    }

    /// Runs until no more progress is possible without advancing the time.
    pub fn run_until_idle(&mut self) {
        for iterations in 0.. {
            assert!(iterations < 1_000_000, "endless loop without time advancing");
            if self.s.next_deadline() <= self.now {
                call_initiator!(self, tick);
            }

            let mut any = self.execute_actions() | self.target.execute_actions(self.now);
            let ids: Vec<ConnId> = self.sockets.keys().copied().collect();
            for id in ids {
                any |= self.initiator_io(id);
                if self.cut_after == Some(0) {
                    self.cut_after = None;
                    self.cut_all();
                    any = true;
                }

                if self.sockets.get(&id).is_some_and(|s| !s.closed) {
                    any |= self.target_io(id);
                }
            }

            if !any {
                return;
            }
        }
    }

    /// Advances the time from one timer to the next.
    pub fn wait(&mut self, time: Duration) {
        let until = self.now + time;
        self.run_until_idle();

        for iterations in 0.. {
            assert!(iterations < 100_000, "timers keep expiring");
            let due = self.s.next_deadline().min(self.target.m.next_deadline());
            if due > until {
                break;
            }

            self.now = self.now.max(due);
            self.run_until_idle();
        }

        self.now = until;
        self.run_until_idle();
    }

    pub fn submit(&mut self, lun: u32, cdb: [u8; 16], data: CommandData) -> u64 {
        let token = self.submitted;
        self.submitted += 1;

        let lun = iscsi::lun::encode(lun).unwrap();
        let command = Command { lun, cdb, data, timeout: Duration::from_secs(30) };
        call_initiator!(self, submit, token, command);
        token
    }

    pub fn read(&mut self, lba: u64, bytes: usize) -> u64 {
        self.submit(0, cdb(0x88, lba, bytes as u32 / 512), CommandData::In(bufs(bytes, None)))
    }

    pub fn write(&mut self, lba: u64, data: &[u8]) -> u64 {
        let bufs = bufs(data.len(), Some(data));
        self.submit(0, cdb(0x8a, lba, data.len() as u32 / 512), CommandData::Out(bufs))
    }

    /// Returns a command's result.
    pub fn outcome(&mut self, token: u64) -> &CompletedCommand {
        self.run_until_idle();
        self.done.get(&token).unwrap_or_else(|| panic!("command {token} has not completed"))
    }

    /// Asserts that a command completed with GOOD, and returns its data.
    pub fn expect_good(&mut self, token: u64) -> Vec<u8> {
        let completed = self.outcome(token);
        match &completed.outcome {
            CommandOutcome::Completed { status: Status::Good, received, .. } => {
                let all: Vec<u8> = Vec::from_iter(completed.bufs.iter().map(|buf| &buf[..])).concat();
                all[..(*received as usize).min(all.len())].to_vec()
            }
            other => panic!("command {token}: {other:?}"),
        }
    }

    /// Clears the unit attention of a new nexus.
    pub fn clear_unit_attentions(&mut self) {
        for lun in 0..2 {
            let token = self.submit(lun, [0; 16], CommandData::None);
            let outcome = &self.outcome(token).outcome;
            assert!(
                matches!(outcome, CommandOutcome::Completed { status: Status::CheckCondition, sense, .. } if sense[2] == 6),
                "{outcome:?}"
            );
        }
    }

    pub fn login_count(&self) -> usize {
        self.actions.iter().filter(|a| matches!(a, SessionAction::Up)).count()
    }

    pub fn up(&mut self) {
        self.run_until_idle();
        assert_eq!(self.login_count(), 1, "{:?} {:?}", self.ended, self.actions);
        self.clear_unit_attentions();
    }

    /// Logs out, and asserts that no connection or command is left.
    pub fn finish(&mut self) {
        if self.ended.is_none() {
            call_initiator!(self, logout);
            self.wait(Duration::from_secs(20));
        }

        assert!(self.ended.is_some());
        assert_eq!((self.open, self.sockets.len()), (0, 0));
        assert_eq!(self.s.next_deadline(), Mono::NEVER);
        assert_eq!(self.done.len() as u64, self.submitted);
    }
}

/// Moves at most `max` bytes from the wire into a receive batch.
fn fill_batch(wire: &mut Vec<u8>, batch: &mut RxBatch, max: usize) -> usize {
    let mut done = 0;
    for to in batch.direct.iter_mut().chain([&mut batch.staging]) {
        let n = to.len().min(wire.len() - done).min(max - done);
        to[..n].copy_from_slice(&wire[done..done + n]);
        done += n;
    }

    wire.drain(..done);
    done
}

/// Returns buffers of odd sizes, some of which start at an offset within their allocation.
pub fn bufs(len: usize, data: Option<&[u8]>) -> block::Bufs {
    let mut out = block::Bufs::new();
    let mut at = 0;

    for piece in [len / 3 + 1, 0, len / 2, len].into_iter().cycle() {
        let n = piece.min(len - at);
        let mut buf = Buf::zeroed(n + 7);
        buf.narrow(5..5 + n);

        if let Some(data) = data {
            buf.copy_from_slice(&data[at..at + n]);
        }

        out.push(buf);
        at += n;

        if at == len {
            return out;
        }
    }

    out
}
