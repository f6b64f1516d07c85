//! The one rule for requests that cross: see [`super`].

use replicator_formats::wire::state::StateChangeReply;
use replicator_formats::wire::{ConnectionState as Conn, MetaPacket, StateChange};

use crate::peer::api::EngineAction;
use crate::peer::capabilities::Capabilities;

/// What a request is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Volume(u16),
    /// A disconnect, which concerns every volume.
    Connection,
}

impl Scope {
    /// An old peer uses the packets of a volume's state change for the connection too.
    pub fn of_request(volume: u16, change: StateChange, peer: &Capabilities) -> Scope {
        let is_disconnect =
            matches!(change.connection, Some(Conn::TearDown | Conn::Disconnecting | Conn::Connected));

        if is_disconnect && !peer.connection_changes { Scope::Connection } else { Scope::Volume(volume) }
    }

    /// The action that answers a request of this scope.
    pub fn reply(self, reply: StateChangeReply, peer: &Capabilities) -> EngineAction {
        match self {
            Scope::Volume(volume) => EngineAction::Meta { volume, packet: MetaPacket::StateChgReply(reply) },
            Scope::Connection if peer.connection_changes => {
                EngineAction::Meta { volume: 0, packet: MetaPacket::ConnStChgReply(reply) }
            }
            Scope::Connection => EngineAction::Meta { volume: 0, packet: MetaPacket::StateChgReply(reply) },
        }
    }
}

impl Scope {
    /// Two requests to disconnect do not conflict, because they ask for the same.
    fn conflicts_with(self, other: Scope) -> bool {
        match (self, other) {
            (Scope::Volume(own), Scope::Volume(other)) => own == other,
            (Scope::Connection, Scope::Connection) => false,
            _ => true,
        }
    }
}

/// What to do with a request from the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Decide,
    Deferred,
    Refuse(StateChangeReply),
}

/// The peer's deferred requests, at most one for each scope.
#[derive(Debug, Default)]
pub struct CrossingRequests(Vec<(Scope, StateChange)>);

impl CrossingRequests {
    /// `unanswered` lists this node's own requests.
    pub fn admit(
        &mut self,
        scope: Scope,
        change: StateChange,
        mut unanswered: impl Iterator<Item = Scope>,
        resolves_conflicts: bool,
    ) -> Admission {
        let Some(own) = unanswered.find(|own| own.conflicts_with(scope)) else { return Admission::Decide };

        // A peer that keeps to the protocol sends no second request before the reply.
        if !resolves_conflicts && !self.0.iter().any(|(deferred, _)| *deferred == scope) {
            self.0.push((scope, change));
            return Admission::Deferred;
        }

        // The requester retries after either code. These are the ones that DRBD uses.
        Admission::Refuse(if own == scope {
            StateChangeReply::CONCURRENT_CHANGE
        } else {
            StateChangeReply::IN_TRANSIENT_STATE
        })
    }

    /// Takes the deferred requests, to admit them again after a reply.
    pub fn take(&mut self) -> Vec<(Scope, StateChange)> {
        std::mem::take(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(peer: Scope, own: Scope, resolves_conflicts: bool) -> Admission {
        CrossingRequests::default().admit(peer, StateChange::default(), [own].into_iter(), resolves_conflicts)
    }

    #[test]
    fn of_two_conflicting_requests_one_is_refused_and_the_other_deferred() {
        let conflicts = [
            (Scope::Volume(0), Scope::Volume(0)),
            (Scope::Volume(1), Scope::Connection),
            (Scope::Connection, Scope::Volume(1)),
        ];

        for (resolvers, others) in conflicts {
            assert!(matches!(admit(others, resolvers, true), Admission::Refuse(_)));
            assert_eq!(admit(resolvers, others, false), Admission::Deferred);
        }
    }

    #[test]
    fn requests_for_different_volumes_are_independent() {
        assert_eq!(admit(Scope::Volume(0), Scope::Volume(1), true), Admission::Decide);
        assert_eq!(admit(Scope::Volume(1), Scope::Volume(0), false), Admission::Decide);
    }

    #[test]
    fn peer_cannot_fill_the_queue() {
        let mut requests = CrossingRequests::default();

        for _ in 0..10 {
            requests.admit(Scope::Volume(0), StateChange::default(), [Scope::Volume(0)].into_iter(), false);
        }

        assert_eq!(requests.take().len(), 1);
    }
}
