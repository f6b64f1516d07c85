//! The interface between a pool and the node that serves it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{Entropy, Mono};
use block::BlockDevice;
use clvm_core::map::MappedVolume;
use pool_catalog::api::NvmeView;
use pool_catalog::imports::Import;
use pool_catalog::{Catalog, Handover, Limits, LunAccess, PoolResult, ScsiIdentity, SectorSizes};
use pool_crypto::{DataKey, KeySlots};

/// A volume or snapshot that at least one host sees. The `Arc` around it is replaced whenever a field changes.
#[derive(Debug)]
pub struct ExportedVolume {
    /// Its NAA designator, in hexadecimal.
    pub wwn: String,
    /// What its hosts see instead of that.
    pub identity: Option<ScsiIdentity>,
    /// The number under which most of its initiators see it.
    pub lun: u16,
    /// Its sector sizes.
    pub sectors: SectorSizes,
    /// Its rate limits.
    pub limits: Limits,
    /// Whether it reports no write cache.
    pub is_write_through: bool,
    /// Whether another pool serves its data.
    pub is_standby: bool,
    /// Its initiators.
    pub initiators: BTreeMap<String, LunAccess>,
    /// Its block device, which stays the same while the volume is mapped.
    pub device: Arc<MappedVolume>,
}

/// What hosts have done with a volume's LUN.
#[derive(Debug, Default)]
pub struct LunUse {
    /// The initiators that have sent it commands, in lowercase.
    pub initiators: BTreeSet<String>,
    /// Whether it has a SCSI reservation or registration.
    pub is_reserved: bool,
}

/// What a pool needs from the node that serves it.
pub trait Frontend {
    /// The time, in Unix seconds.
    fn now(&self) -> u64;
    /// A monotonic clock that any thread may read.
    fn clock(&self) -> fn() -> Mono;
    /// The source of IDs.
    fn entropy(&mut self) -> &mut dyn Entropy;
    /// Returns the data key of an encrypted pool.
    fn unlock(&self, slots: &KeySlots) -> PoolResult<DataKey>;
    /// The device that reads the source of a live import.
    fn import_source(&mut self, import: &Import) -> PoolResult<Arc<dyn BlockDevice>>;
    /// What hosts have done with the LUN of the volume `name`.
    fn lun_use(&self, _name: &str) -> PoolResult<LunUse> {
        Ok(LunUse::default())
    }
    /// Makes the target admit exactly the catalog's hosts, and show them exactly these volumes. Only the volumes in `changed` differ from
    /// the previous call.
    fn export(
        &mut self,
        catalog: &Catalog,
        volumes: &BTreeMap<String, Arc<ExportedVolume>>,
        changed: &[String],
    ) -> PoolResult;
    /// Adopts what the pool's previous node has stored. The WWNs of the pool's volumes start with `wwn_prefix`.
    fn take_over(&mut self, wwn_prefix: &str, handover: &Handover) -> PoolResult;
    /// The initiators that are logged in, in lowercase.
    fn sessions(&self) -> PoolResult<BTreeSet<String>>;
    /// The initiators that may have devices, in lowercase: those that are logged in, and those that are not known to have logged out.
    fn device_holders(&self) -> PoolResult<BTreeSet<String>>;
    /// The device holders that have closed their connections, and that lose their devices unless they return shortly.
    fn leaving_initiators(&self) -> PoolResult<BTreeSet<String>> {
        Ok(BTreeSet::new())
    }
    /// Whether the target has opened so recently that hosts may still be reconnecting.
    fn expects_reconnects(&self) -> bool;
    /// False if the disks below a replica have no volatile cache. New volumes then report no write cache.
    fn disks_have_cache(&self) -> bool {
        true
    }
    /// Whether each node that can take the pool over is known to read format 3, and a volume's own sector sizes. This may wait for their replies.
    fn all_nodes_are_upgraded(&self) -> bool {
        true
    }
    /// The target's name and portals.
    fn target(&self) -> PoolResult<(String, Vec<String>)>;
    /// Where NVMe hosts connect, if the pool has any.
    fn nvme(&self) -> PoolResult<Option<NvmeView>> {
        Ok(None)
    }
}
