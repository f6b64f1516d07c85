//! Runs thin-provisioning-tools on Plinth's metadata, and Plinth on the metadata that those tools write.

// The tools need real files.
#![allow(clippy::disallowed_methods)]

use std::process::Command;

use base::random::SeededRandom;
use world::{TestDir, each_seed};

use super::metadata::{BLOCKS, Model, cut_power_at_each_write, step};
use super::*;
use crate::thin::block_bytes::{BlockBytes, u64_at};
use crate::thin::data_space_map::set_bits;
use crate::thin::layout::{BITMAP_ENTRIES, BlockKind};

fn run(name: &str, args: &[&str]) -> String {
    let output = Command::new(name).args(args).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stderr.is_empty(), "{name} {args:?}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the output of `thin_dump` without its `flags` attribute and blank lines.
fn stock_dump(file: &str) -> String {
    run("thin_dump", &[file]).replace(r#" flags="0""#, "").replace("\n\n", "\n")
}

#[test]
fn stock_tools_accept_and_round_trip_metadata_long_running_needs_thin_check() {
    each_seed(12, |seed| {
        let mut random = SeededRandom::new(seed);
        let test_dir = TestDir::new();
        let file = |name: &str| test_dir.path(name).to_str().unwrap().to_owned();
        let log = LoggingDevice::new(4096);
        let mut pool = open(&log, BLOCKS);
        let mut model = Model::new();

        let mut time = 0;
        for round in 0..5 {
            for _ in 0..60 {
                step(&pool, &mut io(&log), &mut random, &mut model, &mut time);
            }

            pool.commit(&mut io(&log)).unwrap();
            let ours = file("ours");
            std::fs::write(&ours, &log.borrow().bytes).unwrap();
            run("thin_check", &["-q", &ours]);

            let text = dump(&pool, &mut io(&log));
            assert_eq!(stock_dump(&ours), text);

            if round == 2 {
                // Both devices grow.
                let bytes = log.borrow().bytes.len();
                log.borrow_mut().bytes.resize(bytes * 5, 0);
                pool = open(&log, BLOCKS * 2);
            }

            if round % 2 == 1 {
                // Continue with the metadata that `thin_restore` builds from the dump.
                let xml = file("xml");
                let theirs = file("theirs");
                std::fs::write(&xml, &text).unwrap();
                std::fs::write(&theirs, vec![0; log.borrow().bytes.len()]).unwrap();
                run("thin_restore", &["-q", "-i", &xml, "-o", &theirs]);
                log.borrow_mut().bytes = std::fs::read(&theirs).unwrap();
                pool = open(&log, if round < 2 { BLOCKS } else { BLOCKS * 2 });
                assert_eq!(dump(&pool, &mut io(&log)), text);
            }
        }
    });
}

#[test]
fn stock_tools_accept_metadata_after_power_cut_needs_thin_check() {
    let mut random = SeededRandom::new(1);
    let test_dir = TestDir::new();
    let log = LoggingDevice::new(1024);
    let pool = open(&log, BLOCKS);
    let mut model = Model::new();
    let mut time = 0;

    for _ in 0..250 {
        step(&pool, &mut io(&log), &mut random, &mut model, &mut time);
    }

    let crashed = test_dir.path("crashed").to_str().unwrap().to_owned();
    let checked = cut_power_at_each_write(&log.borrow(), &mut random, |image| {
        std::fs::write(&crashed, image).unwrap();
        run("thin_check", &["-q", &crashed]);
    });

    assert!(checked > 100, "{checked}");
}

/// Metadata of 64 MiB or more has several bitmaps in its own space map.
#[test]
fn metadata_with_several_bitmaps_is_valid_and_can_be_reopened_needs_thin_check() {
    let mut random = SeededRandom::new(1);
    let test_dir = TestDir::new();
    let log = LoggingDevice::new(BITMAP_ENTRIES as usize + 1);
    let pool = open(&log, BLOCKS);
    let mut model = Model::new();
    let mut time = 0;
    for _ in 0..60 {
        step(&pool, &mut io(&log), &mut random, &mut model, &mut time);
    }
    pool.commit(&mut io(&log)).unwrap();
    let expected = dump(&pool, &mut io(&log));
    let check = || {
        let file = test_dir.write_file("metadata", &log.borrow().bytes);
        run("thin_check", &["-q", file.to_str().unwrap()]);
    };
    let reopen = || assert_eq!(dump(&open(&log, BLOCKS), &mut io(&log)), expected);
    check();
    reopen();

    // Release 0.2 left the index entry of an unused bitmap empty.
    let at = pool.read().blocks.superblock.metadata.bitmaps;
    let edit = |at: u64, kind: BlockKind, change: &mut dyn FnMut(&mut BlockBytes)| {
        let mut log = log.borrow_mut();
        let block = log.bytes[at as usize * BLOCK_BYTES..].first_chunk_mut().unwrap();
        change(block);
        kind.seal(at, block);
    };
    let mut bitmaps = [0; 2];
    edit(at, BlockKind::Index, &mut |index| {
        bitmaps = [16, 32].map(|offset| u64_at(index, offset));
        index[32..48].fill(0);
    });
    edit(bitmaps[0], BlockKind::Bitmap, &mut |bitmap| set_bits(bitmap, bitmaps[1], 0));
    reopen();
    check();

    log.borrow_mut().bytes.resize((2 * BITMAP_ENTRIES as usize + 1) * BLOCK_BYTES, 0);
    reopen();
    check();
}
