//! A manual test tool that creates, replays and checks a GFS2 image.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a program with files")]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Result;
use clap::{Parser, Subcommand};
use gfs2_core::fs::{BlockingMount, QuotaMode, Timestamp};
use gfs2_formats::journal::{JournalLocation, SystemFiles, replay};
use gfs2_formats::make::{MkfsOptions, MkfsPlan};
use gfs2_formats::ondisk::{Disk, Overlay};
use plinth_gfs2_kit::{FileDisk, ListingLine, fill, list_tree};

/// Run Plinth's GFS2 implementation on an image file
#[derive(Parser)]
#[command(name = "gfs2-try")]
struct Cli {
    #[command(subcommand)]
    job: Job,
}

#[derive(Subcommand)]
enum Job {
    /// Create a file system in a new file
    Make {
        /// The image file
        image: PathBuf,
        /// Size in MiB
        #[arg(long, default_value_t = 256)]
        mib: u64,
        /// Block size in bytes
        #[arg(long, default_value_t = 4096)]
        block: u32,
        /// Number of journals
        #[arg(long, default_value_t = 1)]
        journals: u32,
    },
    /// Check an image without modifying it
    Check {
        /// The image file
        image: PathBuf,
        /// Check the state after journal replay
        #[arg(long)]
        replay: bool,
    },
    /// Fill a file system with a tree that uses every feature
    Fill {
        /// The image file
        image: PathBuf,
        /// The directory to create for the tree
        #[arg(long, default_value = "ours")]
        name: String,
        /// Number of entries in the largest directory
        #[arg(long, default_value_t = 2000)]
        names: usize,
        /// Leave the journal dirty, as after a power cut
        #[arg(long)]
        cut: bool,
    },
    /// List each path of a file system: inode number, mode, links, owner, group, size, 512-byte blocks, time, digest, path, attributes
    List {
        /// The image file
        image: PathBuf,
        /// The journal to use
        #[arg(long, default_value_t = 0)]
        jid: usize,
        /// Print only the differences from this listing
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

            let report = gfs2_formats::check::check(&mut disk)?;
            for fault in report.faults.iter() {
                println!("{fault}");
            }

            println!(
                "{} inodes, {} of them unlinked; {} faults",
                report.inodes,
                report.unlinked.len(),
                report.faults.len() as u64 + report.omitted_faults
            );

            Ok(report.is_clean())
        }
        Job::Fill { image, name, names, cut } => {
            let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
            let now = Timestamp(now.as_secs().try_into()?, now.subsec_nanos());
            let options = gfs2_core::fs::FsOptions {
                quotas: QuotaMode::Account,
                ..gfs2_core::fs::FsOptions::default()
            };
            let (mut mount, _) = BlockingMount::open(FileDisk::open(&image, true)?, options, now)?;

            mount.reap()?;
            fill(&mut mount, name.as_bytes(), names)?;
            mount.sync()?;

            if !cut {
                mount.close()?;
            }
            Ok(true)
        }
        Job::List { image, jid, compare: listing } => {
            let disk = Overlay::new(FileDisk::open(&image, false)?);
            let options = gfs2_core::fs::FsOptions { jid, ..gfs2_core::fs::FsOptions::default() };
            let (mut mount, _) = BlockingMount::open(disk, options, Timestamp::default())?;
            let found = list_tree(&mut mount)?;

            match listing {
                Some(listing) => return Ok(compare(&found, &std::fs::read_to_string(listing)?)),
                None => {
                    for line in found.iter() {
                        println!("{line}");
                    }
                }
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
        let text = line.to_string();
        let wanted = expected.remove(line.path.as_str());
        if wanted != Some(&text) {
            println!("- {}\n+ {text}", wanted.unwrap_or("nothing"));
            differences += 1;
        }
    }

    for line in expected.values() {
        println!("- {line}\n+ nothing");
    }

    differences += expected.len();
    println!("{} names, {differences} differences", found.len());
    differences == 0
}

fn replay_all(disk: &mut dyn Disk) -> Result<()> {
    let system = SystemFiles::find(disk)?;
    for (jid, inum) in system.journals.iter().enumerate() {
        let journal = JournalLocation::open(disk, system.geometry, inum.addr)?;
        if let Some(stats) = replay(disk, &system, &journal, jid, (0, 0))? {
            println!(
                "jid={jid}: replayed {} of {} blocks, {} revokes",
                stats.blocks, stats.logged_blocks, stats.revokes
            );
        }
    }

    Ok(())
}
