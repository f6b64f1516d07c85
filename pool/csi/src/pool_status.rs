//! The pools' free space and health, as the controller reports them.

use pool_catalog::VOLUME_BYTES_MAX;
use pool_catalog::api::{PoolState, PoolView, VolumeView};
use tonic::Status;

use crate::CsiResult;
use crate::controller::{Controller, pool_parameter};
use crate::ids::VolumeId;
use crate::messages::{
    Capacity, GetCapacity, Int64Value, ObjectId, Volume, VolumeCondition, VolumeState, VolumeStatus,
};

/// The space that a new volume can use, if the pool is online.
fn free_bytes(pool: &PoolView) -> Option<u64> {
    let usage = pool.usage.as_ref()?;
    Some(usage.size_bytes.saturating_sub(usage.used_bytes).saturating_sub(usage.reserved_bytes))
}

impl Controller {
    pub fn capacity(&self, GetCapacity { parameters }: &GetCapacity) -> CsiResult<Capacity> {
        let free = if parameters.contains_key("pool") {
            let name = pool_parameter(parameters)?;
            free_bytes(&self.api.get(&format!("pools/{name}"))?)
                .ok_or_else(|| Status::unavailable(format!("pool {name} is offline")))?
        } else {
            self.api.list::<PoolView>("pools", "")?.iter().filter_map(free_bytes).sum()
        };

        // Volumes are thin, so the scheduler may place a claim that is larger than the free space.
        let largest = if free > 0 { VOLUME_BYTES_MAX } else { 0 };
        Ok(Capacity {
            available_bytes: free as i64,
            maximum_volume_size: Some(Int64Value { value: largest as i64 }),
        })
    }

    pub fn volume_state(&self, ObjectId { id }: &ObjectId) -> CsiResult<VolumeState> {
        let id = VolumeId::volume(id)?;
        let PoolView { name, state, mut problems, .. } = self.api.get(&format!("pools/{}", id.pool))?;

        // The specification uses 0 for an unknown size.
        let mut size_bytes = 0;
        if state == PoolState::Offline {
            problems.insert(0, "it is offline".into());
        } else {
            size_bytes = self.api.get::<VolumeView>(&id.api_path())?.size_bytes;
        }

        let problems = Vec::from_iter(problems.iter().map(|problem| format!("pool {name}: {problem}")));
        Ok(VolumeState {
            volume: Some(Volume {
                capacity_bytes: size_bytes as i64,
                volume_id: id.to_string(),
                content_source: None,
            }),
            status: Some(VolumeStatus { condition: Some(VolumeCondition::of(&problems)) }),
        })
    }
}
