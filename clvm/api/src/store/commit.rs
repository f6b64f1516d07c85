//! Writes a VG change to all of its devices.
//!
//! A standalone command and the node daemon both use [`commit`]. It rechecks the on-disk state, writes the text as
//! [`clvm_formats::metadata::commit`] specifies, and then updates the labels of the PVs that were added or removed.

use std::collections::BTreeMap;
use std::io;

use clvm_formats::metadata::area::AreaHeader;
use clvm_formats::metadata::assemble::{all_targets, targets};
use clvm_formats::metadata::commit::{
    CommitPlanError, CommitTarget, FILL_WARNING_PERCENT, MetadataCommit, MetadataWrite, fill_percent, wipe,
};
use clvm_formats::metadata::scan::FoundPv;
use clvm_formats::metadata::text::TextError;
use clvm_formats::metadata::transfer::Transfer;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{SECTOR_BYTES, Uuid, VolumeGroup};

use crate::store::{Device, ScanResult};

/// The number of devices that are written concurrently.
const CONCURRENT_WRITES_MAX: usize = 64;

/// A change to write.
#[derive(Clone, Copy, Debug)]
pub struct MetadataChange<'a> {
    /// The VG's UUID.
    pub uuid: Uuid,
    /// The seqno that the change is based on, or 0 for a new VG.
    pub from: u32,
    /// The complete new text. An empty text removes the VG.
    pub text: &'a str,
}

/// Why a commit failed. Nothing was changed, except possibly with [`CommitError::InDoubt`].
// The error messages already include their cause. Spelling the field `r#source` keeps thiserror from also exposing the cause as a
// source, which would make anyhow print it twice.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// The text is not valid VG metadata.
    #[error("invalid metadata text: {0}")]
    Text(TextError),
    /// The text belongs to another VG, or its seqno is not newer.
    #[error(
        "the metadata is for VG {actual} with seqno {seqno}, expected VG {expected} with a seqno above {from}"
    )]
    Mismatch {
        /// The UUID in the text.
        actual: Uuid,
        /// The seqno in the text.
        seqno: u32,
        /// The expected UUID.
        expected: Uuid,
        /// The seqno that the change is based on.
        from: u32,
    },
    /// Another change was committed first.
    #[error("the VG has seqno {actual}, but the change is based on seqno {from}; reread the metadata")]
    Stale {
        /// The seqno on disk, or 0 if the VG does not exist.
        actual: u32,
        /// The seqno that the change is based on.
        from: u32,
    },
    /// A PV to be added belongs to another VG.
    #[error("PV {0} belongs to volume group {1}")]
    PvInOtherVg(String, String),
    /// A PV to be added is no longer on its device.
    #[error("PV {0} was changed or removed by another command")]
    PvNotFound(String),
    /// The text does not fit, or there is no metadata area to write to.
    #[error(transparent)]
    Refused(#[from] CommitPlanError),
    /// The writes failed on all devices.
    #[error("{device}: {source}")]
    Io {
        /// The last device that failed.
        device: String,
        /// Its error.
        r#source: io::Error,
    },
    /// The final writes failed on all devices, so the change may or may not have taken effect. Reread the VG to find out.
    #[error("the change may or may not have been committed: {device}: {source}")]
    InDoubt {
        /// The last device that failed.
        device: String,
        /// Its error.
        r#source: io::Error,
    },
}

// The error message already includes the cause. `#[from]` would also expose the cause as a source, and anyhow would print it twice.
impl From<TextError> for CommitError {
    fn from(error: TextError) -> CommitError {
        CommitError::Text(error)
    }
}

/// The warnings from a successful commit.
pub type CommitWarnings = Vec<String>;

/// Writes a change. `scan` must be a fresh scan of the VG's devices, including the PVs that are added or removed.
///
/// # Errors
/// See [`CommitError`].
pub fn commit(scan: &ScanResult, change: &MetadataChange<'_>) -> Result<CommitWarnings, CommitError> {
    let next = (!change.text.is_empty()).then(|| VolumeGroup::parse(change.text)).transpose()?;
    commit_group(scan, change, next.as_ref().map(|(next, _)| next))
}

/// Like [`commit`], but does not parse the text again. `next` is the validated VG that the text describes, or `None` if the VG is
/// removed.
///
/// # Errors
/// See [`CommitError`].
pub fn commit_group(
    scan: &ScanResult,
    change: &MetadataChange<'_>,
    next: Option<&VolumeGroup>,
) -> Result<CommitWarnings, CommitError> {
    let &MetadataChange { uuid, text, .. } = change;
    debug_assert_eq!(VolumeGroup::parse(text).ok().map(|(read, _)| read.seqno), next.map(|next| next.seqno));

    check(scan, change, next)?;
    let current = scan.group(uuid);
    let removed_pvs = |next: Option<&VolumeGroup>| -> Vec<usize> {
        let is_removed = |uuid: Uuid| next.is_none_or(|next| !next.pvs.iter().any(|pv| pv.uuid == uuid));
        let pvs = current.iter().flat_map(|current| &current.group.pvs);
        pvs.filter(|pv| is_removed(pv.uuid)).filter_map(|pv| scan.device_index(pv.uuid)).collect()
    };

    let Some(next) = next else { return make_orphans(scan, &removed_pvs(None)) };
    let targets = targets(next, &scan.pvs);
    let mut warnings = CommitWarnings::new();
    let percent = fill_percent(text.len() as u64 + 1, &targets);
    if percent >= FILL_WARNING_PERCENT {
        warnings.push(format!(
            "VG {} metadata area is {percent}% full. Removals always fit; a larger --metadatasize provides more space.",
            next.name
        ));
    }

    write_metadata(scan, text, targets, &mut warnings)?;
    let members = next.pvs.iter().filter_map(|pv| scan.device_index(pv.uuid));
    for at in members {
        set_in_use_flag(scan, at, true, &mut warnings);
    }

    // The change is committed, so the caller must apply it even if the removed PVs cannot be wiped.
    match make_orphans(scan, &removed_pvs(Some(next))) {
        Ok(wipe_warnings) => warnings.extend(wipe_warnings),
        Err(error) => warnings
            .push(format!("Cannot wipe the metadata of a removed PV: {error}. Use pvremove to wipe it.")),
    }
    Ok(warnings)
}

/// Checks, without writing, that the disks still hold the metadata that a change is based on, and that the new text fits in the
/// metadata areas.
///
/// # Errors
/// See [`CommitError`].
pub fn check(
    scan: &ScanResult,
    change: &MetadataChange<'_>,
    next: Option<&VolumeGroup>,
) -> Result<(), CommitError> {
    let &MetadataChange { uuid, from, text } = change;
    let current = scan.group(uuid).map(|current| &current.group);
    let actual = current.map_or(0, |current| current.seqno);
    if actual != from {
        return Err(CommitError::Stale { actual, from });
    }

    let Some(next) = next else { return Ok(()) };
    if next.uuid != uuid || next.seqno <= from {
        return Err(CommitError::Mismatch { actual: next.uuid, seqno: next.seqno, expected: uuid, from });
    }

    // Only the commit that adds a transfer marker takes PVs from another VG.
    let transfer =
        Transfer::of(next).filter(|_| current.is_none_or(|current| Transfer::of(current).is_none()));
    if let Some(Transfer { source, seqno, .. }) = transfer {
        let actual = scan.group(source).map_or(0, |found| found.group.seqno);
        if actual != seqno {
            return Err(CommitError::Stale { actual, from: seqno });
        }
    }

    let is_other =
        |owner: &&VolumeGroup| owner.uuid != uuid && transfer.is_none_or(|t| t.source != owner.uuid);

    for pv in &next.pvs {
        if let Some(owner) = scan.owner(pv.uuid).filter(is_other) {
            return Err(CommitError::PvInOtherVg(pv.device.clone(), owner.name.clone()));
        }

        let is_member = current.is_some_and(|current| current.pvs.iter().any(|old| old.uuid == pv.uuid));
        if !is_member && !pv.flags.has(&Flags::MISSING) && scan.device_index(pv.uuid).is_none() {
            return Err(CommitError::PvNotFound(pv.device.clone()));
        }
    }

    MetadataCommit::new(text, targets(next, &scan.pvs))?;
    Ok(())
}

/// Replaces the text in the metadata areas of all PVs in `scan`, whichever VG they belong to. This is for cloned disks, which a
/// regular commit would mistake for their originals.
///
/// # Errors
/// The text does not fit, or a write failed on any device.
pub fn overwrite(scan: &ScanResult, text: &str) -> Result<(), CommitError> {
    let mut commit = MetadataCommit::new(text, all_targets(&scan.pvs, |_| true))?;
    while commit.phase() != clvm_formats::metadata::commit::CommitPhase::Done {
        if let Some((device, source)) = write_all(scan, &commit.next_step()).pop() {
            return Err(CommitError::InDoubt { device: scan.devices[device].name().to_owned(), source });
        }
    }
    Ok(())
}

/// Writes the text and the area headers, one commit phase at a time.
fn write_metadata(
    scan: &ScanResult,
    text: &str,
    targets: Vec<CommitTarget>,
    warnings: &mut CommitWarnings,
) -> Result<(), CommitError> {
    let mut commit = MetadataCommit::new(text, targets)?;
    loop {
        let is_final_phase = commit.phase() == clvm_formats::metadata::commit::CommitPhase::Commit;
        let writes = commit.next_step();
        if writes.is_empty() {
            return Ok(());
        }

        for (device, source) in write_all(scan, &writes) {
            let name = scan.devices[device].name().to_owned();
            if commit.drop_device(device).is_err() {
                return Err(if is_final_phase {
                    CommitError::InDoubt { device: name, source }
                } else {
                    CommitError::Io { device: name, source }
                });
            }

            warnings.push(format!(
                "Failed to write the metadata to {name} ({source}); it was written to the other devices."
            ));
        }
    }
}

/// Performs each device's writes in order, and then flushes that device. Returns the devices that failed.
fn write_all(scan: &ScanResult, writes: &[MetadataWrite]) -> Vec<(usize, io::Error)> {
    let mut by_device: BTreeMap<usize, Vec<&MetadataWrite>> = BTreeMap::new();
    for write in writes.iter() {
        by_device.entry(write.device).or_default().push(write);
    }

    let write_device = |(at, writes): (usize, &[&MetadataWrite])| {
        let device: &dyn Device = &*scan.devices[at];
        let written = writes.iter().try_for_each(|write| device.write(write.offset, &write.bytes));
        written.and_then(|()| device.flush()).err().map(|error| (at, error))
    };

    let all: Vec<(usize, Vec<&MetadataWrite>)> = by_device.into_iter().collect();
    if let [(at, writes)] = &all[..] {
        return write_device((*at, writes)).into_iter().collect();
    }

    let mut failed = Vec::new();
    for batch in all.chunks(CONCURRENT_WRITES_MAX) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = batch
                .iter()
                .map(|(at, writes)| (*at, scope.spawn(move || write_device((*at, writes)))))
                .collect();
            for (at, thread) in threads {
                let panicked = || Some((at, io::Error::other("the writer thread panicked")));
                failed.extend(thread.join().unwrap_or_else(|_| panicked()));
            }
        });
    }

    failed
}

/// Turns PVs that were removed from their VG into orphans: clears the in-use flag in their labels, and empties their metadata
/// areas.
fn make_orphans(scan: &ScanResult, removed: &[usize]) -> Result<CommitWarnings, CommitError> {
    let mut warnings = CommitWarnings::new();

    // Update the labels first: a PV that is marked as in use but has no metadata cannot be reused.
    for at in removed.iter() {
        set_in_use_flag(scan, *at, false, &mut warnings);
    }

    let areas = |at: &usize| {
        let found = scan.pvs[*at].iter().flat_map(|found| &found.areas);
        found
            .map(|found| CommitTarget { device: *at, area: found.area, protected_text: None })
            .collect::<Vec<_>>()
    };

    let targets: Vec<CommitTarget> = removed.iter().flat_map(areas).collect();
    let mut writes = wipe(&targets);

    // As in lvm2, an ignored area stays ignored.
    let found = removed.iter().flat_map(|at| scan.pvs[*at].iter().flat_map(|found| &found.areas));
    for (write, found) in writes.iter_mut().zip(found) {
        if found.header.as_ref().is_ok_and(|header| header.is_ignored) {
            write.bytes =
                AreaHeader { is_ignored: true, ..AreaHeader::default() }.encode(&found.area).to_vec().into();
        }
    }

    let mut failed = write_all(scan, &writes);
    if !failed.is_empty() && failed.len() == removed.len() {
        let (device, source) = failed.remove(0);
        return Err(CommitError::Io { device: scan.devices[device].name().to_owned(), source });
    }

    for (device, error) in &failed {
        let name = scan.devices[*device].name();
        warnings.push(format!("Cannot wipe the VG metadata on {name}: {error}. Use pvremove to wipe it."));
    }
    Ok(warnings)
}

/// Updates the in-use flag in a PV's label. A failure is only a warning: the VG is valid without the flag, and the next change
/// retries.
fn set_in_use_flag(scan: &ScanResult, at: usize, is_used: bool, warnings: &mut CommitWarnings) {
    let Some(FoundPv { label, .. }) = &scan.pvs[at] else { return };
    if label.is_used() == Some(is_used) {
        return;
    }

    let device = &scan.devices[at];
    let sector = label.sector * SECTOR_BYTES;
    let mut label = label.clone().used(is_used);

    if !is_used {
        // Reset the size, because a size override applies only while the PV is in the VG.
        label.device_bytes = device.size_bytes() - device.size_bytes() % SECTOR_BYTES;
    }

    if let Err(error) = device.write(sector, &label.encode()).and_then(|()| device.flush()) {
        warnings.push(format!("Failed to update the label of {}: {error}.", device.name()));
    }
}

/// Repairs the metadata after an interrupted commit, and frees PVs that were removed from the VG while they were missing. Returns
/// the devices that were written to.
///
/// # Errors
/// The writes failed on all devices.
pub fn repair(scan: &ScanResult, uuid: Uuid) -> Result<Vec<String>, CommitError> {
    let Some(found) = scan.group(uuid) else { return Ok(Vec::new()) };
    let mut written = Vec::new();

    if let Some(mut commit) = found.repair(&scan.pvs)? {
        loop {
            let writes = commit.next_step();
            if writes.is_empty() {
                break;
            }

            written.extend(writes.iter().map(|write| write.device));
            for (device, source) in write_all(scan, &writes) {
                if commit.drop_device(device).is_err() {
                    let device = scan.devices[device].name().to_owned();
                    return Err(CommitError::InDoubt { device, source });
                }
            }
        }
    }

    written.extend(wipe_outdated_pvs(scan, uuid)?);
    written.sort_unstable();
    written.dedup();

    Ok(written.into_iter().map(|at| scan.devices[at].name().to_owned()).collect())
}

/// Frees the PVs that were removed from a VG while they were missing. Returns the indices of their devices.
///
/// # Errors
/// The writes failed on all of these devices.
pub fn wipe_outdated_pvs(scan: &ScanResult, uuid: Uuid) -> Result<Vec<usize>, CommitError> {
    let Some(found) = scan.group(uuid) else { return Ok(Vec::new()) };

    // A PV that has moved to another VG is not free, even if it still holds a copy of this VG's metadata.
    let is_free = |at: &usize| scan.label(*at).is_some_and(|label| scan.owner(label.uuid).is_none());
    let outdated: Vec<usize> =
        found.removed_pv_areas(&scan.pvs).iter().map(|target| target.device).filter(is_free).collect();
    make_orphans(scan, &outdated)?;
    Ok(outdated)
}

/// Sets or clears the ignore flag (`--metadataignore`) in a PV's area headers. The metadata text stays on disk.
///
/// # Errors
/// A write failed.
pub fn ignore(scan: &ScanResult, at: usize, is_ignored: bool) -> io::Result<()> {
    let device = &scan.devices[at];
    for found in scan.pvs[at].iter().flat_map(|pv| &pv.areas) {
        if let Ok(header) = &found.header {
            let header = AreaHeader { is_ignored, ..*header };
            device.write(found.area.offset, &header.encode(&found.area))?;
        }
    }

    device.flush()
}

/// Whether no PV of the VG is marked as missing.
pub fn has_all_pvs(group: &VolumeGroup) -> bool {
    !group.pvs.iter().any(|pv| pv.flags.has(&Flags::MISSING))
}

#[cfg(test)]
mod tests {
    use clvm_formats::metadata::vg::CreationInfo;
    use clvm_formats::volume::group::{extend_group, reduce_group};

    use super::*;
    use crate::store::tests::{Disks, text};

    struct Failed;

    impl Device for Failed {
        fn name(&self) -> &str {
            "failed"
        }
        fn size_bytes(&self) -> u64 {
            16 << 20
        }
        fn read(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
            self.flush()
        }
        fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
            self.flush()
        }
        fn flush(&self) -> io::Result<()> {
            Err(io::Error::other("the disk has failed"))
        }
    }

    #[test]
    fn commit_succeeds_with_a_warning_if_the_removed_pv_cannot_be_wiped() {
        let disks = Disks::new(&[16, 16]);
        let pvs = disks.pvs();
        let group = disks.group_of("vgx", &pvs);
        let next = reduce_group(&group, &pvs[0].device).unwrap();
        let mut scan = disks.scan();

        scan.devices[0] = std::sync::Arc::new(Failed);
        let warnings =
            commit(&scan, &MetadataChange { uuid: group.uuid, from: group.seqno, text: &text(&next) })
                .unwrap();

        assert!(warnings.iter().any(|warning| warning.contains("pvremove")), "{warnings:?}");
        assert_eq!(disks.scan().group(group.uuid).unwrap().group.seqno, next.seqno);
    }

    #[test]
    fn pv_used_flags_follow_group_extend_reduce_and_remove() {
        let disks = Disks::new(&[16, 16, 16]);
        let pvs = disks.pvs();
        let group = disks.group_of("vgx", &pvs[..2]);
        let used = |scan: &ScanResult| -> Vec<bool> {
            scan.pvs.iter().flatten().map(|pv| pv.label.is_used() == Some(true)).collect()
        };

        assert_eq!(used(&disks.scan()), [true, true, false]);
        let more = extend_group(&group, &pvs[2..]).unwrap();
        disks.commit(&group, &more).unwrap();
        assert_eq!(used(&disks.scan()), [true; 3]);

        let stale = disks.commit(&group, &more).unwrap_err().to_string();
        assert_eq!(stale, "the VG has seqno 2, but the change is based on seqno 1; reread the metadata");

        let less = reduce_group(&more, &pvs[0].device).unwrap();
        disks.commit(&more, &less).unwrap();

        let scan = disks.scan();
        assert_eq!(used(&scan), [false, true, true]);
        assert!(scan.assembled.groups[0].findings.is_empty(), "{:?}", scan.assembled.groups[0].findings);

        let taken = disks.new_group("vgy", &pvs[1..2]);
        let change = MetadataChange { uuid: taken.uuid, from: 0, text: &text(&taken) };
        assert!(matches!(commit(&disks.scan(), &change), Err(CommitError::PvInOtherVg(..))));

        commit(&disks.scan(), &MetadataChange { uuid: less.uuid, from: less.seqno, text: "" }).unwrap();
        let scan = disks.scan();
        assert_eq!((used(&scan), scan.assembled.groups.len()), (vec![false; 3], 0));
    }

    #[test]
    fn commit_rejects_invalid_or_out_of_sequence_metadata() {
        let disks = Disks::new(&[16]);
        let group = disks.group("vgx");
        let scan = disks.scan();
        let same = text(&group);
        let change = MetadataChange { uuid: group.uuid, from: 1, text: &same };

        assert!(matches!(commit(&scan, &change), Err(CommitError::Mismatch { .. })));
        assert!(matches!(commit(&scan, &MetadataChange { text: "x", ..change }), Err(CommitError::Text(_))));
        assert_eq!(disks.scan().assembled.groups[0].group, group);
        assert_eq!(
            disks.scan().assembled.groups[0].creation_info,
            CreationInfo { ..crate::store::tests::sample_creation_info() }
        );
        assert!(repair(&scan, group.uuid).unwrap().is_empty());
    }

    #[test]
    fn repair_updates_pv_that_missed_a_commit() {
        let disks = Disks::new(&[16, 16]);
        let group = disks.group("vgx");
        let stale_path = disks.devices()[1].name().to_owned();
        let old = std::fs::read(&stale_path).unwrap();
        let next = clvm_formats::volume::group::tag_group(&group, &["one"], &[]).unwrap();

        disks.commit(&group, &next).unwrap();
        std::fs::write(&stale_path, old).unwrap();

        let scan = disks.scan();
        assert_eq!(scan.assembled.groups[0].findings.len(), 1);
        assert_eq!(repair(&scan, group.uuid).unwrap(), [stale_path]);
        assert!(disks.scan().assembled.groups[0].findings.is_empty());
    }
}
