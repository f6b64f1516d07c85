//! Runs random command sequences with lvm2 and Plinth taking turns. After each sequence, both must report the same about the
//! devices, and lvm2 must find no problem. Both must reject the same commands.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use anyhow::{Result, bail, ensure};
use base::Entropy;
use base::random::SeededRandom;
use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::assemble::AssembledGroups;
use testkit::interrupt;

use super::Args;
use super::device_sets::{DeviceSetPair, Step, StepOutcome, ToolAssignment, Twin};
use crate::case_group::CaseGroup;

/// Device sizes in MiB. They have few extents, so that all kinds of fragmentation occur.
const SIZES: [u64; 4] = [24, 40, 24, 17];
/// Concurrent sequences per CPU. The two tools spend time waiting for each other and for their devices.
const THREADS: usize = 3;
/// The number of failed sequences after which the rest are skipped.
const FAILURES_MAX: usize = 12;

/// Registers the cases.
pub fn register<'a>(round: &mut CaseGroup<'_, 'a>, args: &'a Args) {
    round.add("random_command_sequences_match_lvm2", || {
        all(&Vec::from_iter(args.seed..args.seed + args.runs), args)
    });
}

/// Runs the sequences for all seeds, on all CPUs.
fn all(seeds: &[u64], args: &Args) -> Result<()> {
    let [next, done, made, refused] = [(); 4].map(|()| AtomicU64::new(0));
    let faults = Mutex::new(Vec::new());
    let one = || -> Result<()> {
        let mut sets = DeviceSetPair::new(&SIZES)?;
        while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
            match sequence(&mut sets, *seed, args.lines) {
                Ok((applied, rejected)) => {
                    done.fetch_add(1, Ordering::Relaxed);
                    made.fetch_add(applied, Ordering::Relaxed);
                    refused.fetch_add(rejected, Ordering::Relaxed);
                }
                // The interrupt also stopped lvm2, so this is not a real failure.
                Err(_) if interrupt::is_requested() => return Ok(()),
                Err(fault) => {
                    let mut faults = base::lock(&faults);
                    faults.push(format!("{fault:#}"));

                    if faults.len() >= FAILURES_MAX {
                        return Ok(());
                    }
                }
            }
        }

        Ok(())
    };

    let threads = std::thread::available_parallelism().map_or(1, usize::from) * THREADS;
    std::thread::scope(|scope| -> Result<()> {
        let running: Vec<_> = (0..threads.min(seeds.len())).map(|_| scope.spawn(one)).collect();
        let panicked = |_| Err(anyhow::anyhow!("a thread panicked"));
        running.into_iter().try_for_each(|thread| thread.join().unwrap_or_else(panicked))
    })?;

    let [done, made, refused] = [done, made, refused].map(AtomicU64::into_inner);
    println!("       {done} of {} passed: {made} commands applied, {refused} refused by both", seeds.len());

    let faults = faults.into_inner().unwrap_or_else(PoisonError::into_inner);
    ensure!(faults.is_empty(), "{}", faults.join("\n\n"));
    ensure!(!interrupt::is_requested(), "interrupted");
    Ok(())
}

fn sequence(sets: &mut DeviceSetPair, seed: u64, lines: usize) -> Result<(u64, u64)> {
    sets.clear()?;
    let mut random = SeededRandom::new(seed);
    let mut steps = Vec::new();
    let mut outcomes = Vec::new();

    let fault = loop {
        let has_diverged = outcomes.last() == Some(&StepOutcome::Diverged);
        if steps.len() == lines || has_diverged {
            match if has_diverged { Ok(()) } else { sets.check() } {
                Ok(()) => {
                    let made = outcomes.iter().filter(|outcome| **outcome == StepOutcome::Succeeded).count();
                    return Ok((made as u64, (outcomes.len() - made) as u64));
                }
                Err(fault) => break fault,
            }
        }

        let step = ExistingObjects::of(&sets.0[0])?.step(&mut random, steps.len());
        steps.push(step);

        match sets.step(&steps[steps.len() - 1]) {
            Ok(outcome) => outcomes.push(outcome),
            Err(fault) => break fault,
        }
    };

    if interrupt::is_requested() {
        return Err(fault);
    }

    let (steps, fault) = shrink(sets, steps, fault);
    let shown: String = steps.iter().map(|step| format!("\n    {:?}: {}", step.tools, step.line)).collect();
    bail!("seed {seed}: {fault:#}\nafter{shown}")
}

/// Returns the category of a failure: its message up to the first colon.
fn failure_category(fault: &anyhow::Error) -> String {
    fault.to_string().split(':').next().unwrap_or_default().to_owned()
}

/// Shrinks a failing sequence by removing steps, first halves and then ever smaller parts.
fn shrink(
    sets: &mut DeviceSetPair,
    mut steps: Vec<Step>,
    mut fault: anyhow::Error,
) -> (Vec<Step>, anyhow::Error) {
    let wanted = failure_category(&fault);
    let mut part = steps.len().div_ceil(2);
    while part > 0 {
        let mut at = 0;
        while at < steps.len() {
            let mut fewer = steps.clone();
            fewer.drain(at..(at + part).min(steps.len()));

            match sets.play(&fewer) {
                Err((last, error)) if failure_category(&error) == wanted => {
                    fewer.truncate(last + 1);
                    steps = fewer;
                    fault = error;
                }
                _ => at += part,
            }
        }

        part /= 2;
    }

    (steps, fault)
}

/// The existing objects that command lines can refer to.
struct ExistingObjects {
    groups: Vec<VolumeGroup>,
    /// The group of each device, as an index into `groups`.
    owners: Vec<Option<usize>>,
}

impl ExistingObjects {
    fn of(twin: &Twin) -> Result<ExistingObjects> {
        let found = twin.rig.scan()?;
        let groups: Vec<VolumeGroup> =
            AssembledGroups::of(&found).groups.into_iter().map(|found| found.group).collect();

        let owner = |found: &Option<clvm_formats::metadata::scan::FoundPv>| {
            let uuid = found.as_ref()?.label.uuid;
            groups.iter().position(|group| group.pvs.iter().any(|pv| pv.uuid == uuid))
        };

        let owners = found.iter().map(owner).collect();
        Ok(ExistingObjects { groups, owners })
    }

    fn step(&self, random: &mut SeededRandom, number: usize) -> Step {
        let tools =
            if random.below(2) == 0 { ToolAssignment::Lvm2First } else { ToolAssignment::PlinthFirst };
        let size = ["1m", "512k", "2m"][random.below(3) as usize];

        if number == 0 {
            return Step { line: format!("vgcreate -y -s {size} va P0 P1 P2"), tools };
        }

        let mut picker = ArgumentPicker { objects: self, random };
        let line = match picker.below(40) {
            0..=9 => picker.create(),
            10..=14 => picker.resize(),
            15..=17 => format!("lvremove -f {}", picker.volume()),
            18 => format!("lvrename {} {}", picker.volume(), picker.name()),
            19..=21 => picker.change(),
            22..=31 => picker.group_command(size),
            _ => return Step { line: picker.plinth_only_command(), tools: ToolAssignment::PlinthOnly },
        };

        Step { line, tools }
    }
}

/// Chooses random arguments, mostly existing objects and sometimes missing ones.
struct ArgumentPicker<'d> {
    objects: &'d ExistingObjects,
    random: &'d mut SeededRandom,
}

impl ArgumentPicker<'_> {
    fn below(&mut self, end: u64) -> u64 {
        self.random.below(end)
    }

    fn choose<'a>(&mut self, all: &[&'a str]) -> &'a str {
        all[self.random.below(all.len() as u64) as usize]
    }

    fn name(&mut self) -> &'static str {
        self.choose(&["a", "b", "c", "d", "e", "f"])
    }

    fn group(&mut self) -> String {
        let groups = &self.objects.groups;
        if groups.is_empty() || self.random.below(20) == 0 {
            return self.choose(&["va", "vb"]).to_owned();
        }

        groups[self.random.below(groups.len() as u64) as usize].name.clone()
    }

    fn volume(&mut self) -> String {
        let objects = self.objects;
        let named = |group: &VolumeGroup| {
            let shown = group.lvs.iter().zip(group.visible()).filter(|(_, is_visible)| *is_visible);
            shown.map(|(lv, _)| format!("{}/{}", group.name, lv.name)).collect::<Vec<_>>()
        };

        let all: Vec<String> = objects.groups.iter().flat_map(named).collect();
        if all.is_empty() || self.below(20) == 0 {
            return format!("{}/{}", self.group(), self.name());
        }

        all[self.below(all.len() as u64) as usize].clone()
    }

    /// Chooses a device, usually one in `group`, or a free one if `group` is `None`.
    fn device(&mut self, group: Option<&str>) -> String {
        let owner = group.and_then(|name| self.objects.groups.iter().position(|group| group.name == name));
        let owners = self.objects.owners.iter().enumerate();
        let fitting: Vec<usize> = owners.filter(|(_, of)| **of == owner).map(|(at, _)| at).collect();
        if fitting.is_empty() || self.below(8) == 0 {
            return format!("P{}", self.below(self.objects.owners.len() as u64));
        }

        format!("P{}", fitting[self.below(fitting.len() as u64) as usize])
    }

    /// Chooses the PVs for new extents, often none to allow any PV.
    fn choose_pvs(&mut self, group: &str) -> String {
        let mut pvs = String::new();
        if self.below(3) == 0 {
            for _ in 0..=self.below(2) {
                let device = self.device(Some(group));
                if pvs.contains(&device) {
                    continue;
                }

                pvs += &format!(" {device}");
                if self.below(4) == 0 {
                    let start = self.below(8);
                    pvs += &format!(":{start}-{}", start + self.below(8));
                }
            }
        }

        pvs
    }

    fn policy(&mut self) -> &'static str {
        self.choose(&[
            "",
            "",
            "",
            "",
            " --alloc contiguous",
            " --alloc cling",
            " --alloc normal",
            " --alloc anywhere",
        ])
    }

    fn size(&mut self) -> String {
        match self.below(12) {
            0 => format!("-l {}%FREE", 1 + self.below(100)),
            1 => format!("-l {}%VG", 1 + self.below(60)),
            2 => format!("-L {}k", 1 + self.below(9000)),
            3 => "-l 500".to_owned(),
            _ => format!("-l {}", 1 + self.below(12)),
        }
    }

    fn create(&mut self) -> String {
        let group = self.group();
        let name = self.name();
        let size = self.size();
        let policy = self.policy();

        let kind = match self.below(12) {
            0..=2 => format!(" -i {} -I {}k", 1 + self.below(4), 4 << self.below(8)),
            3 => " --type zero".to_owned(),
            4 => " --type error".to_owned(),
            _ => String::new(),
        };

        let more = self.choose(&[
            "",
            "",
            "",
            "",
            " -pr",
            " --addtag new",
            " -ky",
            " --setautoactivation n",
            " -r 64",
        ]);

        let pvs = if kind.contains("type") { String::new() } else { self.choose_pvs(&group) };
        format!("lvcreate -y -an -Zn -Wn -n {name} {size}{kind}{policy}{more} {group}{pvs}")
    }

    fn resize(&mut self) -> String {
        let volume = self.volume();
        let size = self.size();
        let policy = self.policy();
        let group = volume.split('/').next().unwrap_or_default().to_owned();

        match self.below(6) {
            0 => format!("lvreduce -y -f -l -{} {volume}", 1 + self.below(6)),
            1 => format!("lvreduce -y -f {size} {volume}"),
            2 => format!("lvresize -y -f {size} {volume}"),
            3 => format!("lvextend -y {size}{policy} {volume}"),
            _ => format!("lvextend -y -l +{}{policy} {volume}{}", 1 + self.below(9), self.choose_pvs(&group)),
        }
    }

    fn change(&mut self) -> String {
        let choice = self.choose(&[
            "--addtag t1",
            "--addtag t2",
            "--deltag t1",
            "-pr",
            "-prw",
            "--alloc contiguous",
            "--alloc inherit",
            "-C y",
            "-ky",
            "-kn",
            "--setautoactivation n",
            "--setautoactivation y",
            "-r 128",
            "-r auto",
        ]);
        format!("lvchange -y {choice} {}", self.volume())
    }

    /// Returns a random command for PVs or groups.
    fn group_command(&mut self, size: &str) -> String {
        let group = self.group();
        let member = self.device(Some(&group));
        let free = self.device(None);
        let tag = self.choose(&["t1", "t2"]);

        match self.below(20) {
            0 => format!("vgextend -y {group} {free}"),
            1..=3 => format!("vgreduce {group} {member}"),
            4 => format!("vgrename {group} {}", self.choose(&["va", "vb", "vc"])),
            5 => format!("vgcreate -y -s {size} {} {free}", self.choose(&["va", "vb"])),
            6 => format!("vgremove -f {group}"),
            7 => format!("vgchange --addtag {tag} {group}"),
            8 => format!("vgchange --deltag {tag} {group}"),
            9 => format!(
                "vgchange {} {group}",
                self.choose(&["-s 256k", "-s 1m", "-s 2m", "-l 3", "-l 0", "-p 3", "-p 0", "-xn", "-xy"])
            ),
            10 => format!(
                "vgchange --alloc {} {group}",
                self.choose(&["contiguous", "cling", "normal", "anywhere"])
            ),
            11 => format!("pvchange -x{} {member}", self.choose(&["n", "y", "y"])),
            12 => format!("pvchange --addtag {tag} {member}"),
            13 => format!("pvchange --metadataignore {} {member}", self.choose(&["y", "n"])),
            14 => format!("pvresize -y --setphysicalvolumesize {}m {member}", 8 + self.below(9)),
            15 => format!("pvresize {member}"),
            16 => format!(
                "pvcreate -y {} {free}",
                self.choose(&["", "--metadatacopies 2", "--metadatasize 2m", "--metadatacopies 0"])
            ),
            17 => format!("pvremove {free}"),
            18 => format!("vgexport {group}"),
            _ => format!("vgimport {group}"),
        }
    }

    /// Returns a random command for which lvm2 would need device-mapper.
    fn plinth_only_command(&mut self) -> String {
        let group = self.group();
        let volume = self.volume();
        let name = self.name();
        let member = self.device(Some(&group));
        let size = 1 + self.below(8);

        match self.below(8) {
            0 => format!("lvcreate -y -an --type raid1 -l {size} -n {name} {group}"),
            1 => format!("lvcreate -y -an -s -l {size} -n {name} {volume}"),
            2 => format!("lvcreate -y -an -T -l {size} {group}/{name}"),
            3 => format!("lvcreate -y -an -V {size}m --thinpool {volume} -n {name}"),
            4 => format!("lvconvert -y -m1 {volume}"),
            5 => format!("lvconvert -y -m0 {volume}"),
            _ => format!("pvmove {member}"),
        }
    }
}
