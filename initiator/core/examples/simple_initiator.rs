//! A minimal initiator for testing against a real target, using one thread and plain sockets.
//!
//! `simple_initiator HOST:PORT` runs a discovery. `simple_initiator HOST:PORT TARGET LUN [KEY=VALUE...]` logs in with those keys (and `CHAP=USER:SECRET`,
//! `TARGET_CHAP=USER:SECRET`), OVERWRITES the first 16 MiB of the LUN with a pattern, reads it back, and logs out.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use base::Mono;
use base::random::SeededRandom;
use block::{Buf, Pool};
use initiator_core::scsi::{Command, CommandData, CommandOutcome, CompletedCommand, Status};
use initiator_core::session::{
    ChapCredentials, ConnId, RxBatch, Session, SessionAction, SessionConfig, SessionContext,
    SessionEndReason, SessionPurpose, SessionTimeouts,
};
use iscsi::address::TargetAddress;
use iscsi::chap::Account;
use iscsi::isid::Isid;
use iscsi::params::NegotiationSettings;

struct Client {
    session: Session,
    pool: Pool,
    random: SeededRandom,
    start: Instant,
    sockets: BTreeMap<ConnId, (TcpStream, Option<RxBatch>)>,
    done: BTreeMap<u64, CompletedCommand>,
    up: bool,
    end_reason: Option<SessionEndReason>,
}

macro_rules! call {
    ($client:expr, $method:ident $(, $arg:expr)*) => {{
        let now = Mono::from_nanos($client.start.elapsed().as_nanos() as u64 + 1);
        let mut cx = SessionContext { now, pool: &$client.pool, entropy: &mut $client.random };
        $client.session.$method(&mut cx $(, $arg)*)
    }};
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let mut settings = NegotiationSettings::default();
    let mut connections = 1;
    let mut credentials = ChapCredentials::default();

    let account = |text: &str| {
        let (user, secret) = text.split_once(':').expect("USER:SECRET");
        Some(Account { user: user.into(), secret: secret.as_bytes().to_vec() })
    };

    for pair in args.iter().skip(3) {
        let (key, value) = pair.split_once('=').expect("KEY=VALUE");
        match key {
            "CHAP" => credentials.initiator = account(value),
            "TARGET_CHAP" => credentials.target = account(value),
            _ => settings.set(key, value).unwrap(),
        }

        if key == "MaxConnections" {
            connections = value.parse().unwrap();
        }
    }

    let purpose = match args.get(1) {
        Some(target) => SessionPurpose::Normal { target: target.clone() },
        None => SessionPurpose::Discovery,
    };

    let config = SessionConfig {
        initiator: "iqn.2026-11.plinth:talk".into(),
        alias: None,
        purpose,
        incarnation: None,
        isid: Isid([0x80, 9, 9, 9, 0, 0]),
        portal: TargetAddress::parse(&args[0]).unwrap(),
        credentials,
        settings,
        connections,
        commands_max: 64,
        initial_attempts: 1,
        timeouts: SessionTimeouts::default(),
    };

    let pool = Pool::default();
    let mut random = SeededRandom::new(u64::from(std::process::id()));
    let session =
        Session::new(&mut SessionContext { now: Mono::ZERO, pool: &pool, entropy: &mut random }, config);
    let start = Instant::now();
    let sockets = BTreeMap::new();

    let done = BTreeMap::new();
    let mut client = Client { session, pool, random, start, sockets, done, up: false, end_reason: None };

    if let Some(lun) = args.get(2) {
        client.run_until(|client| client.up);
        println!("{:#?}", client.session.info());
        client.exercise(iscsi::lun::encode(lun.parse().unwrap()).unwrap());

        // Stay idle for a moment to exercise the pings.
        let until = Instant::now() + Duration::from_secs(6);
        client.run_until(|_| Instant::now() > until);
        println!(
            "{} connections, {:?}",
            client.session.info().connections.len(),
            client.session.info().stats
        );

        call!(client, logout);
    }

    client.run_until(|client| client.end_reason.is_some());
    println!("{:?}", client.end_reason);
}

impl Client {
    fn run_until(&mut self, is_done: impl Fn(&Client) -> bool) {
        while !is_done(self) {
            assert!(self.end_reason.is_none() || is_done(self), "{:?}", self.end_reason);
            self.poll_once();
        }
    }

    fn poll_once(&mut self) {
        call!(self, tick);
        while let Some(action) = self.session.poll_action() {
            match action {
                SessionAction::Connect { conn, to } => match TcpStream::connect(to.to_string()) {
                    Ok(socket) => {
                        socket.set_nodelay(true).unwrap();
                        socket.set_nonblocking(true).unwrap();
                        self.sockets.insert(conn, (socket, None));
                        call!(self, connected, conn);
                    }
                    Err(error) => call!(self, connect_failed, conn, &error.to_string()),
                },
                SessionAction::Transmit(conn) => self.send(conn),
                SessionAction::Close(conn) => {
                    if let Some((_, Some(batch))) = self.sockets.remove(&conn) {
                        call!(self, rx_done, conn, batch, 0);
                    }
                }
                SessionAction::Completed { token, completed } => drop(self.done.insert(token, completed)),
                SessionAction::Up => self.up = true,
                SessionAction::Ended(end) => self.end_reason = Some(end),
                other => println!("{other:?}"),
            }
        }

        let ids: Vec<ConnId> = self.sockets.keys().copied().collect();
        let mut any = false;

        for conn in ids {
            any |= self.receive(conn);
        }

        if !any {
            std::thread::sleep(Duration::from_micros(50));
        }
    }

    fn send(&mut self, conn: ConnId) {
        while let Some(batch) = call!(self, take_tx, conn, 64, 1 << 20) {
            let bytes: Vec<u8> = batch.segments.iter().flat_map(|&s| batch.bytes(s).to_vec()).collect();
            let Some((socket, _)) = self.sockets.get_mut(&conn) else { return };
            let (n, broken) = match socket.write(&bytes) {
                Ok(n) => (n, None),
                Err(e) if e.kind() == ErrorKind::WouldBlock => (0, None),
                Err(e) => (0, Some(e.to_string())),
            };

            call!(self, tx_done, conn, batch, n);
            if let Some(reason) = broken {
                return call!(self, conn_failed, conn, &reason);
            }

            if n == 0 {
                // The socket drains only when the target reads, and the target may first need its own output to be read.
                self.receive(conn);
            }
        }
    }

    fn receive(&mut self, conn: ConnId) -> bool {
        let Some((socket, armed)) = self.sockets.get_mut(&conn) else { return false };
        let Some(mut batch) = armed.take().or_else(|| call!(self, take_rx, conn)) else { return false };
        let mut n = 0;
        let mut is_closed = false;

        for to in batch.direct.iter_mut().chain([&mut batch.staging]) {
            match socket.read(to) {
                Ok(k) => {
                    is_closed |= k == 0;
                    n += k;

                    if k < to.len() {
                        break;
                    }
                }
                Err(e) => {
                    is_closed |= e.kind() != ErrorKind::WouldBlock;
                    break;
                }
            }
        }

        if n == 0 && !is_closed {
            *armed = Some(batch);
            return false;
        }

        call!(self, rx_done, conn, batch, n);
        true
    }

    fn run(&mut self, commands: Vec<(u64, [u8; 16], CommandData)>, lun: u64) -> Vec<CompletedCommand> {
        let n = commands.len() as u64;
        for (token, cdb, data) in commands {
            let command = Command { lun, cdb, data, timeout: Duration::from_secs(30) };
            call!(self, submit, token, command);
        }

        self.run_until(|client| client.done.len() as u64 == n);
        std::mem::take(&mut self.done).into_values().collect()
    }

    fn exercise(&mut self, lun: u64) {
        println!("{:?}", self.run(vec![(0, [0; 16], CommandData::None)], lun)[0].outcome);
        let mut inquiry = [0; 16];
        (inquiry[0], inquiry[4]) = (0x12, 96);

        let reply =
            self.run(vec![(0, inquiry, CommandData::In(std::iter::once(Buf::zeroed(96)).collect()))], lun);
        println!("{:?} {}", reply[0].outcome, String::from_utf8_lossy(&reply[0].bufs[0][8..36]));

        let rw = |opcode: u8, at: u32, blocks: u16| {
            let mut cdb = [0; 16];
            cdb[0] = opcode;
            cdb[2..6].copy_from_slice(&at.to_be_bytes());
            cdb[7..9].copy_from_slice(&blocks.to_be_bytes());
            cdb
        };

        for blocks in [8u32, 128, 2048] {
            let bytes = blocks as usize * 512;
            let count = (16 << 20) / bytes as u64;
            let content = |i: u64| vec![(i * 7 + u64::from(blocks)) as u8; bytes];
            let start = Instant::now();

            let writes = (0..count).map(|i| {
                let bufs = std::iter::once(Buf::copy_of(&content(i))).collect();
                (i, rw(0x2a, i as u32 * blocks, blocks as u16), CommandData::Out(bufs))
            });
            for c in self.run(writes.collect(), lun) {
                assert!(
                    matches!(c.outcome, CommandOutcome::Completed { status: Status::Good, .. }),
                    "{:?}",
                    c.outcome
                );
            }

            let reads = (0..count).map(|i| {
                let bufs = std::iter::once(Buf::zeroed(bytes)).collect();
                (i, rw(0x28, i as u32 * blocks, blocks as u16), CommandData::In(bufs))
            });
            for (i, c) in self.run(reads.collect(), lun).into_iter().enumerate() {
                let CommandOutcome::Completed { status: Status::Good, received, .. } = c.outcome else {
                    panic!("{:?}", c.outcome)
                };
                assert!(received as usize == bytes && c.bufs[0][..] == content(i as u64)[..], "read {i}");
            }

            println!("{count} writes and reads of {bytes} bytes verified in {:?}", start.elapsed());
        }
    }
}
