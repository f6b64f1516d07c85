//! Reads and changes the superblock of an unmounted file system, for `gfs2_tool sb` and `tunegfs2`.

use anyhow::{anyhow, bail};
use gfs2_formats::ondisk::{
    Disk, FORMAT_OLD, FORMAT_XATTR, MAGIC, MULTIHOST_FORMAT, MetaType, SUPERBLOCK_OFFSET, Superblock, text,
};
use tool::{ExitError, Terminal};

use crate::cli_common;
use crate::device::{DeviceAccess, ToolDevice};

const USAGE: &str = "Usage: gfs2_tool sb <device> proto|table|ondisk|multihost|uuid|all [value]";

/// A superblock, and the device that it is on.
pub(crate) struct OpenSuperblock {
    device: ToolDevice,
    bytes: [u8; 512],
    pub superblock: Superblock,
}

impl OpenSuperblock {
    pub fn open(t: &Terminal<'_>, name: &str, access: DeviceAccess) -> anyhow::Result<OpenSuperblock> {
        let opened = ToolDevice::open(&t.root, name, access);
        let mut device =
            opened.map_err(|open_error| anyhow!("Unable to open device {name}: {}", open_error.reason))?;
        let mut bytes = [0; 512];

        if device.size_bytes() >= SUPERBLOCK_OFFSET + 512 {
            device
                .read(SUPERBLOCK_OFFSET, &mut bytes)
                .map_err(|error| anyhow!("{name}: {}", device.explain(&error)))?;
        }

        if !MetaType::Superblock.is(&bytes) {
            bail!(
                "Device does not contain a GFS or GFS2 file system\n{name} has no superblock at byte {SUPERBLOCK_OFFSET}; fsck.gfs2 can \
                 rebuild a lost superblock."
            );
        }

        Ok(OpenSuperblock { device, bytes, superblock: Superblock::read(&bytes) })
    }

    pub fn write(&mut self) -> anyhow::Result<()> {
        self.superblock.write(&mut self.bytes);
        let written = self.device.write(SUPERBLOCK_OFFSET, &self.bytes).and_then(|()| self.device.flush());
        written.map_err(|error| anyhow!("Cannot write the superblock: {}", self.device.explain(&error)))
    }
}

/// What `gfs2_tool version` prints.
pub fn version() -> String {
    cli_common::version("gfs2_tool")
}

/// Runs `gfs2_tool sb`. `operands` are the arguments after `sb`: a device, a field and optionally a new value. Asks before a
/// change unless `skips_prompt` (`-O`) is set.
pub fn run(operands: &[String], skips_prompt: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let (name, field, value) = match operands {
        [name, field] => (name, field.as_str(), None),
        [name, field, value] if field != "all" => (name, field.as_str(), Some(value.as_str())),
        _ => return Err(USAGE.into()),
    };
    if field != "all" && format_field(&Superblock::default(), field).is_none() {
        return Err(format!("unknown field {field}\n{USAGE}").into());
    }

    let mut opened = OpenSuperblock::open(
        t,
        name,
        if value.is_some() { DeviceAccess::Change } else { DeviceAccess::Inspect },
    )
    .map_err(cli_common::exit_with(1))?;
    let Some(before) = format_field(&opened.superblock, field) else {
        t.print(&format_all_fields(&opened.superblock));
        return Ok(());
    };

    let Some(value) = value else {
        t.print(&format!("current {before}\n"));
        return Ok(());
    };

    set_field(&mut opened.superblock, field, value).map_err(cli_common::exit_with(1))?;
    let prompt =
        "You shouldn't change any of these values if the filesystem is mounted.\n\nAre you sure? [y/n] ";

    if !skips_prompt {
        if cli_common::confirm(t, prompt) != Some(true) {
            return Err("aborted".into());
        }
        t.print("\n");
    }

    opened.write().map_err(cli_common::exit_with(1))?;
    let after = format_field(&opened.superblock, field).unwrap_or_default();
    t.print(&format!("current {before}\nnew {after}\nDone\n"));
    Ok(())
}

fn format_field(superblock: &Superblock, field: &str) -> Option<String> {
    Some(match field {
        "proto" => format!("lock protocol name = {:?}", text(&superblock.lock_protocol)),
        "table" => format!("lock table name = {:?}", text(&superblock.lock_table)),
        "ondisk" => format!("ondisk format = {}", superblock.format),
        "multihost" => format!("multihost format = {}", superblock.multihost_format),
        "uuid" => format!("uuid = {}", cli_common::uuid_text(&superblock.uuid)),
        _ => return None,
    })
}

fn set_field(superblock: &mut Superblock, field: &str, value: &str) -> anyhow::Result<()> {
    match (field, value.parse().ok()) {
        ("proto", _) => {
            cli_common::check_protocol(value)?;
            superblock.lock_protocol = cli_common::field(value);
        }
        ("table", _) => {
            if !value.is_empty() {
                cli_common::check_table(value)?;
            }
            superblock.lock_table = cli_common::field(value);
        }
        ("ondisk", Some(FORMAT_OLD)) if superblock.format == FORMAT_XATTR => {
            bail!(
                "cannot downgrade from format 1802: the file system may have attributes that 1801 does not support"
            );
        }
        ("ondisk", Some(format @ (FORMAT_OLD | FORMAT_XATTR))) => superblock.format = format,
        ("ondisk", _) => {
            bail!("invalid ondisk format {value}: expected {FORMAT_OLD} or {FORMAT_XATTR}");
        }
        ("multihost", Some(MULTIHOST_FORMAT)) => superblock.multihost_format = MULTIHOST_FORMAT,
        ("multihost", _) => {
            bail!("invalid multihost format {value}: expected {MULTIHOST_FORMAT}");
        }
        _ => superblock.uuid = cli_common::uuid(value)?,
    }
    Ok(())
}

fn format_all_fields(superblock: &Superblock) -> String {
    let lines = [
        ("mh_magic", format!("{MAGIC:#010X}")),
        ("mh_type", (MetaType::Superblock as u32).to_string()),
        ("mh_format", MetaType::Superblock.format().to_string()),
        ("sb_fs_format", superblock.format.to_string()),
        ("sb_multihost_format", superblock.multihost_format.to_string()),
        ("sb_bsize", superblock.block_bytes.to_string()),
        ("sb_bsize_shift", superblock.block_shift.to_string()),
        ("no_formal_ino", superblock.master.formal.to_string()),
        ("no_addr", superblock.master.addr.to_string()),
        ("no_formal_ino", superblock.root.formal.to_string()),
        ("no_addr", superblock.root.addr.to_string()),
        ("sb_lockproto", text(&superblock.lock_protocol).escape_debug().to_string()),
        ("sb_locktable", text(&superblock.lock_table).escape_debug().to_string()),
        ("uuid", cli_common::uuid_text(&superblock.uuid)),
    ];
    lines.iter().map(|(name, value)| format!("  {name} = {value}\n")).collect()
}
