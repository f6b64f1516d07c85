//! `mkqdisk`: creates and lists quorum disks on block devices and files.
//!
//! It refuses a device that is mounted or otherwise in use, and a quorum disk that a cluster is writing to. The header is written
//! last, so that only a complete disk is recognized.

use std::path::{Path, PathBuf};

use anyhow::Result;
use base::{NodeId, Root};
use ha_conf::qdisk::{Header, SlotState, StatusBlock};
use ha_engine::cluster::block_devices;
use serde::Serialize;
use tool::getopt::{JSON, OptionSpec};
use tool::{ParsedArgs, Terminal, time};

use ha_admin::quorum_disk::OpenQuorumDisk;

/// The exit code if no matching disk exists, or the disk cannot be created.
const EXIT_FAILED: i32 = 255;

const USAGE: &str =
    "usage: mkqdisk -L [-d] [device...] | -f <label> [-d] [device...] | -c <device> -l <label>
    -L                 Show all quorum disks
    -f <label>         Show the quorum disk with that label
    -d                 Also show the nodes' status blocks
    -c <device>        Create a quorum disk on a device or file, destroying all of its data
    -l <label>         Label by which cluster.conf refers to the new disk
    --json             Print JSON
";

/// Fails if the storage above the cluster owns the disk at this path.
pub type DiskCheck = fn(&Root, &str) -> Result<()>;

/// Runs the command and returns its exit code.
pub fn run(args: &[String], check: DiskCheck, t: &mut Terminal<'_>) -> i32 {
    if args.iter().any(|a| a == "--help") {
        t.print(USAGE);
        return 0;
    }

    let Some(parsed) = ParsedArgs::read(args, &OptionSpec::short("Ldf:c:l:h"), t) else {
        t.print_stderr(USAGE);
        return 1;
    };

    let as_json = parsed.has(JSON);
    if !as_json {
        t.print(&format!("mkqdisk v{} (plinth)\n\n", env!("CARGO_PKG_VERSION")));
    }

    if parsed.has('h') {
        t.print(USAGE);
        return 0;
    }

    let label = parsed.option('f');
    if parsed.has('L') || label.is_some() {
        return list(label, &parsed.operands, parsed.has('d'), as_json, t);
    }

    match (parsed.option('c'), parsed.option('l')) {
        (None, None) => {
            t.print(USAGE);
            1
        }
        (Some(device), Some(label)) => {
            create_quorum_disk(Path::new(device), label, check, t).unwrap_or_else(|error| {
                t.print_stderr(&format!("mkqdisk: {error:#}\n"));
                EXIT_FAILED
            })
        }
        _ => {
            t.print("Both a device and a label are required\n");
            1
        }
    }
}

fn create_quorum_disk(path: &Path, label: &str, check: DiskCheck, t: &mut Terminal<'_>) -> Result<i32> {
    let device_name = path.display();
    check(&t.root, &path.to_string_lossy()).map_err(|error| anyhow::anyhow!("{device_name}: {error}"))?;
    let disk = OpenQuorumDisk::open_to_format(path, label)?;

    let answer = t.prompt(&format!(
        "Writing new quorum disk label '{label}' to {device_name}.\n\
         WARNING: About to destroy all data on {device_name}; proceed [N/y] ? "
    ));
    if !answer.is_some_and(|a| a.starts_with('y')) {
        t.print("Good thinking.\n");
        return Ok(0);
    }

    disk.format(label, &mut |node| t.print(&format!("Initializing status block for node {node}...\n")))?;
    Ok(0)
}

/// A quorum disk in the JSON output.
#[derive(Serialize)]
struct QuorumDiskListing {
    device: PathBuf,
    label: String,
    host: String,
    created_unix: u64,
    sector_bytes: u32,
    nodes: Vec<QuorumDiskUser>,
}

/// A node that uses or has used the disk.
#[derive(Serialize)]
struct QuorumDiskUser {
    node: NodeId,
    state: String,
    written_unix: u64,
    score: u16,
    score_max: u16,
}

fn list(
    label: Option<&str>,
    operands: &[String],
    with_slots: bool,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> i32 {
    let requested: Vec<PathBuf> = operands.iter().map(PathBuf::from).collect();
    let paths = if requested.is_empty() { block_devices(&t.root) } else { requested };
    let mut found = Vec::new();
    let scanned = paths.len();

    for path in paths {
        let disk = match OpenQuorumDisk::open(&path, false) {
            Ok(disk) => disk,
            Err(error) => {
                // Do not report errors when scanning all devices, because every host has some devices that cannot be opened.
                if with_slots || !operands.is_empty() {
                    t.print_stderr(&format!("mkqdisk: {error:#}\n"));
                }
                continue;
            }
        };

        // A disk that was created for another sector size has its slots at other offsets.
        let matches_sector_size = |h: &Header| h.sector.is_none_or(|recorded| recorded == disk.0.sector);
        let Some(header) =
            disk.0.header().ok().filter(|h| matches_sector_size(h) && label.is_none_or(|l| l == h.label))
        else {
            continue;
        };

        let slots: Vec<StatusBlock> = disk.slots().into_iter().flatten().collect();
        if !as_json {
            t.print(&header.listing(&path.display().to_string(), disk.0.sector, time::ctime));
            if with_slots {
                for s in slots.iter() {
                    t.print(&s.listing(time::ctime));
                }
            }
        }

        found.push(entry(path, header, disk.0.sector, &slots));
    }

    let code = if found.is_empty() { EXIT_FAILED } else { 0 };
    if found.is_empty() {
        let label = label.map_or(String::new(), |label| format!(" with the label '{label}'"));
        t.print_stderr(&format!("mkqdisk: no quorum disk{label} found (devices scanned: {scanned})\n"));
    }

    if as_json { t.json(&found).map_or(1, |()| code) } else { code }
}

fn entry(device: PathBuf, header: Header, sector_bytes: u32, slots: &[StatusBlock]) -> QuorumDiskListing {
    let writer = |s: &StatusBlock| QuorumDiskUser {
        node: s.node,
        state: s.state.to_string(),
        written_unix: s.written_s,
        score: s.score,
        score_max: s.score_max,
    };
    QuorumDiskListing {
        device,
        label: header.label,
        host: header.host,
        created_unix: header.created_s,
        sector_bytes,
        nodes: slots.iter().filter(|s| s.state != SlotState::None).map(writer).collect(),
    }
}
