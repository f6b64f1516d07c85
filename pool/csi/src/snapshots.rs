//! The controller's snapshots. Each is a clone that is never mapped, because it must outlive its volume, and a pool's snapshots do not.

use base::SharedSort;
use pool_api::rest::Method;
use pool_catalog::api::{NewVolume, PoolView, VolumeView};
use tonic::Status;

use crate::CsiResult;
use crate::controller::{Controller, check_parameters};
use crate::ids::{self, SNAPSHOT_PREFIX, VolumeId, required};
use crate::messages::{
    CreateSnapshot, ListSnapshots, ObjectId, Snapshot, SnapshotEntry, SnapshotList, Timestamp,
};
use crate::rest::found;

fn snapshot(VolumeView { pool, name, source, size_bytes, created, .. }: VolumeView) -> Option<Snapshot> {
    Some(Snapshot {
        size_bytes: size_bytes as i64,
        snapshot_id: format!("{pool}/{name}"),
        source_volume_id: format!("{pool}/{}", source.filter(|_| name.starts_with(SNAPSHOT_PREFIX))?),
        creation_time: Some(Timestamp { seconds: created as i64 }),
        ready_to_use: true,
    })
}

impl Controller {
    pub fn create_snapshot(
        &self,
        CreateSnapshot { source_volume_id, name, parameters }: CreateSnapshot,
    ) -> CsiResult<SnapshotEntry> {
        let name = ids::object_name(SNAPSHOT_PREFIX, required("the name", &name)?);
        check_parameters(&parameters, &[])?;

        let source = VolumeId::volume(&source_volume_id)?;
        let id = VolumeId { pool: source.pool, name: name.clone() };
        let new = NewVolume { name, source: Some(source.name), ..NewVolume::default() };
        let created = self.api.send(&Method::POST, &format!("pools/{}/volumes", id.pool), &new)?;

        self.label(&id, &parameters)?;
        Ok(SnapshotEntry { snapshot: snapshot(created) })
    }

    pub fn delete_snapshot(&self, ObjectId { id }: ObjectId) -> CsiResult {
        self.delete(VolumeId::snapshot(&id))
    }

    pub fn list_snapshots(&self, request: ListSnapshots) -> CsiResult<SnapshotList> {
        let ListSnapshots { max_entries, starting_token, source_volume_id: source, snapshot_id } = request;
        let limit = usize::try_from(max_entries)
            .map_err(|_| Status::invalid_argument("max_entries cannot be negative"))?;

        if !starting_token.is_empty() && VolumeId::snapshot(&starting_token).is_err() {
            return Err(Status::aborted("invalid starting token"));
        }

        let mut volumes = Vec::new();
        if snapshot_id.is_empty() {
            for pool in self.api.list::<PoolView>("pools", "")? {
                volumes.extend(
                    self.api.list::<VolumeView>(&format!("pools/{}/volumes", pool.name), SNAPSHOT_PREFIX)?,
                );
            }
        } else if let Some(id) = found(VolumeId::snapshot(&snapshot_id))? {
            volumes.extend(self.find(&id)?);
        }

        let mut all = Vec::from_iter(volumes.into_iter().filter_map(snapshot));
        all.retain(|snapshot| {
            snapshot.snapshot_id >= starting_token
                && (source.is_empty() || snapshot.source_volume_id == source)
        });

        all.shared_sort_by(|a, b| a.snapshot_id.cmp(&b.snapshot_id));
        let limit = if limit == 0 { usize::MAX } else { limit };
        let next_token = all.get(limit).map(|next| next.snapshot_id.clone()).unwrap_or_default();
        Ok(SnapshotList {
            entries: all
                .into_iter()
                .take(limit)
                .map(|snapshot| SnapshotEntry { snapshot: Some(snapshot) })
                .collect(),
            next_token,
        })
    }
}
