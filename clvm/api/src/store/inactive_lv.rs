//! Direct access to the extents of an inactive linear or striped LV.

use std::io;

use clvm_formats::metadata::{SECTOR_BYTES, VolumeGroup};
use clvm_formats::volume::mapping::{self, AreaStart, MappedSegment, MappingTarget};

use crate::store::{Device, ScanResult};

/// An LV that is read and written directly on its PVs. Nothing else may use the LV, and the caller must hold the VG's lock.
pub struct InactiveLv<'s> {
    name: String,
    scan: &'s ScanResult,
    table: Vec<MappedSegment>,
}

impl<'s> InactiveLv<'s> {
    /// Maps an LV onto the scanned devices.
    ///
    /// # Errors
    /// The LV does not exist.
    pub fn new(scan: &'s ScanResult, group: &VolumeGroup, name: &str) -> io::Result<InactiveLv<'s>> {
        let table = mapping::volume(group, name).map_err(io::Error::other)?.table;
        Ok(InactiveLv { name: format!("{}/{name}", group.name), scan, table })
    }

    /// Returns the device and offset of a byte, and how many bytes are contiguous from there.
    fn locate(&self, offset: u64) -> io::Result<(&'s dyn Device, u64, usize)> {
        let error =
            |problem: &str| io::Error::new(io::ErrorKind::Unsupported, format!("{} {problem}", self.name));
        let segment =
            self.table.iter().find(|segment| offset / SECTOR_BYTES < segment.start + segment.sectors);
        let segment = segment.ok_or_else(|| error("is too small"))?;
        let within = offset - segment.start * SECTOR_BYTES;

        let (area, area_offset, len) = match &segment.target {
            MappingTarget::Linear(area) => (area, within, segment.sectors * SECTOR_BYTES - within),
            MappingTarget::Striped(sectors, areas) => {
                let chunk = u64::from(*sectors) * SECTOR_BYTES;
                let stripes = areas.len() as u64;
                let number = within / chunk;
                let in_chunk = within % chunk;

                (&areas[(number % stripes) as usize], number / stripes * chunk + in_chunk, chunk - in_chunk)
            }
            _ => return Err(error("is neither linear nor striped")),
        };

        let AreaStart::Pv { uuid, sector } = area else { return Err(error("is being moved")) };
        let index = self.scan.device_index(*uuid).ok_or_else(|| error("is on a missing PV"))?;
        Ok((
            &*self.scan.devices[index],
            sector * SECTOR_BYTES + area_offset,
            usize::try_from(len).unwrap_or(usize::MAX),
        ))
    }
}

impl Device for InactiveLv<'_> {
    fn name(&self) -> &str {
        &self.name
    }

    fn size_bytes(&self) -> u64 {
        self.table.iter().map(|segment| segment.sectors * SECTOR_BYTES).sum()
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            let (device, at, len) = self.locate(offset + done as u64)?;
            let end = done.saturating_add(len).min(bytes.len());
            device.read(at, &mut bytes[done..end])?;
            done = end;
        }

        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            let (device, at, len) = self.locate(offset + done as u64)?;
            let end = done.saturating_add(len).min(bytes.len());
            device.write(at, &bytes[done..end])?;
            done = end;
        }

        Ok(())
    }

    fn flush(&self) -> io::Result<()> {
        let areas = self.table.iter().flat_map(|segment| match &segment.target {
            MappingTarget::Linear(area) => std::slice::from_ref(area),
            MappingTarget::Striped(_, areas) => &areas[..],
            _ => &[],
        });

        let mut devices = areas.filter_map(|area| match area {
            AreaStart::Pv { uuid, .. } => self.scan.device_index(*uuid),
            AreaStart::Lv { .. } => None,
        });

        devices.try_for_each(|index| self.scan.devices[index].flush())
    }
}
