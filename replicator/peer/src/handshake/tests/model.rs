//! A model of how a stock DRBD node establishes its two connections, one blocking step at a time. It waits for its outgoing
//! connection, then for an incoming one, then for that connection's first packet. It notices closed connections only between
//! these steps.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use base::{Entropy, Mono};
use replicator_wire::Hello;
use replicator_wire::hello::HELLO_HEADER;

use super::super::meeting::Pair;
use super::super::talk::Talk;
use super::super::{Action, Config, Conn, Handshake, Next, Outcome, Stage, about};

#[derive(Debug)]
enum Phase {
    Connecting,
    /// Both connections exist. The flag says whether the node connects again or accepts first if they do not last.
    Checking(Mono, bool),
    Accepting(Mono),
    FirstPacket(Conn, Mono, Vec<u8>),
    Talking(Box<Handshake>),
}

/// The modeled stock node.
#[derive(Debug)]
pub(super) struct Stock {
    config: Config,
    data: Option<Conn>,
    meta: Option<(Conn, bool)>,
    backlog: VecDeque<Conn>,
    ended: BTreeSet<Conn>,
    phase: Phase,
    actions: VecDeque<Action>,
}

impl Stock {
    pub(super) fn new(config: Config) -> Stock {
        Stock {
            config,
            data: None,
            meta: None,
            backlog: VecDeque::new(),
            ended: BTreeSet::new(),
            phase: Phase::Connecting,
            actions: VecDeque::from([Action::Connect]),
        }
    }

    pub(super) fn poll_action(&mut self) -> Option<Action> {
        let action = self.actions.pop_front();
        let Phase::Talking(talk) = &mut self.phase else { return action };
        match action.or_else(|| talk.poll_action()) {
            Some(Action::Done(Outcome::Failed { reason, next: Next::TryAgain(_) })) => {
                let next = Next::TryAgain(Duration::from_secs(1));
                Some(Action::Done(Outcome::Failed { reason, next }))
            }
            other => other,
        }
    }

    pub(super) fn next_deadline(&self) -> Mono {
        match &self.phase {
            Phase::Connecting => Mono::NEVER,
            Phase::Checking(at, _) | Phase::Accepting(at) | Phase::FirstPacket(_, at, _) => *at,
            Phase::Talking(talk) => talk.next_deadline(),
        }
    }

    pub(super) fn room(&self, conn: Conn) -> usize {
        match &self.phase {
            Phase::FirstPacket(first, _, bytes) if *first == conn => HELLO_HEADER - bytes.len(),
            Phase::Talking(talk) => talk.room(conn),
            _ => 0,
        }
    }

    pub(super) fn handle_connected(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: Conn) {
        if !matches!(self.phase, Phase::Connecting) {
            return self.actions.push_back(Action::Close(conn));
        }
        let first = if self.data.is_none() {
            self.data = Some(conn);
            Hello::InitialData
        } else {
            assert_eq!(self.meta, None, "it connects only for what is missing");
            self.meta = Some((conn, false));
            Hello::InitialMeta
        };
        self.actions.push_back(Action::Send(conn, first.encode()));
        self.check(now, entropy, false);
    }

    pub(super) fn handle_connect_failed(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        if matches!(self.phase, Phase::Connecting) {
            self.check(now, entropy, false);
        }
    }

    pub(super) fn handle_accepted(&mut self, now: Mono, conn: Conn) {
        match &self.phase {
            Phase::Talking(_) => self.actions.push_back(Action::Close(conn)),
            Phase::Accepting(_) => self.phase = self.first_packet(now, conn),
            _ => self.backlog.push_back(conn),
        }
    }

    pub(super) fn handle_received(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: Conn, more: &[u8]) {
        match &mut self.phase {
            Phase::Talking(talk) => talk.handle_received(now, entropy, conn, more),
            Phase::FirstPacket(_, _, bytes) => {
                bytes.extend_from_slice(more);
                if bytes.len() == HELLO_HEADER {
                    let hello = Hello::decode(bytes).ok().flatten().map(|(hello, _)| hello);
                    self.introduced(now, entropy, conn, hello);
                }
            }
            _ => unreachable!("there was no room"),
        }
    }

    pub(super) fn handle_closed(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: Conn) {
        match &mut self.phase {
            Phase::Talking(talk) => talk.handle_closed(now, entropy, conn),
            Phase::FirstPacket(first, ..) if *first == conn => self.introduced(now, entropy, conn, None),
            _ => drop(self.ended.insert(conn)),
        }
    }

    pub(super) fn handle_deadline(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        match &mut self.phase {
            Phase::Connecting => {}
            Phase::Talking(talk) => talk.handle_deadline(now, entropy),
            Phase::Accepting(_) => self.check(now, entropy, true),
            &mut Phase::FirstPacket(conn, ..) => self.introduced(now, entropy, conn, None),
            &mut Phase::Checking(_, connect) => {
                self.drop_ended();
                match self.data.zip(self.meta) {
                    Some((data, (meta, meta_accepted))) => self.talk(now, Pair { data, meta, meta_accepted }),
                    None if connect => self.connect(),
                    None => self.accept(now, entropy),
                }
            }
        }
    }

    fn drop_ended(&mut self) {
        self.data.take_if(|data| self.ended.contains(data));
        self.meta.take_if(|(meta, _)| self.ended.contains(meta));
    }

    fn connect(&mut self) {
        self.phase = Phase::Connecting;
        self.actions.push_back(Action::Connect);
    }

    fn accept(&mut self, now: Mono, entropy: &mut dyn Entropy) {
        self.phase = match self.backlog.pop_front() {
            Some(conn) => self.first_packet(now, conn),
            None => Phase::Accepting(now + about(self.config.connect_int, entropy)),
        };
    }

    fn first_packet(&self, now: Mono, conn: Conn) -> Phase {
        Phase::FirstPacket(conn, now + self.config.ping_timeout * 4, Vec::new())
    }

    /// Both connections must last for one ping-timeout. If one is missing, the node continues immediately.
    fn check(&mut self, now: Mono, entropy: &mut dyn Entropy, connect: bool) {
        if self.data.is_some() && self.meta.is_some() {
            self.phase = Phase::Checking(now + self.config.ping_timeout, connect);
        } else if connect {
            self.connect();
        } else {
            self.accept(now, entropy);
        }
    }

    fn introduced(&mut self, now: Mono, entropy: &mut dyn Entropy, conn: Conn, hello: Option<Hello>) {
        self.drop_ended();
        let given_up = match hello {
            Some(Hello::InitialData) => self.data.replace(conn),
            Some(Hello::InitialMeta) => self.meta.replace((conn, true)).map(|(meta, _)| meta),
            _ => Some(conn),
        };
        if let Some(old) = given_up {
            self.actions.push_back(Action::Close(old));
            if entropy.below(2) == 1 {
                return self.accept(now, entropy);
            }
        }
        self.check(now, entropy, true);
    }

    fn talk(&mut self, now: Mono, pair: Pair) {
        self.actions.extend(self.backlog.drain(..).map(Action::Close));
        self.actions.push_back(Action::Send(pair.data, Hello::Features(self.config.offer).encode()));
        let until = now + self.config.ping_timeout * 4;
        let stage = Stage::Talking { pair, talk: Talk::new(), until, broken: false };
        let config = self.config.clone();
        let talk = Handshake { config, integrity: None, stage, actions: VecDeque::new() };
        self.phase = Phase::Talking(Box::new(talk));
    }
}
