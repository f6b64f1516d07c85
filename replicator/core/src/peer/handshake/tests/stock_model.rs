//! A model of how a stock DRBD node establishes its two connections, one blocking step at a time. It waits for its outgoing
//! connection, then for an incoming one, then for that connection's first packet. It notices closed connections only between
//! these steps.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use base::{Entropy, Mono};
use replicator_formats::wire::Hello;
use replicator_formats::wire::hello::HELLO_HEADER;

use super::super::negotiation::Negotiation;
use super::super::socket_pairing::SocketPair;
use super::super::{
    Handshake, HandshakeAction, HandshakeConfig, HandshakeOutcome, HandshakeStage, ReconnectDecision,
    SocketId, with_jitter,
};

#[derive(Debug)]
enum StockPhase {
    Connecting,
    /// Both connections exist. If one of them closes during the check, the flag says whether the node connects (true) or accepts
    /// (false) next.
    Checking(Mono, bool),
    Accepting(Mono),
    FirstPacket(SocketId, Mono, Vec<u8>),
    Negotiating(Box<Handshake>),
}

/// The modeled stock node.
#[derive(Debug)]
pub(super) struct StockNodeModel {
    config: HandshakeConfig,
    data: Option<SocketId>,
    meta: Option<(SocketId, bool)>,
    backlog: VecDeque<SocketId>,
    closed: BTreeSet<SocketId>,
    phase: StockPhase,
    actions: VecDeque<HandshakeAction>,
}

impl StockNodeModel {
    pub(super) fn new(config: HandshakeConfig) -> StockNodeModel {
        StockNodeModel {
            config,
            data: None,
            meta: None,
            backlog: VecDeque::new(),
            closed: BTreeSet::new(),
            phase: StockPhase::Connecting,
            actions: VecDeque::from([HandshakeAction::Connect]),
        }
    }

    pub(super) fn poll_action(&mut self) -> Option<HandshakeAction> {
        let action = self.actions.pop_front();
        let StockPhase::Negotiating(handshake) = &mut self.phase else { return action };
        match action.or_else(|| handshake.poll_action()) {
            Some(HandshakeAction::Done(HandshakeOutcome::Failed {
                reason,
                next: ReconnectDecision::Retry(_),
            })) => {
                let next = ReconnectDecision::Retry(Duration::from_secs(1));
                Some(HandshakeAction::Done(HandshakeOutcome::Failed { reason, next }))
            }
            other => other,
        }
    }

    pub(super) fn next_deadline(&self) -> Mono {
        match &self.phase {
            StockPhase::Connecting => Mono::NEVER,
            StockPhase::Checking(at, _) | StockPhase::Accepting(at) | StockPhase::FirstPacket(_, at, _) => {
                *at
            }
            StockPhase::Negotiating(handshake) => handshake.next_deadline(),
        }
    }

    pub(super) fn bytes_to_read(&self, conn: SocketId) -> usize {
        match &self.phase {
            StockPhase::FirstPacket(first, _, bytes) if *first == conn => HELLO_HEADER - bytes.len(),
            StockPhase::Negotiating(handshake) => handshake.bytes_to_read(conn),
            _ => 0,
        }
    }

    pub(super) fn handle_connected(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: SocketId) {
        if !matches!(self.phase, StockPhase::Connecting) {
            return self.actions.push_back(HandshakeAction::Close(conn));
        }

        let first = if self.data.is_none() {
            self.data = Some(conn);
            Hello::InitialData
        } else {
            assert_eq!(self.meta, None, "the node connects only if a connection is missing");
            self.meta = Some((conn, false));
            Hello::InitialMeta
        };

        self.actions.push_back(HandshakeAction::Send(conn, first.encode()));
        self.check_sockets(now, entropy, false);
    }

    pub(super) fn handle_connect_failed(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        if matches!(self.phase, StockPhase::Connecting) {
            self.check_sockets(now, entropy, false);
        }
    }

    pub(super) fn handle_accepted(&mut self, now: Mono, conn: SocketId) {
        match &self.phase {
            StockPhase::Negotiating(_) => self.actions.push_back(HandshakeAction::Close(conn)),
            StockPhase::Accepting(_) => self.phase = self.first_packet(now, conn),
            _ => self.backlog.push_back(conn),
        }
    }

    pub(super) fn handle_received(
        &mut self,
        now: Mono,
        entropy: &mut dyn Entropy,
        conn: SocketId,
        received: &[u8],
    ) {
        match &mut self.phase {
            StockPhase::Negotiating(handshake) => handshake.handle_received(now, entropy, conn, received),
            StockPhase::FirstPacket(_, _, bytes) => {
                bytes.extend_from_slice(received);
                if bytes.len() == HELLO_HEADER {
                    let hello = Hello::decode(bytes).ok().flatten().map(|(hello, _)| hello);
                    self.handle_initial_packet(now, entropy, conn, hello);
                }
            }
            _ => unreachable!("the model accepts no bytes in this phase"),
        }
    }

    pub(super) fn handle_closed(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: SocketId) {
        match &mut self.phase {
            StockPhase::Negotiating(handshake) => handshake.handle_closed(now, entropy, conn),
            StockPhase::FirstPacket(first, ..) if *first == conn => {
                self.handle_initial_packet(now, entropy, conn, None);
            }
            _ => drop(self.closed.insert(conn)),
        }
    }

    pub(super) fn handle_deadline(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        match &mut self.phase {
            StockPhase::Connecting => {}
            StockPhase::Negotiating(handshake) => handshake.handle_deadline(now, entropy),
            StockPhase::Accepting(_) => self.check_sockets(now, entropy, true),
            &mut StockPhase::FirstPacket(conn, ..) => self.handle_initial_packet(now, entropy, conn, None),
            &mut StockPhase::Checking(_, connect) => {
                self.drop_closed();
                match self.data.zip(self.meta) {
                    Some((data, (meta, meta_accepted))) => {
                        self.start_negotiation(now, SocketPair { data, meta, meta_accepted });
                    }
                    None if connect => self.connect(),
                    None => self.accept(now, entropy),
                }
            }
        }
    }

    fn drop_closed(&mut self) {
        self.data.take_if(|data| self.closed.contains(data));
        self.meta.take_if(|(meta, _)| self.closed.contains(meta));
    }

    fn connect(&mut self) {
        self.phase = StockPhase::Connecting;
        self.actions.push_back(HandshakeAction::Connect);
    }

    fn accept(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        self.phase = match self.backlog.pop_front() {
            Some(conn) => self.first_packet(now, conn),
            None => StockPhase::Accepting(now + with_jitter(self.config.connect_int, entropy)),
        };
    }

    fn first_packet(&self, now: Mono, conn: SocketId) -> StockPhase {
        StockPhase::FirstPacket(conn, now + self.config.ping_timeout * 4, Vec::new())
    }

    /// Both connections must last for one ping-timeout. If one is missing, the node continues immediately.
    fn check_sockets(&mut self, now: Mono, entropy: &mut dyn Entropy, connect: bool) {
        if self.data.is_some() && self.meta.is_some() {
            self.phase = StockPhase::Checking(now + self.config.ping_timeout, connect);
        } else if connect {
            self.connect();
        } else {
            self.accept(now, entropy);
        }
    }

    fn handle_initial_packet(
        &mut self,
        now: Mono,
        entropy: &mut dyn Entropy,
        conn: SocketId,
        hello: Option<Hello>,
    ) {
        self.drop_closed();
        let replaced = match hello {
            Some(Hello::InitialData) => self.data.replace(conn),
            Some(Hello::InitialMeta) => self.meta.replace((conn, true)).map(|(meta, _)| meta),
            _ => Some(conn),
        };

        if let Some(old) = replaced {
            self.actions.push_back(HandshakeAction::Close(old));
            if entropy.below(2) == 1 {
                return self.accept(now, entropy);
            }
        }

        self.check_sockets(now, entropy, true);
    }

    fn start_negotiation(&mut self, now: Mono, pair: SocketPair) {
        self.actions.extend(self.backlog.drain(..).map(HandshakeAction::Close));
        self.actions.push_back(HandshakeAction::Send(pair.data, Hello::Features(self.config.offer).encode()));

        let until = now + self.config.ping_timeout * 4;
        let stage = HandshakeStage::Negotiating {
            pair,
            negotiation: Negotiation::new(),
            until,
            is_meta_closed: false,
        };

        let config = self.config.clone();
        let handshake = Handshake { config, integrity: None, stage, actions: VecDeque::new() };
        self.phase = StockPhase::Negotiating(Box::new(handshake));
    }
}
