//! The exchange on the data socket before the volumes are introduced.

use base::Entropy;
use replicator_wire::auth::Challenge;
use replicator_wire::hello::{HELLO_HEADER, NegotiatedFeatures};
use replicator_wire::packet::{ConnectFlags, ProtocolSettings};
use replicator_wire::{Command, DataPacket, Frame, Hello, PacketHead, SocketKind, WireFormat};

use super::{HandshakeConfig, HandshakeFailure, settings};

/// The size of the FEATURES packet.
const FEATURES_BYTES: usize = 80;

/// The result of processing received bytes.
#[derive(Debug)]
pub(super) enum NegotiationStep {
    /// The packet is incomplete.
    Incomplete,
    /// Send these packets.
    Send(Vec<Vec<u8>>),
    /// The exchange is complete.
    Done(NegotiatedFeatures, ProtocolSettings),
}

#[derive(Debug)]
enum NegotiationStage {
    Features,
    Challenge(NegotiatedFeatures, Challenge),
    Response(NegotiatedFeatures, Challenge),
    Protocol(NegotiatedFeatures),
}

/// The state of the exchange, with the received part of the next packet.
#[derive(Debug)]
pub(super) struct Negotiation {
    current_phase: NegotiationStage,
    bytes: Vec<u8>,
    /// The packet's length, as far as it is known.
    packet_len: usize,
}

fn dialect(agreed: &NegotiatedFeatures) -> WireFormat {
    WireFormat::new(agreed.version, agreed.features)
}

impl Negotiation {
    pub(super) fn new() -> Negotiation {
        Negotiation { current_phase: NegotiationStage::Features, bytes: Vec::new(), packet_len: HELLO_HEADER }
    }

    pub(super) fn bytes_to_read(&self) -> usize {
        self.packet_len.saturating_sub(self.bytes.len())
    }

    /// The name of the expected packet.
    pub(super) fn expected_packet(&self) -> &'static str {
        match self.current_phase {
            NegotiationStage::Features => "FEATURES",
            NegotiationStage::Challenge(..) => "AUTH_CHALLENGE",
            NegotiationStage::Response(..) => "AUTH_RESPONSE",
            NegotiationStage::Protocol(_) => "PROTOCOL",
        }
    }

    pub(super) fn received(
        &mut self,
        config: &HandshakeConfig,
        entropy: &mut dyn Entropy,
        bytes: &[u8],
    ) -> Result<NegotiationStep, HandshakeFailure> {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() < self.packet_len {
            return Ok(NegotiationStep::Incomplete);
        }
        let (stage, step) = match &self.current_phase {
            NegotiationStage::Features => match Hello::decode(&self.bytes)? {
                None => {
                    self.packet_len = FEATURES_BYTES;
                    return Ok(NegotiationStep::Incomplete);
                }
                Some((hello, _)) => features(config, entropy, &hello)?,
            },
            NegotiationStage::Challenge(agreed, _)
            | NegotiationStage::Response(agreed, _)
            | NegotiationStage::Protocol(agreed) => {
                let dialect = dialect(agreed);
                let (header, head) = self.bytes.split_at(dialect.header_len());
                let frame = Frame::decode(&dialect, SocketKind::Data, header)?;
                self.in_sequence(frame.command)?;
                if head.len() < frame.head_len() {
                    self.packet_len = dialect.header_len() + frame.head_len();
                    return Ok(NegotiationStep::Incomplete);
                }
                let packet = DataPacket::decode(&dialect, &frame, head)?;
                match (&self.current_phase, packet) {
                    (NegotiationStage::Challenge(agreed, own), DataPacket::AuthChallenge(peer)) => {
                        challenged(config, *agreed, *own, &peer)?
                    }
                    (NegotiationStage::Response(agreed, own), DataPacket::AuthResponse(response)) => {
                        let secret = config.secret.as_ref().ok_or(HandshakeFailure::PeerRequiresSecret)?;
                        secret.check(own, &response)?;
                        send_protocol_settings(config, *agreed)?
                    }
                    (NegotiationStage::Protocol(agreed), DataPacket::Protocol(theirs)) => {
                        settings::compare(&config.settings, &theirs)?;
                        return Ok(NegotiationStep::Done(*agreed, *theirs));
                    }
                    _ => {
                        return Err(HandshakeFailure::Unexpected {
                            found: frame.command,
                            expected: self.expected_packet(),
                        });
                    }
                }
            }
        };
        self.packet_len = match &stage {
            NegotiationStage::Features => HELLO_HEADER,
            NegotiationStage::Challenge(agreed, _)
            | NegotiationStage::Response(agreed, _)
            | NegotiationStage::Protocol(agreed) => dialect(agreed).header_len(),
        };
        self.current_phase = stage;
        self.bytes.clear();
        Ok(step)
    }

    /// Rejects an unexpected packet by its header, without waiting for the rest.
    fn in_sequence(&self, found: Command) -> Result<(), HandshakeFailure> {
        match (&self.current_phase, found) {
            (NegotiationStage::Challenge(..), Command::AuthChallenge)
            | (NegotiationStage::Response(..), Command::AuthResponse)
            | (NegotiationStage::Protocol(_), Command::Protocol) => Ok(()),
            (NegotiationStage::Challenge(..), Command::Protocol) => Err(HandshakeFailure::PeerWithoutSecret),
            (NegotiationStage::Protocol(_), Command::AuthChallenge) => {
                Err(HandshakeFailure::PeerRequiresSecret)
            }
            _ => Err(HandshakeFailure::Unexpected { found, expected: self.expected_packet() }),
        }
    }
}

fn features(
    config: &HandshakeConfig,
    entropy: &mut dyn Entropy,
    hello: &Hello,
) -> Result<(NegotiationStage, NegotiationStep), HandshakeFailure> {
    let Hello::Features(theirs) = hello else {
        // The peer restarted its handshake on a connection that was in use.
        return Err(HandshakeFailure::Closed("FEATURES"));
    };
    let ours = &config.offer;
    let versions =
        HandshakeFailure::VersionMismatch { ours: (ours.min, ours.max), theirs: (theirs.min, theirs.max) };
    let agreed = ours.negotiate(theirs).ok_or(versions)?;
    if config.settings.flags.has(ConnectFlags::DRY_RUN) && agreed.version.get() < 92 {
        return Err(HandshakeFailure::DryRun(agreed.version));
    }
    if config.secret.is_none() {
        return send_protocol_settings(config, agreed);
    }
    let own = Challenge::random(entropy);
    let packet = packet(&DataPacket::AuthChallenge(Box::new(own)), &agreed)?;
    Ok((NegotiationStage::Challenge(agreed, own), NegotiationStep::Send(vec![packet])))
}

fn challenged(
    config: &HandshakeConfig,
    agreed: NegotiatedFeatures,
    own: Challenge,
    peer: &Challenge,
) -> Result<(NegotiationStage, NegotiationStep), HandshakeFailure> {
    let secret = config.secret.as_ref().ok_or(HandshakeFailure::PeerRequiresSecret)?;
    let response = secret.compute_response(&own, peer)?;
    let packet = packet(&DataPacket::AuthResponse(Box::new(response)), &agreed)?;
    Ok((NegotiationStage::Response(agreed, own), NegotiationStep::Send(vec![packet])))
}

fn send_protocol_settings(
    config: &HandshakeConfig,
    agreed: NegotiatedFeatures,
) -> Result<(NegotiationStage, NegotiationStep), HandshakeFailure> {
    let packet = packet(&DataPacket::Protocol(Box::new(config.settings)), &agreed)?;
    Ok((NegotiationStage::Protocol(agreed), NegotiationStep::Send(vec![packet])))
}

fn packet(packet: &DataPacket, agreed: &NegotiatedFeatures) -> Result<Vec<u8>, HandshakeFailure> {
    Ok(packet.encode(&dialect(agreed), 0, &[], &mut PacketHead::default())?.to_vec())
}
