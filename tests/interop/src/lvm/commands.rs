//! Runs the same command lines with lvm2 and with Plinth, each on its own devices. The exit codes, both output streams and the
//! resulting metadata must match.

use std::path::Path;

use anyhow::{Result, ensure};
use base::random::SeededRandom;
use clvm_formats::metadata::label::PvLayout;
use testkit::command::{Output, TestCommand};

use super::command_lines::{ALLOCATION, GROUPS, PROGRAMS, REPORTS, SITES, VOLUMES};
use super::fixture::LvmFixture;
use super::lv_types::{group_with_all_lv_types, new_pvs};
use crate::case_group::CaseGroup;
use crate::target::our_binary;

/// Device sizes in MiB.
const SIZES: [u64; 4] = [64; 4];
/// Messages that lvm2 prints for any command if the kernel has no device-mapper.
const NO_DM_MESSAGES: [&str; 5] = [
    "/dev/mapper/control",
    "Failure to communicate",
    "Check that device-mapper",
    "Incompatible libdevmapper",
    "Failed to check for active volumes",
];
/// The report that is compared after each change.
pub const STATE_REPORT: &str = "pvs --segments -o pv_name,pv_attr,pv_size,pv_tags,pe_start,vg_name,vg_attr,vg_tags,max_lv,max_pv,vg_extent_size,\
                    vg_autoactivation,lv_count,pvseg_start,pvseg_size,lv_name,lv_attr,lv_tags,lv_read_ahead,lv_minor";

/// Registers the cases.
pub fn register(round: &mut CaseGroup<'_, '_>) {
    round.add("volume_commands_match_lvm2", || compare_changes(VOLUMES));
    round.add("pv_and_group_commands_match_lvm2", || compare_changes(GROUPS));
    round.add("allocation_and_sizes_match_lvm2", || compare_changes(ALLOCATION));
    round.add("site_commands_match_lvm2", || compare_changes(SITES));
    round.add("reports_match_lvm2", || compare_reports(REPORTS));
    round.add("reports_for_programs_match_lvm2", || compare_reports(PROGRAMS));
}

/// Runs a Plinth command with the fixture's settings.
pub fn run_plinth(fixture: &LvmFixture, binary: &Path, args: &[String]) -> Result<Output> {
    let run = TestCommand::new(binary)
        .args(args)
        .env("LVM_SYSTEM_DIR", fixture.dir())
        .env("PLINTH_ROOT", fixture.dir());
    run.env("TZ", "UTC").output()
}

/// Splits a line into words as a shell does, and substitutes the fixture's device paths.
pub fn split_args(fixture: &LvmFixture, line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;

    for character in line.chars() {
        match (quote, character) {
            (Some(open), character) if character == open => quote = None,
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, ' ') => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }

    words.extend(word);
    let with_device = |word: String| {
        let at = (0..fixture.devices.len()).find(|at| word.split(':').next() == Some(&format!("P{at}")));
        at.map_or_else(|| word.clone(), |at| word.replacen(&format!("P{at}"), &fixture.devices[at].path, 1))
    };

    words.into_iter().map(with_device).collect()
}

/// Normalises output by removing what varies between devices and between calls.
fn normalize_output(fixture: &LvmFixture, text: &str) -> String {
    let mut text = text.replace(&*fixture.dir().to_string_lossy(), "DIR");

    // Replace longer names first, because loop1 is a prefix of loop12.
    let mut devices: Vec<(usize, &str)> =
        fixture.devices.iter().enumerate().map(|(at, device)| (at, device.path.as_str())).collect();
    devices.sort_by_key(|(_, path)| std::cmp::Reverse(path.len()));

    for (at, path) in devices {
        text = text.replace(path, &format!("/dev/P{at}"));
    }

    let is_compared = |line: &&str| !NO_DM_MESSAGES.iter().any(|message| line.contains(message));
    let normalize_line = |line: &str| {
        let is_uuid = |word: &str| word.len() == 38 && word.split('-').count() == 7;
        let word = |word: &str| if is_uuid(word) { "UUID".to_owned() } else { word.to_owned() };
        line.split_whitespace().map(word).collect::<Vec<_>>().join(" ")
    };

    text.lines().filter(is_compared).map(normalize_line).collect::<Vec<_>>().join("\n")
}

fn normalized(fixture: &LvmFixture, output: &Output) -> (Option<i32>, String, String) {
    let errors = normalize_output(fixture, &output.stderr);

    // Move this warning to the end, because its position depends on when lvm2 releases a group.
    let (last, mut errors): (Vec<&str>, Vec<&str>) =
        errors.lines().partition(|line| line.contains("NOT backed up"));
    errors.extend(last);

    (output.code, normalize_output(fixture, &output.stdout), errors.join("\n"))
}

/// Splits a line into words and adds `--driverloaded n`, so that the command ignores which volumes are active.
fn without_kernel(fixture: &LvmFixture, line: &str) -> Vec<String> {
    let mut words = split_args(fixture, line);
    words.splice(1..1, ["--driverloaded".to_owned(), "n".to_owned()]);
    words
}

/// Runs commands that change metadata with both tools, and compares the results.
fn compare_changes(lines: &str) -> Result<()> {
    let binary = our_binary()?;
    let lvm2_fixture = LvmFixture::new(&SIZES)?;
    let plinth_fixture = LvmFixture::new(&SIZES)?;
    let mut count = 0;

    for line in lines.lines().filter(|line| !line.is_empty()) {
        let lvm2 = normalized(&lvm2_fixture, &lvm2_fixture.run(&split_args(&lvm2_fixture, line))?);
        let plinth = normalized(
            &plinth_fixture,
            &run_plinth(&plinth_fixture, &binary, &without_kernel(&plinth_fixture, line))?,
        );

        ensure!(lvm2 == plinth, "{line}:\nlvm2 {lvm2:#?}\nours {plinth:#?}");

        // Use lvm2 to read the devices of both.
        let left = [&lvm2_fixture, &plinth_fixture].map(|fixture| {
            Ok::<_, anyhow::Error>(normalized(fixture, &fixture.run(&split_args(fixture, STATE_REPORT))?))
        });
        let [lvm2, plinth] = left;
        let lvm2 = lvm2?;
        let plinth = plinth?;

        ensure!(lvm2 == plinth, "{line}: the resulting metadata differs\nlvm2 {lvm2:#?}\nours {plinth:#?}");
        count += 1;
    }

    println!("       {count} command lines");
    Ok(())
}

/// Runs report commands with both tools on the same devices.
fn compare_reports(lines: &str) -> Result<()> {
    let binary = our_binary()?;
    let fixture = LvmFixture::new(&[301, 301, 64])?;
    let mut random = SeededRandom::new(7);
    let pvs = new_pvs(&fixture, &mut random, &PvLayout::default())?;

    fixture.commit(&group_with_all_lv_types("vgx", &pvs[..2])?)?;
    let mut count = 0;

    for line in lines.lines().filter(|line| !line.is_empty()) {
        let lvm2 = fixture.run(&split_args(&fixture, line))?;
        let plinth = run_plinth(&fixture, &binary, &without_kernel(&fixture, line))?;

        // Compare exactly, including the column widths.
        let comparable = |output: &Output| {
            let is_compared = |line: &&str| !NO_DM_MESSAGES.iter().any(|message| line.contains(message));
            (
                output.code,
                output.stdout.clone(),
                output.stderr.lines().filter(is_compared).collect::<Vec<_>>().join("\n"),
            )
        };

        let lvm2 = comparable(&lvm2);
        let plinth = comparable(&plinth);
        ensure!(
            lvm2 == plinth,
            "{line}:\nlvm2 {} {}\n{}ours {} {}\n{}",
            show(lvm2.0),
            lvm2.2,
            lvm2.1,
            show(plinth.0),
            plinth.2,
            plinth.1
        );

        count += 1;
    }

    println!("       {count} command lines");
    Ok(())
}

fn show(code: Option<i32>) -> String {
    code.map_or_else(|| "a signal".to_owned(), |code| code.to_string())
}
