//! Test helpers for PVs in files in a temporary directory.

use std::fs::File;
use std::sync::Arc;

use base::random::SeededRandom;
use clvm_formats::metadata::label::PvLayout;
use clvm_formats::metadata::text::{LocalTime, TextFormat};
use clvm_formats::metadata::vg::CreationInfo;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::ChangeContext;
use clvm_formats::volume::group::{CreateGroup, NewPv, create_group};
use world::TestDir;

use crate::store::commit::{CommitError, MetadataChange, commit};
use crate::store::scanner::{DEVICE_SCAN_TIMEOUT, ScanResult, scan_selected};
use crate::store::{Device, open};

pub const MIB: u64 = 1 << 20;

pub struct Disks {
    pub test_dir: TestDir,
    count: usize,
}

pub fn sample_creation_info() -> CreationInfo {
    CreationInfo { by: "Plinth".into(), host: "node1".into(), ..CreationInfo::default() }
        .at(1_800_000_000, LocalTime::default())
}

pub fn text(group: &VolumeGroup) -> String {
    group.print(&sample_creation_info(), TextFormat::Disk)
}

impl Disks {
    /// Creates PVs of the given sizes in MiB.
    pub fn new(sizes: &[u64]) -> Disks {
        let disks = Disks { test_dir: TestDir::new(), count: sizes.len() };
        let mut random = SeededRandom::new(5);

        for (number, mib) in sizes.iter().enumerate() {
            let path = disks.test_dir.write_file(&format!("disk{number}"), "");
            File::options().write(true).open(&path).unwrap().set_len(mib * MIB).unwrap();
            crate::store::pv::create(
                &*open(&path).unwrap(),
                Uuid::random(&mut random),
                None,
                &PvLayout::default(),
            )
            .unwrap();
        }
        disks
    }

    pub fn devices(&self) -> Vec<Arc<dyn Device>> {
        (0..self.count).map(|n| open(&self.test_dir.path(&format!("disk{n}"))).unwrap()).collect()
    }

    pub fn scan(&self) -> ScanResult {
        scan_selected(self.devices(), DEVICE_SCAN_TIMEOUT)
    }

    pub fn pvs(&self) -> Vec<NewPv> {
        let scan = self.scan();
        let named = scan.devices.iter().zip(&scan.pvs);
        named.map(|(device, pv)| NewPv::of(&pv.as_ref().unwrap().label, device.name())).collect()
    }

    pub fn new_group(&self, name: &str, pvs: &[NewPv]) -> VolumeGroup {
        let mut random = SeededRandom::new(name.bytes().map(u64::from).sum());
        let mut context = ChangeContext::new(&mut random, 1_800_000_000, "node1");
        create_group(&CreateGroup::new(name), pvs, &mut context).unwrap()
    }

    pub fn group_of(&self, name: &str, pvs: &[NewPv]) -> VolumeGroup {
        let group = self.new_group(name, pvs);
        commit(&self.scan(), &MetadataChange { uuid: group.uuid, from: 0, text: &text(&group) }).unwrap();
        group
    }

    pub fn group(&self, name: &str) -> VolumeGroup {
        self.group_of(name, &self.pvs())
    }

    pub fn commit(&self, old: &VolumeGroup, next: &VolumeGroup) -> Result<Vec<String>, CommitError> {
        commit(&self.scan(), &MetadataChange { uuid: old.uuid, from: old.seqno, text: &text(next) })
    }
}
