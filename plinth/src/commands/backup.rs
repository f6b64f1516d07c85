//! `plinth backup` and `plinth restore`.

use std::ffi::OsString;

use clap::Parser;
use tool::size;

use super::common::{CommonArgs, command, print_json};

/// Back up a point-in-time image of a logical volume while all nodes keep using it
///
/// The volume's file system is frozen briefly to capture that point in time. FILE is a sparse raw image, FILE.sha256 holds its
/// checksum for `sha256sum -c`, and FILE.json describes it. These files appear only when the image is complete.
#[derive(Debug, Parser)]
#[command(name = "plinth backup", version)]
struct BackupArgs {
    #[command(flatten)]
    job: clvm_backup::BackupArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// Restore an image from `plinth backup` to a logical volume that no node is using
///
/// The image's checksum is verified before anything is overwritten.
#[derive(Debug, Parser)]
#[command(name = "plinth restore", version)]
struct RestoreArgs {
    #[command(flatten)]
    job: clvm_backup::RestoreArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs `plinth backup` and returns its exit code.
pub fn backup(arguments: &[OsString]) -> i32 {
    command("backup", arguments, |BackupArgs { job, common }| {
        let summary = job.run(&common.root(), common.json)?;
        summary.warnings.iter().for_each(|warning| eprintln!("plinth backup: {warning}"));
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
                let (total, zeroes) = (size::text(description.bytes), size::text(summary.zero_bytes));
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
    command("restore", arguments, |RestoreArgs { job, common }| {
        let summary = job.run(&common.root(), common.json)?;
        summary.warnings.iter().for_each(|warning| eprintln!("plinth restore: {warning}"));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_an_alias_of_snapshot_size() {
        let parse = |line: &str| format!("{:?}", BackupArgs::try_parse_from(line.split(' ')).unwrap());
        assert_eq!(parse("backup --room 4M vg/lv image"), parse("backup --snapshot-size 4M vg/lv image"));
    }
}
