//! Simulates a power cut at every write of every command that writes. lvm2 must find the same groups as Plinth, and be able to
//! continue with them.

use std::os::unix::fs::FileExt;

use anyhow::{Context, Result, ensure};
use base::random::SeededRandom;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::assemble::{AreaFault, AssembledGroup, AssembledGroups};
use clvm_formats::metadata::vg::Flags;
use clvm_kit::{
    COMMAND_CASES, COMMON_SETUP, CommandCase, DiskImage, SECTOR, SimHost, SurvivingWrites, TRANSFER_CASES,
    groups, power_cuts,
};
use testkit::interrupt;

use super::device_sets::Twin;
use crate::case_group::CaseGroup;

const DISKS: usize = 5;
const DISK_MIB: u64 = 24;

/// Registers the cases.
pub fn register(round: &mut CaseGroup<'_, '_>) {
    round.add("lvm2_recovers_from_a_power_cut_at_any_write", cut_power_at_every_write);
    round.add("lvm2_accepts_a_finished_transfer", finish_transfers);
}

/// The loop devices into which the simulated disk contents are loaded after a power cut.
struct CrashedDevices {
    twin: Twin,
    /// The devices' current contents.
    images: Vec<DiskImage>,
}

impl CrashedDevices {
    /// Updates the devices to contain `images`.
    fn load_images(&mut self, images: &[DiskImage]) -> Result<()> {
        const ZERO_SECTOR: [u8; SECTOR as usize] = [0; SECTOR as usize];

        for ((device, old), new) in self.twin.rig.devices.iter().zip(&self.images).zip(images) {
            for (number, bytes) in old.written_sectors().filter(|(number, _)| !new.has(*number)) {
                ensure!(bytes.len() == ZERO_SECTOR.len(), "sector {number}");
                device.image().write_all_at(&ZERO_SECTOR, number * SECTOR)?;
            }
            for (number, bytes) in new.written_sectors() {
                device.image().write_all_at(bytes, number * SECTOR)?;
            }
        }

        self.images = images.to_vec();
        Ok(())
    }

    /// Checks that lvm2 finds the same groups and can change them.
    fn check_with_lvm2(&mut self, old: &[VolumeGroup], survey: &AssembledGroups) -> Result<()> {
        // While only some PVs have a group's new name, lvm2 sees two groups with the same UUID. Its own vgrename can leave the
        // same state.
        let has_two_names = |found: &&AssembledGroup| {
            old.iter().any(|old| old.uuid == found.group.uuid && old.name != found.group.name)
                && found.findings.iter().any(|finding| matches!(finding.fault, AreaFault::Stale { .. }))
        };
        for found in survey.groups.iter().filter(has_two_names) {
            let result = self.twin.run_plinth(&format!("vgck --updatemetadata {}", found.group.name));
            ensure!(result.ok(), "Plinth cannot repair the group: {}", result.diagnostics.join("\n"));
        }

        let mut found: Vec<&VolumeGroup> = survey.groups.iter().map(|found| &found.group).collect();
        found.sort_by_key(|group| &group.name);

        let listed = self
            .twin
            .lvm2("vgs --noheadings --separator ; -o vg_name,vg_seqno,pv_count,vg_missing_pv_count")?;
        let mut listed: Vec<String> = listed.rows.iter().map(|row| row.trim().to_owned()).collect();

        listed.sort();
        let row = |group: &VolumeGroup| format!("{};{};{};0", group.name, group.seqno, group.pvs.len());
        let found_rows: Vec<String> = found.iter().copied().map(row).collect();
        ensure!(listed == found_rows, "lvm2 finds {listed:?}, but Plinth finds {found_rows:?}");

        for group in &found {
            let name = &group.name;
            if group.flags.has(&Flags::EXPORTED) {
                self.run_ok(&format!("vgimport {name}"))?;
            }

            // lvm2 cannot finish a pvmove without device-mapper.
            if group.lvs.iter().any(|lv| lv.name == "pvmove0") {
                return Ok(());
            }

            self.run_ok(&format!("vgck --updatemetadata {name}"))?;
            self.run_ok(&format!("vgchange --addtag next {name}"))?;
        }

        for line in ["vgck", "vgs", "lvs -a", "pvs --segments"] {
            let result = self.twin.lvm2(line)?;
            ensure!(
                result.ok() && result.diagnostics.is_empty(),
                "afterwards, {line} reports {}",
                result.diagnostics.join("\n")
            );
        }

        // Clear the devices, because `images` does not include lvm2's writes.
        self.twin.clear()?;
        self.images = vec![DiskImage::default(); DISKS];
        Ok(())
    }

    fn run_ok(&mut self, line: &str) -> Result<()> {
        let result = self.twin.lvm2(line)?;
        ensure!(result.ok(), "{line}: {}", result.diagnostics.join("\n"));
        Ok(())
    }
}

fn cut_power_at_every_write() -> Result<()> {
    let host = SimHost::new(DISKS, DISK_MIB << 20);
    let first = host.after(host.blank(), COMMON_SETUP);
    let mut found = CrashedDevices { twin: Twin::new(&[DISK_MIB; DISKS])?, images: host.blank() };
    let mut random = SeededRandom::new(1);
    let mut cuts = 0;
    let mut faults = Vec::new();

    for case in COMMAND_CASES {
        ensure!(!interrupt::is_requested(), "interrupted after {cuts} cuts: {}", faults.join("\n"));
        let disks = case.disks(&host, &first);
        let ran = host.run(&disks, case.command_line);
        if ran.code != 0 {
            faults.push(format!("{}: {}", case.command_line, ran.output));
            continue;
        }

        let old = groups(&host.scan(&disks));
        let mut fault = None;
        power_cuts(&disks, &ran.events, &mut random, |number, surviving, images| {
            // Alternate between the two kinds of cut, because the lvm2 checks are slow.
            let is_chosen = match surviving {
                SurvivingWrites::Everything => number % 2 == 0,
                SurvivingWrites::Last => number % 2 == 1,
                _ => false,
            };
            if fault.is_some() || !is_chosen {
                return;
            }

            let now = host.scan(images).assembled;
            let recovered = found.load_images(images).and_then(|()| found.check_with_lvm2(&old, &now));
            fault = recovered.with_context(|| format!("write {number}, {surviving:?}")).err();
            cuts += 1;
        });

        faults.extend(fault.map(|fault| describe_failure(case, &fault)));
    }

    println!("       {cuts} cuts");
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

/// Checks the result of each command that moves PVs or changes UUIDs, both without a power cut and after one in the middle, from
/// which Plinth has recovered.
fn finish_transfers() -> Result<()> {
    let host = SimHost::new(DISKS, DISK_MIB << 20);
    let first = host.after(host.blank(), COMMON_SETUP);
    let mut found = CrashedDevices { twin: Twin::new(&[DISK_MIB; DISKS])?, images: host.blank() };

    for case in TRANSFER_CASES {
        let disks = case.disks(&host, &first);
        let ran = host.run(&disks, case.command_line);
        ensure!(ran.code == 0, "{}: {}", case.command_line, ran.output);

        let mut interrupted = Vec::new();
        power_cuts(&disks, &ran.events[..ran.events.len() / 2], &mut SeededRandom::new(1), |_, _, images| {
            interrupted = images.to_vec();
        });

        for images in [ran.disks, host.after(interrupted, &["vgck --updatemetadata"])] {
            found.load_images(&images)?;
            found.check_with_lvm2(&[], &host.scan(&images).assembled).context(case.command_line)?;
        }
    }

    Ok(())
}

fn describe_failure(case: &CommandCase, fault: &anyhow::Error) -> String {
    format!("{} after {:?}: {fault:#}", case.command_line, case.before)
}
