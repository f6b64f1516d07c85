//! Two sets of devices with identical contents. Each command line is run with lvm2 on one set and with Plinth on the other.

use anyhow::{Result, anyhow, bail, ensure};
use base::Root;
use clvm_formats::metadata::assemble::AssembledGroups;
use clvm_formats::metadata::scan::FoundPv;
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};
use rustix::fs::{FallocateFlags, fallocate};
use tool::Terminal;

use super::commands::{STATE_REPORT, split_args};
use super::fixture::{IGNORED_WARNINGS, LvmFixture};
use super::shell::{LvmOutput, LvmShell};

/// The report of each volume's attributes and extents.
const VOLUME_REPORT: &str = "lvs -a --segments -o vg_name,lv_name,lv_attr,lv_size,lv_tags,lv_read_ahead,segtype,stripes,stripe_size,\
                       seg_start_pe,seg_size_pe,seg_pe_ranges,origin,pool_lv";

/// Words in lvm2's errors that show that a command failed only because the kernel has no device-mapper.
const NO_DM_ERRORS: [&str; 5] =
    ["device-mapper", "driver", "activation", "Cannot activate thin pool", "RAID module"];

/// Errors for operations that lvm2 allows but Plinth rejects on purpose. Plinth never reduces a snapshot's store below its used size,
/// and assumes that the store is full if it cannot query that size. Like lvm2 2.03.17, Plinth also refuses to reduce a volume that it
/// cannot check for a file system.
const INTENDED_REJECTIONS: [&str; 2] = ["cannot be reduced below", "must be active to safely reduce"];

/// One of the two sets of devices.
pub struct Twin {
    /// The devices.
    pub rig: LvmFixture,
    shell: LvmShell,
    /// The PVs as scanned after the last step.
    last: Vec<Option<FoundPv>>,
}

/// Which tool runs a line on which device set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ToolAssignment {
    /// lvm2 on the first set, and Plinth on the second.
    Lvm2First,
    /// Plinth on the first set, and lvm2 on the second.
    PlinthFirst,
    /// Plinth on both, because lvm2 would need device-mapper.
    PlinthOnly,
}

/// A command line, and the tools that run it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub line: String,
    pub tools: ToolAssignment,
}

/// The outcome of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// Both tools succeeded.
    Succeeded,
    /// Both tools rejected the command.
    Refused,
    /// Only Plinth rejected the command, as intended. The two sets differ from now on.
    Diverged,
}

impl Twin {
    /// Creates a set of devices of these sizes in MiB.
    pub fn new(sizes: &[u64]) -> Result<Twin> {
        let fixture = LvmFixture::with_symlinked_devices(sizes)?;
        Ok(Twin { shell: LvmShell::new(&fixture)?, rig: fixture, last: Vec::new() })
    }

    /// Runs a line with lvm2.
    pub fn lvm2(&mut self, line: &str) -> Result<LvmOutput> {
        let line = split_args(&self.rig, line).join(" ");
        self.shell.run(&line)
    }

    /// Runs a line with Plinth, in this process.
    pub fn run_plinth(&self, line: &str) -> LvmOutput {
        let words = split_args(&self.rig, line);
        let dir = self.rig.dir().to_string_lossy().into_owned();
        let (code, out, err) = Terminal::capture(&Root::new(self.rig.dir()), "", |t| {
            t.variables.insert("LVM_SYSTEM_DIR".to_owned(), dir);
            clvm_cli::run(&words, t)
        });

        let is_usual = |line: &&str| IGNORED_WARNINGS.iter().any(|usual| line.contains(usual));
        let diagnostics =
            err.lines().filter(|line| !is_usual(line)).map(|line| line.trim().to_owned()).collect();
        LvmOutput { code, rows: out.lines().map(str::to_owned).collect(), diagnostics }
    }

    /// Scans the devices and returns whether they changed since the last scan.
    fn rescan_for_changes(&mut self) -> Result<bool> {
        let found = self.rig.scan()?;
        Ok(found != std::mem::replace(&mut self.last, found.clone()))
    }

    /// Returns the groups without the fields that vary between runs.
    fn groups(&self) -> Vec<VolumeGroup> {
        let mut groups: Vec<VolumeGroup> =
            AssembledGroups::of(&self.last).groups.into_iter().map(|found| found.group).collect();
        groups.sort_by(|one, other| one.name.cmp(&other.name));

        for group in &mut groups {
            group.uuid = Uuid::NONE;
            group.seqno = 0;

            for pv in &mut group.pvs {
                let at = self.last.iter().flatten().position(|found| found.label.uuid == pv.uuid);
                (pv.uuid, pv.device) = (Uuid::NONE, format!("{at:?}"));
                // lvm2 sometimes subtracts the area before the first extent from this size. Nothing reads it.
                pv.dev_size = 0;
            }

            for lv in group.lvs.iter_mut() {
                (lv.uuid, lv.created) = (Uuid::NONE, None);
            }

            group.lvs.sort_by(|one, other| one.name.cmp(&other.name));
        }

        groups
    }

    /// Runs the reports with both tools. Their output must match and contain no warnings.
    pub fn report(&mut self, reports: &[&str]) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for report in reports {
            let line = format!("{report} --noheadings --separator ; --units s");
            let theirs = self.lvm2(&line)?;
            let ours = self.run_plinth(&line.replacen(' ', " --driverloaded n ", 1));
            ensure!(theirs.diagnostics.is_empty(), "lvm2 warns: {}", theirs.diagnostics.join("\n"));
            ensure!(ours.diagnostics.is_empty(), "Plinth warns: {}", ours.diagnostics.join("\n"));

            let theirs = self.normalize_rows(theirs.rows);
            let ours = self.normalize_rows(ours.rows);
            ensure!(theirs == ours, "reports differ: {}", difference(&theirs, &ours));

            all.extend(theirs);
        }

        Ok(all)
    }

    /// Replaces device paths with P0, P1 and so on, and sorts the rows.
    fn normalize_rows(&self, rows: Vec<String>) -> Vec<String> {
        let mut devices: Vec<(usize, &str)> =
            self.rig.devices.iter().enumerate().map(|(at, device)| (at, device.path.as_str())).collect();

        // Replace longer names first, because loop1 is a prefix of loop12.
        devices.sort_by_key(|(_, path)| std::cmp::Reverse(path.len()));
        let named = |row: String| {
            devices.iter().fold(row.trim().to_owned(), |row, (at, path)| row.replace(path, &format!("P{at}")))
        };
        let mut rows: Vec<String> = rows.into_iter().map(named).collect();

        rows.sort();
        rows
    }

    /// Erases the devices.
    pub fn clear(&self) -> Result<()> {
        for device in &self.rig.devices {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(device.image(), flags, 0, device.bytes)?;
        }
        Ok(())
    }

    /// Runs all of lvm2's checks on the devices.
    pub fn check(&mut self) -> Result<()> {
        self.report(&[STATE_REPORT, VOLUME_REPORT])?;
        let devices = (0..self.rig.devices.len()).map(|at| format!("P{at}"));
        let found = self.rig.scan()?;
        let dumps = devices.zip(found).filter(|(_, found)| found.is_some()).flat_map(|(device, found)| {
            let has_area = found.is_some_and(|found| found.areas.iter().any(|area| area.committed.is_some()));
            let metadata = has_area.then(|| format!("pvck --dump metadata {device}"));
            [Some(format!("pvck --dump headers {device}")), metadata].into_iter().flatten()
        });

        let lines: Vec<String> = dumps.chain(["vgck".to_owned(), "vgs".to_owned()]).collect();
        for line in lines {
            let result = self.lvm2(&line)?;
            ensure!(
                result.ok() && result.diagnostics.is_empty(),
                "lvm2 reports a problem for {line}: {}",
                result.diagnostics.join("\n")
            );
        }

        let survey = AssembledGroups::of(&self.rig.scan()?);
        let findings: Vec<_> = survey.groups.iter().flat_map(|group| &group.findings).collect();
        ensure!(
            findings.is_empty() && survey.orphan_findings.is_empty(),
            "Plinth warns: {findings:?} {:?}",
            survey.orphan_findings
        );

        Ok(())
    }
}

/// Formats the lines that appear in only one of the two lists.
fn difference(one: &[String], other: &[String]) -> String {
    let only = |one: &[String], other: &[String], sign| {
        one.iter().filter(|row| !other.contains(row)).map(|row| format!("\n{sign} {row}")).collect::<String>()
    };
    only(one, other, '<') + &only(other, one, '>')
}

/// Both sets of devices.
pub struct DeviceSetPair(pub [Twin; 2]);

impl DeviceSetPair {
    /// Creates both sets with devices of these sizes in MiB.
    pub fn new(sizes: &[u64]) -> Result<DeviceSetPair> {
        Ok(DeviceSetPair([Twin::new(sizes)?, Twin::new(sizes)?]))
    }

    /// Erases the devices of both sets.
    pub fn clear(&self) -> Result<()> {
        self.0.iter().try_for_each(Twin::clear)
    }

    /// Runs a step and checks that the two sets are still identical. The first words of an error give its category.
    pub fn step(&mut self, step: &Step) -> Result<StepOutcome> {
        let [first, second] = &mut self.0;
        let (theirs, plinth_set) =
            if step.tools == ToolAssignment::PlinthFirst { (second, first) } else { (first, second) };
        let ours = plinth_set.run_plinth(&step.line);

        let lvm2 = if step.tools == ToolAssignment::PlinthOnly {
            theirs.run_plinth(&step.line)
        } else {
            theirs.lvm2(&step.line)?
        };

        let needs_device_mapper = |result: &LvmOutput| {
            result.diagnostics.iter().any(|words| NO_DM_ERRORS.iter().any(|kernel| words.contains(kernel)))
        };
        let lvm2 = if !lvm2.ok() && ours.ok() && needs_device_mapper(&lvm2) {
            theirs.run_plinth(&step.line)
        } else {
            lvm2
        };

        // If a percentage works out to one extent less than the total size of a RAID's images, lvm2 treats the result as the size of
        // each image.
        let is_raid = |lv: &LogicalVolume| lv.segments.iter().any(|segment| segment.type_name() == "raid1");
        let is_named = |lv: &&LogicalVolume| step.line.ends_with(&format!("/{}", lv.name));
        let is_share_of_raid = || {
            step.line.contains('%')
                && plinth_set.groups().iter().flat_map(|group| &group.lvs).filter(is_named).any(is_raid)
        };

        let is_intended = |words: &String| {
            INTENDED_REJECTIONS.iter().any(|refused| words.contains(refused))
                || words.contains("matches existing size") && is_share_of_raid()
        };
        if lvm2.ok() && !ours.ok() && ours.diagnostics.iter().any(is_intended) {
            return Ok(StepOutcome::Diverged);
        }

        // If there is no space to grow a volume by a percentage, Plinth fails, but lvm2 reports that it resized the volume to its
        // current size. Both tools leave the same metadata.
        let has_no_space = step.line.contains('%')
            && ours.diagnostics.iter().any(|words| words.starts_with("Insufficient suitable"));

        // lvm2 also reports success if a snapshot is reduced to a size that still exceeds its maximum size.
        let is_no_less = ours.diagnostics.iter().any(|words| words.contains("not less than existing size"));
        if lvm2.ok() != ours.ok() && !has_no_space && !is_no_less {
            let words = |result: &LvmOutput| format!("{} {}", result.code, result.diagnostics.join("\n"));
            bail!("only one tool refuses: lvm2 {}\nours {}", words(&lvm2), words(&ours));
        }

        let [first, second] = &mut self.0;

        // Compare only after a change. A rejected command usually changes nothing.
        if first.rescan_for_changes()? | second.rescan_for_changes()? {
            let one = first.report(&[VOLUME_REPORT])?;
            let other = second.report(&[VOLUME_REPORT])?;
            ensure!(one == other, "twins differ: {}", difference(&one, &other));

            let one = first.groups();
            let other = second.groups();
            let lines = |groups| format!("{groups:#?}").lines().map(str::to_owned).collect::<Vec<_>>();
            ensure!(one == other, "groups differ: {}", difference(&lines(&one), &lines(&other)));
        }

        Ok(if ours.ok() { StepOutcome::Succeeded } else { StepOutcome::Refused })
    }

    /// Runs all of lvm2's checks on both sets.
    pub fn check(&mut self) -> Result<()> {
        self.0.iter_mut().try_for_each(Twin::check)
    }

    /// Runs all steps, starting from empty devices. On failure, returns the index of the failed step.
    pub fn play(&mut self, steps: &[Step]) -> Result<(), (usize, anyhow::Error)> {
        self.clear().map_err(|error| (0, error))?;
        for (at, step) in steps.iter().enumerate() {
            if self.step(step).map_err(|error| (at, error))? == StepOutcome::Diverged {
                return Ok(());
            }
        }

        self.check().map_err(|error| (steps.len(), anyhow!(error)))
    }
}
