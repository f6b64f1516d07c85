//! The namespaces of a pool, in the form in which its node tells the standby about them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pool_catalog::AccessSet;
use pool_store::ExportedVolume;
use serde::{Deserialize, Serialize};
use target_nvme::{HostAccess, Namespace};

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Volume {
    wwn: String,
    size_bytes: u64,
    logical_bytes: u32,
    physical_bytes: u32,
    /// The index of each of its hosts, with the namespace ID and whether it is read-only there.
    mappings: Vec<(usize, u16, bool)>,
}

/// The volumes that NVMe hosts see.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NamespaceTable {
    hosts: Vec<String>,
    volumes: Vec<Volume>,
}

impl NamespaceTable {
    /// Selects from a pool's exports, each with its size.
    pub fn of<'a>(exports: impl Iterator<Item = (&'a ExportedVolume, u64)>) -> NamespaceTable {
        let mut exports = Vec::from_iter(
            exports.filter(|(volume, _)| volume.initiators.keys().any(|name| nvme::is_nqn(name))),
        );
        exports.sort_unstable_by_key(|(volume, _)| &volume.wwn);

        let hosts = Vec::from_iter(BTreeSet::from_iter(
            exports.iter().flat_map(|(volume, _)| volume.initiators.keys()),
        ));
        let describe = |&(volume, size_bytes): &(&ExportedVolume, u64)| Volume {
            wwn: volume.identity.as_ref().map_or(&volume.wwn, |identity| &identity.wwn).clone(),
            size_bytes,
            logical_bytes: volume.sectors.logical_bytes,
            physical_bytes: volume.sectors.physical_bytes,
            mappings: volume
                .initiators
                .iter()
                .map(|(name, access)| {
                    (hosts.partition_point(|other| *other < name), access.lun, access.is_read_only)
                })
                .collect(),
        };

        NamespaceTable {
            volumes: exports.iter().map(describe).collect(),
            hosts: hosts.into_iter().cloned().collect(),
        }
    }

    /// Whether any volume has another size than in `old`.
    pub fn has_resized(&self, old: &NamespaceTable) -> bool {
        let sizes = BTreeMap::from_iter(old.volumes.iter().map(|volume| (&volume.wwn, volume.size_bytes)));

        self.volumes
            .iter()
            .any(|volume| sizes.get(&volume.wwn).is_some_and(|size| *size != volume.size_bytes))
    }

    /// What each NQN in `records` may use.
    pub fn access(&self, records: &AccessSet) -> BTreeMap<String, Arc<HostAccess>> {
        let mut namespaces = BTreeMap::<&String, Vec<Namespace>>::new();

        for volume in self.volumes.iter().filter(|volume| volume.logical_bytes.is_power_of_two()) {
            let Volume { size_bytes, logical_bytes, physical_bytes, .. } = *volume;
            let Some(guid) = target_config::initiator_access::naa(&volume.wwn) else { continue };

            for &(host, id, is_read_only) in &volume.mappings {
                let namespace = Namespace {
                    id: id.into(),
                    guid,
                    size_bytes,
                    logical_bytes,
                    physical_bytes,
                    is_read_only,
                };
                self.hosts
                    .get(host)
                    .into_iter()
                    .for_each(|host| namespaces.entry(host).or_default().push(namespace));
            }
        }

        let mut all = BTreeMap::new();
        for host in records.hosts.values() {
            // An old CHAP secret is not a valid NVMe key, so it is skipped.
            let secrets = host.secret.as_ref().map(|current| {
                let valid = host.old_secrets.iter().chain([current]);
                Vec::from_iter(valid.filter_map(|secret| nvme::Key::parse(&secret.0).ok()))
            });

            for name in host.initiators.iter().filter(|name| nvme::is_nqn(name)) {
                let mut namespaces = namespaces.remove(name).unwrap_or_default();
                namespaces.sort_unstable_by_key(|namespace| namespace.id);
                all.insert(name.clone(), Arc::new(HostAccess { secrets: secrets.clone(), namespaces }));
            }
        }

        all
    }
}
