//! `gfs2_edit savemeta`, `savemetaslow` and `savergs`.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};

use flate2::Compression;
use flate2::write::GzEncoder;
use gfs2_formats::ondisk::resource_group::Index;
use gfs2_formats::ondisk::{Disk, SUPERBLOCK_OFFSET};
use tool::Terminal;

use super::format::{DumpError, DumpWriter};
use super::walk::{MetadataWalk, WalkReport};
use crate::device::loop_devices_of;
use crate::edit::inspected_fs::{EditResult, InspectedFs};

/// Which blocks to save.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SaveScope {
    /// The metadata that the bitmaps and the inodes refer to.
    Allocated,
    /// All blocks that look like metadata.
    WholeDevice,
    /// The rindex and the resource groups.
    Groups,
}

struct SavePlan {
    scope: SaveScope,
    superblock: [u8; 512],
    groups: Vec<Index>,
    blocks: u64,
}

fn plan(target: &mut InspectedFs<'_, '_>, scope: SaveScope) -> EditResult<SavePlan> {
    let mut superblock = [0; 512];
    target.read(|files| Ok(files.disk.read(SUPERBLOCK_OFFSET, &mut superblock)?))?;

    if scope == SaveScope::WholeDevice {
        return Ok(SavePlan { scope, superblock, groups: Vec::new(), blocks: target.blocks });
    }

    let unusable = |reason: &dyn std::fmt::Display| {
        format!("cannot use the rindex: {reason}; run `gfs2_edit savemetaslow` instead")
    };
    let groups = target.groups().map_err(|error| unusable(&error.message))?;
    let mut blocks = 0;

    for index in &groups {
        index.check(index.addr, target.geometry, target.blocks).first().map_err(|fault| unusable(&fault))?;
        if index.addr < blocks {
            return Err(unusable(&format!(
                "the resource group at block {} overlaps the previous one",
                index.addr
            ))
            .into());
        }

        blocks = index.end();
    }

    if groups.is_empty() {
        return Err(unusable(&"it is empty").into());
    }

    Ok(SavePlan { scope, superblock, groups, blocks })
}

/// Writes the uncompressed dump. Returns the number of blocks in it.
fn write_dump(
    target: &mut InspectedFs<'_, '_>,
    plan: &SavePlan,
    out: &mut dyn Write,
) -> Result<(u64, WalkReport), DumpError> {
    let seconds = reactor::clock::unix_time().as_secs();
    let mut out = BufWriter::new(out);
    let mut writer =
        DumpWriter::start(&mut out, &plan.superblock, plan.blocks * target.geometry.bytes(), seconds)?;
    let disk: &mut dyn Disk = &mut target.device;
    let mut walk = MetadataWalk::new(disk, &mut writer, (target.superblock, target.geometry), plan.blocks);

    let has_inodes = plan.scope != SaveScope::Groups;
    walk.save_system_files(has_inodes)?;
    plan.groups.iter().try_for_each(|index| walk.save_group(index, has_inodes))?;

    if plan.scope == SaveScope::WholeDevice {
        walk.scan_device()?;
    }

    let report = walk.report;
    let records = writer.records;
    out.flush()?;

    Ok((records, report))
}

fn write_file(
    target: &mut InspectedFs<'_, '_>,
    plan: &SavePlan,
    (mut file, is_regular): (&File, bool),
    level: u32,
) -> Result<(u64, WalkReport), DumpError> {
    if is_regular {
        file.set_len(0)?;
    }

    let written = if level == 0 {
        write_dump(target, plan, &mut file)?
    } else {
        let mut encoder = GzEncoder::new(file, Compression::new(level));
        let written = write_dump(target, plan, &mut encoder)?;
        encoder.finish()?;
        written
    };

    if is_regular {
        file.sync_all()?;
    }
    Ok(written)
}

/// Opens the output without changing it. Also returns whether it is a regular file.
fn open_output(device: &str, path: &str, must_be_new: bool) -> EditResult<(File, bool)> {
    let failed = |e| format!("Can't open {path}: {}", base::text::strerror(&e));

    // Only the owner may read the file, because it contains all file names and extended attributes.
    let mut options = File::options();
    options.write(true).create(true).create_new(must_be_new).truncate(false).mode(0o600);

    let file = options.open(path).map_err(failed)?;
    let output = file.metadata().map_err(failed)?;
    let is_input = std::fs::metadata(device)
        .is_ok_and(|input| (input.dev(), input.ino()) == (output.dev(), output.ino()));

    // A mount locks its image file.
    if is_input || output.file_type().is_block_device() || output.is_file() && file.try_lock().is_err() {
        return Err(format!(
            "refusing to overwrite {path}: it is a device or is in use; the arguments are DEVICE FILE"
        )
        .into());
    }

    if let Some(loop_device) = loop_devices_of(&output).first() {
        let loop_device = loop_device.display();
        return Err(format!("refusing to overwrite {path}: it backs the loop device {loop_device}").into());
    }

    Ok((file, output.is_file()))
}

/// Saves the metadata of `device` to `path`, or to a new temporary file. `level` is the gzip level, or 0 for no compression.
pub fn save(
    t: &mut Terminal<'_>,
    scope: SaveScope,
    device: &str,
    path: Option<&str>,
    level: u32,
) -> EditResult {
    let mut target = InspectedFs::open(device, t, false, false)?;
    let plan = plan(&mut target, scope)?;
    let temporary = format!("/tmp/gfsmeta.{}", std::process::id());
    let (file, is_regular) = open_output(device, path.unwrap_or(&temporary), path.is_none())?;
    let path = path.unwrap_or(&temporary);

    target.print(&format!(
        "There are {} blocks of {} bytes in the filesystem.\n",
        plan.blocks,
        target.geometry.bytes()
    ));

    let (records, report) = write_file(&mut target, &plan, (&file, is_regular), level).map_err(|error| {
        // An uncompressed file has no end marker, so a partial one could pass for complete.
        let outcome = if is_regular && file.set_len(0).is_ok() { "empty" } else { "incomplete" };
        format!("cannot write {path}: {error}; the file is {outcome}")
    })?;

    for warning in report.warnings.iter() {
        t.print_stderr(&format!("Warning: {warning}\n"));
    }

    let compression = if level == 0 { "uncompressed".to_owned() } else { format!("gzipped, level {level}") };
    t.print(&format!(
        "{records} blocks saved (100% complete)\n\nMetadata saved to file {path} ({compression}).\n"
    ));

    match report.unreadable_blocks {
        0 => Ok(()),
        count => {
            Err(format!("{count} blocks of {device} could not be read, and are missing from {path}").into())
        }
    }
}
