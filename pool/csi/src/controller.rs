//! The controller service for volumes.

use std::path::PathBuf;
use std::sync::Arc;

use pool_api::rest::Method;
use pool_catalog::api::{NewVolume, PoolView, VolumeUpdate, VolumeView};
use pool_catalog::{Limits, SIZE_STEP_BYTES, VOLUME_BYTES_MAX, names};
use tonic::Status;

use crate::CsiResult;
use crate::access::VolumeAccess;
use crate::chap::DefaultSecretFile;
use crate::ids::{self, VOLUME_PREFIX, VolumeId, required};
use crate::messages::{
    CapacityRange, Confirmed, ContentSource, ControllerExpand, CreateVolume, Empty, Expanded, ObjectId,
    StringMap, ValidateCapabilities, Validated, Volume, VolumeCapability, VolumeEntry,
};
use crate::rest::{PoolApi, found};

const DEFAULT_BYTES: u64 = 1 << 30;
/// mkfs.xfs refuses anything smaller.
const XFS_BYTES_MIN: u64 = 300 << 20;

pub struct Controller {
    pub api: Arc<PoolApi>,
    pub chap_key_file: Option<PathBuf>,
    pub default_secret: DefaultSecretFile,
    /// Whether a StorageClass without a secret creates hosts without CHAP.
    pub allows_no_chap: bool,
    pub nodes_use_multipath: bool,
}

/// Rejects parameters other than `known` and those that Kubernetes adds.
pub fn check_parameters(parameters: &StringMap, known: &[&str]) -> CsiResult<()> {
    let unknown = parameters
        .keys()
        .find(|key| !known.contains(&key.as_str()) && !key.starts_with("csi.storage.k8s.io/"));
    unknown.map_or(Ok(()), |key| {
        Err(Status::invalid_argument(format!("unknown parameter {key:?}: the parameters are {known:?}")))
    })
}

pub fn pool_parameter(parameters: &StringMap) -> CsiResult<&str> {
    let pool =
        required("the StorageClass parameter `pool`", parameters.get("pool").map_or("", String::as_str))?;
    names::check_pool(pool).map_err(|error| Status::invalid_argument(error.message))?;
    Ok(pool)
}

/// Returns a size within `range` that is at least `floor`.
fn choose_size(range: Option<&CapacityRange>, floor: u64) -> CsiResult<u64> {
    let CapacityRange { required_bytes, limit_bytes } = range.cloned().unwrap_or_default();
    let (Ok(required), Ok(limit)) = (u64::try_from(required_bytes), u64::try_from(limit_bytes)) else {
        return Err(Status::invalid_argument("a capacity cannot be negative"));
    };

    let limit = if limit == 0 { VOLUME_BYTES_MAX } else { limit.min(VOLUME_BYTES_MAX) };
    let size = match required.max(floor) {
        0 => (limit - limit % SIZE_STEP_BYTES).clamp(SIZE_STEP_BYTES, DEFAULT_BYTES),
        size => size.next_multiple_of(SIZE_STEP_BYTES),
    };

    Some(size).filter(|size| *size <= limit).ok_or_else(|| {
        Status::out_of_range(format!("the volume needs {size} bytes, but the limit is {limit}"))
    })
}

fn is_xfs(capability: &VolumeCapability) -> bool {
    capability.mount.as_ref().is_some_and(|mount| mount.fs_type == "xfs")
}

fn check_capabilities(capabilities: &[VolumeCapability]) -> CsiResult<()> {
    VolumeAccess::of(capabilities.first())?;
    capabilities.iter().try_for_each(|capability| VolumeAccess::of(Some(capability)).map(drop))
}

impl Controller {
    /// Looks up a volume. A pool that is exported may still have it, so an unknown pool is an error.
    pub fn find(&self, id: &VolumeId) -> CsiResult<Option<VolumeView>> {
        let volume = found(self.api.get(&id.api_path()))?;
        if volume.is_none() && found(self.api.get::<PoolView>(&format!("pools/{}", id.pool)))?.is_none() {
            return Err(Status::failed_precondition(format!(
                "pool {} does not exist; see `plinth pool list`",
                id.pool
            )));
        }

        Ok(volume)
    }

    pub fn create_volume(&self, request: CreateVolume) -> CsiResult<VolumeEntry> {
        let CreateVolume {
            name,
            capacity_range: range,
            volume_capabilities,
            parameters,
            content_source,
            mutable_parameters,
        } = request;

        let name = ids::object_name(VOLUME_PREFIX, required("the name", &name)?);
        check_capabilities(&volume_capabilities)?;
        check_parameters(&parameters, &["pool", "iops", "bytesPerSecond"])
            .and(check_parameters(&mutable_parameters, &[]))?;

        let pool = pool_parameter(&parameters)?;
        let limit = |key: &str| {
            parameters.get(key).map_or(Ok(0), |text| {
                text.parse().map_err(|_| {
                    Status::invalid_argument(format!("invalid {key} {text:?}: expected an integer"))
                })
            })
        };

        let limits = Limits { iops: limit("iops")?, bytes_per_second: limit("bytesPerSecond")? };
        let source = match &content_source {
            None => None,
            Some(ContentSource { snapshot: Some(snapshot), volume: None }) => {
                Some(VolumeId::snapshot(&snapshot.id)?)
            }
            Some(ContentSource { snapshot: None, volume: Some(volume) }) => {
                Some(VolumeId::volume(&volume.id)?)
            }
            Some(_) => {
                return Err(Status::invalid_argument("the source must be either a snapshot or a volume"));
            }
        };

        if let Some(source) = source.as_ref().filter(|source| source.pool != pool) {
            return Err(Status::invalid_argument(format!("cannot clone {source} into another pool, {pool}")));
        }

        let id = VolumeId { pool: pool.to_owned(), name: name.clone() };
        let size = match (self.find(&id)?, &source) {
            // The pool compares the request with the existing volume.
            (Some(old), _) => choose_size(range.as_ref(), old.size_bytes)
                .map_err(|status| Status::already_exists(status.message()))?,
            (None, Some(source)) => {
                choose_size(range.as_ref(), self.api.get::<VolumeView>(&source.api_path())?.size_bytes)?
            }
            (None, None) if volume_capabilities.iter().any(is_xfs) => {
                choose_size(range.as_ref(), XFS_BYTES_MIN)?
            }
            (None, None) => choose_size(range.as_ref(), 0)?,
        };

        let new = NewVolume {
            name,
            size_bytes: Some(size),
            source: source.map(|source| source.name),
            limits,
            ..NewVolume::default()
        };

        let created: VolumeView = self.api.send(&Method::POST, &format!("pools/{pool}/volumes"), &new)?;
        self.label(&id, &parameters)?;

        Ok(VolumeEntry {
            volume: Some(Volume {
                capacity_bytes: created.size_bytes as i64,
                volume_id: id.to_string(),
                content_source,
            }),
        })
    }

    pub fn delete(&self, id: CsiResult<VolumeId>) -> CsiResult {
        let Some(id) = found(id)? else { return Ok(Empty {}) };
        if let Some(mapping) = self.find(&id)?.and_then(|volume| volume.mappings.into_iter().next()) {
            return Err(Status::failed_precondition(format!("{id} is still mapped to {}", mapping.host)));
        }

        self.api.delete(&id.api_path()).map(|()| Empty {})
    }

    pub fn delete_volume(&self, ObjectId { id }: ObjectId) -> CsiResult {
        self.delete(VolumeId::volume(&id))
    }

    pub fn validate(
        &self,
        ValidateCapabilities { volume_id, volume_capabilities }: ValidateCapabilities,
    ) -> CsiResult<Validated> {
        if volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("the volume capabilities are missing"));
        }

        self.api.get::<VolumeView>(&VolumeId::volume(&volume_id)?.api_path())?;
        Ok(match check_capabilities(&volume_capabilities) {
            Ok(()) => {
                Validated { confirmed: Some(Confirmed { volume_capabilities }), message: String::new() }
            }
            Err(status) => Validated { confirmed: None, message: status.message().to_owned() },
        })
    }

    pub fn expand(
        &self,
        ControllerExpand { volume_id, capacity_range }: ControllerExpand,
    ) -> CsiResult<Expanded> {
        let range =
            capacity_range.ok_or_else(|| Status::invalid_argument("the capacity range is missing"))?;
        let path = VolumeId::volume(&volume_id)?.api_path();
        let size_bytes = Some(choose_size(Some(&range), self.api.get::<VolumeView>(&path)?.size_bytes)?);
        let volume: VolumeView =
            self.api.send(&Method::PATCH, &path, &VolumeUpdate { size_bytes, ..VolumeUpdate::default() })?;

        Ok(Expanded { capacity_bytes: volume.size_bytes as i64, node_expansion_required: true })
    }
}
