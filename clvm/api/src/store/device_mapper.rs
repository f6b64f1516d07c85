//! Logical volumes that lvm2 has activated in the kernel's device-mapper. The kernel keeps using its own table, so Plinth must neither
//! change such a volume nor activate it a second time.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use clvm_formats::volume::mapping;

/// The length of a VG UUID followed by an LV UUID, without hyphens.
const ID_BYTES: usize = 64;

/// The set of logical volumes that are active in device-mapper.
#[derive(Clone, Debug, Default)]
pub struct DeviceMapperLvs(HashSet<Vec<u8>>);

impl DeviceMapperLvs {
    /// Reads the volumes of this host from sysfs.
    pub fn read() -> DeviceMapperLvs {
        DeviceMapperLvs::read_from(Path::new("/sys/block"))
    }

    fn read_from(block: &Path) -> DeviceMapperLvs {
        DeviceMapperLvs(lvm_devices(block).map(|(_, id)| id).collect())
    }

    /// Returns the VG and LV names of this host's volumes, from sysfs.
    pub fn names() -> Vec<(String, String)> {
        let names = lvm_devices(Path::new("/sys/block"))
            .filter_map(|(device, _)| fs::read_to_string(device.join("dm/name")).ok());

        names.filter_map(|name| split_name(name.trim_end())).collect()
    }

    /// Whether device-mapper has no logical volume at all.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether device-mapper has this volume.
    pub fn has(&self, group: Uuid, lv: Uuid) -> bool {
        !self.is_empty() && self.0.contains(&[&group.as_bytes()[..], &lv.as_bytes()[..]].concat())
    }

    /// Returns a volume in device-mapper whose table or name would be outdated after a change. `next` is `None` if the VG is
    /// removed.
    pub fn dm_volume_outdated_by<'g>(
        &self,
        old: &'g VolumeGroup,
        next: Option<&VolumeGroup>,
    ) -> Option<&'g LogicalVolume> {
        let is_unaffected = |lv: &LogicalVolume| next.is_some_and(|next| is_unchanged(old, next, lv));
        old.lvs.iter().find(|lv| self.has(old.uuid, lv.uuid) && !is_unaffected(lv))
    }
}

/// Returns the sysfs directory and the ID of each volume in device-mapper.
fn lvm_devices(block: &Path) -> impl Iterator<Item = (PathBuf, Vec<u8>)> {
    let devices = fs::read_dir(block).into_iter().flatten().flatten();
    let devices = devices.filter(|device| device.file_name().as_encoded_bytes().starts_with(b"dm-"));

    devices.filter_map(|device| {
        let uuid = fs::read(device.path().join("dm/uuid")).ok()?;
        // Suffixes such as `-real` and `-tpool` mark layers of the same volume.
        Some((device.path(), uuid.strip_prefix(b"LVM-")?.get(..ID_BYTES)?.to_vec()))
    })
}

/// Splits `VG-LV` or `VG-LV-LAYER`, in which the names' own hyphens are doubled.
fn split_name(name: &str) -> Option<(String, String)> {
    let escaped = name.replace("--", "/");
    let mut parts = escaped.split('-').map(|part| part.replace('/', "-"));

    parts.next().zip(parts.next())
}

/// Whether a volume and everything below it has the same name and mapping in `next`.
fn is_unchanged(old: &VolumeGroup, next: &VolumeGroup, lv: &LogicalVolume) -> bool {
    let Some(new) = next.lv(&lv.name).filter(|new| new.uuid == lv.uuid) else { return false };
    let has_same_mapping = match (mapping::volume(old, &lv.name), mapping::volume(next, &lv.name)) {
        (Ok(before), Ok(after)) => before == after,
        // Types that Plinth cannot map, such as caches.
        _ => lv.segments == new.segments,
    };

    let mut underlying = Vec::new();
    for segment in lv.segments.iter() {
        segment.for_each_underlying_lv(|name| underlying.extend(old.lv(name)));
    }

    old.name == next.name
        && has_same_mapping
        && lv.flags.has(&Flags::WRITE) == new.flags.has(&Flags::WRITE)
        && underlying.into_iter().all(|lv| is_unchanged(old, next, lv))
}

/// Returns the error message for a volume that is active in device-mapper, including the remedy.
pub fn refusal(group: &str, lv: &str) -> String {
    format!(
        "Logical volume {group}/{lv} is active in the kernel's device-mapper; deactivate it there first (lvm2's own lvchange -an)."
    )
}

#[cfg(test)]
mod tests {
    use base::random::SeededRandom;
    use clvm_formats::volume::create::{CreateLv, create};
    use clvm_formats::volume::pv_selection::PvSelection;
    use clvm_formats::volume::{ChangeContext, SizeSpec};

    use super::*;
    use crate::store::tests::Disks;

    #[test]
    fn names_are_split_at_single_hyphens() {
        for name in ["my--vg-a--b", "my--vg-a--b-real"] {
            assert_eq!(split_name(name), Some(("my-vg".into(), "a-b".into())));
        }
        assert_eq!(split_name("mpatha"), None);
    }

    #[test]
    fn only_changes_that_outdate_a_kernel_table_are_found() {
        let disks = Disks::new(&[32, 32]);
        let mut random = SeededRandom::new(1);
        let mut context = ChangeContext::new(&mut random, 1_800_000_000, "node1");
        let mut group = disks.new_group("vg", &disks.pvs());

        for name in ["mapped", "other"] {
            let request = CreateLv { name: Some(name), ..CreateLv::linear(&group, SizeSpec::Extents(1)) };
            group = create(&group, &request, &mut context).unwrap();
        }

        let id = [group.uuid, group.lvs[0].uuid].map(|uuid| uuid.to_string().replace('-', "")).concat();
        disks.test_dir.write_file("block/dm-0/dm/uuid", format!("LVM-{id}-real\n"));

        let mapped = DeviceMapperLvs::read_from(&disks.test_dir.path("block"));
        let is_outdated = |next: &VolumeGroup| mapped.dm_volume_outdated_by(&group, Some(next)).is_some();

        for (index, expected) in [(0, true), (1, false)] {
            let name = &group.lvs[index].name;
            let mirrored = clvm_formats::volume::convert::add_image(
                &group,
                name,
                &PvSelection::all(&group),
                None,
                &mut context,
            );
            assert_eq!(is_outdated(&mirrored.unwrap()), expected);
            assert_eq!(is_outdated(&clvm_formats::volume::remove::remove(&group, name).unwrap()), expected);

            let mut renamed = group.clone();
            renamed.lvs[index].name = "renamed".into();
            assert_eq!(is_outdated(&renamed), expected);
        }

        assert!(!is_outdated(&clvm_formats::volume::group::tag_lv(&group, "mapped", &["tag"], &[]).unwrap()));
        assert!(mapped.dm_volume_outdated_by(&group, None).is_some());
    }
}
