//! The mapped volumes as block devices, and who may use each.

use std::collections::BTreeMap;
use std::sync::Arc;

use clvm_core::map::MappedVolume;
use pool_catalog::{Catalog, LunAccess, PoolResult, SectorSizes};

use crate::disk::{DiskIo, drain, io_error};
use crate::frontend::{ExportedVolume, Frontend};
use crate::thin_devices::ThinDevices;

/// How long a move may pause a volume. Hosts give up on a command after 30 seconds.
const HOLD_SECONDS: u64 = 20;

/// What the target serves.
pub(crate) struct Exports {
    wwn_prefix: String,
    volumes: BTreeMap<String, Arc<ExportedVolume>>,
    /// The volumes that a move has paused, and since when. Other work may resume them early, so this proves nothing.
    holds: BTreeMap<String, u64>,
}

impl Exports {
    pub fn new(pool_uuid: &str) -> Exports {
        let wwn_prefix = format!("60000000{:08x}", crc32c::crc32c(pool_uuid.as_bytes()));

        Exports { wwn_prefix, volumes: BTreeMap::new(), holds: BTreeMap::new() }
    }

    pub fn wwn_prefix(&self) -> &str {
        &self.wwn_prefix
    }

    pub fn wwn(&self, volume_id: u64) -> String {
        format!("{}{volume_id:016x}", self.wwn_prefix)
    }

    pub fn device(&self, name: &str) -> Option<&Arc<MappedVolume>> {
        self.volumes.get(name).map(|volume| &volume.device)
    }

    pub fn devices(&self) -> impl Iterator<Item = (&String, &Arc<MappedVolume>)> {
        self.volumes.iter().map(|(name, volume)| (name, &volume.device))
    }

    /// Leaves a suspended volume paused.
    pub fn hold(&mut self, name: &str, now: u64) {
        self.holds.entry(name.to_owned()).or_insert(now);
    }

    /// Lets a suspended volume continue.
    pub fn resume(&mut self, name: &str) {
        self.holds.remove(name);
        self.device(name).inspect(|device| device.resume());
    }

    /// The volumes whose pause must end, which without a time are all.
    pub fn due_holds(&self, now: Option<u64>) -> Vec<String> {
        let is_due = |since: u64| now.is_none_or(|now| now.abs_diff(since) >= HOLD_SECONDS);

        self.holds.iter().filter(|(_, since)| is_due(**since)).map(|(name, _)| name.clone()).collect()
    }

    /// Makes the target match the catalog's hosts and the volumes called `names`. When this returns, an initiator that has lost access
    /// has no request in flight, so another host can take over.
    pub fn update(
        &mut self,
        names: &[String],
        catalog: &Catalog,
        thin: &ThinDevices,
        pool_sectors: SectorSizes,
        frontend: &mut dyn Frontend,
    ) -> PoolResult {
        let mapped = |name: &str| catalog.unit(name).filter(|volume| !volume.mappings.is_empty());

        // The exports whose names are gone, by WWN. A renamed volume takes its own back, so that its I/O continues.
        let mut removed = BTreeMap::new();
        for name in names.iter().filter(|name| mapped(name).is_none()) {
            removed.extend(self.volumes.remove(name).map(|old| (old.wwn.clone(), old)));
        }

        let mut restricted = Vec::new();
        for name in names {
            let Some(volume) = mapped(name) else { continue };
            let wwn = self.wwn(volume.id);
            if let Some(renamed) = removed.remove(&wwn) {
                self.volumes.insert(name.clone(), renamed);
            }

            let initiators = catalog.initiators_of(volume).into_iter();
            let initiators: BTreeMap<String, LunAccess> =
                initiators.map(|(name, access)| (name.to_owned(), access)).collect();

            // While the requests wait, a host does not look for another path, which would not be ready yet.
            let is_standby = catalog.is_standby(name) && !self.holds.contains_key(name);

            let device = match self.volumes.get(name) {
                Some(old)
                    if (&old.initiators, old.limits, old.is_standby)
                        == (&initiators, volume.limits, is_standby) =>
                {
                    continue;
                }
                Some(old) => {
                    let has_changed_access =
                        old.initiators.iter().any(|(name, access)| initiators.get(name) != Some(access));
                    if has_changed_access {
                        restricted.push(Arc::clone(&old.device));
                    }
                    Arc::clone(&old.device)
                }
                None => MappedVolume::new(thin.table(catalog, name, frontend)?),
            };

            let exported = ExportedVolume {
                wwn,
                identity: volume.identity.clone(),
                lun: volume.lun,
                sectors: catalog.sector_sizes(name).unwrap_or(pool_sectors),
                limits: volume.limits,
                is_write_through: volume.extras.is_write_through,
                is_standby,
                initiators,
                device,
            };
            self.volumes.insert(name.clone(), Arc::new(exported));
        }

        restricted.extend(removed.values().map(|old| Arc::clone(&old.device)));

        // The target waits for the requests of those who lose access.
        if !self.holds.is_empty() {
            restricted.iter().for_each(|device| device.resume());
        }

        frontend.export(catalog, &self.volumes, names)?;
        if restricted.is_empty() {
            return Ok(());
        }

        // The target has stopped accepting their requests, so none remains after this.
        thin.pool.interrupt_sharing();
        drain(thin.disks(), &restricted, MappedVolume::suspend);
        for device in &restricted {
            device.resume();
        }

        thin.disks().flush().map_err(io_error)
    }
}
