//! `gfs2_edit restoremeta`. The whole file is validated before the device is changed.

use std::fs::File;
use std::io::{Read, Seek};

use block::IoError;
use gfs2_formats::ondisk::{Disk, SUPERBLOCK_OFFSET};
use tool::Terminal;

use super::format::{DumpError, DumpReader};
use crate::device::{DeviceAccess, ToolDevice};
use crate::edit::inspected_fs::EditResult;

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("cannot read the metadata file: {0}")]
    Dump(#[from] DumpError),
    #[error("cannot write to the device: {0}")]
    Device(#[from] IoError),
}

/// Reads a whole dump. Returns the number of bytes that a device needs for it.
pub fn validate(file: impl Read) -> Result<u64, DumpError> {
    let mut reader = DumpReader::open(file)?;
    let mut content = vec![0; reader.geometry.block_bytes];
    let mut last = reader.superblock.0;

    while let Some(block) = reader.next_block(&mut content)? {
        last = last.max(block);
    }

    Ok(reader.blocks.unwrap_or(last + 1) * reader.geometry.bytes())
}

/// Writes a dump to a disk, and returns the number of blocks. The old superblock is erased first and the new one is written last,
/// so an interrupted run leaves nothing that can be mounted.
pub fn write_blocks(file: impl Read, disk: &mut dyn Disk) -> Result<u64, RestoreError> {
    let mut reader = DumpReader::open(file)?;
    let mut content = vec![0; reader.geometry.block_bytes];
    let mut count = 1;
    disk.write(SUPERBLOCK_OFFSET, &content)?;
    disk.flush()?;

    while let Some(block) = reader.next_block(&mut content)? {
        if block != reader.superblock.0 {
            disk.write(block * reader.geometry.bytes(), &content)?;
            count += 1;
        }
    }

    disk.flush()?;
    disk.write(SUPERBLOCK_OFFSET, &reader.superblock.1)?;
    disk.flush()?;
    Ok(count)
}

/// Restores the dump at `path` to the device `name`, which must not be in use. A regular file is extended if necessary.
pub fn restore(t: &mut Terminal<'_>, path: &str, name: &str) -> EditResult {
    let mut file = File::open(path)
        .map_err(|e| format!("Could not open metadata file {path}: {}", base::text::strerror(&e)))?;
    let needed = validate(&file).map_err(|error| format!("{path}: {error}; {name} was not changed"))?;
    file.rewind()
        .map_err(|e| format!("{path}: cannot read the file twice: {e}; copy it to a regular file first"))?;

    // The lock makes the next step fail if both arguments name the same file.
    file.try_lock_shared().map_err(|e| format!("{path}: another program is writing to the file: {e}"))?;
    let mut device = ToolDevice::open(&t.root, name, DeviceAccess::Change)
        .map_err(|error| format!("Failed to open target '{name}': {}", error.reason))?;
    device.extend_file(needed).map_err(|e| format!("cannot extend {name} to {needed} bytes: {e}"))?;

    if device.size_bytes() < needed {
        let size = device.size_bytes();
        return Err(format!(
            "{name} has {size} bytes, but the saved file system needs {needed}; it was not changed"
        )
        .into());
    }

    let count =
        write_blocks(&file, &mut device).map_err(|error| format!("{name}: {}", device.explain(&error)))?;
    t.print(&format!("{count} blocks restored (100% complete)\nFile {path} restore successful.\n"));
    Ok(())
}
