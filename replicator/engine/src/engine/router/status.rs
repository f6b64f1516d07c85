//! Builds the status of a resource from its parts, and reports changes to listeners.

use base::invariant::Checked;

use super::Router;
use crate::api::{PendingCounts, ResourceStatus, VolumeCounters, VolumeStatus};
use crate::sync_progress::SyncSpeedMeter;
use crate::volume::VolumeContext;

impl Router<'_> {
    pub(in crate::engine) fn status(&mut self) -> Checked<ResourceStatus> {
        let volumes = self.cx.resource.numbers().into_iter().map(|number| self.volume_status(number));

        Ok(ResourceStatus {
            volumes: volumes.collect::<Checked<_>>()?,
            name: self.cx.resource.name.clone(),
            connection: self.connection.status(self.cx.resource),
            has_fenced: self.fencing.has_fenced(),
            lacks_quorum: self.cx.resource.is_guarded() && !self.cx.env.has_lease(),
        })
    }

    pub(super) fn volume_status(&mut self, number: u16) -> Checked<VolumeStatus> {
        let checksums = self.cx.checksums(number)?;
        let integrity = checksums.status();
        let state = self.connection.complete_state(checksums.cx.state()?);
        let VolumeContext { env, machine, volume, .. } = checksums.cx;

        let left = machine.out_of_sync(number);
        let unverified = machine.unverified(number);
        if let (Some(blocks), None) = (unverified, &volume.speed_meter) {
            volume.speed_meter = Some(SyncSpeedMeter::new(env.now, blocks));
        }
        let pending = machine.pending(number);
        let fast_reads = volume.read_path.reads_in_flight();

        Ok(VolumeStatus {
            number,
            minor: volume.minor,
            device: volume.device.name().to_owned(),
            disk: volume.disk.as_ref().map(|disk| disk.path.clone()),
            size_bytes: machine.geometry(number).map_or(0, |geometry| geometry.size_bytes),
            state,
            write_ordering: volume.write_ordering.to_owned(),
            last_peer_state: volume.last_peer_state,
            out_of_sync_bytes: left.map(|blocks| blocks * 4096),
            done: VolumeCounters {
                read_bytes: volume.counters.read_bytes + volume.read_path.read_bytes(),
                write_timing: machine.write_timing(number).map(|side| (side.count, side.nanoseconds)),
                ..volume.counters
            },
            pending: PendingCounts {
                upper: pending.users + fast_reads,
                lower: env.disks.pending(machine.key(), number) as u64 + fast_reads,
                peer: pending.peer,
                unacknowledged: pending.unacked_peer_requests,
            },
            progress: volume
                .speed_meter
                .as_mut()
                .zip(unverified.or(left))
                .map(|(meter, left)| meter.at(env.now, left)),
            is_resuming_primary: machine.awaits_peer_to_repromote(number),
            suspensions: self.admin.suspensions(number)?,
            integrity,
            is_unverified: machine.is_uncompared(number),
            lacks_disk_caches: machine.lacks_disk_caches(number),
            disk_stalled_seconds: volume.disk.as_ref().and_then(|disk| disk.stalled_seconds()),
            stopped_by: machine.violation(number).map(|violation| violation.to_string()),
        })
    }

    /// Reports a resource's changes since the last call. To keep the events in order, this uses the state from the state machine's
    /// last event, even if the current state is already newer.
    pub(super) fn report_changes(&mut self) -> Checked {
        let mut new = self.status()?;
        for (status, volume) in new.volumes.iter_mut().zip(self.cx.resource.volumes()) {
            status.state = self.connection.complete_state(volume.reported_state);
        }
        self.cx.env.shared.status_log.report(new);

        Ok(())
    }

    /// Reports the changes that have no event: a new resource, another connection state, and another number of volumes.
    pub(in crate::engine) fn report_if_outdated(&mut self) -> Checked {
        let resource = &*self.cx.resource;
        let connection = resource.net.as_ref().map(|_| self.connection.state());

        if self.cx.env.shared.status_log.is_outdated(&resource.name, connection, resource.volumes().len()) {
            self.report_changes()?;
        }

        Ok(())
    }
}
