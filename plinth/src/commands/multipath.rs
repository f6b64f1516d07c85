//! `plinth multipath`: lists disks and their paths, similar to `multipath -ll`.

use std::ffi::OsString;

use clap::Parser;
use initiator_engine::api::DiskView;
use initiator_engine::local::operations::ListDisks;
use tool::size;

use super::common::{CommonArgs, command, print_json};

/// Show the initiator's disks and their paths
#[derive(Debug, Parser)]
#[command(name = "plinth multipath", version)]
struct Arguments {
    /// Show only the disk with this name, alias or WWID
    disk: Option<String>,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    command("multipath", arguments, |a: Arguments| {
        let mut disks = tool::query::<ListDisks>(&a.common.root())?;
        if let Some(name) = &a.disk {
            disks.retain(|d| d.matches_name(name) || d.matches_name(&format!("/dev/mapper/{name}")));
            anyhow::ensure!(!disks.is_empty(), "unknown disk {name}; omit the name to list all disks");
        }

        if a.common.json {
            return print_json(&disks);
        }

        for d in disks.iter() {
            print!("{}", format_disk(d));
        }
        Ok(())
    })
}

fn format_disk(disk: &DiskView) -> String {
    let usable = disk.paths.iter().filter(|p| p.is_usable()).count();
    let names = disk.aliases.iter().filter(|alias| alias.starts_with("/dev/mapper/"));
    let names: String = names.map(|name| format!(" {name}")).collect();

    let mut text = format!(
        "{} {} {},{}{names}\nsize={} paths={usable}/{}\n",
        disk.wwid,
        disk.device,
        disk.vendor,
        disk.product,
        size::text(disk.size_bytes),
        disk.paths.len()
    );

    for (i, p) in disk.paths.iter().enumerate() {
        let branch = if i + 1 == disk.paths.len() { '`' } else { '|' };
        text.push_str(&format!(
            "{branch}- session {} lun {} {} {} {}: {} in flight, {} done, {} retried\n",
            p.sid, p.lun, p.portal, p.state, p.access, p.commands, p.done, p.failed
        ));
    }

    text
}

#[cfg(test)]
mod tests {
    use initiator_engine::api::PathView;

    use super::*;

    #[test]
    fn listing_shows_active_and_failed_paths() {
        let path = |sid, state: &str| PathView {
            sid,
            lun: 1,
            portal: format!("10.0.0.{sid}:3260"),
            state: state.into(),
            access: "active/optimized".into(),
            commands: 2,
            done: 7,
            failed: 0,
        };

        let disk = DiskView {
            device: "/dev/disk/by-id/scsi-3600".into(),
            aliases: Vec::new(),
            id: 0,
            wwid: "3600".into(),
            vendor: "IET".into(),
            product: "VIRTUAL-DISK".into(),
            size_bytes: 1 << 30,
            paths: vec![path(1, "active"), path(2, "failed")],
        };

        let lines = "3600 /dev/disk/by-id/scsi-3600 IET,VIRTUAL-DISK\n\
                     size=1.0 GiB paths=1/2\n\
                     |- session 1 lun 1 10.0.0.1:3260 active active/optimized: 2 in flight, 7 done, 0 retried\n\
                     `- session 2 lun 1 10.0.0.2:3260 failed active/optimized: 2 in flight, 7 done, 0 retried\n";

        assert_eq!(format_disk(&disk), lines);
    }
}
