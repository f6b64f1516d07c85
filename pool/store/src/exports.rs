//! The mapped volumes as block devices, and who may use each.

use std::collections::BTreeMap;
use std::sync::Arc;

use clvm_map::MappedVolume;
use pool_catalog::{Limits, LunAccess, PoolResult, SectorSizes, Volume};

use crate::disk::{DiskIo, drain, io_error};
use crate::open_pool::{Frontend, OpenPool};

/// A volume or snapshot that at least one host sees. The `Arc` around it is replaced whenever a field changes.
#[derive(Debug)]
pub struct ExportedVolume {
    /// Its NAA designator, in hexadecimal.
    pub wwn: String,
    /// The number under which most of its initiators see it.
    pub lun: u16,
    /// Its sector sizes.
    pub sectors: SectorSizes,
    /// Its rate limits.
    pub limits: Limits,
    /// Whether it reports no write cache.
    pub is_write_through: bool,
    /// Its initiators.
    pub initiators: BTreeMap<String, LunAccess>,
    /// Its block device, which stays the same while the volume is mapped.
    pub device: Arc<MappedVolume>,
}

impl OpenPool {
    /// The start of the NAA designators of this pool's volumes.
    pub fn wwn_prefix(&self) -> &str {
        &self.wwn_prefix
    }

    /// A volume's NAA designator, in hexadecimal.
    pub fn wwn(&self, volume: &Volume) -> String {
        self.wwn_of_id(volume.id)
    }

    pub(crate) fn wwn_of_id(&self, id: u64) -> String {
        format!("{}{id:016x}", self.wwn_prefix)
    }

    /// Makes the target match the catalog's hosts and the volumes called `names`. When this returns, an initiator that has lost access
    /// has no request in flight, so another host can take over.
    pub(crate) fn export(&mut self, names: &[String], frontend: &mut dyn Frontend) -> PoolResult {
        let mapped = |name: &str| self.catalog.unit(name).filter(|volume| !volume.mappings.is_empty());

        // The exports whose names are gone, by WWN. A renamed volume takes its own back, so that its I/O continues.
        let mut removed = BTreeMap::new();
        for name in names.iter().filter(|name| mapped(name).is_none()) {
            removed.extend(self.exported.remove(name).map(|old| (old.wwn.clone(), old)));
        }

        let mut restricted = Vec::new();
        for name in names {
            let Some(volume) = mapped(name) else { continue };
            let wwn = self.wwn(volume);
            if let Some(renamed) = removed.remove(&wwn) {
                self.exported.insert(name.clone(), renamed);
            }

            let initiators = self.catalog.initiators_of(volume).into_iter();
            let initiators: BTreeMap<String, LunAccess> =
                initiators.map(|(name, access)| (name.to_owned(), access)).collect();

            let device = match self.exported.get(name) {
                Some(old) if old.initiators == initiators && old.limits == volume.limits => continue,
                Some(old) => {
                    let has_changed_access =
                        old.initiators.iter().any(|(name, access)| initiators.get(name) != Some(access));
                    if has_changed_access {
                        restricted.push(Arc::clone(&old.device));
                    }
                    Arc::clone(&old.device)
                }
                None => MappedVolume::new(self.thin.table(volume)?),
            };

            let exported = ExportedVolume {
                wwn,
                lun: volume.lun,
                sectors: self.sector_sizes(name)?,
                limits: volume.limits,
                is_write_through: volume.extras.is_write_through,
                initiators,
                device,
            };
            self.exported.insert(name.clone(), Arc::new(exported));
        }

        restricted.extend(removed.values().map(|old| Arc::clone(&old.device)));
        frontend.export(&self.catalog, &self.exported, names)?;
        if restricted.is_empty() {
            return Ok(());
        }

        drain(&*self.io, &restricted, MappedVolume::suspend);
        for device in &restricted {
            device.resume();
        }

        self.io.flush().map_err(io_error)
    }
}
