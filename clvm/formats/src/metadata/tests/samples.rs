//! Sample volume groups.

use base::Entropy;

use crate::metadata::vg::{CreationInfo, Flags, PhysicalVolume};
use crate::metadata::{Uuid, VolumeGroup};

/// A group without LVs.
pub fn group(random: &mut impl Entropy, pvs: usize) -> VolumeGroup {
    let pv = |number| PhysicalVolume {
        uuid: Uuid::random(random),
        device: format!("/dev/sd{number}"),
        device_id: None,
        flags: Flags::ALLOCATABLE,
        tags: Vec::new(),
        dev_size: 2_097_152,
        pe_start: 2048,
        pe_count: 255,
        unknown: Vec::new(),
    };

    let pvs: Vec<PhysicalVolume> = (0..pvs).map(pv).collect();
    VolumeGroup {
        name: "vg".to_owned(),
        uuid: Uuid::random(random),
        seqno: 1,
        format: Some("lvm2".to_owned()),
        flags: Flags::RESIZEABLE.with(&Flags::READ).with(&Flags::WRITE),
        tags: Vec::new(),
        system_id: None,
        lock_type: None,
        lock_args: None,
        extent_size: 8192,
        max_lv: 0,
        max_pv: 0,
        allocation: None,
        profile: None,
        metadata_copies: 0,
        pvs,
        lvs: Vec::new(),
        unknown: Vec::new(),
    }
}

pub fn sample_creation_info() -> CreationInfo {
    let creation_info = CreationInfo {
        by: "Plinth version 1".to_owned(),
        description: "Write from lvcreate.".to_owned(),
        host: "node1".to_owned(),
        system: "Linux node1 6.1.0 x86_64".to_owned(),
        ..CreationInfo::default()
    };
    creation_info.at(1_797_863_845, crate::metadata::text::LocalTime::default())
}
