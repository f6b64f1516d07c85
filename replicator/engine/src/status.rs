//! Builds the status of the engine's resources, and reports changes to listeners.

use replicator_ondisk::{Superblock, SuperblockFlags};
use replicator_peer::state_rules::UNCONFIGURED_STATE;
use replicator_wire::{ConnectionState, ReplicaState};

use crate::api::{self, LastPeerState};
use crate::connection::PeerConnection;
use crate::dual_primary_grant::DualPrimaryGrant;
use crate::engine::ReplicationEngine;
use crate::event_log::unix_us;
use crate::resource::{EngineResource, EngineVolume};
use crate::show;
use crate::sync_progress::SyncSpeedMeter;

/// A volume's state. While it is not connected, the connection state comes from the resource's connection.
pub(crate) fn state_of(resource: &EngineResource, volume: u16) -> ReplicaState {
    with_connection(resource, resource.state_machine.state(volume).unwrap_or(UNCONFIGURED_STATE))
}

fn with_connection(resource: &EngineResource, mut state: ReplicaState) -> ReplicaState {
    if state.connection < ConnectionState::WFReportParams {
        let configured = resource.connection.as_ref().map(PeerConnection::state);
        // A volume that was added to a connected resource is not replicated until the peer has it too.
        state.connection =
            configured.unwrap_or(ConnectionState::StandAlone).min(ConnectionState::WFConnection);
    }
    state
}

/// The peer's last state according to a disk's superblock.
pub(crate) fn last_peer_state(superblock: &Superblock) -> LastPeerState {
    let flags = superblock.flags;
    match (flags.has(SuperblockFlags::PEER_OUTDATED), flags.has(SuperblockFlags::CONNECTED)) {
        (true, false) => LastPeerState::Outdated,
        (false, false) => LastPeerState::Disconnected,
        (_, true) => LastPeerState::Connected,
    }
}

impl ReplicationEngine {
    /// The status of this engine's resources.
    pub fn view(&mut self) -> Vec<api::ResourceStatus> {
        let keys: Vec<u32> = self.resources.iter().map(|(key, _)| key as u32).collect();

        keys.into_iter().filter_map(|key| self.build_resource_status(key)).collect()
    }

    pub fn build_resource_status(&mut self, key: u32) -> Option<api::ResourceStatus> {
        let now = self.now;
        let lower = |number: u16| {
            self.ios.iter().filter(|(_, io)| (io.resource, io.volume) == (key, number)).count() as u64
        };
        let numbers: Vec<u16> = self.resources.get(key as usize)?.volumes.keys().copied().collect();
        let lower: Vec<u64> = numbers.iter().map(|&number| lower(number)).collect();

        let resource = self.resources.get_mut(key as usize)?;
        let mut volumes = Vec::with_capacity(numbers.len());

        for (number, lower) in numbers.into_iter().zip(lower) {
            let state = state_of(resource, number);
            let left = resource.state_machine.out_of_sync(number);
            let size_bytes = resource.state_machine.geometry(number).map_or(0, |g| g.size_bytes);
            let pending = resource.state_machine.pending(number);
            let unverified = resource.state_machine.unverified(number);
            let is_unverified = resource.state_machine.is_uncompared(number);

            let Some(v) = resource.volumes.get_mut(&number) else { continue };
            v.counters.write_timing =
                resource.state_machine.write_timing(number).map(|side| (side.count, side.nanoseconds));

            if let (Some(blocks), None) = (unverified, &v.speed_meter) {
                v.speed_meter = Some(SyncSpeedMeter::new(now, blocks));
            }

            volumes.push(api::VolumeStatus {
                state,
                size_bytes,
                is_unverified,
                lacks_disk_caches: resource.state_machine.lacks_disk_caches(number),
                out_of_sync_bytes: left.map(|blocks| blocks * 4096),
                is_resuming_primary: resource.state_machine.awaits_peer_to_repromote(number),
                stopped_by: resource.state_machine.violation(number).map(|violation| violation.to_string()),
                pending: api::PendingCounts {
                    upper: pending.users + v.read_path.reads_in_flight(),
                    lower: lower + v.read_path.reads_in_flight(),
                    peer: pending.peer,
                    unacknowledged: pending.unacked_peer_requests,
                },
                progress: v
                    .speed_meter
                    .as_mut()
                    .zip(unverified.or(left))
                    .map(|(meter, left)| meter.at(now, left)),
                ..v.partial_status()
            });
        }

        let connection = resource.connection.as_ref().map(|c| api::ConnectionStatus {
            local: c.local.to_string(),
            peer: c.peer.to_string(),
            protocol: c.options.protocol.word().to_owned(),
            state: c.state(),
            last_error: c.last_error.as_ref().map(|reason| reason.text.clone()),
            disconnect_kind: c.last_error.as_ref().map(|reason| reason.kind),
            encryption: c.established_link().and_then(|link| link.cipher).map(|cipher| cipher.to_string()),
            congested: resource.state_machine.is_congested(),
            epochs: resource.state_machine.epochs(),
            dual_primary_grant_status: c.temporary_grant.as_ref().map(DualPrimaryGrant::view),
        });

        let name = resource.name.clone();
        let has_fenced = resource.has_fenced;
        let lacks_quorum = resource.is_guarded() && !self.cluster.has_lease();
        Some(api::ResourceStatus { name, volumes, connection, has_fenced, lacks_quorum })
    }

    /// Reports a resource's changes since the last call. To keep the events in order, this uses the state from the state machine's
    /// last event, even if the current state is already newer.
    pub fn report_changes(&mut self, key: u32) {
        let Some(mut new) = self.build_resource_status(key) else { return };
        if let Some(resource) = self.resources.get(key as usize) {
            for v in &mut new.volumes {
                let reported = resource
                    .volumes
                    .get(&v.number)
                    .map_or(UNCONFIGURED_STATE, |volume| volume.reported_state);
                v.state = with_connection(resource, reported);
            }
        }

        let mut reported = base::lock(&self.reported_status);
        self.event_log.append(show::changes(reported.get(&new.name), Some(&new), unix_us()));
        reported.insert(new.name.clone(), new);
    }

    /// Reports that a resource was deleted.
    pub fn emit_resource_deleted(&mut self, name: &str) {
        let mut reported = base::lock(&self.reported_status);

        if let Some(old) = reported.remove(name) {
            self.event_log.append(show::changes(Some(&old), None, unix_us()));
        }
    }

    /// Reports new resources and changed connection states.
    pub fn emit_state_changes(&mut self) {
        let has_changed = |resource: &EngineResource| {
            let state = resource.connection.as_ref().map(|c| c.state());
            base::lock(&self.reported_status).get(&resource.name).is_none_or(|reported| {
                reported.connection.as_ref().map(|c| c.state) != state
                    || reported.volumes.len() != resource.volumes.len()
            })
        };

        let changed: Vec<u32> =
            self.resources.iter().filter(|(_, r)| has_changed(r)).map(|(key, _)| key as u32).collect();
        for key in changed {
            self.report_changes(key);
        }
    }
}

impl EngineVolume {
    /// The parts of the status that do not come from the state machine.
    fn partial_status(&self) -> api::VolumeStatus {
        api::VolumeStatus {
            number: self.number,
            minor: self.minor,
            device: self.device.name().to_owned(),
            disk: self.disk.as_ref().map(|disk| disk.path.clone()),
            size_bytes: 0,
            state: UNCONFIGURED_STATE,
            write_ordering: self.write_ordering.to_owned(),
            last_peer_state: self.last_peer_state,
            out_of_sync_bytes: None,
            done: api::VolumeCounters {
                read_bytes: self.counters.read_bytes + self.read_path.read_bytes(),
                ..self.counters
            },
            pending: api::PendingCounts::default(),
            progress: None,
            is_resuming_primary: false,
            suspensions: self.suspensions.view(),
            integrity: self.integrity_status(),
            is_unverified: false,
            lacks_disk_caches: false,
            disk_stalled_seconds: self.disk.as_ref().and_then(|disk| disk.progress.stalled_seconds()),
            stopped_by: None,
        }
    }
}
