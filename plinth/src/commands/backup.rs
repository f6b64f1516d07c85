//! `plinth backup` and `plinth restore`.

use std::ffi::OsString;

use anyhow::{Result, bail, ensure};
use clap::Parser;
use pool_cli::backup::{BackupOptions, PoolVolume, RestoreOptions, StreamSummary};
use tool::size;

use super::common::{CommonArgs, command, print_json};

/// Back up a point-in-time image of a volume while all nodes keep using it
///
/// The backup of a pool's volume is a compressed stream of a crash-consistent snapshot, and can be incremental.
///
/// A logical volume's file system is frozen briefly to capture that point in time. FILE is a sparse raw image, FILE.sha256 holds its
/// checksum for `sha256sum -c`, and FILE.json describes it. These files appear only when the image is complete.
#[derive(Debug, Parser)]
#[command(name = "plinth backup", version)]
struct BackupArgs {
    #[command(flatten)]
    job: backup::BackupArgs,
    /// For a pool's volume: write only the changes since this snapshot of an earlier backup
    #[arg(long, value_name = "SNAPSHOT")]
    since: Option<String>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Restore an image from `plinth backup` to a volume that is not in use
///
/// The image's checksum is verified before anything is overwritten.
#[derive(Debug, Parser)]
#[command(name = "plinth restore", version)]
struct RestoreArgs {
    #[command(flatten)]
    job: backup::RestoreArgs,
    /// Restore the intact parts of a damaged backup of a pool's volume, and list the others. Exit code 1: some are lost
    #[arg(long)]
    salvage: bool,
    /// For the backup of an encrypted pool that is restored to another one: the file with the first pool's recovery key
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<std::path::PathBuf>,
    #[command(flatten)]
    common: CommonArgs,
}

fn reject_image_option(option: Option<&str>) -> Result<()> {
    option.map_or(Ok(()), |option| {
        bail!("{option} applies only to logical volumes, not to the volumes of a pool")
    })
}

fn report_lost_parts(StreamSummary { lost, since, .. }: &StreamSummary) -> Result<()> {
    for range in lost {
        eprintln!("Lost: up to {} at offset {}", size::text(range.end - range.start), range.start);
    }

    match since {
        _ if lost.is_empty() => Ok(()),
        Some(since) => bail!("the backup is damaged; its lost parts keep the contents of {since}"),
        None => bail!("the backup is damaged; its lost parts read as zeroes"),
    }
}

fn print_stream_summary(summary: &StreamSummary, verb: &str, is_json: bool, uses_stderr: bool) -> Result<()> {
    let StreamSummary { volume, snapshot, since, data_bytes, seconds, .. } = summary;
    let what = since.as_ref().map_or("data".to_owned(), |since| format!("changes since {since}"));
    let text = if is_json {
        serde_json::to_string_pretty(summary)?
    } else {
        format!("{volume}@{snapshot}: {} of {what} {verb} in {seconds:.1} s", size::text(*data_bytes))
    };

    if uses_stderr {
        eprintln!("{text}");
    } else {
        println!("{text}");
    }
    Ok(())
}

/// Runs `plinth backup` and returns its exit code.
pub fn backup(arguments: &[OsString]) -> i32 {
    command("backup", arguments, |BackupArgs { job, since, common }| {
        if let Some(volume) = PoolVolume::find(&common.root(), &job.from, common.json) {
            reject_image_option(job.image_option())?;
            let file = (!job.is_streamed()).then_some(&*job.to);
            let summary = volume.back_up(BackupOptions {
                file,
                since: since.as_deref(),
                verify: job.verify,
                force: job.force,
            })?;

            let verb = if summary.encrypted { "encrypted and backed up" } else { "backed up" };
            return print_stream_summary(&summary, verb, common.json, job.is_streamed());
        }

        ensure!(since.is_none(), "--since needs the volume of a pool; see `plinth volume list`");
        let summary = job.run(&common.root(), common.json)?;
        for warning in summary.warnings.iter() {
            eprintln!("plinth backup: {warning}");
        }

        let description = &summary.description;
        match (common.json, job.is_streamed()) {
            (true, false) => return print_json(&summary),
            (true, true) => eprintln!("{}", serde_json::to_string_pretty(&summary)?),
            (false, is_streamed) => {
                let frozen = match (&description.file_system, summary.frozen_seconds) {
                    (Some(kind), Some(seconds)) => {
                        format!("the {kind} file system was frozen for {seconds:.2} s")
                    }
                    _ => "no file system was frozen".to_owned(),
                };

                let verified = if summary.verified { "; read back and verified" } else { "" };
                let total = size::text(description.bytes);
                let zeroes = size::text(summary.zero_bytes);
                eprintln!(
                    "{}: {total} backed up in {:.1} s ({zeroes} of zeroes); {frozen}{verified}",
                    description.volume, summary.seconds
                );

                let line = format!("{}  {}", description.sha256, summary.file);
                if is_streamed { eprintln!("{line}") } else { println!("{line}") }
            }
        }

        Ok(())
    })
}

/// Runs `plinth restore` and returns its exit code.
pub fn restore(arguments: &[OsString]) -> i32 {
    command("restore", arguments, |RestoreArgs { job, salvage, recovery_key_file, common }| {
        if let Some(volume) = PoolVolume::find(&common.root(), &job.to.to_string(), common.json) {
            reject_image_option(job.image_option())?;
            let file = (!job.is_streamed()).then_some(&*job.from);
            let summary = volume.restore(RestoreOptions {
                file,
                is_new: job.create,
                is_confirmed: job.yes,
                verify: job.verify,
                salvage,
                recovery_key_file: recovery_key_file.as_deref(),
            })?;

            print_stream_summary(&summary, "restored", common.json, false)?;
            return report_lost_parts(&summary);
        }
        ensure!(!salvage, "--salvage applies only to the volumes of a pool");
        ensure!(recovery_key_file.is_none(), "--recovery-key-file applies only to the volumes of a pool");

        let summary = job.run(&common.root(), common.json)?;
        for warning in summary.warnings.iter() {
            eprintln!("plinth restore: {warning}");
        }
        if common.json {
            return print_json(&summary);
        }
        let verified = if summary.verified { ", read back and verified" } else { "" };
        println!(
            "{}: {} restored in {:.1} s{verified}",
            summary.volume,
            size::text(summary.bytes),
            summary.seconds
        );
        Ok(())
    })
}
