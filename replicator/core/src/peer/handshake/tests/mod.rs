//! Tests the handshake against recordings of a stock node, and between two nodes over a failing network.

mod hostile;
mod recordings;
mod simulation;
mod stock_model;

use std::time::Duration;

use replicator_formats::wire::auth::SharedSecret;
use replicator_formats::wire::packet::{ConnectFlags, ProtocolSettings};
use replicator_formats::wire::{
    AfterSb0pri, AfterSb1pri, AfterSb2pri, AlgorithmName, FeatureOffer, Protocol,
};

use super::HandshakeConfig;

/// DRBD's defaults, with protocol C.
fn config() -> HandshakeConfig {
    HandshakeConfig {
        offer: FeatureOffer::LOCAL,
        settings: ProtocolSettings {
            protocol: Protocol::C,
            after_sb_0pri: AfterSb0pri::Disconnect,
            after_sb_1pri: AfterSb1pri::Disconnect,
            after_sb_2pri: AfterSb2pri::Disconnect,
            flags: ConnectFlags::NONE,
            two_primaries: false,
            integrity: AlgorithmName::NONE,
        },
        secret: None,
        ping_timeout: Duration::from_millis(500),
        socket_check_timeout: Duration::ZERO,
        connect_int: Duration::from_secs(10),
    }
}

fn with_secret(secret: &str) -> HandshakeConfig {
    HandshakeConfig { secret: Some(SharedSecret::new("sha1", secret).unwrap()), ..config() }
}
