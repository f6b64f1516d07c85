//! Simulated disks with a volatile write cache.

use std::collections::BTreeMap;

use crate::metadata::commit::MetadataWrite;
use crate::metadata::label::{Area, Label, LabelExtension};
use crate::metadata::scan::{DeviceScan, FoundPv};
use crate::metadata::{SECTOR_BYTES, Sector, Uuid};

/// Stores the written sectors. All other sectors read as zeroes.
#[derive(Clone, Default)]
pub struct SimDisk {
    sectors: BTreeMap<u64, Sector>,
}

/// An unflushed sector: its device, sector number and data.
pub type UnflushedSector = (usize, u64, Sector);

impl SimDisk {
    /// Creates a PV with the given metadata areas.
    pub fn new(uuid: Uuid, areas: &[Area]) -> SimDisk {
        let label = Label {
            sector: 1,
            uuid,
            device_bytes: 1 << 30,
            data: vec![Area { offset: 1 << 20, bytes: 0 }],
            metadata: areas.to_vec(),
            extension: Some(LabelExtension { version: 2, flags: 0, bootloader: Vec::new() }),
        };

        let mut disk = SimDisk::default();
        disk.write_sector(1, label.encode());

        for area in areas {
            disk.write_sector(
                area.offset / SECTOR_BYTES,
                crate::metadata::area::AreaHeader::default().encode(area),
            );
        }
        disk
    }

    pub fn write_sector(&mut self, sector: u64, bytes: Sector) {
        self.sectors.insert(sector, bytes);
    }

    /// Flips one bit.
    pub fn flip_bit(&mut self, offset: u64) {
        self.sectors.entry(offset / SECTOR_BYTES).or_insert([0; 512])[(offset % SECTOR_BYTES) as usize] ^= 1;
    }

    pub fn read(&self, range: std::ops::Range<u64>) -> Vec<u8> {
        let first = range.start / SECTOR_BYTES;
        let last = range.end.div_ceil(SECTOR_BYTES);
        let all: Vec<u8> = (first..last).flat_map(|at| *self.sectors.get(&at).unwrap_or(&[0; 512])).collect();
        let start = (range.start - first * SECTOR_BYTES) as usize;

        all[start..start + (range.end - range.start) as usize].to_vec()
    }

    pub fn scan(&self) -> Option<FoundPv> {
        let mut scan = DeviceScan::default();
        while let Some(wanted) = scan.next_range() {
            scan.read(Some(&self.read(wanted)));
        }

        scan.finish().ok()
    }
}

/// Splits writes into sectors.
pub fn sectors(writes: &[MetadataWrite]) -> Vec<UnflushedSector> {
    let of_write = |write: &MetadataWrite| {
        assert!(write.offset.is_multiple_of(SECTOR_BYTES) && write.bytes.len().is_multiple_of(512));
        let first = write.offset / SECTOR_BYTES;
        let device = write.device;
        let all = write.bytes.as_chunks::<512>().0;

        (first..).zip(all).map(move |(at, bytes)| (device, at, *bytes)).collect::<Vec<_>>()
    };
    writes.iter().flat_map(of_write).collect()
}

pub fn apply<'l>(disks: &mut [SimDisk], sectors: impl IntoIterator<Item = &'l UnflushedSector>) {
    for &(device, at, bytes) in sectors {
        disks[device].write_sector(at, bytes);
    }
}

pub fn scan_all(disks: &[SimDisk]) -> Vec<Option<FoundPv>> {
    disks.iter().map(SimDisk::scan).collect()
}
