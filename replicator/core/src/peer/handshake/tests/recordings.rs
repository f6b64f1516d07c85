//! Replays recorded handshakes between two stock nodes, with Plinth replacing one of the nodes. Plinth receives what the other node
//! sent, and must send what the replaced node sent.

use std::collections::BTreeMap;

use base::{Entropy, Mono};
use replicator_formats::wire::ProtocolVersion;

use super::super::{
    Handshake, HandshakeAction, HandshakeConfig, HandshakeOutcome, NegotiatedSockets, ReconnectDecision,
    SocketId,
};
use super::{config, with_secret};

const DATA: &str = "83740267 fff2 0000";
const META: &str = "83740267 fff1 0000";
const FEATURES: &str = "83740267 fffe 0048 00000056 0000000f 00000065";
const PROTOCOL_C: &str = "8620ec20 0000 000b 00000019 00000000 \
    00000003 00000000 00000000 00000000 00000000 00000000 00";
const PROTOCOL_A: &str = "8620ec20 0000 000b 00000019 00000000 \
    00000001 00000000 00000000 00000000 00000000 00000000 00";
const CHALLENGE: &str = "8620ec20 0000 0010 00000040 00000000";
const RESPONSE: &str = "8620ec20 0000 0011 00000014 00000000";

fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<u32> = hex.chars().filter_map(|c| c.to_digit(16)).collect();
    digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect()
}

fn features() -> Vec<u8> {
    let mut features = bytes(FEATURES);
    features.resize(80, 0);
    features
}

/// An entropy source that yields the challenge that the replaced node sent.
struct RecordedEntropy(Vec<u8>);

impl Entropy for RecordedEntropy {
    fn fill(&mut self, out: &mut [u8]) {
        out.fill(0);
        if out.len() == self.0.len() {
            out.copy_from_slice(&self.0);
        }
    }
}

struct ReplayNode {
    handshake: Handshake,
    now: Mono,
    entropy: RecordedEntropy,
    connects: u32,
    sent: BTreeMap<SocketId, Vec<u8>>,
    closed: Vec<SocketId>,
    outcome: Option<HandshakeOutcome>,
}

impl ReplayNode {
    fn new(config: HandshakeConfig, challenge: &str) -> ReplayNode {
        let mut node = ReplayNode {
            handshake: Handshake::new(Mono::ZERO, config),
            now: Mono::ZERO,
            entropy: RecordedEntropy(bytes(challenge)),
            connects: 0,
            sent: BTreeMap::new(),
            closed: vec![],
            outcome: None,
        };

        node.run_actions();
        node
    }

    fn run_actions(&mut self) {
        while let Some(action) = self.handshake.poll_action() {
            assert_eq!(self.outcome, None, "no action may follow the outcome");
            match action {
                HandshakeAction::Connect => self.connects += 1,
                HandshakeAction::Send(conn, bytes) => self.sent.entry(conn).or_default().extend(bytes),
                HandshakeAction::Close(conn) => self.closed.push(conn),
                HandshakeAction::Done(outcome) => self.outcome = Some(outcome),
            }
        }
    }

    fn connected(&mut self, conn: u64) {
        assert!(self.connects > 0, "the node requested no connection");
        self.connects -= 1;
        self.handshake.handle_connected(self.now, &mut self.entropy, SocketId(conn));
        self.run_actions();
    }

    fn accepted(&mut self, conn: u64, first: &str) {
        self.handshake.handle_accepted(self.now, SocketId(conn));
        self.run_actions();
        assert_eq!(self.receive(conn, &bytes(first)), 0);
    }

    fn closed(&mut self, conn: u64) {
        self.handshake.handle_closed(self.now, &mut self.entropy, SocketId(conn));
        self.run_actions();
    }

    /// Feeds as many bytes as the handshake accepts, and returns how many remain in the socket.
    fn receive(&mut self, conn: u64, mut bytes: &[u8]) -> usize {
        while let n @ 1.. = self.handshake.bytes_to_read(SocketId(conn)).min(bytes.len()) {
            self.handshake.handle_received(self.now, &mut self.entropy, SocketId(conn), &bytes[..n]);
            self.run_actions();
            bytes = &bytes[n..];
        }
        bytes.len()
    }

    fn advance_to_deadline(&mut self) {
        self.now = self.handshake.next_deadline();
        self.handshake.handle_deadline(self.now, &mut self.entropy);
        self.run_actions();
    }

    /// Returns what was sent on a connection since the last call.
    fn sent(&mut self, conn: u64) -> Vec<u8> {
        self.sent.remove(&SocketId(conn)).unwrap_or_default()
    }

    /// Asserts that the FEATURES packet matches a stock node's, except for Plinth's own information in the last 16 bytes.
    fn assert_sent_features(&mut self, conn: u64) {
        let sent = self.sent(conn);
        assert_eq!((sent.len(), &sent[..64]), (80, &features()[..64]));
    }

    fn assert_connected(&self) -> &NegotiatedSockets {
        match &self.outcome {
            Some(HandshakeOutcome::Connected(connected)) => connected,
            other => panic!("{other:?}"),
        }
    }

    fn assert_standalone(&self, message: &str) {
        let Some(HandshakeOutcome::Failed { reason, next }) = &self.outcome else {
            panic!("{:?}", self.outcome)
        };
        assert_eq!((reason.to_string().as_str(), *next), (message, ReconnectDecision::StandAlone));
    }
}

/// Plays alice. Bob makes the data connection, and alice makes the meta connection.
fn alice_connects_to_bob(config: HandshakeConfig, challenge: &str) -> ReplayNode {
    let mut alice = ReplayNode::new(config, challenge);
    alice.handshake.handle_connect_failed(alice.now, &mut alice.entropy);
    alice.connects -= 1;
    alice.accepted(1, DATA);
    alice.connected(2);
    assert_eq!(alice.sent(2), bytes(META));

    let paired_at = alice.now;
    alice.advance_to_deadline();
    assert_eq!((alice.now - paired_at).as_millis(), 500, "both connections stay for a ping-timeout");

    alice.assert_sent_features(1);
    alice
}

#[test]
fn handshake_matches_recording() {
    let mut alice = alice_connects_to_bob(config(), "");
    assert_eq!(alice.receive(1, &features()), 0);
    assert_eq!(alice.sent(1), bytes(PROTOCOL_C));

    // SYNC_PARAM89 follows immediately, and must stay in the socket.
    let stream = bytes(&format!("{PROTOCOL_C} 8620ec20 0000 0023 00000094 00000000 0000a000"));
    assert_eq!(alice.receive(1, &stream), 20);

    let connected = alice.assert_connected();
    assert_eq!((connected.data, connected.meta), (SocketId(1), SocketId(2)));
    assert_eq!((connected.negotiated.version, connected.negotiated.plinth), (ProtocolVersion::MAX, None));
    assert!(!connected.resolves_conflicts && alice.closed.is_empty());
}

#[test]
fn handshake_recovers_from_crossed_connections() {
    let mut alice = ReplayNode::new(config(), "");
    alice.connected(1);
    assert_eq!(alice.sent(1), bytes(DATA));

    // The first packets cross. Each node closes its own connection, so both connections are lost.
    alice.accepted(2, DATA);
    assert_eq!(alice.closed, [SocketId(1)]);

    alice.closed(2);
    alice.accepted(3, META);
    alice.connected(4);
    assert_eq!(alice.sent(4), bytes(DATA));

    alice.advance_to_deadline();
    alice.assert_sent_features(4);
    alice.receive(4, &features());
    alice.receive(4, &bytes(PROTOCOL_C));

    let connected = alice.assert_connected();
    assert_eq!(
        (connected.data, connected.meta, connected.resolves_conflicts),
        (SocketId(4), SocketId(3), true)
    );
}

#[test]
fn shared_secret_handshake_matches_recording() {
    let alice_challenge = "a36aebafbfb171c147e79f18751583fe3fd5050ea8ab25ce56052d1d6840a115 \
        afdcbd6b6a8fadffa58d62f5054e09f9a4907c43d17f6b43109b93933cde574a";
    let mut alice = alice_connects_to_bob(with_secret("plinth-test-1"), alice_challenge);
    alice.receive(1, &features());
    assert_eq!(alice.sent(1), bytes(&format!("{CHALLENGE} {alice_challenge}")));

    let bob_challenge = "8dde71d00893882cc23b0b2eb8b1918fd3cbe5e58ea1eb2d6b5a22688084d03c \
        47cb0f2364fc008733b215a43e05a1fd053431967ecea2af7b665ff43ca8ca76";
    alice.receive(1, &bytes(&format!("{CHALLENGE} {bob_challenge}")));
    assert_eq!(alice.sent(1), bytes(&format!("{RESPONSE} e76c90ffefc30bc8dab872fb5783299837802abe")));

    alice.receive(1, &bytes(&format!("{RESPONSE} b4cb6f329359fa337c6dd96b6bb311c3b2b9fa73")));
    assert_eq!(alice.sent(1), bytes(PROTOCOL_C));

    alice.receive(1, &bytes(PROTOCOL_C));
    alice.assert_connected();
}

#[test]
fn wrong_shared_secret_is_rejected() {
    let alice_challenge = "7a46b183f783ed5bf5693f6f98e257dd74b1d1c59480b3687347c7030864b012 \
        e1cd944d9d2e19ae694b85d728e574ff5c8d2d6eb91ab7e1c867f247a66e8c37";

    // This time, alice makes the data connection.
    let mut alice = ReplayNode::new(with_secret("plinth-test-1"), alice_challenge);
    alice.connected(1);
    assert_eq!(alice.sent(1), bytes(DATA));

    alice.accepted(2, META);
    alice.advance_to_deadline();
    alice.assert_sent_features(1);
    alice.receive(1, &features());
    assert_eq!(alice.sent(1), bytes(&format!("{CHALLENGE} {alice_challenge}")));

    let bob_challenge = "ce0c526002038dc5b0107cafaeab4536fde324940c47c601c85d4d50e9b06a50 \
        4efc168b81caa1edcf548c2a770fb55a184823b9fc074720aa3743ba8230e5ba";
    alice.receive(1, &bytes(&format!("{CHALLENGE} {bob_challenge}")));
    assert_eq!(alice.sent(1), bytes(&format!("{RESPONSE} ad98b29d297b3fc7e39ac9687d4bab4f8f892798")));

    alice.receive(1, &bytes(&format!("{RESPONSE} 90b0e30d8a4a756e1537d76a253497b1ddf4f7bd")));
    alice.assert_standalone("authentication failed: the peer has a different shared-secret");
    assert_eq!(alice.closed, [SocketId(1), SocketId(2)]);
}

#[test]
fn protocol_mismatch_is_rejected() {
    let mut alice = alice_connects_to_bob(config(), "");
    alice.receive(1, &features());
    alice.receive(1, &bytes(PROTOCOL_A));
    alice.assert_standalone("protocol is C on this node and A on the peer");
    assert_eq!(alice.closed, [SocketId(1), SocketId(2)]);
}

#[test]
fn shared_secret_on_only_one_side_fails_handshake() {
    let mut with_auth = alice_connects_to_bob(with_secret("x"), "");
    with_auth.receive(1, &features());
    with_auth.receive(1, &bytes(PROTOCOL_C));
    with_auth.assert_standalone("this node requires a shared-secret, but the peer has none");

    let mut without_secret = alice_connects_to_bob(config(), "");
    without_secret.receive(1, &features());
    without_secret.receive(1, &bytes(CHALLENGE));

    let Some(HandshakeOutcome::Failed { reason, next }) = &without_secret.outcome else {
        panic!("{:?}", without_secret.outcome)
    };

    assert_eq!(reason.to_string(), "the peer requires a shared-secret, but this node has none");
    assert!(matches!(next, ReconnectDecision::Retry(_)), "the peer's configuration may change");
}

#[test]
fn disjoint_version_ranges_are_rejected() {
    let mut alice = alice_connects_to_bob(config(), "");
    let mut newer = features();
    (newer[11], newer[19]) = (110, 121);
    alice.receive(1, &newer);
    alice.assert_standalone(
        "no common protocol version: this node supports 86-101, the peer supports 110-121",
    );
}

#[test]
fn version_86_peer_uses_old_header_format() {
    let mut alice = alice_connects_to_bob(config(), "");
    let mut old = features();
    old[19] = 86;
    alice.receive(1, &old);

    let protocol = "83740267 000b 0018 00000003 00000000 00000000 00000000 00000000 00000000";
    assert_eq!(alice.sent(1), bytes(protocol));

    alice.receive(1, &bytes(protocol));
    assert_eq!(alice.assert_connected().negotiated.version, ProtocolVersion::MIN);
}

#[test]
fn silent_peer_is_dropped_after_four_ping_timeouts() {
    let mut alice = alice_connects_to_bob(config(), "");
    let sent_at = alice.now;
    alice.advance_to_deadline();
    assert_eq!((alice.now - sent_at).as_secs(), 2);

    let Some(HandshakeOutcome::Failed { reason, next: ReconnectDecision::Retry(delay) }) = &alice.outcome
    else {
        panic!()
    };

    assert_eq!(reason.to_string(), "timed out waiting for the peer's FEATURES packet");
    assert!((8..12).contains(&delay.as_secs()), "the delay must be about connect-int: {delay:?}");
}

#[test]
fn invalid_and_silent_connections_are_closed() {
    let mut alice = ReplayNode::new(config(), "");
    alice.accepted(7, "474554202f204854");
    assert_eq!(alice.closed, [SocketId(7)]);

    // Silent connections are closed after a timeout, and their number is limited.
    for conn in 10..30 {
        alice.handshake.handle_accepted(alice.now, SocketId(conn));
    }

    alice.run_actions();
    assert_eq!(alice.closed.len(), 13);

    alice.advance_to_deadline();
    assert_eq!(alice.closed.len(), 21);
}
