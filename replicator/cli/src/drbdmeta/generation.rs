//! Commands for the generation identifiers and the disk state.

use replicator_formats::ondisk::{Superblock, SuperblockFlags};
use tool::ExitError;

use super::{DrbdmetaContext, code, size};

/// `get-gi`
pub fn get_gi(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let found = context.find()?;
    context.t.print(&format!("{}\n", found.superblock.generation()));
    Ok(0)
}

/// `show-gi`
pub fn show(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let superblock = context.find()?.superblock;
    let Superblock { size_sectors, peer_request_bytes, .. } = superblock;
    let mut text = superblock.display_explained().to_string();
    text.push_str(if superblock.needs_recovery() {
        "meta-data: need apply-al\n"
    } else {
        "meta-data: clean\n"
    });

    if size_sectors == 0 {
        text.push_str("zero size device -- never seen peer yet?\n");
    } else {
        text.push_str(&format!(
            "last agreed size: {} ({size_sectors} sectors)\n",
            size::text(size_sectors / 2)
        ));
    }

    if peer_request_bytes != 0 {
        text.push_str(&format!("last agreed max bio size: {peer_request_bytes} Byte\n"));
    }

    context.t.print(&text);
    Ok(0)
}

/// `set-gi`
pub fn set(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let found = context.find()?;
    let text = context.args.operands.get(5).map_or("", String::as_str);
    let new =
        found.superblock.with_generation(text).map_err(|e| ExitError::new(code::VALUE, e.to_string()))?;
    let before = found.superblock.generation();
    let after = new.generation();

    context.t.print(&format!("previously {before}\nset GI to  {after}\n"));
    context.confirm("Write new GI to disk?")?;
    context.replace(&found, new)?;
    Ok(0)
}

/// `read-dev-uuid`
pub fn read_uuid(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let found = context.find()?;
    context.t.print(&format!("{:016X}\n", found.superblock.device_uuid));
    Ok(0)
}

/// `write-dev-uuid`
pub fn write_uuid(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let found = context.find()?;
    let text = context.args.operands.get(5).map_or("", String::as_str);
    let digits = text.strip_prefix("0x").unwrap_or(text);
    let uuid = u64::from_str_radix(digits, 16).ok().filter(|_| !digits.starts_with('+'));
    let device_uuid = uuid.ok_or_else(|| {
        ExitError::new(code::VALUE, format!("invalid UUID '{text}': expected a hexadecimal number"))
    })?;

    context.replace(&found, Superblock { device_uuid, ..found.superblock })?;
    Ok(0)
}

/// `dstate`
pub fn state(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let found = context.find()?;
    context.t.print(&format!("{}\n", found.superblock.disk_state()));
    Ok(0)
}

/// `outdate`
pub fn outdate(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let found = context.find()?;
    if !found.superblock.flags.has(SuperblockFlags::CONSISTENT) {
        context.t.print_stderr("Device is inconsistent.\n");
        return Ok(code::INCONSISTENT);
    }

    let flags = found.superblock.flags.with(SuperblockFlags::WAS_UP_TO_DATE, false);
    context.replace(&found, Superblock { flags, ..found.superblock })?;
    Ok(0)
}

/// `invalidate`
pub fn invalidate(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let found = context.find()?;
    let known = SuperblockFlags(SuperblockFlags::CONSISTENT.0 | SuperblockFlags::WAS_UP_TO_DATE.0);
    let flags = found.superblock.flags.with(known, false).with(SuperblockFlags::FULL_SYNC, true);
    context.replace(&found, Superblock { flags, ..found.superblock })?;
    Ok(0)
}
