//! Measures changing a volume group with many LVs. Plinth's and lvm2's commands alternate on the same in-memory devices.
//!
//! Neither starts a process per command: Plinth's commands run in this process, and a single lvm2 process reads one command per
//! line.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base::random::SeededRandom;
use clvm_api::store::commit::{MetadataChange, commit_group};
use clvm_api::store::{scan_selected, scanner};
use clvm_formats::metadata::assemble::targets;
use clvm_formats::metadata::commit::text_for;
use clvm_formats::metadata::vg::{CreationInfo, SegmentArea};
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::create::{CreateLv, create};
use clvm_formats::volume::group::tag_group;
use clvm_formats::volume::{ChangeContext, SizeSpec};
use interop::lvm::Twin;

const LV_COUNTS: [u32; 3] = [100, 1_000, 10_000];
/// Repetitions per round. The result is the median of all of them.
const REPETITIONS: u32 = 3;
/// The goal for the commit time of the largest group.
const COMMIT_TIME_GOAL: Duration = Duration::from_millis(20);

/// Prints the table.
pub fn run(rounds: u32) -> Result<()> {
    println!(
        "| LVs | metadata, KiB | `vgs`: Plinth, lvm2 | `vgchange --addtag`: Plinth, lvm2 | Plinth's commit |"
    );
    println!("|---:|---:|---:|---:|---:|");

    let mut last = Duration::ZERO;
    for count in LV_COUNTS {
        let mut twin = Twin::new(&[2048])?;
        let bytes = fill_group(&twin, count)?;
        let times = rounds.max(1) * REPETITIONS;
        let mut report = [vec![], vec![]];
        let mut change = [vec![], vec![]];
        let mut commits = vec![];

        for _ in 0..times {
            for (column, is_plinth) in [(0, true), (1, false)] {
                report[column].push(time_command(&mut twin, is_plinth, "vgs vg")?);
                for line in ["vgchange --addtag a vg", "vgchange --deltag a vg"] {
                    change[column].push(time_command(&mut twin, is_plinth, line)?);
                }
            }
            commits.push(time_commit_only(&twin)?);
        }

        last = median(commits);
        let [report, change] = [report, change]
            .map(|[plinth, lvm2]| format!("{:.1}, {:.1} ms", ms(median(plinth)), ms(median(lvm2))));
        println!("| {count} | {} | {report} | {change} | {:.1} ms |", bytes >> 10, ms(last));
    }

    let verdict = if last <= COMMIT_TIME_GOAL { "met" } else { "**missed**" };
    println!("\nGoal: commit {} LVs in at most {:.0} ms: {verdict}.\n", LV_COUNTS[2], ms(COMMIT_TIME_GOAL));
    Ok(())
}

fn median(mut all: Vec<Duration>) -> Duration {
    all.sort_unstable();
    all[all.len() / 2]
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn time_command(twin: &mut Twin, is_plinth: bool, line: &str) -> Result<Duration> {
    let began = Instant::now();
    let output = if is_plinth { twin.run_plinth(line) } else { twin.lvm2(line)? };
    let took = began.elapsed();
    ensure!(output.ok(), "{line}: {}", output.diagnostics.join("\n"));

    Ok(took)
}

/// Creates a group of `count` LVs and returns the size of its metadata text in bytes.
pub fn fill_group(twin: &Twin, count: u32) -> Result<usize> {
    for line in ["pvcreate --metadatasize 16m P0", "vgcreate -s 64k vg P0"] {
        let output = twin.run_plinth(line);
        ensure!(output.ok(), "{line}: {}", output.diagnostics.join("\n"));
    }

    let mut random = SeededRandom::new(1);
    let empty = twin.rig.group()?.group;
    let mut context = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let mut group = create(&empty, &CreateLv::linear(&empty, SizeSpec::Extents(1)), &mut context)?;
    let one = group.lvs.remove(0);

    for number in 0..count {
        let mut lv = one.clone();
        lv.name = format!("volume-{number:05}");
        lv.uuid = Uuid::random(context.entropy);

        for part in lv.segments.iter_mut().flat_map(|segment| segment.areas_mut()) {
            if let SegmentArea::Pv { extent, .. } = part {
                *extent = number * 2;
            }
        }

        group.lvs.push(lv);
    }

    group.check().context("the generated volume group is invalid")?;
    twin.rig.commit(&group)?;
    Ok(twin.rig.group()?.text.len())
}

/// Times only the commit: the new metadata text is formatted, parsed again, checked, and written with its three flushes.
fn time_commit_only(twin: &Twin) -> Result<Duration> {
    let open = |device: &interop::lvm::Device| clvm_api::store::open(device.path.as_ref());
    let scan = scan_selected(
        twin.rig.devices.iter().map(open).collect::<Result<_, _>>()?,
        scanner::DEVICE_SCAN_TIMEOUT,
    );

    let group: &VolumeGroup = &scan.groups_named("vg").next().context("cannot find the volume group")?.group;
    let next = tag_group(group, &["b"], &[])?;
    let began = Instant::now();
    next.check()?;

    let text = text_for(&next, &CreationInfo::default(), &targets(&next, &scan.pvs));
    commit_group(&scan, &MetadataChange { uuid: group.uuid, from: group.seqno, text: &text }, Some(&next))?;
    Ok(began.elapsed())
}
