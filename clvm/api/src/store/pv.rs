//! Writes PV labels: creates, resizes and removes PVs.

use std::io;

use clvm_formats::metadata::area::AreaHeader;
use clvm_formats::metadata::commit::{CommitPhase, CommitTarget, MetadataCommit};
use clvm_formats::metadata::label::{LABEL_SECTORS_MAX, Label, PvLayout, PvLayoutError};
use clvm_formats::metadata::scan::{FoundArea, FoundPv};
use clvm_formats::metadata::{SECTOR_BYTES, Uuid};

use crate::store::Device;

/// Why a PV could not be created.
#[derive(Debug, thiserror::Error)]
pub enum PvError {
    /// The device is too small, or the layout is invalid.
    #[error(transparent)]
    Layout(#[from] PvLayoutError),
    /// A write failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Implements `pvcreate`: writes empty metadata areas, and then the label that points to them. `bytes` is how much of the device
/// to use, or `None` for all of it.
///
/// # Errors
/// See [`PvError`].
pub fn create(
    device: &dyn Device,
    uuid: Uuid,
    bytes: Option<u64>,
    layout: &PvLayout,
) -> Result<Label, PvError> {
    let label = Label::plan(uuid, bytes.unwrap_or(device.size_bytes()), layout)?;
    write(device, &label)?;
    Ok(label)
}

/// Writes a new label and its empty areas. The first write erases any old label, so an interrupted call leaves no PV.
///
/// # Errors
/// A write failed.
pub fn write(device: &dyn Device, label: &Label) -> io::Result<()> {
    write_with_areas(device, label, false)
}

/// Like [`write()`], but marks the metadata areas as ignored if `is_ignored` is set.
///
/// # Errors
/// A write failed.
pub fn write_with_areas(device: &dyn Device, label: &Label, is_ignored: bool) -> io::Result<()> {
    device.write(0, &[0; (LABEL_SECTORS_MAX * SECTOR_BYTES) as usize])?;
    for area in &label.metadata {
        device.write(area.offset, &AreaHeader { is_ignored, ..AreaHeader::default() }.encode(area))?;
    }

    device.flush()?;
    update(device, label)
}

/// Replaces only the label.
///
/// # Errors
/// The write failed.
pub fn update(device: &dyn Device, label: &Label) -> io::Result<()> {
    device.write(label.sector * SECTOR_BYTES, &label.encode())?;
    device.flush()
}

/// Implements `pvresize`: replaces the label with one from [`Label::resized`]. If a metadata area moves, its text is copied. The
/// area's new location must not hold any extents.
///
/// # Errors
/// A write failed, or the area that would move holds the PV's only copy of the metadata.
pub fn resize(device: &dyn Device, found: &FoundPv, label: &Label) -> io::Result<()> {
    let old = found.areas.iter().find(|old| !label.metadata.contains(&old.area));
    let new = label.metadata.iter().find(|new| !found.label.metadata.contains(new));
    if let (Some(old), Some(new)) = (old, new) {
        let has_text = |area: &FoundArea| matches!(area.committed, Some(Ok(_)));
        if has_text(old) && found.areas.iter().filter(|area| has_text(area)).count() == 1 {
            return Err(io::Error::other(
                "the PV's only metadata copy is at its end and would have to move; run pvchange --metadataignore n or vgck \
                 --updatemetadata first",
            ));
        }

        if (old.area.offset..old.area.end()).contains(&new.offset) {
            let metadata = label.metadata.iter().copied().filter(|area| area != new).collect();
            update(device, &Label { metadata, ..found.label.clone() })?;
        }

        let is_ignored = old.header.as_ref().is_ok_and(|header| header.is_ignored);
        device.write(new.offset, &AreaHeader { is_ignored, ..AreaHeader::default() }.encode(new))?;
        device.flush()?;

        // Write the text to the area before the label points to it, because lvm2 cannot fill an empty second area.
        if let Some(Ok(copy)) = &old.committed {
            let target = CommitTarget { device: 0, area: *new, protected_text: None };
            let mut commit = MetadataCommit::new(&copy.text, vec![target]).map_err(io::Error::other)?;
            while commit.phase() != CommitPhase::Done {
                commit.next_step().iter().try_for_each(|write| device.write(write.offset, &write.bytes))?;
            }

            device.flush()?;
        }
    }

    update(device, label)
}

/// Implements `pvremove`: zeroes every sector that looks like a label.
///
/// # Errors
/// The I/O failed.
pub fn remove(device: &dyn Device) -> io::Result<()> {
    let mut start = vec![0; (LABEL_SECTORS_MAX * SECTOR_BYTES) as usize];
    device.read(0, &mut start)?;

    for (number, sector) in (0..LABEL_SECTORS_MAX).zip(start.chunks(SECTOR_BYTES as usize)) {
        if sector.starts_with(b"LABELONE") {
            device.write(number * SECTOR_BYTES, &[0; SECTOR_BYTES as usize])?;
        }
    }

    device.flush()
}

#[cfg(test)]
mod tests {
    use crate::store::tests::Disks;

    #[test]
    fn removed_pv_is_not_found_by_scan() {
        let disks = Disks::new(&[16]);
        assert!(disks.scan().pvs[0].is_some());

        super::remove(&*disks.devices()[0]).unwrap();
        let scan = disks.scan();
        assert!(scan.pvs[0].is_none() && scan.warnings.is_empty());
    }
}
