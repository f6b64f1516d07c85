//! The exchange on the data socket before the volumes are introduced.

use base::Entropy;
use replicator_wire::auth::Challenge;
use replicator_wire::hello::{Agreed, HELLO_HEADER};
use replicator_wire::packet::{ConnectFlags, ProtocolSettings};
use replicator_wire::{Command, DataPacket, Dialect, Frame, Head, Hello, Socket};

use super::{Config, Reason, settings};

/// The size of the FEATURES packet.
const FEATURES_BYTES: usize = 80;

/// The result of processing received bytes.
#[derive(Debug)]
pub(super) enum Step {
    /// The packet is incomplete.
    More,
    /// Send these packets.
    Send(Vec<Vec<u8>>),
    /// The exchange is complete.
    Done(Agreed, ProtocolSettings),
}

#[derive(Debug)]
enum Turn {
    Features,
    Challenge(Agreed, Challenge),
    Response(Agreed, Challenge),
    Protocol(Agreed),
}

/// The state of the exchange, with the received part of the next packet.
#[derive(Debug)]
pub(super) struct Talk {
    turn: Turn,
    bytes: Vec<u8>,
    /// The packet's length, as far as it is known.
    wanted: usize,
}

fn dialect(agreed: &Agreed) -> Dialect {
    Dialect::new(agreed.version, agreed.features)
}

impl Talk {
    pub(super) fn new() -> Talk {
        Talk { turn: Turn::Features, bytes: Vec::new(), wanted: HELLO_HEADER }
    }

    pub(super) fn room(&self) -> usize {
        self.wanted.saturating_sub(self.bytes.len())
    }

    /// The name of the expected packet.
    pub(super) fn awaited(&self) -> &'static str {
        match self.turn {
            Turn::Features => "FEATURES",
            Turn::Challenge(..) => "AUTH_CHALLENGE",
            Turn::Response(..) => "AUTH_RESPONSE",
            Turn::Protocol(_) => "PROTOCOL",
        }
    }

    pub(super) fn received(
        &mut self,
        config: &Config,
        entropy: &mut dyn Entropy,
        bytes: &[u8],
    ) -> Result<Step, Reason> {
        self.bytes.extend_from_slice(bytes);
        if self.bytes.len() < self.wanted {
            return Ok(Step::More);
        }
        let (turn, step) = match &self.turn {
            Turn::Features => match Hello::decode(&self.bytes)? {
                None => {
                    self.wanted = FEATURES_BYTES;
                    return Ok(Step::More);
                }
                Some((hello, _)) => features(config, entropy, &hello)?,
            },
            Turn::Challenge(agreed, _) | Turn::Response(agreed, _) | Turn::Protocol(agreed) => {
                let dialect = dialect(agreed);
                let (header, head) = self.bytes.split_at(dialect.header_len());
                let frame = Frame::decode(&dialect, Socket::Data, header)?;
                self.in_turn(frame.command)?;
                if head.len() < frame.head_len() {
                    self.wanted = dialect.header_len() + frame.head_len();
                    return Ok(Step::More);
                }
                let packet = DataPacket::decode(&dialect, &frame, head)?;
                match (&self.turn, packet) {
                    (Turn::Challenge(agreed, own), DataPacket::AuthChallenge(peer)) => {
                        challenged(config, *agreed, *own, &peer)?
                    }
                    (Turn::Response(agreed, own), DataPacket::AuthResponse(response)) => {
                        let secret = config.secret.as_ref().ok_or(Reason::SecretWanted)?;
                        secret.check(own, &response)?;
                        introduce(config, *agreed)?
                    }
                    (Turn::Protocol(agreed), DataPacket::Protocol(theirs)) => {
                        settings::compare(&config.settings, &theirs)?;
                        return Ok(Step::Done(*agreed, *theirs));
                    }
                    _ => return Err(Reason::Unexpected { found: frame.command, awaited: self.awaited() }),
                }
            }
        };
        self.wanted = match &turn {
            Turn::Features => HELLO_HEADER,
            Turn::Challenge(agreed, _) | Turn::Response(agreed, _) | Turn::Protocol(agreed) => {
                dialect(agreed).header_len()
            }
        };
        self.turn = turn;
        self.bytes.clear();
        Ok(step)
    }

    /// Rejects an unexpected packet by its header, without waiting for the rest.
    fn in_turn(&self, found: Command) -> Result<(), Reason> {
        match (&self.turn, found) {
            (Turn::Challenge(..), Command::AuthChallenge)
            | (Turn::Response(..), Command::AuthResponse)
            | (Turn::Protocol(_), Command::Protocol) => Ok(()),
            (Turn::Challenge(..), Command::Protocol) => Err(Reason::PeerWithoutSecret),
            (Turn::Protocol(_), Command::AuthChallenge) => Err(Reason::SecretWanted),
            _ => Err(Reason::Unexpected { found, awaited: self.awaited() }),
        }
    }
}

fn features(config: &Config, entropy: &mut dyn Entropy, hello: &Hello) -> Result<(Turn, Step), Reason> {
    let Hello::Features(theirs) = hello else {
        // The peer restarted its handshake on a connection that was in use.
        return Err(Reason::Closed("FEATURES"));
    };
    let ours = &config.offer;
    let versions = Reason::Versions { ours: (ours.min, ours.max), theirs: (theirs.min, theirs.max) };
    let agreed = ours.agree(theirs).ok_or(versions)?;
    if config.settings.flags.has(ConnectFlags::DRY_RUN) && agreed.version.get() < 92 {
        return Err(Reason::DryRun(agreed.version));
    }
    if config.secret.is_none() {
        return introduce(config, agreed);
    }
    let own = Challenge::random(entropy);
    let packet = packet(&DataPacket::AuthChallenge(Box::new(own)), &agreed)?;
    Ok((Turn::Challenge(agreed, own), Step::Send(vec![packet])))
}

fn challenged(
    config: &Config,
    agreed: Agreed,
    own: Challenge,
    peer: &Challenge,
) -> Result<(Turn, Step), Reason> {
    let secret = config.secret.as_ref().ok_or(Reason::SecretWanted)?;
    let response = secret.answer(&own, peer)?;
    let packet = packet(&DataPacket::AuthResponse(Box::new(response)), &agreed)?;
    Ok((Turn::Response(agreed, own), Step::Send(vec![packet])))
}

fn introduce(config: &Config, agreed: Agreed) -> Result<(Turn, Step), Reason> {
    let packet = packet(&DataPacket::Protocol(Box::new(config.settings)), &agreed)?;
    Ok((Turn::Protocol(agreed), Step::Send(vec![packet])))
}

fn packet(packet: &DataPacket, agreed: &Agreed) -> Result<Vec<u8>, Reason> {
    Ok(packet.encode(&dialect(agreed), 0, &[], &mut Head::default())?.to_vec())
}
