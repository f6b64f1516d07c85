//! Prints journals.

use gfs2_formats::journal::JournalLocation;
use gfs2_formats::ondisk::log::{self, Descriptor, LogHeader};
use gfs2_formats::ondisk::{HEADER_BYTES, MetaType};
use tool::ExitError;

use super::blocks::{SEPARATOR_LINE, value};
use super::inspected_fs::{EditResult, InspectedFs};

/// The names of the `lh_flags` bits, which say why a header was written.
#[rustfmt::skip]
const LOG_FLAG_NAMES: [&str; 32] = [
    "UNMOUNT", "NORMAL", "SYNC", "SHUTDOWN", "FREEZE", "RECOVERY", "", "", "SHUTDOWN", "JDATA_WPAGES", "SET_FLAGS", "AIL_EMPTY_GL", "AIL_FLUSH",
    "RGRP_GO_SYNC", "INODE_GO_SYNC", "INODE_GO_INVAL", "FREEZE_GO_SYNC", "KILL_SB", "DO_SYNC", "INPLACE_RESERVE", "WRITE_INODE", "MAKE_FS_RO",
    "SYNC_FS", "EVICT_INODE", "TRANS_END", "LOGD_JFLUSH_REQD", "LOGD_AIL_FLUSH_REQD", "", "", "", "", "USERSPACE",
];
/// Abbreviated block type names, indexed by `mh_type`.
const SHORT_TYPE_NAMES: [&str; 15] =
    ["", "sb", "rg", "rb", "di", "in", "lf", "jd", "lh", "ld", "ea", "ed", "lb", "", "qc"];

fn open(target: &mut InspectedFs<'_, '_>, jid: u64) -> EditResult<JournalLocation> {
    let jindex = target.lookup(target.superblock.master.addr, "jindex")?;
    let name = format!("journal{jid}");
    let entries = target.read(|files| files.names(jindex))?;

    // The entries include `.` and `..`. A missing journal is corruption only if it leaves a gap in the numbering.
    let count = entries.len().saturating_sub(2) as u64;
    if jid >= count.max(1) && !entries.iter().any(|(found, _)| found == name.as_bytes()) {
        let message = format!("journal {jid} does not exist: the file system has {count}, numbered from 0");
        return Err(ExitError::new(255, message));
    }

    let at = target.lookup(jindex, &name)?;
    target.read(|files| JournalLocation::open(files.disk, files.geometry, at))
}

pub fn list(target: &mut InspectedFs<'_, '_>) -> EditResult {
    let title = "-------------------- Journal List --------------------";
    target.print(&format!("Block #Journal Status:       of {0} ({0:#x}) \n{title}\n", target.blocks));

    let jindex = target.lookup(target.superblock.master.addr, "jindex")?;
    for jid in 0..target.read(|files| files.names(jindex))?.len().saturating_sub(2) as u64 {
        let journal = open(target, jid)?;
        let head = target.read(|files| journal.head(files.disk, files.geometry))?;
        let mib = (u64::from(journal.len()) * target.geometry.bytes()) >> 20;
        let state = if head.flags & log::CLEAN == 0 { "dirty" } else { "clean" };

        target.print(&format!("journal{jid}: {:<#7x} {mib}MB {state}.\n", journal.addr));
    }

    target.print(SEPARATOR_LINE);
    Ok(())
}

/// Formats entries four to a line.
fn format_rows(entries: &[String]) -> String {
    entries
        .chunks(4)
        .map(|row| {
            format!("{:20}{}\n", "", row.iter().map(|entry| format!("{entry:<18} ")).collect::<String>())
        })
        .collect()
}

pub fn dump(target: &mut InspectedFs<'_, '_>, jid: u64) -> EditResult {
    let journal = open(target, jid)?;
    target.print(&format!("Dumping journal #{jid}.\n"));

    let mut last_sequence = 0;
    for (blkno, at) in journal.blocks.iter().enumerate() {
        let block = target.block(*at)?;
        let location = format!("{at:#x} (j+{blkno:4x})");
        let numbers =
            |start: usize| block[start..].chunks_exact(8).map(value).take_while(|number| *number != 0);

        match MetaType::of(&block) {
            Some(MetaType::LogHeader) => {
                let LogHeader { sequence, tail, blkno, flags, .. } = LogHeader::read(&block);
                if sequence < std::mem::replace(&mut last_sequence, sequence) {
                    target.print(&format!("{0:-<96}\nJournal wrapped here.\n{0:-<96}\n", ""));
                }

                let flag_names: Vec<&str> = (0..)
                    .zip(LOG_FLAG_NAMES)
                    .filter(|(bit, _)| flags >> bit & 1u32 == 1)
                    .map(|(_, label): (u32, _)| label)
                    .collect();

                target.print(&format!(
                    "{location}: Log header: Seq: {sequence:#x}, tail: {tail:#x}, blk: {blkno:#x} [{}]\n",
                    flag_names.join("/")
                ));
            }
            Some(MetaType::LogDescriptor) => {
                let Descriptor { kind, length, count } = Descriptor::read(&block);
                let type_names =
                    [(log::METADATA, "Metadata"), (log::REVOKES, "Revoke"), (log::JDATA, "Jdata")];
                let label =
                    type_names.iter().find(|(known, _)| *known == kind).map_or("Unknown", |(_, label)| label);
                let max_entries = (count as usize).saturating_mul(if kind == log::JDATA { 2 } else { 1 });

                let mut entries = Vec::new();
                for (index, number) in
                    block[Descriptor::BYTES..].chunks_exact(8).map(value).take(max_entries).enumerate()
                {
                    let copy = journal.blocks[(blkno + 1 + index) % journal.blocks.len()];
                    let logged_type =
                        if kind == log::METADATA { MetaType::of(&target.block(copy)?) } else { None };
                    entries.push(format!(
                        "{number:#x} {}",
                        logged_type.map_or("", |kind| SHORT_TYPE_NAMES[kind as usize])
                    ));
                }

                target.print(&format!(
                    "{location}: Log descriptor, type {kind} ({label}) len:{length}, data1: {count}\n{}",
                    format_rows(&entries)
                ));
            }
            Some(MetaType::LogBlock) => {
                let entries: Vec<String> =
                    numbers(HEADER_BYTES).map(|number| format!("{number:#x}")).collect();
                target.print(&format!(
                    "{location}: Log descriptor continuation block\n{}",
                    format_rows(&entries)
                ));
            }
            _ => {}
        }
    }

    Ok(())
}
