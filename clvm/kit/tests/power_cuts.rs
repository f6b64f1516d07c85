//! Cuts the power at every write of every command that changes a disk. A scan must then find either the old or the new groups,
//! and the next command must work from that state.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use base::random::SeededRandom;
use clvm_api::store::ScanResult;
use clvm_formats::metadata::assemble::{AreaFault, AssembledGroup};
use clvm_formats::metadata::scan::FoundPv;
use clvm_formats::metadata::vg::Flags;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use plinth_clvm_kit::{
    COMMAND_CASES, COMMON_SETUP, CommandCase, DiskImage, READ_ONLY_COMMANDS, SimHost, SurvivingWrites,
    TRANSFER_CASES, groups, power_cuts,
};

const DISKS: usize = 5;
const DISK_BYTES: u64 = 24 << 20;

/// The UUID of the PV on each device, if any.
fn pvs(scan: &ScanResult) -> Vec<Option<Uuid>> {
    scan.pvs.iter().map(|found| found.as_ref().map(|pv| pv.label.uuid)).collect()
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

    let scan = host.scan(&next);
    for group in &scan.assembled.groups {
        assert!(group.findings.is_empty(), "{line}: the next change left {:?}", group.findings);
    }

    assert_eq!(scan.assembled.groups.len(), found.len());
    let is_used_orphan =
        |pv: &&FoundPv| pv.label.is_used() == Some(true) && scan.owner(pv.label.uuid).is_none();
    assert_eq!(
        scan.pvs.iter().flatten().find(is_used_orphan),
        None,
        "{line}: the PV is marked as used, but belongs to no VG"
    );

    if is_old {
        // If the command had no visible effect, an administrator would run it again.
        let again = host.run(disks, line);
        assert_eq!(again.code, 0, "{line}, repeated: {}", again.output);
    }
}

fn check_power_cuts(
    host: &SimHost,
    initial_disks: &[DiskImage],
    case: &CommandCase,
    random: &mut SeededRandom,
) -> usize {
    let line = case.command_line;
    let disks = case.disks(host, initial_disks);
    let outcome = host.run(&disks, line);
    assert_eq!(outcome.code, 0, "{line}: {}", outcome.output);

    let before = host.scan(&disks);
    let old = groups(&before);
    let new = groups(&host.scan(&outcome.disks));
    let mut intermediate_states: Vec<Vec<VolumeGroup>> = Vec::new();
    let mut cuts = 0;

    power_cuts(&disks, &outcome.events, random, |number, surviving, disks| {
        let scan = host.scan(disks);
        assert!(
            scan.assembled.orphan_findings.is_empty(),
            "{line}, write {number}, {surviving:?}: {:?}",
            scan.assembled.orphan_findings
        );

        let found = groups(&scan);
        if found != old && found != new && !intermediate_states.contains(&found) {
            intermediate_states.push(found.clone());
            assert!(
                intermediate_states.len() <= case.intermediate_states,
                "{line}, write {number}, {surviving:?}: neither old nor new: {found:#?}"
            );
        }

        // States without the last write were already checked after the previous write.
        if matches!(surviving, SurvivingWrites::Everything | SurvivingWrites::Last) {
            let is_old = found == old && pvs(&scan) == pvs(&before);
            run_next_commands(host, disks, &found, line, is_old);
        }

        cuts += 1;
    });
    assert!(cuts > 0, "{line} writes nothing");

    cuts
}

#[test]
fn power_cut_during_any_command_leaves_old_or_new_state_long_running() {
    let host = SimHost::new(DISKS, DISK_BYTES);
    let initial_disks = host.after(host.blank(), COMMON_SETUP);
    let mut random = SeededRandom::new(1);
    let filter = std::env::var("LINE").unwrap_or_default();
    let mut failed = Vec::new();

    for case in COMMAND_CASES.iter().filter(|case| case.command_line.contains(&filter)) {
        if let Err(message) =
            world::catch_panic(|| check_power_cuts(&host, &initial_disks, case, &mut random))
        {
            failed.push(format!("after {:?}: {message}", case.before));
        }
    }

    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}

/// The name of each VG, with the devices of its PVs and the names of its visible LVs.
fn ownership(scan: &ScanResult) -> Vec<(String, Vec<String>, Vec<String>)> {
    let summary = |group: &VolumeGroup| {
        assert!(clvm_api::store::commit::has_all_pvs(group), "{} lacks a PV", group.name);
        let visible = group.lvs.iter().zip(group.visible()).filter(|(_, is_visible)| *is_visible);
        (
            group.name.clone(),
            group.pvs.iter().map(|pv| pv.device.clone()).collect(),
            visible.map(|(lv, _)| lv.name.clone()).collect(),
        )
    };
    groups(scan).iter().map(summary).collect()
}

#[test]
fn power_cut_during_transfer_leaves_each_pv_and_lv_in_one_group_long_running() {
    let host = SimHost::new(DISKS, DISK_BYTES);
    let initial_disks = host.after(host.blank(), COMMON_SETUP);

    for case in TRANSFER_CASES {
        let line = case.command_line;
        let disks = case.disks(&host, &initial_disks);
        let outcome = host.run(&disks, line);
        assert_eq!(outcome.code, 0, "{line}: {}", outcome.output);

        let states = [&disks, &outcome.disks].map(|disks| ownership(&host.scan(disks)));
        power_cuts(&disks, &outcome.events, &mut SeededRandom::new(1), |number, surviving, disks| {
            let scan = host.scan(disks);
            let found = ownership(&scan);
            assert!(states.contains(&found), "{line}, write {number}, {surviving:?}: {found:?}");

            if surviving != SurvivingWrites::Everything {
                return;
            }

            if scan
                .assembled
                .groups
                .iter()
                .any(|found| scan.assembled.transfer_of(found.group.uuid).is_some())
            {
                assert!(
                    host.run(disks, "vgremove -f vg other new").events.is_empty(),
                    "{line}, write {number}: a VG was changed"
                );
            }

            let repaired = host.scan(
                &host.after(disks.to_vec(), &["vgck --updatemetadata", "vgchange --addtag next", "vgck"]),
            );
            assert_eq!(ownership(&repaired), found, "{line}, write {number}");

            for group in groups(&repaired) {
                assert!(
                    group.tags == ["next"] && group.pvs.iter().all(|pv| pv.tags.is_empty()),
                    "{line}, write {number}: {group:?}"
                );
            }
        });
    }
}

#[test]
fn interrupted_import_of_a_clone_can_be_repeated() {
    const LINE: &str = "vgimportclone -n copy %2 %3";

    let host = SimHost::new(4, DISK_BYTES);
    let mut disks = host.after(host.blank(), &["vgcreate vg %0 %1", "lvcreate -an -l 2 -i 2 -n two vg"]);
    (disks[2], disks[3]) = (disks[0].clone(), disks[1].clone());

    let outcome = host.run(&disks, LINE);
    let expected = ownership(&host.scan(&outcome.disks));
    assert_eq!(expected.len(), 2, "{}", outcome.output);

    power_cuts(&disks, &outcome.events, &mut SeededRandom::new(1), |number, surviving, cut| {
        if surviving == SurvivingWrites::Everything {
            let again = host.after(cut.to_vec(), &[LINE, "vgck"]);
            assert!(again[..2] == disks[..2], "write {number}: the original was written");
            assert_eq!(ownership(&host.scan(&again)), expected, "write {number}");
        }
    });
}

#[test]
fn every_writing_command_has_power_cut_case() {
    for name in clvm_cli::names() {
        let mut cases = COMMAND_CASES.iter().chain(TRANSFER_CASES);
        let has_case =
            name == "vgimportclone" || cases.any(|case| case.command_line.split(' ').next() == Some(name));
        assert!(
            has_case != READ_ONLY_COMMANDS.contains(&name),
            "{name} must be in exactly one of COMMAND_CASES and READ_ONLY_COMMANDS"
        );
    }
}
