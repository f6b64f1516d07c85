//! Tests Plinth's GFS2 against fsck.gfs2 and mkfs.gfs2 from gfs2-utils, and against a stock kernel in QEMU.

mod daemon_mount;
mod kernel;
mod tools;

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use gfs2_core::fs::{BlockingMount, FsOptions, QuotaMode, Timestamp};
use gfs2_formats::make::MkfsPlan;
use gfs2_kit::{FileDisk, fill};
use testkit::command::TestCommand;
use testkit::suite::{Suite, logs};

use crate::case_group::{CaseGroup, LONG_TIMEOUT};
use crate::kernel::image;

/// Command-line options of this round.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Number of corrupted file systems to repair and then check with the stock fsck.gfs2; 200 covers each kind of corruption twice
    #[arg(long, default_value_t = 8)]
    repairs: u64,
    /// Number of entries in the largest directory that the kernel reads
    #[arg(long, default_value_t = kernel::ENTRIES)]
    entries: usize,
}

/// Registers the cases.
pub fn register<'a>(suite: &mut Suite<'a>, args: &'a Args) {
    let mut round = CaseGroup::new(suite, "gfs2", &[("gfs2-utils", "fsck.gfs2"), ("attr", "getfattr")]);
    round.add("our_file_systems_pass_stock_fsck", || {
        plinth_mkfs_passes_stock_fsck(tempfile::tempdir()?.path())
    });
    round.add("stock_file_systems_pass_fsck_after_our_writes", || {
        stock_mkfs_passes_fsck_after_writes(tempfile::tempdir()?.path())
    });
    round.add("mkfs_output_matches_stock", || tools::mkfs(tempfile::tempdir()?.path()));
    round.add("tunegfs2_and_fsck_match_stock", || tools::tune(tempfile::tempdir()?.path()));
    round.add("gfs2_edit_output_matches_stock", || tools::edit(tempfile::tempdir()?.path()));
    round.add("metadata_files_are_interchangeable", || {
        metadata_files_are_interchangeable(tempfile::tempdir()?.path())
    });
    round.add("our_repairs_pass_stock_fsck", || tools::repairs(tempfile::tempdir()?.path(), args.repairs));

    let with_kernel = || kernel::run(&image::prepare()?, tempfile::tempdir()?.path(), &logs()?, args.entries);
    round.add("qemu_shares_file_systems_with_the_kernel", with_kernel).timeout(LONG_TIMEOUT);
}

fn now() -> Result<Timestamp> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    Ok(Timestamp(now.as_secs().try_into()?, now.subsec_nanos()))
}

fn mounted(image: &Path) -> Result<BlockingMount<FileDisk>> {
    let options = FsOptions { quotas: QuotaMode::Account, ..FsOptions::default() };
    Ok(BlockingMount::open(FileDisk::open(image, true)?, options, now()?)?.0)
}

fn make_file_system(image: &Path, mib: u64, block_bytes: u32, journals: u32) -> Result<()> {
    let Timestamp(now, _) = now()?;
    let options = gfs2_formats::make::MkfsOptions {
        block_bytes,
        journals,
        now,
        uuid: [7; 16],
        ..gfs2_formats::make::MkfsOptions::default()
    };

    MkfsPlan::new(mib << 20, options)?.write(&mut FileDisk::create(image, mib << 20)?, &mut |_| ())?;
    Ok(())
}

/// Checks that neither Plinth's checker nor the stock fsck.gfs2 finds a fault.
fn assert_fsck_clean(image: &Path) -> Result<()> {
    let report = gfs2_formats::check::check(&mut FileDisk::open(image, false)?)?;
    ensure!(report.is_clean(), "our checker: {:#?}", report.faults);

    let stock =
        TestCommand::new("fsck.gfs2").arg("-n").arg(image).limit(Duration::from_secs(300)).output()?;
    ensure!(stock.ok(), "fsck.gfs2 -n: {}{}", stock.stdout, stock.stderr);
    Ok(())
}

fn plinth_mkfs_passes_stock_fsck(scratch: &Path) -> Result<()> {
    let image = scratch.join("ours");
    for (block_bytes, journals) in [(512, 2), (1024, 1), (2048, 5), (4096, 1), (4096, 30)] {
        let what = || format!("block size {block_bytes}, {journals} journals");
        make_file_system(&image, 400, block_bytes, journals)?;
        assert_fsck_clean(&image).with_context(what)?;

        let mut mount = mounted(&image)?;
        fill(&mut mount, b"ours", 3000)?;
        mount.close()?;
        assert_fsck_clean(&image).with_context(|| format!("{}, filled", what()))?;

        std::fs::File::options().write(true).open(&image)?.set_len(700 << 20)?;
        let mut mount = mounted(&image)?;
        mount.grow()?;
        mount.add_journal(8)?;
        mount.close()?;
        assert_fsck_clean(&image).with_context(|| format!("{}, grown, with an added journal", what()))?;
    }

    std::fs::remove_file(image)?;
    Ok(())
}

fn metadata_files_are_interchangeable(scratch: &Path) -> Result<()> {
    let image = scratch.join("image");
    let copy = scratch.join("copy");

    for (block_bytes, level) in [(512, 0), (4096, 1)] {
        make_file_system(&image, 64, block_bytes, 1)?;
        let mut mount = mounted(&image)?;
        fill(&mut mount, b"ours", 500)?;
        mount.close()?;

        for (is_ours, command) in [(true, "savemeta"), (true, "savemetaslow"), (false, "savemeta")] {
            std::fs::File::create(&copy)?.set_len(64 << 20)?;
            let save = format!("gfs2_edit {command} -z {level} {} meta", image.display());
            let restore = format!("gfs2_edit restoremeta meta {}", copy.display());
            for (is_ours, line) in [(is_ours, &save), (!is_ours, &restore)] {
                let output = tools::run(scratch, is_ours, line)?;
                ensure!(output.ok(), "{line} (Plinth: {is_ours}): {}", output.stderr);
            }

            assert_fsck_clean(&copy).with_context(|| format!("{save} (Plinth: {is_ours})"))?;
        }
    }

    Ok(())
}

fn stock_mkfs_passes_fsck_after_writes(scratch: &Path) -> Result<()> {
    let image = scratch.join("theirs");
    for (block_bytes, journals) in [("512", "1"), ("4096", "3")] {
        FileDisk::create(&image, 200 << 20)?;
        let make = TestCommand::new("mkfs.gfs2").args([
            "-O",
            "-p",
            "lock_nolock",
            "-b",
            block_bytes,
            "-j",
            journals,
        ]);

        make.arg(&image).success()?;
        let mut mount = mounted(&image)?;
        fill(&mut mount, b"ours", 3000)?;
        mount.close()?;
        assert_fsck_clean(&image).with_context(|| format!("block size {block_bytes}"))?;
    }

    std::fs::remove_file(image)?;
    Ok(())
}
