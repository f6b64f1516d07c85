//! Cuts the power at every write of every command that changes a disk. A scan must then find either the old or the new groups,
//! and the next command must work from that state.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use base::random::SeededRandom;
use clvm_metadata::assemble::{AreaFault, AssembledGroup};
use clvm_metadata::scan::FoundPv;
use clvm_metadata::vg::Flags;
use clvm_metadata::{Uuid, VolumeGroup};
use clvm_store::ScanResult;
use plinth_clvm_kit::{
    COMMAND_CASES, COMMON_SETUP, CommandCase, DiskImage, READ_ONLY_COMMANDS, SimHost, SurvivingWrites,
    groups, power_cuts,
};

const DISKS: usize = 5;
const DISK_BYTES: u64 = 24 << 20;

/// The UUID of the PV on each device, if any.
fn pvs(looked: &ScanResult) -> Vec<Option<Uuid>> {
    looked.pvs.iter().map(|found| found.as_ref().map(|pv| pv.label.uuid)).collect()
}

/// Runs the commands that an administrator would run next, on the disks as a power cut left them.
fn run_next_commands(host: &SimHost, disks: &[DiskImage], found: &[VolumeGroup], line: &str, is_old: bool) {
    let mut next = disks.to_vec();
    for group in found {
        if group.flags.has(&Flags::EXPORTED) {
            next = host.after(next, &[&format!("vgimport {}", group.name)]);
        }
        if group.lvs.iter().any(|lv| lv.name == "pvmove0") {
            next = host.after(next, &["pvmove --abort"]);
        }
        next = host.after(next, &[&format!("vgchange --addtag next {}", group.name)]);
        // PVs that were being removed become free once `vgck --updatemetadata` confirms their removal.
        let has_removed_pv = |found: &AssembledGroup| {
            found.findings.iter().any(|finding| finding.fault == AreaFault::RemovedPv)
        };
        if host.scan(&next).assembled.groups.iter().any(has_removed_pv) {
            next = host.after(next, &[&format!("vgck --updatemetadata {}", group.name)]);
        }
    }
    let looked = host.scan(&next);
    for left in &looked.assembled.groups {
        assert!(left.findings.is_empty(), "{line}: the next change left {:?}", left.findings);
    }
    assert_eq!(looked.assembled.groups.len(), found.len());
    let is_lost = |pv: &&FoundPv| pv.label.is_used() == Some(true) && looked.owner(pv.label.uuid).is_none();
    assert_eq!(
        looked.pvs.iter().flatten().find(is_lost),
        None,
        "{line}: the PV is marked as used, but belongs to no VG"
    );
    if is_old {
        // An administrator who saw no result repeats the command.
        let again = host.run(disks, line);
        assert_eq!(again.code, 0, "{line}, repeated: {}", again.output);
    }
}

fn cut(host: &SimHost, first: &[DiskImage], case: &CommandCase, random: &mut SeededRandom) -> usize {
    let line = case.command_line;
    let disks = case.disks(host, first);
    let ran = host.run(&disks, line);
    assert_eq!(ran.code, 0, "{line}: {}", ran.output);
    let before = host.scan(&disks);
    let (old, new) = (groups(&before), groups(&host.scan(&ran.disks)));
    let mut between: Vec<Vec<VolumeGroup>> = Vec::new();
    let mut cuts = 0;
    power_cuts(&disks, &ran.events, random, |number, left, disks| {
        let looked = host.scan(disks);
        assert!(
            looked.assembled.orphan_findings.is_empty(),
            "{line}, write {number}, {left:?}: {:?}",
            looked.assembled.orphan_findings
        );
        let found = groups(&looked);
        if found != old && found != new && !between.contains(&found) {
            between.push(found.clone());
            assert!(
                between.len() <= case.intermediate_states,
                "{line}, write {number}, {left:?}: neither old nor new: {found:#?}"
            );
        }
        // States without the last write were already checked after the previous write.
        if matches!(left, SurvivingWrites::Everything | SurvivingWrites::Last) {
            let is_old = found == old && pvs(&looked) == pvs(&before);
            run_next_commands(host, disks, &found, line, is_old);
        }
        cuts += 1;
    });
    assert!(cuts > 0, "{line} writes nothing");
    cuts
}

#[test]
fn power_cut_during_any_command_leaves_old_or_new_state() {
    let host = SimHost::new(DISKS, DISK_BYTES);
    let first = host.after(host.blank(), COMMON_SETUP);
    let mut random = SeededRandom::new(1);
    let wanted = std::env::var("LINE").unwrap_or_default();
    let mut failed = Vec::new();
    for case in COMMAND_CASES.iter().filter(|case| case.command_line.contains(&wanted)) {
        if let Err(message) = world::catch_panic(|| cut(&host, &first, case, &mut random)) {
            failed.push(format!("after {:?}: {message}", case.before));
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}

#[test]
fn every_writing_command_has_power_cut_case() {
    for name in clvm_ctl::names() {
        let is_cut = COMMAND_CASES.iter().any(|case| case.command_line.split(' ').next() == Some(name));
        assert!(
            is_cut != READ_ONLY_COMMANDS.contains(&name),
            "{name} must be in exactly one of COMMAND_CASES and READ_ONLY_COMMANDS"
        );
    }
}
