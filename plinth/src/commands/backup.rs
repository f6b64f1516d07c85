//! `plinth backup` and `plinth restore`.

use std::ffi::OsString;

use clap::Parser;
use tool::size;

use super::common::{CommonArgs, command, print_json};

/// Copies a logical volume out as it is at one moment, while all nodes go on using it.
///
/// Its file system is frozen for that moment. FILE is a raw, sparse image; FILE.sha256 is for `sha256sum -c`, and FILE.json says what
/// it is. They are there only once the image is whole.
#[derive(Debug, Parser)]
#[command(name = "plinth backup", version)]
struct BackupArgs {
    #[command(flatten)]
    job: clvm_backup::BackupArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// Writes an image of `plinth backup` to a logical volume that no node uses.
///
/// The image's checksum is checked before anything is overwritten.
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
        let made = job.run(&common.root(), common.json)?;
        made.remarks.iter().for_each(|remark| eprintln!("plinth backup: {remark}"));
        let about = &made.description;
        match (common.json, job.is_streamed()) {
            (true, false) => return print_json(&made),
            (true, true) => eprintln!("{}", serde_json::to_string_pretty(&made)?),
            (false, is_streamed) => {
                let frozen = match (&about.file_system, made.frozen_seconds) {
                    (Some(kind), Some(seconds)) => format!("its {kind} was frozen for {seconds:.2} s"),
                    _ => "nothing was frozen".to_owned(),
                };
                let verified = if made.verified { "; read back and equal" } else { "" };
                let (all, zeroes) = (size::text(about.bytes), size::text(made.zero_bytes));
                eprintln!(
                    "{}: {all} in {:.1} s, {zeroes} of zeroes; {frozen}{verified}",
                    about.volume, made.seconds
                );
                let line = format!("{}  {}", about.sha256, made.file);
                if is_streamed { eprintln!("{line}") } else { println!("{line}") }
            }
        }
        Ok(())
    })
}

/// Runs `plinth restore` and returns its exit code.
pub fn restore(arguments: &[OsString]) -> i32 {
    command("restore", arguments, |RestoreArgs { job, common }| {
        let done = job.run(&common.root(), common.json)?;
        done.remarks.iter().for_each(|remark| eprintln!("plinth restore: {remark}"));
        if common.json {
            return print_json(&done);
        }
        let verified = if done.verified { ", read back and equal" } else { "" };
        println!("{}: {} restored in {:.1} s{verified}", done.volume, size::text(done.bytes), done.seconds);
        Ok(())
    })
}
