//! `gfs2_edit`: prints the structures of a file system, mounted or not, and saves and restores its metadata.

mod blocks;
pub(crate) mod dump;
mod inspected_fs;
mod journal;

use gfs2_formats::ondisk::resource_group::{self, BlockState, Group};
use gfs2_formats::ondisk::{MetaType, Superblock, text};
use inspected_fs::{BLOCK_TYPE_NAMES, EditResult, InspectedFs};
use tool::{ExitError, Terminal};

use crate::cli_common;

const HELP: &str = "Usage: gfs2_edit [-x] [identify] -p <structure>... [<query>] <device>
       gfs2_edit savemeta|savemetaslow|savergs [-z <0-9>] <device> <file>
       gfs2_edit restoremeta <file> <device>

Print the on-disk structures of a GFS2 file system. <structure> is a block number, or one of sb, size, master, root, jindex,
journals, journalN, per_node, inum, statfs, rindex, rg N, rgs, rgcount, rgflags N, quota.

Options:
  -h  Print this help
  -p  Print the structures that follow
  -V  Print the version
  -x  Print blocks in hexadecimal
  -z  Set the gzip level of a metadata file, or 0 for no compression (default: 9)

Metadata files:
  savemeta      Save the metadata, without the contents of files
  savemetaslow  Like savemeta, but scan the whole device instead of relying on the bitmaps
  savergs       Save only the rindex and the resource groups
  restoremeta   Write a metadata file to a device, which destroys the file system on it

Block queries:
  blocktype    The block type, according to its header
  blockalloc   The block's allocation state in the bitmap
  blockrg      The first block of its resource group
  blockbits    The bitmap block that holds its state
  field NAME   The value of one field
";
const UNSUPPORTED_KEYWORDS: [&str; 4] = ["printsavedmeta", "rgrepair", "rgbitmaps", "find"];
const QUERIES: [&str; 5] = ["blocktype", "blockalloc", "blockrg", "blockbits", "field"];

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let result = edit(&cli_common::with_short_options(&args[1..]), t);
    cli_common::finish_command(t, result.map(|()| 0))
}

fn number(word: &str) -> Option<u64> {
    word.strip_prefix("0x").map_or_else(|| word.parse().ok(), |digits| u64::from_str_radix(digits, 16).ok())
}

fn edit(args: &[String], t: &mut Terminal<'_>) -> EditResult {
    let has = |word: &str| args.iter().any(|arg| arg == word);
    if has("-h") || has("-V") {
        t.print(&if has("-h") { HELP.into() } else { cli_common::version("gfs2_edit") });
        return Ok(());
    }

    if dump::KEYWORDS.into_iter().any(has) {
        return dump::run(args, t);
    }

    if let Some(keyword) = UNSUPPORTED_KEYWORDS.into_iter().find(|word| has(word)) {
        return Err(format!("gfs2_edit: {keyword} is not supported; use gfs2_edit from gfs2-utils, which works on the same disks, or fsck.gfs2 for \
                 repairs").into());
    }

    let operands: Vec<&str> =
        args.iter().map(String::as_str).filter(|arg| !["-p", "-x", "identify"].contains(arg)).collect();
    let Some((name, mut rest)) = operands.split_last().filter(|(_, rest)| !rest.is_empty()) else {
        return Err(format!(
            "gfs2_edit: interactive mode is not supported; specify what to print with -p, and a device\n\n{HELP}"
        )
        .into());
    };

    let mut target = InspectedFs::open(name, t, has("-x"), has("identify"))?;
    while let Some((structure, after)) = rest.split_first() {
        let (group, after) = match (*structure, after) {
            ("rg" | "rgflags", [digits, after @ ..]) if number(digits).is_some() => (number(digits), after),
            _ => (None, after),
        };

        let at = match group {
            Some(group) => Some(target.group(group)?.addr),
            None => number(structure).map_or_else(|| target.resolve_keyword(structure), |at| Ok(Some(at)))?,
        };

        rest = after;
        match (*structure, at, after) {
            (_, Some(at), [query, query_args @ ..]) if QUERIES.contains(query) => {
                return run_query(&mut target, at, query, query_args);
            }
            ("rg", Some(at), _) => blocks::group(&mut target, group.unwrap_or(0), at)?,
            ("rgflags", Some(at), []) => {
                let flags = Group::read(&target.block(at)?).flags;
                target.print(&format!(
                    "RG #{} (block {at} / {at:#x}) rg_flags = {flags:#010x}\n",
                    group.unwrap_or(0)
                ));
            }
            ("rgflags", Some(_), _) => return Err(edit_unsupported_error()),
            (_, Some(at), _) => blocks::show(&mut target, at)?,
            ("size", ..) => target.print(&format!("Device size: {} blocks\n", target.blocks)),
            ("rgcount", ..) => {
                let count = target.groups()?.len();
                target.print(&format!("{count} RGs in this file system.\n"));
            }
            ("rgs", ..) => blocks::groups(&mut target)?,
            ("journals", ..) => journal::list(&mut target)?,
            _ => match structure.strip_prefix("journal").and_then(number) {
                Some(jid) => journal::dump(&mut target, jid)?,
                None => return Err(format!("I don't know what '{structure}' means.\n\n{HELP}").into()),
            },
        }
    }

    Ok(())
}

fn edit_unsupported_error() -> ExitError {
    "gfs2_edit: changing values is not supported; use tunegfs2 to change the superblock, or fsck.gfs2 for repairs".into()
}

fn run_query(target: &mut InspectedFs<'_, '_>, at: u64, query: &str, query_args: &[&str]) -> EditResult {
    let block = target.block(at)?;
    let output = match (query, query_args) {
        ("field", [name]) => field_value(&block, name)
            .ok_or_else(|| format!("block {at} has no field {name}; -p {at} lists its fields"))?,
        ("field", []) => return Err("gfs2_edit: field requires a field name, such as di_size".into()),
        (_, [_, ..]) => return Err(edit_unsupported_error()),
        ("blocktype", _) => match MetaType::of(&block) {
            Some(kind) => {
                format!("{0} (Block {at} is type {0}: {1})", kind as u32, BLOCK_TYPE_NAMES[kind as usize])
            }
            None => format!("0 (Block {at} has no header)"),
        },
        _ if at == target.superblock.block() => {
            format!("{} (the superblock is not in the bitmap)", if query == "blockalloc" { 3 } else { 0 })
        }
        _ => {
            let index = target.groups()?.into_iter().find(|index| (index.addr..index.end()).contains(&at));
            match (query, index, index.and_then(|index| index.bitmap_position(target.geometry, at))) {
                ("blockrg", Some(index), _) => index.addr.to_string(),
                ("blockbits", _, Some((part, _))) => part.to_string(),
                ("blockalloc", Some(index), Some((part, slot))) => {
                    let state = resource_group::state(
                        resource_group::bitmap(&target.block(part)?, part == index.addr),
                        slot,
                    );

                    let word = match state {
                        BlockState::Free => "Free ",
                        BlockState::Used => "Data ",
                        BlockState::Unlinked => "Unlnk",
                        BlockState::Dinode => "Meta ",
                    };

                    format!("{} ({word})", state as u8)
                }
                _ => {
                    target.print("-1 (block invalid or part of an rgrp).\n");
                    return Err(ExitError::already_reported(255));
                }
            }
        }
    };

    target.print(&format!("{output}\n"));
    Ok(())
}

fn field_value(block: &[u8], name: &str) -> Option<String> {
    let kind = MetaType::of(block)?;
    let superblock = Superblock::read(block);

    match (kind, name) {
        (MetaType::Superblock, "sb_lockproto") => {
            return Some(text(&superblock.lock_protocol).escape_debug().to_string());
        }
        (MetaType::Superblock, "sb_locktable") => {
            return Some(text(&superblock.lock_table).escape_debug().to_string());
        }
        (MetaType::Superblock, "sb_uuid") => return Some(cli_common::uuid_text(&superblock.uuid)),
        _ => {}
    }

    let (name, part) = name.split_once('.').unwrap_or((name, ""));
    let found = blocks::HEADER.iter().chain(blocks::fields_of(kind)).find(|field| field.name == name)?;
    let (at, bytes) = match (found.bytes, part) {
        (16, "no_formal_ino") => (found.at, 8),
        (16, "no_addr") => (found.at + 8, 8),
        (..=8, "") => (found.at, found.bytes),
        _ => return None,
    };

    Some(blocks::value(&block[at..at + bytes]).to_string())
}
