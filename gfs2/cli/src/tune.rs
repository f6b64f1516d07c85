//! `tunegfs2`: shows and changes the superblock.

use gfs2_formats::ondisk::{FORMAT_OLD, FORMAT_XATTR, MAGIC, Superblock, text};
use tool::getopt::{JSON, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use crate::cli_common;
use crate::device::DeviceAccess;
use crate::superblock::OpenSuperblock;

const GRAMMAR: OptionSpec = OptionSpec::short("hL:U:lo:Vr:");

// Exit codes of sysexits.h.
const USAGE: i32 = 64;
const DATA: i32 = 65;
const IO: i32 = 74;

const SYNOPSIS: &str =
    "Usage: tunegfs2 [-hlV] [-L <label>] [-U <UUID>] [-o <mount options>] [-r <version>] <device>\n";
const HELP: &str = "
Show or change the superblock of a GFS2 file system. Before a change, unmount it on all nodes.

Options:
  -h                  Print this help
  -l                  List the superblock, after applying any changes
  -L <cluster:name>   Set the lock table, which is also the label
  -o <key=value,...>  Set lockproto and locktable
  -r <version>        Upgrade the format from 1801 to 1802
  -U <UUID>           Set the UUID
  -V                  Print the version
  --json              List the superblock as JSON
";

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let result = match ParsedArgs::read(&cli_common::with_short_options(args), &GRAMMAR, t) {
        Some(parsed) => tune(&parsed, t),
        None => Err(ExitError::already_reported(USAGE)),
    };
    if result.as_ref().is_err_and(|error| error.code == USAGE) {
        t.print(SYNOPSIS);
    }

    cli_common::finish_command(t, result)
}

fn tune(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    if parsed.has('h') || parsed.has('V') {
        t.print(&if parsed.has('h') { format!("{SYNOPSIS}{HELP}") } else { cli_common::version("tunegfs2") });
        return Ok(0);
    }

    let [name] = parsed.operands.as_slice() else {
        return Err(ExitError::new(USAGE, "Incorrect number of arguments"));
    };

    let mut protocol = None;
    let mut table = parsed.option('L');
    let lists = parsed.options.iter().filter(|(letter, _)| *letter == 'o');
    for option in lists.flat_map(|(_, list)| list.split(',')) {
        match option.split_once('=') {
            Some(("lockproto", value)) => protocol = Some(value),
            Some(("locktable", _)) if parsed.has('L') => {
                return Err(ExitError::new(
                    USAGE,
                    "The -L argument cannot be used with the 'locktable' option",
                ));
            }
            Some(("locktable", value)) => table = Some(value),
            _ => {
                return Err(ExitError::new(
                    USAGE,
                    format!(
                        "invalid option {option} for -o: expected lockproto=NAME or locktable=CLUSTER:NAME"
                    ),
                ));
            }
        }
    }

    let is_change = protocol.is_some() || table.is_some() || parsed.has('U') || parsed.has('r');
    let access = if is_change { DeviceAccess::Change } else { DeviceAccess::Inspect };
    let mut opened = OpenSuperblock::open(t, name, access).map_err(cli_common::exit_with(IO))?;
    let superblock = &mut opened.superblock;

    if let Some(uuid) = parsed.option('U') {
        superblock.uuid = cli_common::uuid(uuid).map_err(cli_common::exit_with(255))?;
    }

    if let Some(protocol) = protocol {
        cli_common::check_protocol(protocol).map_err(cli_common::exit_with(DATA))?;
        superblock.lock_protocol = cli_common::field(protocol);
    }

    if let Some(table) = table {
        if !table.is_empty() || text(&superblock.lock_protocol) != "lock_nolock" {
            cli_common::check_table(table).map_err(cli_common::exit_with(DATA))?;
        }
        superblock.lock_table = cli_common::field(table);
    }

    if let Some(requested) = parsed.option('r') {
        superblock.format = match requested.parse() {
            Ok(FORMAT_OLD) if superblock.format == FORMAT_XATTR => {
                return Err(ExitError::new(DATA, "Regressing the filesystem format is not supported"));
            }
            Ok(format @ (FORMAT_OLD | FORMAT_XATTR)) => format,
            _ => {
                return Err(ExitError::new(
                    DATA,
                    format!("Invalid format option '{requested}'\nSupported formats are 1801 and 1802."),
                ));
            }
        };
    }

    if is_change {
        opened.write().map_err(cli_common::exit_with(IO))?;
    }

    if parsed.has('l') || parsed.has(JSON) {
        list(t, &opened.superblock, parsed.has(JSON))?;
    }
    Ok(0)
}

fn list(t: &mut Terminal<'_>, superblock: &Superblock, is_json: bool) -> Result<(), ExitError> {
    let Superblock { format, block_bytes, block_shift, master, root, .. } = superblock;
    let protocol = text(&superblock.lock_protocol);
    let table = text(&superblock.lock_table);
    let uuid = cli_common::uuid_text(&superblock.uuid);

    if is_json {
        return Ok(t.json(&serde_json::json!({
            "uuid": uuid, "format": format, "block_bytes": block_bytes, "root": root.addr, "master": master.addr,
            "lock_protocol": protocol, "lock_table": table,
        }))?);
    }

    let protocol = protocol.escape_debug();
    let table = table.escape_debug();
    t.print(&format!(
        "File system volume name: {table}\nFile system UUID: {uuid}\nFile system magic number: {MAGIC:#X}\n\
         File system format version: {format}\nBlock size: {block_bytes}\nBlock shift: {block_shift}\nRoot inode: {}\n\
         Master inode: {}\nLock protocol: {protocol}\nLock table: {table}\n",
        root.addr, master.addr
    ));
    Ok(())
}
