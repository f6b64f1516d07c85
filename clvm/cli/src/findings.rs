//! Warnings about a VG's metadata copies and devices, for reports and `vgscan`.

use std::collections::BTreeMap;
use std::sync::Arc;

use clvm_api::store::scanner::DEVICE_SCAN_TIMEOUT;
use clvm_api::store::{DiskIdentity, ScanResult, scan_selected};
use clvm_engine::api::ListOpenPvs;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::area::AreaError;
use clvm_formats::metadata::assemble::{AreaFault, AreaFinding, AreaRef, AssembledGroup};
use clvm_formats::metadata::scan::{AreaCorruption, FoundArea};

use crate::inventory::Inventory;
use crate::session::CommandSession;

/// Returns the words with which lvm2 reports a failed checksum, because users and monitoring scripts search for them.
pub fn checksum_prefix(fault: &AreaFault) -> &'static str {
    match fault {
        AreaFault::Corrupt(AreaCorruption::Corrupt(AreaError::Text { .. })) => "Checksum error. ",
        AreaFault::Corrupt(AreaCorruption::Corrupt(AreaError::Magic)) => {
            "Incorrect checksum or magic number. "
        }
        _ => "",
    }
}

fn scanned_area(scan: &ScanResult, at: AreaRef) -> Option<&FoundArea> {
    scan.pvs.get(at.device)?.as_ref()?.areas.get(at.area)
}

/// Whether a copy only looks outdated because the scan overlapped a commit, on this host or on another. Reports take no lock, so
/// that they work without quorum and while a command waits at a prompt.
///
/// A commit precommits its text in every area before it commits it in any. Once a scan has seen the text committed, a second read of
/// a healthy area therefore finds that text precommitted, or finds a new committed text.
fn overlaps_commit(scan: &ScanResult, found: &AssembledGroup, finding: &AreaFinding) -> bool {
    if !matches!(finding.fault, AreaFault::Stale { .. }) {
        return false;
    }

    let rescan = scan_selected(vec![Arc::clone(&scan.devices[finding.at.device])], DEVICE_SCAN_TIMEOUT);
    let reads =
        scanned_area(scan, finding.at).zip(scanned_area(&rescan, AreaRef { device: 0, ..finding.at }));
    reads.is_some_and(|(first, second)| {
        matches!(&second.precommitted, Some(Ok(copy)) if copy.text == found.text)
            || matches!(second.committed, Some(Ok(_)) | None)
                && second.header.is_ok()
                && second.committed != first.committed
    })
}

/// Warns about each disk that has a bad copy of the VG's metadata, so that it is repaired while an intact copy remains. Also warns
/// about active volumes that use another disk than the one that the scan found.
pub fn warn(session: &mut CommandSession<'_, '_>, inventory: &Inventory, group: &VolumeGroup) {
    let name = &group.name;
    let scan = &inventory.scan;
    let findings: Vec<&AreaFinding> = (scan.group(group.uuid).into_iter())
        .flat_map(|found| found.findings.iter().filter(|finding| !overlaps_commit(scan, found, finding)))
        .collect();

    for finding in &findings {
        let device = scan.devices[finding.at.device].name();
        let fault = &finding.fault;
        let is_in_other_vg =
            || scan.label(finding.at.device).is_some_and(|label| scan.owner(label.uuid).is_some());

        let problem = match fault {
            AreaFault::Corrupt(_) | AreaFault::InvalidText(_) => {
                format!("{}The metadata of VG {name} on {device} is corrupt: {fault}", checksum_prefix(fault))
            }
            AreaFault::Stale { seqno, newest } => {
                format!("ignoring metadata seqno {seqno} on {device} for seqno {newest} for VG {name}")
            }
            AreaFault::Conflict { .. } => format!("Inconsistent metadata found for VG {name} on {device}"),
            AreaFault::RemovedPv if !is_in_other_vg() => {
                format!("outdated PV {device} has been removed from VG {name}")
            }
            AreaFault::RemovedPv | AreaFault::Unfinished { .. } => continue,
        };

        session.warn(&format!("WARNING: {problem}. To repair it, run: vgck --updatemetadata {name}"));
    }

    // lvm2 also prints this summary, and scripts search for it.
    let is_outdated = |finding: &AreaFinding| match finding.fault {
        AreaFault::Stale { .. } => true,
        AreaFault::RemovedPv => {
            scan.label(finding.at.device).is_none_or(|label| scan.owner(label.uuid).is_none())
        }
        _ => false,
    };

    if findings.into_iter().any(is_outdated) {
        session.warn(&format!("WARNING: Inconsistent metadata found for VG {name}."));
    }

    warn_of_device_mismatch(session, inventory, group);
}

fn warn_of_device_mismatch(session: &mut CommandSession<'_, '_>, inventory: &Inventory, group: &VolumeGroup) {
    let active = || group.lvs.iter().filter(|lv| inventory.states.active(lv).is_some());
    let identity = |pv| inventory.scan.devices[inventory.scan.device_index(pv)?].identity();
    if active().next().is_none() || group.pvs.iter().all(|pv| identity(pv.uuid).is_none()) {
        return;
    }

    let open: BTreeMap<String, String> = tool::query::<ListOpenPvs>(&session.t.root).unwrap_or_default();
    for pv in &group.pvs {
        let Some(used) = open.get(&pv.uuid.to_string()) else { continue };
        if DiskIdentity::of(used).zip(identity(pv.uuid)).is_none_or(|(used, found)| used.is_path_to(found)) {
            continue;
        }

        for lv in active().filter(|lv| clvm_formats::volume::mapping::pvs(group, &lv.name).contains(&pv.uuid))
        {
            session.warn(&format!(
                "WARNING: Device mismatch detected for {}/{} which is accessing {used} instead of {}.",
                group.name, lv.name, pv.device
            ));
        }
    }
}
