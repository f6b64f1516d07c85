use std::sync::Arc;

use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

use crate::map::{DeviceOffset, MappedVolume, MappingTable, MirrorDevice, SegmentTarget, TableSegment};

#[test]
fn mapped_volume_keeps_the_device_contract() {
    contract::check(Exceptions { has_fixed_size: true, ..Exceptions::default() }, |disks| {
        let start = DeviceOffset { device: disks.add(2 * DEVICE_BYTES), offset: DEVICE_BYTES };
        let segment = TableSegment { bytes: DEVICE_BYTES, kind: SegmentTarget::Linear(start) };

        MappedVolume::new(MappingTable::new(&[segment], false).unwrap())
    });
}

#[test]
fn mirror_keeps_the_device_contract() {
    contract::check(Exceptions { has_fixed_size: true, ..Exceptions::default() }, |disks| {
        Arc::new(MirrorDevice::for_move(disks.add(DEVICE_BYTES), disks.add(DEVICE_BYTES), 1 << 20).unwrap())
    });
}
