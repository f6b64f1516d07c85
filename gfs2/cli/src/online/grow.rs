//! gfs2_grow and gfs2_jadd.

use base::shell_command;
use gfs2_engine::api::AdminCommand;
use tool::getopt::OptionSpec;
use tool::{ExitError, ParsedArgs, Progress, Terminal};

use super::mount_point::Gfs2MountPoint;
use crate::cli_common;

const GROW_USAGE: &str = "Usage:
    gfs2_grow [options] <device|mount point>

Expand a mounted file system to fill its device. Other nodes pick up the new size automatically.

Options:
    -h  Display this usage information
    -q  Quiet, reduce verbosity
    -T  Do everything except update file system
    -V  Display version information
";
const JADD_USAGE: &str = "Usage:
    gfs2_jadd [options] <device|mount point>

Add journals to a mounted file system. Each node needs its own journal.

Options:
    -c <size>    Size of quota change file, in megabytes (1)
    -h           Display this help, then exit
    -J <size>    Size of journals, in megabytes (8 to 1024; default: same as existing journals)
    -j <number>  Number of journals (1)
    -q           Don't print anything
    -V           Display version information, then exit
";
/// The minimum size of a new resource group. Less space than this at the end of the device stays unused.
const GROUP_BLOCKS_MIN: u64 = 256;
const MIB: u64 = 1 << 20;

type CommandFn = fn(&ParsedArgs, &str, &mut Terminal<'_>) -> Result<(), ExitError>;

fn run(
    args: &[String],
    (name, grammar, help): (&str, OptionSpec, &str),
    work: CommandFn,
    t: &mut Terminal<'_>,
) -> i32 {
    let Some(parsed) = ParsedArgs::read(&cli_common::with_short_options(args), &grammar, t) else { return 1 };
    if parsed.has('h') || parsed.has('V') {
        t.print(&if parsed.has('h') { help.to_owned() } else { cli_common::version(name) });
        return 0;
    }

    let result = match &parsed.operands[..] {
        [] => Err(format!("no path specified (try {name} -h for help)").into()),
        paths => paths.iter().try_for_each(|path| work(&parsed, path, t)),
    };

    t.finish(name, result.map(|()| 0))
}

pub fn grow(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run(args, ("gfs2_grow", cli_common::without_json("DhKqTV"), GROW_USAGE), grow_file_system, t)
}

pub fn jadd(args: &[String], t: &mut Terminal<'_>) -> i32 {
    run(args, ("gfs2_jadd", cli_common::without_json("c:DhJ:j:qV"), JADD_USAGE), add_journals, t)
}

fn grow_file_system(parsed: &ParsedArgs, path: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let (mount_point, _) = Gfs2MountPoint::of(path)?;
    mount_point.request::<()>(t, AdminCommand::Measure)?;

    let mount = mount_point.status(t)?;
    let bytes = u64::from(mount.superblock.block_bytes);
    let blocks = mount.device_blocks;
    let is_quiet = parsed.has('q');
    let line = |label: &str, value: String| format!("{label:<27}{value}\n");

    if !is_quiet {
        t.print(&line("FS: Mount point:", mount_point.at.display().to_string()));
        t.print(&line("FS: Device:", mount.options.device.clone()));
        t.print(&line("FS: Size:", format!("{0} ({0:#x})", mount.end)));
        t.print(&line("DEV: Length:", format!("{blocks} ({blocks:#x})")));
    }

    let (before, after): (u64, u64) = match parsed.has('T') {
        true => (mount.end, if blocks >= mount.end + GROUP_BLOCKS_MIN { blocks } else { mount.end }),
        false => {
            let bar = Progress::bytes(Some(blocks.saturating_sub(mount.end) * bytes), is_quiet);
            let grown = mount_point.request_with_progress(t, AdminCommand::Grow, |end| {
                bar.at(end.saturating_sub(mount.end * bytes));
            });

            bar.done();
            grown?
        }
    };

    if after == before {
        return Err(format!(
            "the device has no unused space after the file system; extend {} first",
            mount.options.device
        )
        .into());
    }

    if !is_quiet {
        let (verb, test_note) = if parsed.has('T') {
            ("would grow", " (Test mode - file system not changed)")
        } else {
            ("grew", "")
        };
        t.print(&format!(
            "The file system {verb} by {}MB.\ngfs2_grow complete.{test_note}\n",
            (after - before) * bytes / MIB
        ));
    }

    Ok(())
}

fn add_journals(parsed: &ParsedArgs, path: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let number = |letter: char, range: std::ops::RangeInclusive<u64>| {
        let read = |text: &str| {
            let invalid = || {
                format!("invalid value {text:?} for -{letter}: expected {} to {}", range.start(), range.end())
            };
            let number = if letter == 'j' { text.parse().ok() } else { cli_common::megabytes(text) };

            number.filter(|number| range.contains(number)).ok_or_else(invalid)
        };
        parsed.option(letter).map(read).transpose()
    };

    let count = number('j', 1..=256)?.unwrap_or(1);
    let mib = number('J', 8..=1024)?;
    number('c', 1..=1)?;

    let (mount_point, _) = Gfs2MountPoint::of(path)?;
    let (old, new) = extend_journals(&mount_point, count, mib, t)?;

    if !parsed.has('q') {
        t.print(&format!(
            "Filesystem: {}\nOld journals: {old}\nNew journals: {new}\n",
            mount_point.at.display()
        ));
    }

    Ok(())
}

/// Adds `count` journals, by default of the size of the last one. Returns the old and the new number of journals.
pub fn extend_journals(
    mount_point: &Gfs2MountPoint,
    count: u64,
    mib: Option<u64>,
    t: &Terminal<'_>,
) -> Result<(usize, usize), ExitError> {
    let mount = mount_point.status(t)?;
    let old = mount_point.request::<Vec<u64>>(t, AdminCommand::Journals)?;
    let mib = mib.unwrap_or_else(|| old.last().map_or(128, |bytes| bytes / MIB));

    mount_point.request::<()>(t, AdminCommand::Sync)?;
    let [_, free, _]: [i64; 3] = mount_point.request(t, AdminCommand::Totals)?;
    let free = free.max(0) as u64 * u64::from(mount.superblock.block_bytes) / MIB;

    // Allow for the journal's indirect blocks and the node's other files.
    let needed = count * (mib + mib / 32 + 2);
    if free < needed {
        let remedy = format!(
            "extend {}, then run `{}`",
            mount.options.device,
            shell_command!("gfs2_grow {}", mount_point.at.display())
        );
        return Err(
            format!("not enough space: {needed} MB are needed and {free} MB are free; {remedy}").into()
        );
    }

    let mut journals = old.len();
    for _ in 0..count {
        journals = mount_point.request::<usize>(t, AdminCommand::AddJournal(mib))? + 1;
    }

    Ok((old.len(), journals))
}
