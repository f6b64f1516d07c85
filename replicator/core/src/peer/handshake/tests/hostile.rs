//! Tests a peer that connects, sends and disconnects arbitrarily.

use std::collections::BTreeSet;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use replicator_formats::wire::auth::Challenge;
use replicator_formats::wire::packet::{ProtocolSettings, SyncParam};
use replicator_formats::wire::{
    DataPacket, Digest, FeatureOffer, Features, Hello, PacketHead, ProtocolVersion, WireFormat,
};
use world::{RandomExt, each_seed};

use super::super::{Handshake, HandshakeAction, HandshakeOutcome, SocketId};
use super::{config, with_secret};

/// Returns a random handshake packet, which may be invalid in context. It uses this node's protocol version if `same_version` is
/// set, and otherwise any version.
fn random_handshake_packet(
    random: &mut SeededRandom,
    same_version: bool,
    settings: ProtocolSettings,
) -> Vec<u8> {
    let version = if same_version {
        ProtocolVersion::MAX
    } else {
        ProtocolVersion::new(86 + random.below(16) as u32).unwrap()
    };

    let format = WireFormat::new(version, Features::ALL);
    let packet = match random.below(9) {
        0 => return Hello::InitialData.encode(),
        1 => return Hello::InitialMeta.encode(),
        2 | 3 if same_version => return Hello::Features(FeatureOffer::LOCAL).encode(),
        2 | 3 => {
            return Hello::Features(FeatureOffer { max: random.below(130) as u32, ..FeatureOffer::LOCAL })
                .encode();
        }
        4 | 5 => DataPacket::Protocol(Box::new(settings)),
        6 => DataPacket::AuthChallenge(Box::new(Challenge::random(random))),
        7 => DataPacket::AuthResponse(Box::new(Digest::new(&[7; 20]).unwrap())),
        _ => {
            let name = settings.integrity;
            let controller = Default::default();
            DataPacket::SyncParam(Box::new(SyncParam {
                resync_rate: 1,
                verify: name,
                csums: name,
                controller,
            }))
        }
    };

    packet.encode(&format, 0, &[], &mut PacketHead::default()).unwrap().to_vec()
}

#[test]
fn hostile_peer_cannot_leak_connections() {
    each_seed(600, |seed| {
        let random = &mut SeededRandom::new(seed);
        let config = if seed % 3 == 0 { with_secret("secret") } else { config() };
        let mut now = Mono::ZERO;
        let mut open = BTreeSet::new();
        let mut last_id = 0;
        let mut handshake = Handshake::new(now, config.clone());

        for _ in 0..200 {
            while let Some(action) = handshake.poll_action() {
                match action {
                    HandshakeAction::Connect if random.one_in(3) => {
                        handshake.handle_connect_failed(now, random);
                    }
                    HandshakeAction::Connect => {
                        last_id += 1;
                        open.insert(SocketId(last_id));
                        handshake.handle_connected(now, random, SocketId(last_id));
                    }
                    HandshakeAction::Send(conn, _) => assert!(open.contains(&conn)),
                    HandshakeAction::Close(conn) => assert!(open.remove(&conn), "{conn:?} is closed once"),
                    HandshakeAction::Done(outcome) => {
                        let expected_open = match &outcome {
                            HandshakeOutcome::Connected(both) => BTreeSet::from([both.data, both.meta]),
                            HandshakeOutcome::Failed { .. } => BTreeSet::new(),
                        };

                        assert_eq!(
                            (&open, handshake.next_deadline()),
                            (&expected_open, Mono::NEVER),
                            "{outcome:?}"
                        );

                        return;
                    }
                }
            }

            let connections: Vec<SocketId> = open.iter().copied().collect();
            match random.below(12) {
                0 | 1 => {
                    last_id += 1;
                    open.insert(SocketId(last_id));
                    handshake.handle_accepted(now, SocketId(last_id));
                }
                2 if !connections.is_empty() => {
                    let conn = random.pick(&connections);
                    open.remove(&conn);
                    handshake.handle_closed(now, random, conn);
                }
                3 | 4 if handshake.next_deadline() < Mono::NEVER => {
                    now = now.max(handshake.next_deadline());
                    handshake.handle_deadline(now, random);
                }
                _ => {
                    let mut bytes = random_handshake_packet(random, seed % 2 == 0, config.settings);
                    if random.one_in(20) {
                        let at = random.below(bytes.len() as u64) as usize;
                        bytes[at] ^= 1 << random.below(8);
                    }

                    for conn in connections {
                        let mut rest = &bytes[..];
                        while let n @ 1.. = handshake.bytes_to_read(conn).min(rest.len()) {
                            handshake.handle_received(now, random, conn, &rest[..n]);
                            rest = &rest[n..];
                        }
                    }
                }
            }
        }
    });
}
