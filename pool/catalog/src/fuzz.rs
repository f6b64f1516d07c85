//! The fuzz entry point for journal records.

use base::random::SeededRandom;

use crate::api::{Edit, MapOptions, Undeletion};
use crate::{Catalog, Change, PlanContext, plan};

/// Decodes a transaction from hexadecimal digits or raw bytes. Any catalog must survive a checkpoint, and planning must not panic.
pub fn fuzz(input: &[u8]) {
    let decoded = std::str::from_utf8(input).ok().and_then(|text| base::hex::decode(text.trim()));
    let Some((changes, _)) = Change::decode_all(decoded.as_deref().unwrap_or(input)) else { return };
    let replay = |changes: Vec<Change>| {
        let mut catalog = Catalog::default();
        for change in changes {
            drop(catalog.apply(change));
        }
        catalog
    };

    let catalog = replay(changes);
    assert_eq!(replay(catalog.checkpoint()), catalog);

    let hosts: Vec<String> = catalog.hosts.keys().cloned().collect();
    let maps =
        catalog.volumes.keys().map(|name| Edit::Map(name.clone(), hosts.clone(), MapOptions::default()));
    let undeletions = catalog.trash.keys().map(|id| Edit::Undelete(*id, Undeletion::default()));
    for edit in maps.chain(undeletions).chain(catalog.schedules.keys().cloned().map(Edit::RunSchedule)) {
        let entropy = &mut SeededRandom::new(1);
        let unused_device = &mut || 1;
        let device_holders = &catalog.bindings.keys().cloned().collect();
        drop(plan(
            &catalog,
            &edit,
            PlanContext {
                now: 1 << 31,
                sequence: 1,
                device_holders,
                has_format_2: true,
                has_format_3: true,
                has_spare_space: true,
                disks_have_cache: true,
                pool_sector_bytes: 512,
                new_sectors: crate::SectorSizes::DEFAULT,
                entropy,
                unused_device,
            },
        ));
    }
}
