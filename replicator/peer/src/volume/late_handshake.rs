//! The handshake of a volume that is added while its resource is connected.
//!
//! The peer may not have the volume yet, and would close the connection if it received the volume's sizes. A Plinth node therefore
//! only announces a new volume, with a packet that every release ignores. The handshake starts once both nodes have the volume: on
//! the peer when it receives the announcement, and on this node when it receives the peer's sizes. DRBD sends its sizes immediately.

use replicator_wire::{ConnectionState as Conn, DataPacket, DiskState, ReplicaState, Role};

use super::{ReplicatedVolume, VolumeContext};

impl ReplicatedVolume {
    /// Tells a connected peer that this node now has the volume.
    pub fn announce_volume(&self, env: &mut VolumeContext<'_, '_>) {
        self.send(env, DataPacket::UnplugRemote);
    }

    /// Handles a Plinth peer's announcement of the volume.
    pub fn handle_volume_announcement(&mut self, env: &mut VolumeContext<'_, '_>) {
        if self.state.connection >= Conn::Connected {
            let reason = format!("the peer has recreated volume {}; reconnecting", self.config.number);
            return self.abort_on_protocol_error(env, reason);
        }
        self.start_late_handshake(env);
    }

    /// Starts the handshake, unless it has started on this connection. Returns false if the nodes must reconnect instead.
    pub fn start_late_handshake(&mut self, env: &mut VolumeContext<'_, '_>) -> bool {
        if self.state.connection >= Conn::WFReportParams {
            return true;
        }
        if self.is_ready_for_handshake() {
            self.start_volume_handshake(env);
            return true;
        }
        let is_unused = self.state.role == Role::Secondary && self.has_disk() && !self.is_force_demoting();
        let Some(disk) = self.disk.as_mut().filter(|_| is_unused) else {
            let reason =
                format!("volume {} is not ready for its handshake; reconnecting", self.config.number);
            self.abort_on_protocol_error(env, reason);
            return false;
        };
        // The bitmap is still being counted. Continue as if the disk had been attached after the start of the handshake.
        disk.recorded_state = self.state.disk;
        self.generation.handshake_started();
        let (connection, disk) = (Conn::WFReportParams, DiskState::Attaching);
        self.change_state(env, ReplicaState { connection, disk, ..self.state });
        self.send_sizes(env);
        self.send_replica_state(env);
        true
    }
}
