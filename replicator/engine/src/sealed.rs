//! Connections to a node of the same cluster, which are encrypted before their first packet ([`ha_stream`]).
//!
//! Before each attempt, the cluster is asked who the peer is. Its answer applies to all connections of that attempt, whatever
//! arrives from the network. If it requires encryption, nothing is read or sent in the clear, and a host without the key cannot
//! abort the attempt.

use std::sync::Arc;
use std::time::Duration;

use base::Mono;
use ha_stream::{Card, Cipher, Fault, Meeting, Met, Opener, Sealer, Step, Terms, is_sealed};
use reactor::SystemEntropy;
use replicator_peer::handshake::{Conn, Next};

use crate::cluster::Manner;
use crate::connection::Stage;
use crate::engine::Engine;
use crate::sockets::{CALLERS_MAX, Socket, Use};

/// Delay before the first encrypted attempt with a peer that could not encrypt before.
const SOON: Duration = Duration::from_millis(100);
/// Maximum number of distinct failure reasons that are logged until the next connection.
const SAID_MAX: usize = 8;
/// The message on a node that does not encrypt while its peer does.
const WANTS_NO_PLAIN: &str = "the peer encrypts its connections, as it takes both nodes for one cluster's: \
                              this node needs the cluster's key (/etc/cluster/key) and a cluster.conf that names the peer";

/// A connection in its authentication handshake.
pub(crate) struct Introduction {
    meeting: Meeting,
    /// This node initiated the connection.
    calls: bool,
    until: Mono,
}

impl Introduction {
    /// The number of bytes expected next.
    pub fn room(&self) -> usize {
        self.meeting.room()
    }

    /// Whether this node initiated the connection.
    pub fn calls(&self) -> bool {
        self.calls
    }
}

/// The encryption state of an authenticated connection.
pub(crate) struct Seal {
    pub sealer: Sealer,
    pub opener: Opener,
    pub cipher: Cipher,
    pub peer: Card,
}

impl Engine {
    /// Asks the cluster who the peer is. This runs on another thread, because it may read files and resolve names.
    pub fn ask_for_manner(&mut self, key: u32) {
        let now = self.now;
        self.serial = self.serial.wrapping_add(1);
        let (number, cluster, me) = (self.serial, Arc::clone(&self.cluster), self.me.clone());
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        let (name, ends) = (resource.name.clone(), connection.addresses.clone());
        connection.asked = number;
        let body = move || {
            let found = cluster.manner(&name, &ends.0, &ends.1);
            // If the engine is gone, nothing is waiting for the result.
            let _ = me.tell(move |engine: &mut Engine| {
                engine.look_at_the_clock();
                engine.know_manner(key, number, found);
            });
        };
        let asked = std::thread::Builder::new().name("replica-peer".into()).spawn(body);
        if asked.is_err() && matches!(connection.stage, Stage::Asking) {
            connection.stage = Stage::Waiting(now + connection.pause());
        }
    }

    fn know_manner(&mut self, key: u32, number: u32, found: Result<Manner, String>) {
        let now = self.now;
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = resource.connection.as_mut().filter(|c| c.asked == number) else { return };
        match (&connection.stage, found) {
            (Stage::Greeting(_), found) => self.know_again(key, found),
            (Stage::Asking, Err(why)) => {
                connection.stage = Stage::Waiting(now + connection.pause());
                self.complain(key, why);
            }
            (Stage::Asking, Ok(manner)) if manner.is_of_cluster() != resource.guard.has_peer => {
                // cluster.conf has changed, which also changes whether the cluster decides if the nodes may connect.
                connection.stage = Stage::Waiting(now);
                resource.guard.has_peer = manner.is_of_cluster();
                resource.configure();
                self.guard(key);
                self.due = now;
            }
            (Stage::Asking, Ok(manner)) => {
                // The peer's claim in the previous attempt is valid for one attempt only, because it may have been forged.
                let encrypts = std::mem::take(&mut connection.peer_encrypts);
                connection.is_allowed_plain = matches!(manner, Manner::PlainUntil(_)) && !encrypts;
                connection.terms = match manner {
                    Manner::Plain => None,
                    Manner::PlainUntil(_) if !encrypts => None,
                    Manner::PlainUntil(terms) | Manner::Encrypted(terms) => Some(terms),
                };
                self.begin_greeting(key);
            }
            _ => {}
        }
    }

    /// Handles the cluster's answer after a failed connect. The cluster is asked again each time, because an attempt may last for
    /// days and its files may change.
    fn know_again(&mut self, key: u32, found: Result<Manner, String>) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        let pause = connection.pause();
        let (why, pause) = match (found, &mut connection.terms) {
            (Ok(Manner::Plain), None) if !resource.guard.has_peer => return,
            (Ok(Manner::PlainUntil(_)), None) if connection.is_allowed_plain => return,
            (Ok(Manner::Encrypted(new)), Some(terms)) => return *terms = new,
            (Ok(Manner::PlainUntil(new)), Some(terms)) if connection.unanswered < 2 => return *terms = new,
            (Ok(Manner::PlainUntil(_)), Some(_)) => ("the peer does not encrypt".to_owned(), pause),
            (Ok(_), _) => ("the files of the cluster have changed".to_owned(), Duration::ZERO),
            (Err(why), _) => (why, pause),
        };
        self.greeting(key, |handshake, _, _| handshake.handle_disconnect());
        self.no_line(key, why, Next::TryAgain(pause));
    }

    /// The current encryption parameters for the peer; `None` for plain DRBD.
    fn terms(&self, key: u32) -> Option<Terms> {
        let mut terms = self.resources.get(key as usize)?.connection.as_ref()?.terms.clone()?;
        terms.ended = self.cluster.ended(terms.peer.0);
        Some(terms)
    }

    /// Handles an incoming connection from the peer.
    pub fn welcome(&mut self, key: u32, conn: Conn) {
        let Some(terms) = self.terms(key) else {
            self.greeting(key, |handshake, now, _| handshake.handle_accepted(now, conn));
            return self.arm(conn);
        };
        let calls = self.introductions(key).filter(|(_, introduction)| introduction.calls).count();
        let callers = self.introductions(key).count() - calls;
        // If both nodes connect at the same time, the connection from the lower node ID wins.
        if callers >= CALLERS_MAX || calls > 0 && terms.own.life.node < terms.peer.0 {
            return self.close(conn);
        }
        self.introduce(key, conn, Meeting::listen(), false);
        self.arm(conn);
    }

    /// Handles an established outgoing connection.
    pub fn reached(&mut self, key: u32, conn: Conn) {
        match self.terms(key) {
            None => {
                self.greeting(key, |handshake, now, entropy| handshake.handle_connected(now, entropy, conn));
            }
            Some(terms) => {
                let Some((meeting, first)) = Meeting::call(&terms, &mut SystemEntropy) else {
                    return self.not_called(key, conn);
                };
                self.introduce(key, conn, meeting, true);
                self.put(conn, &first);
            }
        }
        self.arm(conn);
    }

    /// Handles an outgoing connection that failed or was of no use.
    pub fn not_called(&mut self, key: u32, conn: Conn) {
        self.close(conn);
        self.call_failed(key);
    }

    fn call_failed(&mut self, key: u32) {
        self.greeting(key, |handshake, now, entropy| handshake.handle_connect_failed(now, entropy));
        if self.is_greeting(key) {
            self.ask_for_manner(key);
        }
    }

    fn introduce(&mut self, key: u32, conn: Conn, meeting: Meeting, calls: bool) {
        let patience = self.resources.get(key as usize).and_then(|r| r.connection.as_ref());
        let until = self.now + patience.map_or_else(Default::default, |c| c.ping_timeout() * 4);
        self.due = self.due.min(until);
        if let Some(socket) = self.socket(conn) {
            socket.usage = Use::Meeting(Box::new(Introduction { meeting, calls, until }));
        }
    }

    fn put(&mut self, conn: Conn, bytes: &[u8]) {
        if let Some(socket) = self.socket(conn) {
            socket.writer.put_bytes(bytes);
        }
        self.transmit(conn);
    }

    fn introductions(&self, key: u32) -> impl Iterator<Item = (Conn, &Introduction)> {
        self.sockets.iter().filter_map(move |(place, socket)| match &socket.usage {
            Use::Meeting(introduction) if socket.resource == key => {
                Some((socket.conn(place), &**introduction))
            }
            _ => None,
        })
    }

    /// Closes authentication handshakes that have timed out, and returns the next deadline.
    pub fn tend_introductions(&mut self, key: u32) -> Mono {
        let now = self.now;
        let late = self.introductions(key).filter(|(_, i)| i.until <= now).map(|(conn, _)| conn);
        for conn in late.collect::<Vec<_>>() {
            self.gone(key, conn);
        }
        self.introductions(key).map(|(_, i)| i.until).min().unwrap_or(Mono::NEVER)
    }

    /// Closes all authentication handshakes at the end of an attempt.
    pub fn end_introductions(&mut self, key: u32) {
        let all: Vec<Conn> = self.introductions(key).map(|(conn, _)| conn).collect();
        all.into_iter().for_each(|conn| self.close(conn));
    }

    /// Processes bytes received during an authentication handshake.
    pub fn meet(&mut self, key: u32, conn: Conn, bytes: &[u8]) {
        let Some(terms) = self.terms(key) else { return self.close(conn) };
        let Some(Socket { usage: Use::Meeting(introduction), .. }) = self.socket(conn) else { return };
        let calls = introduction.calls;
        match introduction.meeting.received(&terms, &mut SystemEntropy, bytes) {
            Step::More => {}
            Step::Send(answer) => self.put(conn, &answer),
            Step::Met(met) => self.met(key, conn, *met, calls),
            Step::Failed(fault, last) => {
                self.complain(key, fault.to_string());
                if let Some(socket) = self.socket(conn) {
                    // The socket no longer counts as a pending authentication.
                    socket.usage = Use::Greeting;
                }
                self.put(conn, &last);
                self.finish(conn);
                if calls {
                    let connection = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut());
                    connection.into_iter().for_each(|c| c.unanswered += 1);
                    self.call_failed(key);
                }
            }
        }
    }

    fn met(&mut self, key: u32, conn: Conn, met: Met, calls: bool) {
        if let Some(connection) = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut()) {
            connection.unanswered = 0;
        }
        let Met { peer, cipher, sealer, opener } = met;
        if let Some(socket) = self.socket(conn) {
            socket.usage = Use::Greeting;
            socket.seal = Some(Box::new(Seal { sealer, opener, cipher, peer }));
        }
        if !self.is_greeting(key) {
            return self.close(conn);
        }
        self.greeting(key, |handshake, now, entropy| {
            if calls {
                handshake.handle_connected(now, entropy, conn);
            } else {
                handshake.handle_accepted(now, conn);
            }
        });
        self.unseal(key, conn);
    }

    /// Handles a peer that closed the connection or stayed silent instead of authenticating. The first failure is not reported,
    /// because it may be transient.
    pub fn not_introduced(&mut self, key: u32, conn: Conn, calls: bool) {
        if !calls {
            return self.close(conn);
        }
        let terms = self.terms(key);
        let connection = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut());
        if let (Some(connection), Some(terms)) = (connection, terms) {
            connection.unanswered += 1;
            let words = Fault::Unanswered(terms.peer.1.clone()).to_string();
            // Any other recorded reason is more informative.
            if connection.unanswered > 1 && connection.said.iter().all(|said| *said == words) {
                self.complain(key, words);
            }
        }
        self.not_called(key, conn);
    }

    /// Decrypts received data and passes on as much as its consumer wants now.
    pub fn unseal(&mut self, key: u32, conn: Conn) {
        loop {
            let wanted = self.greeting_room(key, conn);
            let pool = self.ring.pool().clone();
            let Some(Socket { usage, seal: Some(seal), .. }) = self.socket(conn) else { return };
            let mut words = vec![0; wanted];
            let read = if let Use::Talking(reader) = usage {
                let mut room = reader.room(&pool);
                // Payloads go directly into their final buffer.
                let read = match &mut room.direct {
                    Some(direct) => seal.opener.read(direct),
                    None => seal.opener.read(&mut room.staging),
                };
                reader.filled(room, read.as_ref().map_or(0, |count| *count));
                read
            } else {
                seal.opener.read(&mut words)
            };
            match read {
                Ok(0) => return,
                Ok(_) if wanted == 0 => self.read(key, conn),
                Ok(count) => {
                    let words = &words[..count];
                    self.greeting(key, |h, now, entropy| h.handle_received(now, entropy, conn, words));
                }
                Err(fault) if matches!(self.socket(conn), Some(Socket { usage: Use::Talking(_), .. })) => {
                    return self.line_lost(key, &fault.to_string());
                }
                Err(fault) => {
                    self.complain(key, fault.to_string());
                    return self.gone(key, conn);
                }
            }
        }
    }

    /// Delivers buffered data of encrypted connections that the handshake did not want until now.
    pub fn unseal_greetings(&mut self, key: u32) {
        let greets = |s: &Socket| s.resource == key && s.seal.is_some() && matches!(s.usage, Use::Greeting);
        let all = self.sockets.iter().filter(|(_, s)| greets(s)).map(|(place, s)| s.conn(place));
        for conn in all.collect::<Vec<_>>() {
            if self.greeting_room(key, conn) > 0 {
                self.unseal(key, conn);
                self.arm(conn);
            }
        }
    }

    /// Whether a plain connection starts like an encrypted one. If so, the attempt ends and both nodes know why. If plain
    /// connections were allowed only until the peer can encrypt, the next attempt is encrypted.
    pub fn wants_no_plain(&mut self, key: u32, first: &[u8]) -> bool {
        if !is_sealed(first) || self.terms(key).is_some() || !self.is_greeting(key) {
            return false;
        }
        self.greeting(key, |handshake, _, _| handshake.handle_disconnect());
        let connection = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut());
        let Some(connection) = connection else { return true };
        connection.peer_encrypts = connection.is_allowed_plain;
        let (why, pause) = if connection.is_allowed_plain {
            ("the peer encrypts now, and so does this node", SOON)
        } else {
            (WANTS_NO_PLAIN, connection.pause())
        };
        self.no_line(key, why.to_owned(), Next::TryAgain(pause));
        true
    }

    /// Records why there is no connection. Each reason is logged once until the next connection.
    pub fn complain(&mut self, key: u32, why: String) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &mut resource.connection else { return };
        if !connection.said.contains(&why) && connection.said.len() < SAID_MAX {
            tracing::warn!("drbd {}: {why}", resource.name);
            connection.said.push(why.clone());
        }
        connection.complaint = Some(why);
    }
}
