//! Runs a part's transitions without a volume, and returns what they ask for.

use std::collections::VecDeque;

use base::Mono;
use base::random::SeededRandom;
use block::Pool;
use replicator_formats::wire::{
    ConnectionState as Conn, DiskState, Features, Protocol, ProtocolVersion, ReplicaState, Role, WireFormat,
};

use crate::peer::api::{ConnectionParameters, EngineAction, VolumeConfig};
use crate::peer::effect::Effect;
use crate::peer::generation::ComparisonRules;
use crate::peer::link::LinkState;
use crate::peer::shared::SharedState;
use crate::peer::shared::context::Context;
use crate::peer::sync_decision::SplitBrainPolicies;

pub const PLINTH: ComparisonRules =
    ComparisonRules::Plinth { survivor_has_all: true, reports_outdated_reason: true };

pub struct Harness {
    pub shared: SharedState,
    pub link: Option<LinkState>,
}

/// What a transition has asked for. Nothing applies it.
#[derive(Debug, Default)]
pub struct Outputs {
    pub effects: Vec<Effect>,
    pub actions: VecDeque<EngineAction>,
}

impl Harness {
    /// Returns one of two connected secondaries, which both report an up-to-date disk.
    pub fn connected(rules: ComparisonRules) -> Harness {
        let mut shared = SharedState::new(VolumeConfig::default());
        shared.state = ReplicaState {
            role: Role::Secondary,
            peer: Role::Secondary,
            connection: Conn::Connected,
            disk: DiskState::UpToDate,
            peer_disk: DiskState::UpToDate,
            ..shared.state
        };

        let link = LinkState::new(ConnectionParameters {
            dialect: WireFormat::new(ProtocolVersion::MAX, Features::ALL),
            has_copies: true,
            resolves_conflicts: true,
            protocol: Protocol::C,
            two_primaries: false,
            policies: SplitBrainPolicies { rules, ..SplitBrainPolicies::default() },
            discard_my_data: false,
            tentative: false,
            csums: None,
            verify: None,
        });
        Harness { shared, link: Some(link) }
    }

    pub fn run<T>(&mut self, transition: impl FnOnce(&mut Context<'_>) -> T) -> (T, Outputs) {
        let mut outputs = Outputs::default();
        let value = transition(&mut Context {
            now: Mono::ZERO,
            entropy: &mut SeededRandom::new(0),
            pool: &Pool::default(),
            shared: &mut self.shared,
            link: self.link.as_mut(),
            actions: &mut outputs.actions,
            effects: &mut outputs.effects,
        });

        (value, outputs)
    }

    /// Runs a transition that returns nothing.
    pub fn outputs(&mut self, transition: impl FnOnce(&mut Context<'_>)) -> Outputs {
        self.run(transition).1
    }
}
