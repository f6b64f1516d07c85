//! The mapped volumes as block devices, and who may use each.

use std::collections::BTreeMap;
use std::sync::Arc;

use clvm_core::map::MappedVolume;
use pool_catalog::{Catalog, LunAccess, PoolResult, SectorSizes};

use crate::disk::{DiskIo, drain, io_error};
use crate::frontend::{ExportedVolume, Frontend};
use crate::thin_devices::ThinDevices;

/// What the target serves.
pub(crate) struct Exports {
    wwn_prefix: String,
    volumes: BTreeMap<String, Arc<ExportedVolume>>,
}

impl Exports {
    pub fn new(pool_uuid: &str) -> Exports {
        let wwn_prefix = format!("60000000{:08x}", crc32c::crc32c(pool_uuid.as_bytes()));

        Exports { wwn_prefix, volumes: BTreeMap::new() }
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

            let device = match self.volumes.get(name) {
                Some(old) if old.initiators == initiators && old.limits == volume.limits => continue,
                Some(old) => {
                    let has_changed_access =
                        old.initiators.iter().any(|(name, access)| initiators.get(name) != Some(access));
                    if has_changed_access {
                        restricted.push(Arc::clone(&old.device));
                    }
                    Arc::clone(&old.device)
                }
                None => MappedVolume::new(thin.table(volume)?),
            };

            let exported = ExportedVolume {
                wwn,
                identity: volume.identity.clone(),
                lun: volume.lun,
                sectors: catalog.sector_sizes(name).unwrap_or(pool_sectors),
                limits: volume.limits,
                is_write_through: volume.extras.is_write_through,
                initiators,
                device,
            };
            self.volumes.insert(name.clone(), Arc::new(exported));
        }

        restricted.extend(removed.values().map(|old| Arc::clone(&old.device)));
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
