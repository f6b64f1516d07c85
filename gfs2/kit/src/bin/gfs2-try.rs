//! A manual test tool that creates, replays and checks a GFS2 image.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a program with files")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use clap::{Parser, Subcommand};
use gfs2_core::{BlockingMount, QuotaMode, Timestamp};
use gfs2_journal::{JournalLocation, SystemFiles, replay};
use gfs2_make::{MkfsOptions, MkfsPlan};
use gfs2_ondisk::{Disk, Overlay};
use plinth_gfs2_kit::{FileDisk, ListingLine, fill, tree};

/// Tries our GFS2 on an image.
#[derive(Parser)]
#[command(name = "gfs2-try")]
struct Cli {
    #[command(subcommand)]
    job: Job,
}

#[derive(Subcommand)]
enum Job {
    /// Makes a file system in a new file
    Make {
        /// The file
        image: PathBuf,
        /// How large it is to be
        #[arg(long, default_value_t = 256)]
        mib: u64,
        /// Bytes of a block
        #[arg(long, default_value_t = 4096)]
        block: u32,
        /// How many journals
        #[arg(long, default_value_t = 1)]
        journals: u32,
    },
    /// Checks an image, and leaves it as it is
    Check {
        /// The file
        image: PathBuf,
        /// Checks what it is once its journals are replayed
        #[arg(long)]
        replay: bool,
    },
    /// Fills a file system with something of everything
    Fill {
        /// The file
        image: PathBuf,
        /// The directory to make for it
        #[arg(long, default_value = "ours")]
        name: String,
        /// Names in the largest directory
        #[arg(long, default_value_t = 2000)]
        names: usize,
        /// Leaves the journal as after a power cut
        #[arg(long)]
        cut: bool,
    },
    /// Says what is in a file system, a line for each name: number, mode, links, owner, group, size, blocks of 512 bytes, time, digest, path, attributes
    List {
        /// The file
        image: PathBuf,
        /// The journal to use
        #[arg(long, default_value_t = 0)]
        jid: usize,
        /// Prints only where that differs from this list
        #[arg(long)]
        compare: Option<PathBuf>,
    },
}

fn main() -> ExitCode {
    match run(Cli::parse().job) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("gfs2-try: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(job: Job) -> Result<bool> {
    match job {
        Job::Make { image, mib, block, journals } => {
            let options =
                MkfsOptions { block_bytes: block, journals, uuid: [7; 16], ..MkfsOptions::default() };
            let plan = MkfsPlan::new(mib << 20, options)?;
            plan.write(&mut FileDisk::create(&image, mib << 20)?, &mut |_| ())?;
            println!("{} groups, journals of {} MiB", plan.groups().len(), plan.journal_mib);
            Ok(true)
        }
        Job::Check { image, replay } => {
            let mut disk = Overlay::new(FileDisk::open(&image, false)?);
            if replay {
                replay_all(&mut disk)?;
            }
            let report = gfs2_check::check(&mut disk)?;
            report.faults.iter().for_each(|fault| println!("{fault}"));
            println!(
                "{} inodes, {} of them unlinked; {} faults",
                report.inodes,
                report.unlinked.len(),
                report.faults.len() as u64 + report.more
            );
            Ok(report.is_clean())
        }
        Job::Fill { image, name, names, cut } => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
            let now = Timestamp(now.as_secs().try_into()?, now.subsec_nanos());
            let options =
                gfs2_core::FsOptions { quotas: QuotaMode::Account, ..gfs2_core::FsOptions::default() };
            let (mut mount, _) = BlockingMount::open(FileDisk::open(&image, true)?, options, now)?;
            mount.reap()?;
            fill(&mut mount, name.as_bytes(), names)?;
            mount.sync()?;
            if !cut {
                mount.close()?;
            }
            Ok(true)
        }
        Job::List { image, jid, compare: list } => {
            let disk = Overlay::new(FileDisk::open(&image, false)?);
            let options = gfs2_core::FsOptions { jid, ..gfs2_core::FsOptions::default() };
            let (mut mount, _) = BlockingMount::open(disk, options, Timestamp::default())?;
            let found = tree(&mut mount)?;
            match list {
                Some(list) => return Ok(compare(&found, &std::fs::read_to_string(list)?)),
                None => found.iter().for_each(|line| println!("{line}")),
            }
            Ok(true)
        }
    }
}

/// Compares the tree with an expected listing, matching lines by path.
fn compare(found: &[ListingLine], expected: &str) -> bool {
    let lines = expected.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let mut expected: BTreeMap<&str, &str> =
        lines.filter_map(|line| Some((line.split(' ').nth(9)?, line))).collect();
    let mut differences = 0;
    for line in found {
        let (text, wanted) = (line.to_string(), expected.remove(line.path.as_str()));
        if wanted != Some(&text) {
            println!("- {}\n+ {text}", wanted.unwrap_or("nothing"));
            differences += 1;
        }
    }
    expected.values().for_each(|line| println!("- {line}\n+ nothing"));
    differences += expected.len();
    println!("{} names, {differences} differences", found.len());
    differences == 0
}

fn replay_all(disk: &mut dyn Disk) -> Result<()> {
    let system = SystemFiles::find(disk)?;
    for (jid, inum) in system.journals.iter().enumerate() {
        let journal = JournalLocation::open(disk, system.geometry, inum.addr)?;
        if let Some(done) = replay(disk, &system, &journal, jid, (0, 0))? {
            println!(
                "jid={jid}: replayed {} of {} blocks, {} revokes",
                done.blocks, done.found, done.revokes
            );
        }
    }
    Ok(())
}
