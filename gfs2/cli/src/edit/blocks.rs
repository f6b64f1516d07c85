//! Prints blocks.

use std::collections::{BTreeMap, HashSet};

use gfs2_formats::ondisk::log::{Descriptor, LogHeader};
use gfs2_formats::ondisk::resource_group::{Group, Index};
use gfs2_formats::ondisk::xattr::{self, Attribute};
use gfs2_formats::ondisk::{
    Dinode, DinodeFlags, FORMAT_XATTR, Field, HEADER_BYTES, HEIGHT_MAX, Inum, Leaf, MetaType, Quota,
    QuotaChange, StatfsChange, Superblock, dirents, text,
};

use super::inspected_fs::{BLOCK_TYPE_NAMES, EditResult, InspectedFs};
use crate::cli_common;

pub const SEPARATOR_LINE: &str = "------------------------------------------------------\n";
pub const HEADER: [Field; 3] = [
    Field { name: "mh_magic", at: 0, bytes: 4 },
    Field { name: "mh_type", at: 4, bytes: 4 },
    Field { name: "mh_format", at: 16, bytes: 4 },
];
/// Fields that the stock tool does not print. The `field` query still reads them.
const HIDDEN_FIELDS: [&str; 4] = ["di_generation", "di_atime_nsec", "di_mtime_nsec", "di_ctime_nsec"];
const TITLES: [(&str, &str); 8] = [
    ("root", "--------------- Root directory ------------------"),
    ("master", "-------------- Master directory -----------------"),
    ("jindex", "--------------- Journal Index ------------------"),
    ("per_node", "--------------- Per-node Dir -------------------"),
    ("inum", "---------------- Inum file ---------------------"),
    ("statfs", "---------------- statfs file -------------------"),
    ("rindex", "---------------- rindex file -------------------"),
    ("quota", "---------------- Quota file --------------------"),
];

pub fn fields_of(kind: MetaType) -> &'static [Field] {
    match kind {
        MetaType::Superblock => Superblock::FIELDS,
        MetaType::Group => Group::FIELDS,
        MetaType::Dinode => Dinode::FIELDS,
        MetaType::Leaf => Leaf::FIELDS,
        MetaType::LogHeader => LogHeader::FIELDS,
        MetaType::LogDescriptor => Descriptor::FIELDS,
        _ => &[],
    }
}

pub fn value(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |all, byte| all << 8 | u64::from(*byte))
}

fn format_field_line(name: &str, number: u64) -> String {
    match name {
        "mh_magic" | "di_flags" | "lh_flags" | "qc_flags" | "lh_hash" | "lh_crc" => {
            format!("  {name:<22}{number:#010X}(hex)\n")
        }
        "di_mode" => format!("  {name:<22}0{number:o}(decimal)\n"),
        "sc_total" | "sc_free" | "sc_dinodes" | "qu_value" | "qc_change" | "lh_local_total"
        | "lh_local_free" | "lh_local_dinodes" => {
            format!("  {name:<22}{:<19} {number:#x}\n", number as i64)
        }
        _ => format!("  {name:<22}{number:<19} {number:#x}\n"),
    }
}

fn format_fields(all: &[Field], bytes: &[u8]) -> String {
    let format_one = |field: &Field| {
        let bytes = &bytes[field.at..field.at + field.bytes];
        match (bytes.first_chunk::<64>(), bytes.first_chunk::<16>()) {
            (Some(string), _) => format!("  {:<22}{}\n", field.name, text(string).escape_debug()),
            (_, Some(uuid)) if field.name == "sb_uuid" => {
                format!("  {:<22}{}\n", "uuid", cli_common::uuid_text(uuid))
            }
            (_, Some(inum)) => {
                format_field_line("no_formal_ino", value(&inum[..8]))
                    + &format_field_line("no_addr", value(&inum[8..]))
            }
            _ => format_field_line(field.name, value(bytes)),
        }
    };
    all.iter().filter(|field| !HIDDEN_FIELDS.contains(&field.name)).map(format_one).collect()
}

fn format_header_and_fields(kind: MetaType, block: &[u8]) -> String {
    format_fields(&HEADER, block) + &format_fields(fields_of(kind), block)
}

fn format_hex(start: u64, block: &[u8]) -> String {
    let row = |(at, row): (u64, &[u8])| {
        let words: String = row.chunks(4).map(|word| format!("{:08x} ", value(word))).collect();
        let letters: String = row
            .iter()
            .map(|byte| if (0x20..0x7f).contains(byte) { char::from(*byte) } else { '.' })
            .collect();

        format!("{at:08x} {words}[{letters}] \n")
    };
    (start..).step_by(16).zip(block.chunks(16)).map(row).collect()
}

fn format_dirent(
    number: usize,
    hash: u32,
    Inum { formal, addr }: Inum,
    ahead: u16,
    kind: u16,
    name: &str,
) -> String {
    let kinds = [
        (1, "Fifo"),
        (2, "Chr Dev"),
        (4, "Dir"),
        (6, "Blk Dev"),
        (8, "File"),
        (10, "Symlink"),
        (12, "Socket"),
    ];

    let kind = kinds.iter().find(|(known, _)| *known == kind).map_or("Unknown", |(_, word)| word);
    format!(
        "   {number}/{number} [{hash:08X}] {formal}/{addr} ({formal:#x}/{addr:#x}) +{ahead}: {kind:<7} {name}\n"
    )
}

fn format_dirents(at: u64, block: &[u8], start: usize, leaf: Leaf) -> String {
    let mut lines = String::new();
    let mut count = 0;

    for found in dirents::entries(at, block, start) {
        match found {
            Ok(found) if found.is_used() => {
                count += 1;
                let dirent = found.dirent;
                let name = String::from_utf8_lossy(found.name).replace(char::is_control, "?");
                lines += &format_dirent(count, dirent.hash, dirent.inum, dirent.ahead, dirent.kind, &name);
            }
            Ok(_) => {}
            Err(fault) => lines += &format!("   {fault}\n"),
        }
    }

    let Leaf { depth, entries, dirent_format, next, inode, distance, changed_ns, changed } = leaf;
    format!(
        "Directory block: lf_depth:{depth}, lf_entries:{entries}, lf_inode: {inode:#x}, lf_dist: {distance}, lf_nsec: {changed_ns}, \
         lf_sec: {changed}, fmt:{dirent_format} next={next:#x} ({count} dirents).\n{lines}"
    )
}

/// The non-zero pointers, each with its slot.
fn pointers(bytes: &[u8]) -> Vec<(u64, u64)> {
    (0..).zip(bytes.chunks_exact(8).map(value)).filter(|(_, to)| *to != 0).collect()
}

/// The state of a walk through an inode's pointer tree.
struct TreeWalk {
    height: u16,
    visited: HashSet<u64>,
    /// Maps logical blocks to disk blocks. Collected only if the file's content will be printed.
    block_map: Option<BTreeMap<u64, u64>>,
}

fn print_pointer_tree(
    target: &mut InspectedFs<'_, '_>,
    tree: &mut TreeWalk,
    bytes: &[u8],
    level: u16,
    first: u64,
) -> EditResult {
    let span = (target.geometry.pointers() as u64).saturating_pow((tree.height - level - 1).into());
    for (number, (slot, to)) in pointers(bytes).into_iter().enumerate() {
        let logical_block = first.saturating_add(slot.saturating_mul(span));
        let byte = logical_block.saturating_mul(target.geometry.bytes());
        let indent = "   ".repeat(level.into());

        let (unit, shift) = [('T', 40), ('G', 30), ('M', 20)]
            .into_iter()
            .find(|(_, shift)| byte > 1 << shift)
            .unwrap_or(('K', 10));

        let size = byte as f64 / (1u64 << shift) as f64;
        target.print(&format!("{indent}{number}: {slot:#x} => {to:#x} / {to}     (data offset {byte:#x} / {byte} / {size:6.2}{unit})   \n"));

        if level + 1 == tree.height {
            for block_map in tree.block_map.iter_mut() {
                _ = block_map.insert(logical_block, to);
            }
        } else if to < target.blocks && tree.visited.insert(to) {
            let block = target.block(to)?;
            if MetaType::Indirect.is(&block) {
                print_pointer_tree(target, tree, &block[HEADER_BYTES..], level + 1, logical_block)?;
            }
        }
    }

    Ok(())
}

fn print_leaves(target: &mut InspectedFs<'_, '_>, at: u64) -> EditResult {
    let mut table = pointers(&target.read(|files| files.read_all(at))?);
    table.dedup_by_key(|(_, to)| *to);
    target.print(&format!("This directory contains {} indirect blocks\nIndirect blocks:\n", table.len()));

    let mut visited = HashSet::new();
    for (number, (slot, mut next)) in table.into_iter().enumerate() {
        while next != 0 && visited.insert(next) {
            target.print(&format!("{number}: {slot:#x} => {next:#x} / {next}\n"));
            let block = if next < target.blocks { target.block(next)? } else { Vec::new() };
            if !MetaType::Leaf.is(&block) {
                target.print("   not a leaf block\n");
                break;
            }

            target.print(&format_dirents(next, &block, Leaf::BYTES, Leaf::read(&block)));
            next = Leaf::read(&block).next;
        }
    }

    target.print("\n");
    Ok(())
}

/// Prints the quota records in allocated blocks, numbered from 1.
fn print_quotas(
    target: &mut InspectedFs<'_, '_>,
    dinode: &Dinode,
    block: &[u8],
    block_map: &BTreeMap<u64, u64>,
) -> EditResult {
    let record_bytes = Quota::BYTES as u64;
    let bytes = target.geometry.bytes();
    target.print(&format!("quota file contents:\nquota entries found: {}.\n", dinode.size / record_bytes));

    let print = |target: &mut InspectedFs<'_, '_>, number: u64, record: &[u8]| {
        if number < dinode.size / record_bytes && (number < 2 || record[..24] != [0; 24]) {
            target.print(&format!("Entry #{}\n{}", number + 1, format_fields(Quota::FIELDS, record)));
        }
    };

    if dinode.is_stuffed() {
        for (number, record) in (0..).zip(block[Dinode::BYTES..].chunks_exact(Quota::BYTES)) {
            print(target, number, record);
        }
    }

    let mut next = 0;
    for logical_block in block_map.keys().filter(|logical_block| **logical_block < 1 << 40) {
        let mut with_neighbors = Vec::new();
        for near in [logical_block.wrapping_sub(1), *logical_block, logical_block + 1] {
            with_neighbors.extend(
                block_map.get(&near).map_or_else(|| Ok(vec![0; bytes as usize]), |at| target.block(*at))?,
            );
        }

        for number in next.max(logical_block * bytes / record_bytes)
            ..((logical_block + 1) * bytes).div_ceil(record_bytes)
        {
            print(
                target,
                number,
                &with_neighbors[(number * record_bytes + bytes - logical_block * bytes) as usize..],
            );
            next = number + 1;
        }
    }

    Ok(())
}

fn print_inode(target: &mut InspectedFs<'_, '_>, at: u64, block: &[u8], role: &str) -> EditResult {
    let dinode = Dinode::read(block);
    let body = &block[Dinode::BYTES..];
    target.print(&format!("Dinode:\n{}", format_header_and_fields(MetaType::Dinode, block)));

    let mut tree = TreeWalk {
        height: dinode.height,
        visited: HashSet::new(),
        block_map: (role == "quota").then(BTreeMap::new),
    };

    if dinode.is_directory() && dinode.has(DinodeFlags::EXHASH) {
        return print_leaves(target, at);
    } else if dinode.is_directory() {
        target.print(&format!("\n{}", format_dirents(at, block, Dinode::BYTES, Leaf::default())));
    } else if (1..=HEIGHT_MAX).contains(&dinode.height) {
        let count = pointers(body).len();
        target.print(&format!(
            "This inode contains {count} indirect blocks  (at height 0 of {})\nIndirect blocks:\n",
            dinode.height
        ));

        print_pointer_tree(target, &mut tree, body, 0, 0)?;
        target.print("\n");
    }

    match role {
        "inum" => target.print(&format!("Next inode num = {0} ({0:#x})\n", value(&body[..8]))),
        "statfs" => {
            target.print(&format!("statfs file contents:\n{}", format_fields(StatfsChange::FIELDS, body)));
        }
        "quota" => print_quotas(target, &dinode, block, &tree.block_map.unwrap_or_default())?,
        "rindex" => {
            let all = target.groups()?;
            target.print(&format!("RG index entries found: {}.\n", all.len()));

            for (number, index) in all.iter().enumerate() {
                let mut bytes = [0; Index::BYTES];
                index.write(&mut bytes);
                target.print(&format!("RG #{number}\n{}", format_fields(Index::FIELDS, &bytes)));
            }
        }
        _ => {}
    }

    Ok(())
}

fn format_block(target: &InspectedFs<'_, '_>, at: u64, kind: MetaType, block: &[u8]) -> String {
    let with_title = |title: &str| format!("{title}:\n{}", format_header_and_fields(kind, block));
    match kind {
        MetaType::Superblock => {
            let Superblock { root, master, .. } = target.superblock;
            let directories =
                format_dirent(1, 0, root, 0, 4, "root") + &format_dirent(2, 0, master, 0, 4, "master");
            format!("{}\nThe superblock has 2 directories\n{directories}", with_title("Superblock"))
        }
        MetaType::Indirect => {
            let all = pointers(&block[HEADER_BYTES..]);
            let lines: String = all
                .iter()
                .enumerate()
                .map(|(number, (slot, to))| format!("{number}: {slot:#x} => {to:#x} / {to}\n"))
                .collect();

            format!(
                "{}This indirect block contains {} indirect blocks\nIndirect blocks:\n{lines}\n",
                with_title("Indirect Block"),
                all.len()
            )
        }
        MetaType::Leaf => {
            format!("{}\n{}", with_title("Leaf"), format_dirents(at, block, Leaf::BYTES, Leaf::read(block)))
        }
        MetaType::Attributes => {
            let format_one = |found: Result<xattr::XattrEntry<'_>, _>| match found {
                Ok(found) => format!(
                    "\n{}  {:<22}{}\n",
                    format_fields(Attribute::FIELDS, &block[found.at..]),
                    "name",
                    found.name.escape_ascii()
                ),
                Err(fault) => format!("\n  {fault}\n"),
            };
            format!(
                "Ext. attrib:\n\nEattr Entries:\n{}",
                xattr::entries(at, block, FORMAT_XATTR).map(format_one).collect::<String>()
            )
        }
        MetaType::QuotaChange => {
            let used =
                block[HEADER_BYTES..].chunks_exact(QuotaChange::BYTES).filter(|record| record[..8] != [0; 8]);
            with_title("Quota Change")
                + &used.map(|record| format_fields(QuotaChange::FIELDS, record)).collect::<String>()
        }
        MetaType::Group => with_title("Resource Group Header"),
        MetaType::Bitmap => with_title("Resource Group Bitmap"),
        MetaType::Dinode => with_title("Dinode"),
        MetaType::Table => with_title("Journaled Data"),
        MetaType::LogHeader => with_title("Log Header"),
        MetaType::LogDescriptor => with_title("Log descriptor"),
        MetaType::AttributeData => with_title("Eattr Data"),
        MetaType::LogBlock => with_title("Log Buffer"),
    }
}

pub fn show(target: &mut InspectedFs<'_, '_>, at: u64) -> EditResult {
    let block = target.block(at)?;
    let kind = MetaType::of(&block);

    // Ignore errors, so that blocks can be printed even if the master directory is unreadable.
    let (role, title) =
        TITLES.into_iter().find(|(word, _)| target.resolve_keyword(word) == Ok(Some(at))).unwrap_or_default();
    let type_label = kind.map_or(String::new(), |kind| format!("({})", BLOCK_TYPE_NAMES[kind as usize]));
    target.print(&format!("Block #{at}    ({at:#x}) of {0} ({0:#x}) {type_label}\n{title}\n", target.blocks));

    match kind {
        _ if target.is_brief => return Ok(()),
        _ if target.is_hex => target.print(&format_hex(at * target.geometry.bytes(), &block)),
        Some(MetaType::Dinode) => print_inode(target, at, &block, role)?,
        Some(kind) => target.print(&format_block(target, at, kind, &block)),
        None => target.print("Unknown block type\n"),
    }

    target.print(SEPARATOR_LINE);
    Ok(())
}

pub fn group(target: &mut InspectedFs<'_, '_>, number: u64, at: u64) -> EditResult {
    let block = target.block(at)?;
    target.print(&format!(
        "RG #{number} located at: {at} ({at:#x})\n{}",
        format_header_and_fields(MetaType::Group, &block)
    ));
    Ok(())
}

pub fn groups(target: &mut InspectedFs<'_, '_>) -> EditResult {
    let all = target.groups()?;
    let rindex = target.lookup(target.superblock.master.addr, "rindex")?;
    let dinode = format_header_and_fields(MetaType::Dinode, &target.block(rindex)?);
    let title = "------------------ RG List ----------------------";

    target
        .print(&format!("Block #RG List        of {0} ({0:#x}) \n{title}\nDinode:\n{dinode}", target.blocks));
    target.print(&format!("RG index entries found: {}.\n", all.len()));
    (0..).zip(all).try_for_each(|(number, index)| group(target, number, index.addr))?;
    target.print(SEPARATOR_LINE);
    Ok(())
}
