//! Two groups of devices with the same on them: of each command line, one gets lvm2's, and the other one ours.

use anyhow::{Result, anyhow, bail, ensure};
use base::Root;
use clvm_metadata::scan::FoundPv;
use clvm_metadata::survey::Survey;
use clvm_metadata::{LogicalVolume, Uuid, VolumeGroup};
use rustix::fs::{FallocateFlags, fallocate};
use tool::Terminal;

use super::commands::{LEFT, words};
use super::rig::{Rig, USUAL};
use super::shell::{Said, Shell};

/// Where volumes are, and what they are.
const VOLUMES: &str = "lvs -a --segments -o vg_name,lv_name,lv_attr,lv_size,lv_tags,lv_read_ahead,segtype,stripes,stripe_size,\
                       seg_start_pe,seg_size_pe,seg_pe_ranges,origin,pool_lv";

/// What lvm2 says where it would do something if the kernel had device-mapper.
const NO_KERNEL: [&str; 5] =
    ["device-mapper", "driver", "activation", "Cannot activate thin pool", "RAID module"];

/// What we refuse on purpose, and lvm2 does: a store of a snapshot is never cut below what it holds, and all of it counts while nobody can
/// ask. Like lvm2 2.03.17, we also refuse to reduce a volume that cannot be checked for a file system.
const REFUSED: [&str; 2] = ["cannot be reduced below", "must be active to safely reduce"];

/// One of the two.
pub struct Twin {
    /// Its devices.
    pub rig: Rig,
    shell: Shell,
    /// As it was after the last step.
    last: Vec<Option<FoundPv>>,
}

/// Who runs a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// lvm2 on the first twin, and ours on the second one.
    Lvm2First,
    /// The reverse.
    OursFirst,
    /// Ours on both: lvm2 needs device-mapper for it.
    Ours,
}

/// A command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub line: String,
    pub who: Who,
}

/// What came of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Came {
    /// Both did it.
    Made,
    /// Both refused.
    Refused,
    /// Only we refused, and are to: the twins differ from here on.
    Apart,
}

impl Twin {
    /// With devices of so many MiB.
    pub fn new(sizes: &[u64]) -> Result<Twin> {
        let rig = Rig::linked(sizes)?;
        Ok(Twin { shell: Shell::new(&rig)?, rig, last: Vec::new() })
    }

    /// Runs a line with lvm2.
    pub fn lvm2(&mut self, line: &str) -> Result<Said> {
        let line = words(&self.rig, line).join(" ");
        self.shell.run(&line)
    }

    /// Runs a line with ours, in this process.
    pub fn ours(&self, line: &str) -> Said {
        let words = words(&self.rig, line);
        let dir = self.rig.dir().to_string_lossy().into_owned();
        let (code, out, err) = Terminal::capture(&Root::new(self.rig.dir()), "", |t| {
            t.variables.insert("LVM_SYSTEM_DIR".to_owned(), dir);
            clvm_ctl::run(&words, t)
        });
        let is_usual = |line: &&str| USUAL.iter().any(|usual| line.contains(usual));
        let trouble = err.lines().filter(|line| !is_usual(line)).map(|line| line.trim().to_owned()).collect();
        Said { code, rows: out.lines().map(str::to_owned).collect(), trouble }
    }

    /// Reads the devices, and says whether anything was written.
    fn is_changed(&mut self) -> Result<bool> {
        let found = self.rig.scan()?;
        Ok(found != std::mem::replace(&mut self.last, found.clone()))
    }

    /// The groups, without what differs from call to call.
    fn groups(&self) -> Vec<VolumeGroup> {
        let mut groups: Vec<VolumeGroup> =
            Survey::of(&self.last).groups.into_iter().map(|found| found.group).collect();
        groups.sort_by(|one, other| one.name.cmp(&other.name));
        for group in &mut groups {
            (group.uuid, group.seqno) = (Uuid::NONE, 0);
            for pv in &mut group.pvs {
                let at = self.last.iter().flatten().position(|found| found.label.uuid == pv.uuid);
                (pv.uuid, pv.device) = (Uuid::NONE, format!("{at:?}"));
                // lvm2 takes what is before the extents off it now and then. Nobody reads it.
                pv.dev_size = 0;
            }
            group.lvs.iter_mut().for_each(|lv| (lv.uuid, lv.created) = (Uuid::NONE, None));
            group.lvs.sort_by(|one, other| one.name.cmp(&other.name));
        }
        groups
    }

    /// What both say of the devices: the same, and nothing else.
    pub fn report(&mut self, reports: &[&str]) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for report in reports {
            let line = format!("{report} --noheadings --separator ; --units s");
            let theirs = self.lvm2(&line)?;
            let ours = self.ours(&line.replacen(' ', " --driverloaded n ", 1));
            ensure!(theirs.trouble.is_empty(), "lvm2 complains: {}", theirs.trouble.join("\n"));
            ensure!(ours.trouble.is_empty(), "we complain: {}", ours.trouble.join("\n"));
            let (theirs, ours) = (self.plain(theirs.rows), self.plain(ours.rows));
            ensure!(theirs == ours, "reports differ: {}", difference(&theirs, &ours));
            all.extend(theirs);
        }
        Ok(all)
    }

    /// With the names of the lines, sorted by them.
    fn plain(&self, rows: Vec<String>) -> Vec<String> {
        let mut devices: Vec<(usize, &str)> =
            self.rig.devices.iter().enumerate().map(|(at, device)| (at, device.path.as_str())).collect();
        // loop1 begins loop12.
        devices.sort_by_key(|(_, path)| std::cmp::Reverse(path.len()));
        let named = |row: String| {
            devices.iter().fold(row.trim().to_owned(), |row, (at, path)| row.replace(path, &format!("P{at}")))
        };
        let mut rows: Vec<String> = rows.into_iter().map(named).collect();
        rows.sort();
        rows
    }

    /// Empty devices.
    pub fn clear(&self) -> Result<()> {
        for device in &self.rig.devices {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(device.image(), flags, 0, device.bytes)?;
        }
        Ok(())
    }

    /// Everything that lvm2 can look at.
    pub fn check(&mut self) -> Result<()> {
        self.report(&[LEFT, VOLUMES])?;
        let devices = (0..self.rig.devices.len()).map(|at| format!("P{at}"));
        let found = self.rig.scan()?;
        let dumps = devices.zip(found).filter(|(_, found)| found.is_some()).flat_map(|(device, found)| {
            let has_area = found.is_some_and(|found| found.areas.iter().any(|area| area.committed.is_some()));
            let metadata = has_area.then(|| format!("pvck --dump metadata {device}"));
            [Some(format!("pvck --dump headers {device}")), metadata].into_iter().flatten()
        });
        let lines: Vec<String> = dumps.chain(["vgck".to_owned(), "vgs".to_owned()]).collect();
        for line in lines {
            let said = self.lvm2(&line)?;
            ensure!(
                said.ok() && said.trouble.is_empty(),
                "lvm2 complains of {line}: {}",
                said.trouble.join("\n")
            );
        }
        let survey = Survey::of(&self.rig.scan()?);
        let findings: Vec<_> = survey.groups.iter().flat_map(|group| &group.findings).collect();
        ensure!(findings.is_empty() && survey.lost.is_empty(), "we complain: {findings:?} {:?}", survey.lost);
        Ok(())
    }
}

/// Lines that only one of both has.
fn difference(one: &[String], other: &[String]) -> String {
    let only = |one: &[String], other: &[String], sign| {
        one.iter().filter(|row| !other.contains(row)).map(|row| format!("\n{sign} {row}")).collect::<String>()
    };
    only(one, other, '<') + &only(other, one, '>')
}

/// See the module.
pub struct Twins(pub [Twin; 2]);

impl Twins {
    /// With devices of so many MiB each.
    pub fn new(sizes: &[u64]) -> Result<Twins> {
        Ok(Twins([Twin::new(sizes)?, Twin::new(sizes)?]))
    }

    /// Empty devices.
    pub fn clear(&self) -> Result<()> {
        self.0.iter().try_for_each(Twin::clear)
    }

    /// Runs a step, and sees that both twins are the same again. The first words of an error say what is wrong.
    pub fn step(&mut self, step: &Step) -> Result<Came> {
        let [first, second] = &mut self.0;
        let (theirs, own) = if step.who == Who::OursFirst { (second, first) } else { (first, second) };
        let ours = own.ours(&step.line);
        let lvm2 = if step.who == Who::Ours { theirs.ours(&step.line) } else { theirs.lvm2(&step.line)? };
        let is_kernel = |said: &Said| {
            said.trouble.iter().any(|words| NO_KERNEL.iter().any(|kernel| words.contains(kernel)))
        };
        let lvm2 = if !lvm2.ok() && ours.ok() && is_kernel(&lvm2) { theirs.ours(&step.line) } else { lvm2 };
        // A share that is one extent less than all images of a raid have, lvm2 takes for the size of each of them.
        let is_raid = |lv: &LogicalVolume| lv.segments.iter().any(|segment| segment.type_name() == "raid1");
        let is_named = |lv: &&LogicalVolume| step.line.ends_with(&format!("/{}", lv.name));
        let is_share_of_raid = || {
            step.line.contains('%')
                && own.groups().iter().flat_map(|group| &group.lvs).filter(is_named).any(is_raid)
        };
        let is_meant = |words: &String| {
            REFUSED.iter().any(|refused| words.contains(refused))
                || words.contains("matches existing size") && is_share_of_raid()
        };
        if lvm2.ok() && !ours.ok() && ours.trouble.iter().any(is_meant) {
            return Ok(Came::Apart);
        }
        // Of a volume that is to grow by a share and has no room, lvm2 says that it was resized to the size that it has. Both are the same below.
        let has_no_room = step.line.contains('%')
            && ours.trouble.iter().any(|words| words.starts_with("Insufficient suitable"));
        // And of a snapshot that is to be reduced to more than its largest size.
        let is_no_less = ours.trouble.iter().any(|words| words.contains("not less than existing size"));
        if lvm2.ok() != ours.ok() && !has_no_room && !is_no_less {
            let words = |said: &Said| format!("{} {}", said.code, said.trouble.join("\n"));
            bail!("one refuses: lvm2 {}\nours {}", words(&lvm2), words(&ours));
        }
        let [first, second] = &mut self.0;
        // What was refused has changed nothing, mostly.
        if first.is_changed()? | second.is_changed()? {
            let (one, other) = (first.report(&[VOLUMES])?, second.report(&[VOLUMES])?);
            ensure!(one == other, "twins differ: {}", difference(&one, &other));
            let (one, other) = (first.groups(), second.groups());
            let lines = |groups| format!("{groups:#?}").lines().map(str::to_owned).collect::<Vec<_>>();
            ensure!(one == other, "groups differ: {}", difference(&lines(&one), &lines(&other)));
        }
        Ok(if ours.ok() { Came::Made } else { Came::Refused })
    }

    /// Everything that lvm2 can look at.
    pub fn check(&mut self) -> Result<()> {
        self.0.iter_mut().try_for_each(Twin::check)
    }

    /// All of some steps, from empty devices on. Gives the place of the one that went wrong.
    pub fn play(&mut self, steps: &[Step]) -> Result<(), (usize, anyhow::Error)> {
        self.clear().map_err(|error| (0, error))?;
        for (at, step) in steps.iter().enumerate() {
            if self.step(step).map_err(|error| (at, error))? == Came::Apart {
                return Ok(());
            }
        }
        self.check().map_err(|error| (steps.len(), anyhow!(error)))
    }
}
