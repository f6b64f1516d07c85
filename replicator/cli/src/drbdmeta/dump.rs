//! `dump-md`

use replicator_formats::ondisk::dump::{BitmapPrinter, head};
use replicator_formats::ondisk::{LogStripes, MetadataLayout, MetadataLocation};
use tool::{ExitError, time};

use super::DrbdmetaContext;

/// The size of each read.
const READ_BYTES: u64 = 1 << 20;

/// Prints the metadata. If the device has grown, reads it from the former location.
pub fn dump(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let (found, remark) =
        match context.find_metadata_at_old_end().filter(|_| context.find_in(context.device.bytes).is_err()) {
            Some((found, bytes)) => (found, grown_device_comment(context, bytes)),
            None => (context.find()?, String::new()),
        };

    if found.superblock.needs_recovery() {
        context.t.print_stderr("Found meta data is \"unclean\", please apply-al first\n");
    }

    let now = time::now();
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    context.t.print(&format!(
        "# DRBD meta data dump\n# {} [{now}]\n# {host}> {}\n#\n\n",
        time::iso(now),
        context.command_line
    ));

    context.t.print(&head(&found.superblock, &found.layout, &remark));
    let mut at = found.layout.bitmap;
    let mut printer = BitmapPrinter::default();
    let end = at + found.layout.bitmap_bytes_of(found.superblock.size_sectors);
    while at < end {
        let bytes = context.device.read(at, READ_BYTES.min(end - at))?;
        let text = printer.block(&bytes);
        context.t.print(&text);
        at += bytes.len() as u64;
    }

    context.t.print(&printer.finish());
    Ok(0)
}

fn grown_device_comment(context: &DrbdmetaContext<'_, '_>, before: u64) -> String {
    let now = context.device.bytes;
    let new_offset = MetadataLayout::new(MetadataLocation::Internal, now, LogStripes::default())
        .map_or(0, |layout| layout.superblock);
    format!(
        "#\n### The device has grown from {before} to {now} bytes. This metadata was found at its former end;\n### check-resize moves \
         it to its new location at byte {new_offset}.\n"
    )
}
