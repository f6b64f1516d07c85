//! Graceful disconnect. The peer is asked first, and a node that will miss later writes marks its data as outdated. Shutting
//! down a node therefore causes neither suspended I/O nor fencing.

use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState as Conn, DiskState, ReplicaState, Role, StateChange};

use crate::peer::shared::SharedState;
use crate::peer::state_rules::{check, sanitize_state};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DisconnectTerms {
    /// This node's data is outdated afterwards.
    pub outdates_local: bool,
    /// The peer's data is outdated afterwards.
    pub outdates_peer: bool,
}

impl DisconnectTerms {
    const NONE: DisconnectTerms = DisconnectTerms { outdates_local: false, outdates_peer: false };

    /// A volume's state after a disconnect on these terms.
    pub fn state_after(self, volume: &SharedState) -> ReplicaState {
        let limit = |is_outdated| if is_outdated { DiskState::Outdated } else { DiskState::UpToDate };

        ReplicaState {
            connection: Conn::TearDown,
            disk: volume.local_disk_state().min(limit(self.outdates_local)),
            peer_disk: volume.state().peer_disk.min(limit(self.outdates_peer)),
            ..volume.state()
        }
    }

    /// Checks that a volume's rules allow that state.
    pub fn check(self, volume: &SharedState) -> Result<(), StateChangeReply> {
        // The disk would become Outdated, perhaps together with the peer's.
        if volume.has_unconfirmed_data() {
            return Err(StateChangeReply::IN_TRANSIENT_STATE);
        }

        check(&sanitize_state(self.state_after(volume), &volume.config.rules), &volume.config.rules)
    }
}

/// What a disconnect depends on.
pub trait Volumes {
    /// Checks the terms for every volume.
    fn check(&self, terms: DisconnectTerms) -> Result<(), StateChangeReply>;
    fn is_any_busy(&self) -> bool;
    /// Whether a volume has no disk that could be marked as outdated.
    fn is_any_diskless(&self) -> bool;
}

/// What the resource must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisconnectEffect {
    Request(StateChange),
    /// Asks the peer to forget a disconnect that it has granted.
    Cancel,
    Reply(StateChangeReply),
    /// Answers the administrator, and closes the connection after a success.
    Finish(Result<(), StateChangeReply>),
    PeerRestarting,
    UnrequestedReply,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OwnRequest {
    #[default]
    Idle,
    AwaitingConsent(DisconnectTerms),
    Agreed(DisconnectTerms),
    Cancelling,
}

#[derive(Debug, Default)]
pub struct DisconnectNegotiation {
    own: OwnRequest,
    /// The peer has granted weaker terms than those that this node now asks for.
    has_earlier_consent: bool,
    /// What this node has granted to the peer. A refusal of its own request does not take that back.
    granted: Option<DisconnectTerms>,
}

impl DisconnectNegotiation {
    pub fn awaits_reply(&self) -> bool {
        matches!(self.own, OwnRequest::AwaitingConsent(_) | OwnRequest::Cancelling)
    }

    /// The terms that apply if the connection ends now. While there are any, no other change is requested or granted.
    pub fn terms(&self) -> Option<DisconnectTerms> {
        let own = match self.own {
            OwnRequest::Idle | OwnRequest::Cancelling => None,
            // Without the reply, this node cannot tell whether the peer has agreed. Only what outdates its own data is safe to assume.
            OwnRequest::AwaitingConsent(terms) => Some(DisconnectTerms { outdates_peer: false, ..terms }),
            OwnRequest::Agreed(terms) => Some(terms),
        };

        own.into_iter().chain(self.granted).reduce(|own, granted| DisconnectTerms {
            outdates_local: own.outdates_local || granted.outdates_local,
            outdates_peer: own.outdates_peer || granted.outdates_peer,
        })
    }

    pub fn request(&mut self, volumes: &impl Volumes) -> Vec<DisconnectEffect> {
        if self.own != OwnRequest::Idle || self.granted.is_some() || volumes.is_any_busy() {
            return vec![DisconnectEffect::Finish(Err(StateChangeReply::IN_TRANSIENT_STATE))];
        }

        // A primary with a fencing policy must be sure that the peer will not continue with stale data.
        let outdates_peer = volumes.check(DisconnectTerms::NONE) == Err(StateChangeReply::PRIMARY_NOP);
        self.ask(volumes, DisconnectTerms { outdates_peer, outdates_local: false })
    }

    fn ask(&mut self, volumes: &impl Volumes, terms: DisconnectTerms) -> Vec<DisconnectEffect> {
        if let Err(reply) = volumes.check(terms) {
            return vec![DisconnectEffect::Finish(Err(reply))];
        }

        self.own = OwnRequest::AwaitingConsent(terms);
        vec![DisconnectEffect::Request(StateChange {
            connection: Some(Conn::Disconnecting),
            disk: terms.outdates_local.then_some(DiskState::Outdated),
            peer_disk: terms.outdates_peer.then_some(DiskState::Outdated),
            ..StateChange::default()
        })]
    }

    pub fn reply_received(
        &mut self,
        volumes: &impl Volumes,
        reply: StateChangeReply,
    ) -> Vec<DisconnectEffect> {
        if !self.awaits_reply() {
            return vec![DisconnectEffect::UnrequestedReply];
        }

        let has_earlier_consent = std::mem::take(&mut self.has_earlier_consent);
        match std::mem::take(&mut self.own) {
            OwnRequest::AwaitingConsent(terms) if reply.is_granted() => self.consent_received(volumes, terms),
            OwnRequest::AwaitingConsent(_) if has_earlier_consent => self.cancel(reply),
            OwnRequest::AwaitingConsent(terms) => self.refusal_received(volumes, terms, reply),
            _ => Vec::new(),
        }
    }

    /// Checks the terms again, because the state may have changed in the meantime.
    fn consent_received(&mut self, volumes: &impl Volumes, terms: DisconnectTerms) -> Vec<DisconnectEffect> {
        let stricter = DisconnectTerms { outdates_peer: true, ..terms };

        match volumes.check(terms) {
            Ok(()) => {
                self.own = OwnRequest::Agreed(terms);
                vec![DisconnectEffect::Finish(Ok(()))]
            }
            Err(StateChangeReply::PRIMARY_NOP) if volumes.check(stricter).is_ok() => {
                self.has_earlier_consent = true;
                self.ask(volumes, stricter)
            }
            Err(reply) => self.cancel(reply),
        }
    }

    /// Fails the request after the peer has consented. Until the peer forgets that, it refuses all other changes.
    fn cancel(&mut self, reason: StateChangeReply) -> Vec<DisconnectEffect> {
        self.own = OwnRequest::Cancelling;

        vec![DisconnectEffect::Cancel, DisconnectEffect::Finish(Err(reason))]
    }

    fn refusal_received(
        &mut self,
        volumes: &impl Volumes,
        terms: DisconnectTerms,
        reply: StateChangeReply,
    ) -> Vec<DisconnectEffect> {
        // The peer is a primary that must be sure that this node will not continue with stale data.
        let requires_outdate =
            matches!(reply, StateChangeReply::PRIMARY_NOP | StateChangeReply::FAILED_BY_PEER);
        if requires_outdate && terms == DisconnectTerms::NONE {
            return self.ask(volumes, DisconnectTerms { outdates_local: true, ..terms });
        }

        // As in DRBD, a diskless node leaves without consent, and the primary fences it like any lost peer.
        let cannot_outdate = requires_outdate
            || matches!(reply, StateChangeReply::IS_DISKLESS | StateChangeReply::LOWER_THAN_OUTDATED);
        let leaves_anyway = cannot_outdate && volumes.is_any_diskless();

        vec![DisconnectEffect::Finish(if leaves_anyway { Ok(()) } else { Err(reply) })]
    }

    /// Whether a request from the peer only takes back an earlier one, and therefore conflicts with nothing.
    pub fn is_cancellation(change: StateChange) -> bool {
        change.connection == Some(Conn::Connected)
    }

    /// Answers a request that crosses none of this node's.
    pub fn request_received(&mut self, volumes: &impl Volumes, change: StateChange) -> Vec<DisconnectEffect> {
        if Self::is_cancellation(change) {
            self.granted = None;
            return vec![DisconnectEffect::Reply(StateChangeReply::GRANTED)];
        }

        let change = change.mirrored();
        let before = self.granted.unwrap_or_default();
        let outdates_local = change.disk == Some(DiskState::Outdated);
        let outdates_peer = change.peer_disk == Some(DiskState::Outdated);

        let checked = match change.connection {
            Some(Conn::TearDown | Conn::Disconnecting) if volumes.is_any_busy() => {
                Err(StateChangeReply::IN_TRANSIENT_STATE)
            }
            Some(Conn::TearDown | Conn::Disconnecting) => {
                volumes.check(DisconnectTerms { outdates_local, outdates_peer })
            }
            _ => Err(StateChangeReply::NOT_SUPPORTED),
        };
        if let Err(reply) = checked {
            return vec![DisconnectEffect::Reply(reply)];
        }

        self.granted = Some(DisconnectTerms {
            outdates_local: before.outdates_local || outdates_local,
            outdates_peer: before.outdates_peer || outdates_peer,
        });

        let notice = (change.peer == Some(Role::Primary)).then_some(DisconnectEffect::PeerRestarting);
        notice.into_iter().chain([DisconnectEffect::Reply(StateChangeReply::GRANTED)]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Volumes of a primary that may or may not have to outdate its peer before it disconnects.
    struct Primary {
        needs_outdated_peer: bool,
    }

    impl Volumes for Primary {
        fn check(&self, terms: DisconnectTerms) -> Result<(), StateChangeReply> {
            if self.needs_outdated_peer && !terms.outdates_peer {
                Err(StateChangeReply::PRIMARY_NOP)
            } else {
                Ok(())
            }
        }

        fn is_any_busy(&self) -> bool {
            false
        }

        fn is_any_diskless(&self) -> bool {
            false
        }
    }

    #[test]
    fn refusal_of_stricter_terms_cancels_the_earlier_consent() {
        let mut negotiation = DisconnectNegotiation::default();
        negotiation.request(&Primary { needs_outdated_peer: false });

        // The resync has ended while the request was on its way.
        let primary = Primary { needs_outdated_peer: true };
        let effects = negotiation.reply_received(&primary, StateChangeReply::GRANTED);
        assert!(matches!(
            effects[..],
            [DisconnectEffect::Request(StateChange { peer_disk: Some(DiskState::Outdated), .. })]
        ));

        let refusal = StateChangeReply::IN_TRANSIENT_STATE;
        let effects = negotiation.reply_received(&primary, refusal);
        assert_eq!(effects, [DisconnectEffect::Cancel, DisconnectEffect::Finish(Err(refusal))]);

        assert_eq!(negotiation.reply_received(&primary, StateChangeReply::GRANTED), []);
        assert_eq!(negotiation.terms(), None);
    }
}
