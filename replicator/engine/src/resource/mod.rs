//! The state of a resource that its parts share, and the context in which they handle an event.

mod configuration;
mod guard;

use std::collections::BTreeMap;

use base::invariant::{Checked, require};
use replicator_core::cluster::ResourceGuard;
use replicator_core::peer::state_rules::UNCONFIGURED_STATE;
use replicator_core::peer::{CallContext, ReplicatedResource};
use replicator_formats::conf::options::{Fencing, ResourceOptions};
use replicator_formats::wire::{ReplicaState, Role};

use crate::divergence::VolumeDivergence;
use crate::environment::Environment;
use crate::integrity::{VolumeChecksums, VolumeIntegrity};
use crate::net_config::NetConfig;
use crate::state_machine::StateMachine;
use crate::volume::{VolumeContext, VolumeState};
use crate::waiters::Waiters;

/// The parts of a volume. Each has private state, and works with a [`VolumeContext`].
#[derive(Default)]
pub(crate) struct VolumeParts {
    integrity: VolumeIntegrity,
    pub divergence: VolumeDivergence,
}

/// What every part of a resource may use.
pub(crate) struct SharedState {
    pub name: String,
    pub machine: StateMachine,
    volumes: BTreeMap<u16, (VolumeState, VolumeParts)>,
    options: ResourceOptions,
    /// Set from `connect` until `disconnect`, even while the connection is StandAlone.
    pub net: Option<NetConfig>,
    pub guard: ResourceGuard,
    pub waiters: Waiters,
}

impl SharedState {
    /// `key` is the resource's index in the engine's table.
    pub fn new(key: u32, name: String, options: ResourceOptions) -> SharedState {
        SharedState {
            name,
            machine: StateMachine::new(key),
            volumes: BTreeMap::new(),
            options,
            net: None,
            guard: ResourceGuard::default(),
            waiters: Waiters::default(),
        }
    }

    pub fn key(&self) -> u32 {
        self.machine.key()
    }

    /// The volumes, sorted by number.
    pub fn volumes(&self) -> impl ExactSizeIterator<Item = &VolumeState> {
        self.volumes.values().map(|(volume, _)| volume)
    }

    /// The volumes' numbers, for a loop that changes the resource.
    pub fn numbers(&self) -> Vec<u16> {
        self.volumes.keys().copied().collect()
    }

    pub fn number_of_minor(&self, minor: u32) -> Option<u16> {
        self.volumes().find(|volume| volume.minor == minor).map(|volume| volume.number)
    }

    /// The state machine's state of a volume. One that does not exist is unconfigured.
    pub fn state(&self, number: u16) -> ReplicaState {
        self.machine.state(number).unwrap_or(UNCONFIGURED_STATE)
    }

    pub fn states(&self) -> Vec<(u16, ReplicaState)> {
        self.volumes.keys().map(|&number| (number, self.state(number))).collect()
    }

    pub fn is_primary(&self) -> bool {
        self.volumes.keys().any(|&number| self.state(number).role == Role::Primary)
    }

    /// The configuration of a connection that is not StandAlone.
    pub fn net(&self) -> Checked<&NetConfig> {
        require(self.net.as_ref(), "an active connection has a configuration")
    }

    /// Whether the resource is guarded, which means that the cluster decides which node continues. This requires that the peer is a
    /// cluster node. In addition, the resource must be a service, allow two primaries, or set `fencing resource-and-stonith`.
    pub fn is_guarded(&self) -> bool {
        let fences = self.volumes().any(|v| v.options.fencing == Fencing::ResourceAndStonith);
        let has_peer = self.guard.has_peer || self.guard.has_late_peer();

        has_peer && (self.guard.is_service || self.allows_two_primaries() || fences)
    }

    /// Whether the current connection, or else the last one, allows two primaries.
    pub fn allows_two_primaries(&self) -> bool {
        self.net.as_ref().map_or(self.guard.two_primaries, |c| c.options.allow_two_primaries)
    }

    /// Whether the cluster allows the nodes to connect.
    pub fn may_connect(&self) -> bool {
        !self.is_guarded() || self.guard.may_connect(&self.states())
    }
}

/// A resource during one event.
pub(crate) struct Context<'a> {
    pub env: &'a mut Environment,
    pub resource: &'a mut SharedState,
}

impl Context<'_> {
    /// See [`StateMachine::call`].
    pub fn with_state_machine<T>(
        &mut self,
        call: impl FnOnce(&mut ReplicatedResource, &mut CallContext<'_>) -> T,
    ) -> T {
        self.resource.machine.call(self.env, call)
    }

    /// Looks up a volume that may be absent: the peer named it, or it was deleted while a completion or an output was queued.
    pub fn find_parts(&mut self, number: u16) -> Option<(&mut VolumeParts, VolumeContext<'_>)> {
        let SharedState { name, machine, volumes, .. } = &mut *self.resource;
        let (volume, parts) = volumes.get_mut(&number)?;

        Some((parts, VolumeContext { env: self.env, resource_name: name, machine, volume }))
    }

    /// See [`Context::find_parts`].
    pub fn find_volume(&mut self, number: u16) -> Option<VolumeContext<'_>> {
        self.find_parts(number).map(|(_, volume)| volume)
    }

    /// See [`Context::find_parts`].
    pub fn find_checksums(&mut self, number: u16) -> Option<VolumeChecksums<'_>> {
        self.find_parts(number).map(|(parts, volume)| parts.integrity.with(volume))
    }

    /// A volume that the current event has already found.
    #[track_caller]
    pub fn parts(&mut self, number: u16) -> Checked<(&mut VolumeParts, VolumeContext<'_>)> {
        require(self.find_parts(number), "a volume outlives the event that found it")
    }

    /// See [`Context::parts`].
    #[track_caller]
    pub fn volume(&mut self, number: u16) -> Checked<VolumeContext<'_>> {
        self.parts(number).map(|(_, volume)| volume)
    }

    /// See [`Context::parts`].
    #[track_caller]
    pub fn checksums(&mut self, number: u16) -> Checked<VolumeChecksums<'_>> {
        self.parts(number).map(|(parts, volume)| parts.integrity.with(volume))
    }
}
