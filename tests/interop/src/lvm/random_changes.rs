//! Applies the same random changes to a volume group with lvm2 and with Plinth. Both must reject the same changes and allocate
//! the same extents. Sometimes Plinth's change is committed instead, and lvm2 continues from it.

use std::fmt::Write;

use anyhow::{Context, Result, bail, ensure};
use base::Entropy;
use base::random::SeededRandom;
use clvm_formats::metadata::label::PvLayout;
use clvm_formats::metadata::text::TextFormat;
use clvm_formats::metadata::vg::{Allocation, CreationInfo, SegmentArea};
use clvm_formats::metadata::{LogicalVolume, VolumeGroup};
use clvm_formats::volume::create::{CreateLv, LvLayout, create};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::resize::{ExtendLv, extend, reduce};
use clvm_formats::volume::{ChangeContext, ChangeResult, SizeSpec, group, remove, rename};

use super::Args;
use super::fixture::LvmFixture;
use super::lv_types::new_pvs;
use crate::case_group::CaseGroup;

/// Device sizes in MiB. They have few extents, so that all kinds of fragmentation occur.
const SIZES: [u64; 4] = [24, 40, 24, 17];

/// Registers the cases.
pub fn register<'a>(round: &mut CaseGroup<'_, 'a>, args: &'a Args) {
    for seed in args.seed..args.seed + args.sequences {
        round.add(&format!("random_changes_seed_{seed}"), move || sequence(seed, args.changes));
    }
}

/// An lvm2 command line, and the result of the same change in Plinth.
struct Step {
    line: String,
    change: ChangeResult,
}

fn pick<'a, T>(random: &mut SeededRandom, all: &'a [T]) -> Option<&'a T> {
    if all.is_empty() { None } else { all.get(random.below(all.len() as u64) as usize) }
}

/// Returns random PV arguments, sometimes with extent ranges and sometimes none.
fn random_pv_args(random: &mut SeededRandom, group: &VolumeGroup) -> Vec<String> {
    if random.below(3) > 0 {
        return Vec::new();
    }
    if random.below(6) == 0 {
        return vec!["@fast".to_owned()];
    }

    let mut pvs: Vec<String> = Vec::new();
    for pv in &group.pvs {
        if random.below(2) == 0 {
            let mut argument = pv.device.clone();
            if random.below(3) == 0 && pv.pe_count > 4 {
                let start = random.below(u64::from(pv.pe_count) - 2);
                let end = start + random.below(u64::from(pv.pe_count) - start);
                let written = write!(argument, ":{start}-{end}");
                debug_assert!(written.is_ok(), "writing to a string cannot fail");
            }

            let at = random.below(pvs.len() as u64 + 1) as usize;
            pvs.insert(at, argument);
        }
    }

    pvs
}

fn step(random: &mut SeededRandom, vg: &VolumeGroup, number: usize) -> Step {
    let lv = pick(random, &vg.lvs).map(|lv| lv.name.clone());
    let pvs = random_pv_args(random, vg);
    let arguments: Vec<&str> = pvs.iter().map(String::as_str).collect();
    let chosen = PvSelection::parse(vg, &arguments);
    let policies = [Allocation::Contiguous, Allocation::Cling, Allocation::Normal, Allocation::Anywhere];
    let allocation = if random.below(3) == 0 { pick(random, &policies).copied() } else { None };
    let alloc = allocation.map(|policy| format!("--alloc {policy}")).unwrap_or_default();

    let count = 1 + random.below(12) as u32;
    let stripes = 1 + random.below(3) as usize;
    let striped = if stripes > 1 { format!("-i {stripes} -I 64k") } else { String::new() };
    let is_added = random.below(4) > 0;
    let pvs = pvs.join(" ");
    let mut other = SeededRandom::new(number as u64);
    let mut ctx = ChangeContext::new(&mut other, 1_800_000_000, "node1");

    match (random.below(12), lv) {
        (0..=3, _) | (_, None) => {
            let name = format!("lv{number}");
            let is_free = random.below(12) == 0;
            let size = if is_free { SizeSpec::PercentFree(100) } else { SizeSpec::Extents(count) };
            let text = if is_free { "100%FREE".to_owned() } else { count.to_string() };

            let change = chosen.and_then(|choice| {
                let layout = LvLayout::Striped { stripes, stripe_size: 128 };
                let request = CreateLv {
                    name: Some(&name),
                    size,
                    layout,
                    choice,
                    allocation,
                    ..CreateLv::linear(vg, size)
                };

                create(vg, &request, &mut ctx)
            });

            Step {
                line: format!("lvcreate -an -Zn -Wn -y -n {name} -l {text} {striped} {alloc} vgx {pvs}"),
                change,
            }
        }
        (4..=6, Some(lv)) => {
            let change = chosen.and_then(|choice| {
                let size = SizeSpec::Extents(count);
                let request = ExtendLv { name: &lv, size, is_added, stripes: None, choice, allocation };
                extend(vg, &request, &mut ctx)
            });

            let sign = if is_added { "+" } else { "" };
            Step { line: format!("lvextend -l {sign}{count} {alloc} vgx/{lv} {pvs}"), change }
        }
        (7, Some(lv)) => {
            Step { line: format!("lvreduce -f -l {count} vgx/{lv}"), change: reduce(vg, &lv, count, None) }
        }
        (8, Some(lv)) => Step { line: format!("lvremove -f vgx/{lv}"), change: remove::remove(vg, &lv) },
        (9, Some(lv)) => {
            let new =
                pick(random, &["x_rimage_1", "pvmove7", "name", "other", "-x"]).copied().unwrap_or_default();
            let new = if random.below(2) == 0 { format!("new{number}") } else { new.to_owned() };
            Step { line: format!("lvrename vgx {lv} {new}"), change: rename::rename(vg, &lv, &new) }
        }
        (10, Some(lv)) => {
            let line = format!("lvchange --addtag t{count} --deltag t1 vgx/{lv}");
            Step { line, change: group::tag_lv(vg, &lv, &[&format!("t{count}")], &["t1"]) }
        }
        (_, Some(_)) => random_pv_step(random, vg),
    }
}

fn random_pv_step(random: &mut SeededRandom, vg: &VolumeGroup) -> Step {
    let device = pick(random, &vg.pvs).map(|pv| pv.device.clone()).unwrap_or_default();
    match random.below(5) {
        4 => {
            // Stay within the size of the smallest device.
            let mib = 5 + random.below(13);
            let size = mib * 2048;
            let line = format!("pvresize -y --setphysicalvolumesize {mib}m {device}");
            Step { line, change: group::resize_pv(vg, &device, size, size) }
        }
        0 => Step { line: format!("vgreduce vgx {device}"), change: group::reduce_group(vg, &device) },
        1 => {
            let line = format!("pvchange --addtag fast {device}");
            Step { line, change: group::tag_pv(vg, &device, &["fast"], &[]) }
        }
        2 => Step {
            line: "vgchange --alloc cling vgx".to_owned(),
            change: group::set_allocation(vg, Allocation::Cling),
        },
        _ => {
            let line = "vgchange --alloc normal vgx".to_owned();
            Step { line, change: group::set_allocation(vg, Allocation::Normal) }
        }
    }
}

/// Copies the random UUIDs and the creation times from lvm2's group into Plinth's, so that the two can be compared.
fn with_same_ids_and_times(mut ours: VolumeGroup, theirs: &VolumeGroup) -> VolumeGroup {
    for lv in &mut ours.lvs {
        if let Some(LogicalVolume { uuid, created, .. }) = theirs.lv(&lv.name) {
            lv.uuid = *uuid;
            lv.created = created.clone();
        }
    }

    // lvm2's pvresize subtracts the sectors before the first extent from the device size.
    for (ours, theirs) in ours.pvs.iter_mut().zip(&theirs.pvs) {
        if ours.dev_size == theirs.dev_size + ours.pe_start {
            ours.dev_size = theirs.dev_size;
        }
    }

    let index = |lv: &LogicalVolume| theirs.lvs.iter().position(|other| other.name == lv.name);
    ours.lvs.sort_by_key(index);
    ours
}

fn sequence(seed: u64, changes: usize) -> Result<()> {
    let fixture = LvmFixture::new(&SIZES)?;

    // A small metadata area, so that the ring buffer soon wraps around.
    let plan = PvLayout { metadata_bytes: 60 << 10, alignment: 64 << 10, ..PvLayout::default() };
    let mut random = SeededRandom::new(seed);
    let pvs = new_pvs(&fixture, &mut random, &plan)?;
    let devices: Vec<&str> = pvs.iter().map(|pv| pv.device.as_str()).collect();

    fixture.run_without_warnings(&format!("vgcreate -s 1m vgx {}", devices.join(" ")))?;
    let mut refused = 0;
    let mut made = 0;

    for number in 0..changes {
        let before = fixture.group()?.group;
        let Step { line, change } = step(&mut random, &before, number);
        let context = || format!("change {number}: {line}");

        if let Ok(next) = &change
            && random.below(4) == 0
        {
            fixture.commit(next)?;
            fixture.check("vgx").with_context(context)?;
            ensure!(
                fixture.group()?.group == *next,
                "{}: the group differs from the one that Plinth wrote",
                context()
            );

            made += 1;
            continue;
        }

        let result = fixture.lvm(&line)?;
        let theirs = fixture.group().with_context(context)?.group;

        match change {
            Ok(ours) if result.ok() => {
                made += 1;

                // Ignore the seqno, because some lvm2 commands commit without a change, or commit twice.
                let ours = VolumeGroup { seqno: theirs.seqno, ..with_same_ids_and_times(ours, &theirs) };
                if ours != theirs {
                    let lvs = [&before, &ours, &theirs]
                        .map(|group| group.print(&CreationInfo::default(), TextFormat::Disk));
                    let differs = |(one, other): &(&str, &str)| one != other;
                    let line = lvs[1].lines().zip(lvs[2].lines()).find(differs);
                    let group = [&before, &ours, &theirs].map(format_extents);

                    bail!(
                        "{}: {line:?}\nfree {:#?}\n{}",
                        context(),
                        free_extents_per_pv(&before),
                        group.join("\n")
                    );
                }
            }
            Err(refusal) if !result.ok() => {
                let text = refusal.to_string();

                // lvm2 rejects a name that looks like an option before it reads the group.
                let is_same = line.ends_with(" -x") || text.lines().all(|line| result.stderr.contains(line));
                ensure!(is_same, "{}: lvm2 reports {}, Plinth reports {text}", context(), result.stderr);

                refused += 1;
            }
            Ok(_) => {
                bail!("{}: lvm2 refuses: {}\n{:#?}", context(), result.stderr, free_extents_per_pv(&before))
            }
            Err(refusal) => {
                bail!(
                    "{}: Plinth refuses: {refusal}\n{}{:#?}",
                    context(),
                    result.text(),
                    free_extents_per_pv(&before)
                )
            }
        }
    }

    println!("       {made} applied, {refused} refused by both");
    Ok(())
}

/// Formats the extents of each LV.
fn format_extents(group: &VolumeGroup) -> String {
    let mut text = String::new();
    for lv in &group.lvs {
        text += &format!("{}:", lv.name);
        for segment in &lv.segments {
            text += &format!(" {}+{}", segment.start_extent, segment.extent_count);
            for part in segment.areas() {
                if let SegmentArea::Pv { pv, extent } = part {
                    text += &format!(" pv{pv}:{extent}");
                }
            }
        }

        text += "; ";
    }

    text
}

/// Free extents of each PV.
fn free_extents_per_pv(group: &VolumeGroup) -> Vec<String> {
    let space = clvm_formats::volume::extent_map::ExtentMap::of(group);
    let free = |(at, pv): (usize, &clvm_formats::metadata::vg::PhysicalVolume)| {
        format!("pv{at} {} {:?}", pv.device, space.free(at, 0..pv.pe_count))
    };

    group.pvs.iter().enumerate().map(free).collect()
}
