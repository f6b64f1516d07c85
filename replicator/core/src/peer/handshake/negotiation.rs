//! Negotiates features, authentication and protocol settings on the data socket, before any packet about a volume.

use base::Entropy;
use replicator_formats::wire::auth::Challenge;
use replicator_formats::wire::hello::{HELLO_HEADER, NegotiatedFeatures};
use replicator_formats::wire::packet::{ConnectFlags, ProtocolSettings};
use replicator_formats::wire::{Command, DataPacket, Frame, Hello, PacketHead, SocketKind, WireFormat};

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
    stage: NegotiationStage,
    bytes: Vec<u8>,
    /// The packet's length, as far as it is known.
    packet_len: usize,
}

fn wire_format(negotiated: &NegotiatedFeatures) -> WireFormat {
    WireFormat::new(negotiated.version, negotiated.features)
}

impl Negotiation {
    pub(super) fn new() -> Negotiation {
        Negotiation { stage: NegotiationStage::Features, bytes: Vec::new(), packet_len: HELLO_HEADER }
    }

    pub(super) fn bytes_to_read(&self) -> usize {
        self.packet_len.saturating_sub(self.bytes.len())
    }

    pub(super) fn expected_packet(&self) -> &'static str {
        match self.stage {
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

        let (stage, step) = match &self.stage {
            NegotiationStage::Features => match Hello::decode(&self.bytes)? {
                None => {
                    self.packet_len = FEATURES_BYTES;
                    return Ok(NegotiationStep::Incomplete);
                }
                Some((hello, _)) => handle_features(config, entropy, &hello)?,
            },
            NegotiationStage::Challenge(negotiated, _)
            | NegotiationStage::Response(negotiated, _)
            | NegotiationStage::Protocol(negotiated) => {
                let format = wire_format(negotiated);
                let (header, head) = self.bytes.split_at(format.header_len());
                let frame = Frame::decode(&format, SocketKind::Data, header)?;
                self.check_expected_command(frame.command)?;

                if head.len() < frame.head_len() {
                    self.packet_len = format.header_len() + frame.head_len();
                    return Ok(NegotiationStep::Incomplete);
                }

                let packet = DataPacket::decode(&format, &frame, head)?;
                match (&self.stage, packet) {
                    (
                        NegotiationStage::Challenge(negotiated, own_challenge),
                        DataPacket::AuthChallenge(peer),
                    ) => handle_challenge(config, *negotiated, *own_challenge, &peer)?,
                    (
                        NegotiationStage::Response(negotiated, own_challenge),
                        DataPacket::AuthResponse(response),
                    ) => {
                        let secret = config.secret.as_ref().ok_or(HandshakeFailure::PeerRequiresSecret)?;
                        secret.check(own_challenge, &response)?;
                        send_protocol_settings(config, *negotiated)?
                    }
                    (NegotiationStage::Protocol(negotiated), DataPacket::Protocol(theirs)) => {
                        settings::compare(&config.settings, &theirs)?;
                        return Ok(NegotiationStep::Done(*negotiated, *theirs));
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
            NegotiationStage::Challenge(negotiated, _)
            | NegotiationStage::Response(negotiated, _)
            | NegotiationStage::Protocol(negotiated) => wire_format(negotiated).header_len(),
        };

        self.stage = stage;
        self.bytes.clear();
        Ok(step)
    }

    /// Rejects an unexpected packet by its header, without waiting for the rest.
    fn check_expected_command(&self, found: Command) -> Result<(), HandshakeFailure> {
        match (&self.stage, found) {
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

fn handle_features(
    config: &HandshakeConfig,
    entropy: &mut dyn Entropy,
    hello: &Hello,
) -> Result<(NegotiationStage, NegotiationStep), HandshakeFailure> {
    let Hello::Features(theirs) = hello else {
        // The peer restarted its handshake on a connection that was in use.
        return Err(HandshakeFailure::Closed("FEATURES"));
    };

    let ours = &config.offer;
    let mismatch =
        HandshakeFailure::VersionMismatch { ours: (ours.min, ours.max), theirs: (theirs.min, theirs.max) };
    let negotiated = ours.negotiate(theirs).ok_or(mismatch)?;
    if config.settings.flags.has(ConnectFlags::DRY_RUN) && negotiated.version.get() < 92 {
        return Err(HandshakeFailure::DryRun(negotiated.version));
    }
    if config.secret.is_none() {
        return send_protocol_settings(config, negotiated);
    }

    let own_challenge = Challenge::random(entropy);
    let packet = encode_packet(&DataPacket::AuthChallenge(Box::new(own_challenge)), &negotiated)?;
    Ok((NegotiationStage::Challenge(negotiated, own_challenge), NegotiationStep::Send(vec![packet])))
}

fn handle_challenge(
    config: &HandshakeConfig,
    negotiated: NegotiatedFeatures,
    own_challenge: Challenge,
    peer: &Challenge,
) -> Result<(NegotiationStage, NegotiationStep), HandshakeFailure> {
    let secret = config.secret.as_ref().ok_or(HandshakeFailure::PeerRequiresSecret)?;
    let response = secret.compute_response(&own_challenge, peer)?;
    let packet = encode_packet(&DataPacket::AuthResponse(Box::new(response)), &negotiated)?;
    Ok((NegotiationStage::Response(negotiated, own_challenge), NegotiationStep::Send(vec![packet])))
}

fn send_protocol_settings(
    config: &HandshakeConfig,
    negotiated: NegotiatedFeatures,
) -> Result<(NegotiationStage, NegotiationStep), HandshakeFailure> {
    let packet = encode_packet(&DataPacket::Protocol(Box::new(config.settings)), &negotiated)?;
    Ok((NegotiationStage::Protocol(negotiated), NegotiationStep::Send(vec![packet])))
}

fn encode_packet(packet: &DataPacket, negotiated: &NegotiatedFeatures) -> Result<Vec<u8>, HandshakeFailure> {
    Ok(packet.encode(&wire_format(negotiated), 0, &[], &mut PacketHead::default())?.to_vec())
}
