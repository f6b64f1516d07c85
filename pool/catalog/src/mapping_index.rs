//! Finds the volumes of many hosts with one pass over the catalog. A scan for each host would occupy the pool's thread for a time that
//! grows with the product of hosts and volumes.

use std::collections::BTreeMap;

use crate::{Catalog, Host, Volume};

/// A volume or a mapped snapshot, with its name.
type Unit<'a> = (&'a String, &'a Volume);

/// The units that are mapped to each host or group, by their position in [`Catalog::units`].
pub(crate) struct MappingIndex<'a>(BTreeMap<&'a str, BTreeMap<usize, Unit<'a>>>);

impl<'a> MappingIndex<'a> {
    pub fn of(catalog: &'a Catalog) -> MappingIndex<'a> {
        let mut index = MappingIndex(BTreeMap::new());

        for (position, unit @ (_, volume)) in catalog.units().enumerate() {
            for to in volume.mappings.keys() {
                index.0.entry(to).or_default().insert(position, unit);
            }
        }

        index
    }

    /// Returns the same units as [`Catalog::volumes_of`], in the same order.
    pub fn volumes_of(&self, name: &str, host: &Host) -> Vec<Unit<'a>> {
        let names = host.groups.iter().map(String::as_str).chain([name]);
        let by_position: BTreeMap<_, _> = names.filter_map(|to| self.0.get(to)).flatten().collect();

        by_position.into_values().copied().collect()
    }
}
