//! `mkfs.gfs2`: creates a file system.

use base::Entropy;
use gfs2_formats::make::{MkfsOptions, MkfsPlan, MkfsProgress};
use gfs2_formats::ondisk::{Disk, FORMAT_OLD, FORMAT_XATTR, Geometry};
use reactor::SystemEntropy;
use tool::getopt::{JSON, OptionSpec};
use tool::size::Size;
use tool::{ExitError, ParsedArgs, Progress, Terminal};

use crate::cli_common;
use crate::device::{DeviceAccess, ToolDevice};

const GRAMMAR: OptionSpec = OptionSpec::short("b:c:DhJ:j:KOo:p:qr:t:U:u:V");
const FAILED: i32 = 255;
/// The minimum number of file system blocks per journal.
const BLOCKS_MIN: u64 = 8192;

const HELP: &str = "Usage: mkfs.gfs2 [options] <device> [blocks]

Create a GFS2 file system on a file, a block device or a device of the node daemon.
Use the whole device, or only the given number of blocks.

Options:
  -b <bytes>          Block size: 512 to 4096 (default: 4096)
  -c <MiB>            Size of each node's quota change file: 1 to 64 (default: 1)
  -D                  Print the planned layout
  -h                  Print this help
  -J <MiB>            Size of each journal: 8 to 1024 (default: depends on the device size)
  -j <number>         Number of journals, one for each node that mounts the file system (default: 1)
  -K                  Do not discard the device's contents
  -O                  Do not ask for confirmation
  -o <key=value,...>  Extended options; see -o help
  -p <protocol>       lock_dlm for a cluster, or lock_nolock for a single node (default: lock_dlm)
  -q                  Print only warnings and errors
  -r <MiB>            Resource group size: 32 to 2048 (default: 256)
  -t <cluster:name>   Lock table, required for lock_dlm
  -U <UUID>           File system UUID (default: random)
  -u <MiB>            Accepted for old scripts and ignored; the format has no unlinked tag file
  -V                  Print the version
  --json              Print the summary as JSON
";

const EXTENDED_HELP: &str = "Extended options:
  help         Print this help
  sunit=N      Stripe unit in bytes, overriding the value that the device reports
  swidth=N     Stripe width in bytes
  align=[0|1]  Align resource groups to stripe units (default: 1)
  format=N     Format version: 1801, or 1802, which supports trusted.* attributes (default: 1802)
";

fn fail_with<T>(message: impl Into<String>) -> Result<T, ExitError> {
    Err(ExitError::new(FAILED, message))
}

/// The options from the command line.
struct MkfsArgs {
    options: MkfsOptions,
    stripe_bytes: Option<(u64, u64)>,
    is_aligned: bool,
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let result = match ParsedArgs::read(&cli_common::with_short_options(args), &GRAMMAR, t) {
        Some(parsed) => run_mkfs(&parsed, t),
        None => fail_with("Please use '-h' for help."),
    };
    cli_common::finish_command(t, result)
}

fn number_option(
    parsed: &ParsedArgs,
    letter: char,
    range: (u64, u64),
    heading: &str,
) -> Result<Option<u64>, ExitError> {
    let Some(text) = parsed.option(letter) else { return Ok(None) };
    let number = if letter == 'j' { text.parse().ok() } else { cli_common::megabytes(text) };
    match number.filter(|number| (range.0..=range.1).contains(number)) {
        None => fail_with(format!(
            "{heading}\n-{letter} must be between {} and {}, not {text}.",
            range.0, range.1
        )),
        number => Ok(number),
    }
}

fn parse_extended_options(parsed: &ParsedArgs, args: &mut MkfsArgs) -> Result<(), ExitError> {
    let mut unit = None;
    let mut width = None;
    let lists = parsed.options.iter().filter(|(letter, _)| *letter == 'o');
    for option in lists.flat_map(|(_, list)| list.split(',')) {
        let (key, value) = option.split_once('=').unwrap_or((option, ""));
        let bytes = || {
            let sectors = value.strip_suffix('s').and_then(|n| n.parse::<u64>().ok()?.checked_mul(512));
            sectors
                .map_or_else(|| value.parse().map(|Size(bytes)| bytes), Ok)
                .map_err(|cause| ExitError::new(FAILED, format!("Value of '{key}' is invalid\n{cause}")))
        };

        match (key, value) {
            ("sunit" | "swidth" | "align" | "format", "") => {
                return fail_with(format!("Missing argument to '{key}'"));
            }
            ("sunit", _) => unit = Some(bytes()?),
            ("swidth", _) => width = Some(bytes()?),
            ("align", "0" | "1") => args.is_aligned = value == "1",
            ("align", _) => return fail_with("Option 'align' must be either 1 or 0"),
            ("format", "1801") => args.options.format = FORMAT_OLD,
            ("format", "1802") => args.options.format = FORMAT_XATTR,
            ("format", _) => {
                return fail_with(format!(
                    "Invalid filesystem format: {value}\nSupported formats are 1801 and 1802."
                ));
            }
            _ => {
                return fail_with(format!(
                    "Invalid extended option (specified with -o): '{key}'\nUse -o help to list the extended options."
                ));
            }
        }
    }

    if unit.is_some() != width.is_some() {
        return fail_with("Stripe unit and stripe width must be specified together");
    }

    args.stripe_bytes = unit.zip(width);
    Ok(())
}

/// The default options, with the values that differ for each file system.
pub fn unique_options() -> MkfsOptions {
    let mut uuid = [0; 16];
    SystemEntropy.fill(&mut uuid);

    // RFC 9562 5.4
    (uuid[6], uuid[8]) = (uuid[6] & 0x0f | 0x40, uuid[8] & 0x3f | 0x80);

    let sequence = SystemEntropy.below(1 << 32) + 1;
    MkfsOptions { uuid, now: tool::time::now() as i64, sequence, ..MkfsOptions::default() }
}

fn parse_args(parsed: &ParsedArgs) -> Result<MkfsArgs, ExitError> {
    let mut args = MkfsArgs { options: unique_options(), stripe_bytes: None, is_aligned: true };
    parse_extended_options(parsed, &mut args)?;

    let options = &mut args.options;
    let blocks = parsed.operands.get(1).map(|blocks| blocks.parse());
    if parsed.operands.len() > 2 || blocks.as_ref().is_some_and(Result::is_err) {
        return fail_with("More than one device specified (try -h for help)");
    }
    if parsed.operands.is_empty() {
        return fail_with("No device specified. Use -h for help");
    }

    options.blocks = blocks.and_then(Result::ok);
    options.lock_protocol = parsed.option('p').unwrap_or("lock_dlm").into();
    cli_common::check_protocol(&options.lock_protocol).map_err(cli_common::exit_with(FAILED))?;
    options.lock_table = parsed.option('t').unwrap_or_default().into();

    match (options.lock_table.as_str(), options.lock_protocol.as_str()) {
        ("", "lock_dlm") => {
            return fail_with(
                "No lock table specified.\nUse -t CLUSTER:NAME for a cluster, or -p lock_nolock for a single node.",
            );
        }
        ("", _) => {}
        (table, _) => cli_common::check_table(table).map_err(cli_common::exit_with(FAILED))?,
    }

    options.group_mib = number_option(parsed, 'r', (32, 2048), "Bad resource group size")?;
    let journals =
        number_option(parsed, 'j', (1, gfs2_formats::make::JOURNALS_MAX.into()), "No journals specified")?;
    options.journals = journals.unwrap_or(1) as u32;
    options.journal_mib = number_option(parsed, 'J', (8, 1024), "Bad journal size")?;
    options.quota_change_mib = number_option(parsed, 'c', (1, 64), "Bad quota change size")?.unwrap_or(1);
    number_option(parsed, 'u', (1, 1024), "Bad unlinked size")?;
    Ok(args)
}

/// Resolves the options that depend on the device, and plans the layout.
fn plan(parsed: &ParsedArgs, args: MkfsArgs, device: &ToolDevice) -> Result<MkfsPlan, ExitError> {
    let MkfsArgs { mut options, stripe_bytes, is_aligned } = args;
    let page = rustix::param::page_size() as u32;
    let block = parsed.option('b').map_or(Some(4096), |bytes| bytes.parse().ok());
    let Some(geometry) = block.filter(|bytes| *bytes <= page).and_then(Geometry::new) else {
        return fail_with(format!("Block size must be a power of two between 512 and {page}"));
    };

    let block = geometry.bytes();
    let sector = u64::from(device.sector_bytes());
    if block < sector {
        return fail_with(format!(
            "Error: Block size {block} is less than minimum logical block size ({sector})."
        ));
    }

    options.block_bytes = block as u32;
    if let Some(text) = parsed.option('U') {
        options.uuid = cli_common::uuid(text)
            .or_else(|cause| fail_with(format!("Failed to parse UUID option.\n{cause:#}")))?;
    }

    let device_blocks = device.size_bytes() / block;
    let blocks = options.blocks.unwrap_or(device_blocks);
    if blocks > device_blocks {
        return fail_with(format!(
            "Specified size is bigger than the device.Device size: {}",
            format_size(device_blocks, block)
        ));
    }

    let blocks_per_journal = blocks / u64::from(options.journals);
    let max_journal_mib = (blocks_per_journal * block / 2) >> 20;

    match options.journal_mib {
        None if blocks_per_journal < BLOCKS_MIN => {
            return fail_with(format!(
                "gfs2 will not fit on this device.\nThe device has {blocks_per_journal} blocks per journal, but needs {BLOCKS_MIN}."
            ));
        }
        Some(mib) if mib > max_journal_mib && max_journal_mib >= 8 => {
            let journals = options.journals;
            return fail_with(format!(
                "gfs2 will not fit on this device.\nMaximum size for {journals} journals on this device is {max_journal_mib}MB."
            ));
        }
        Some(mib) if mib > max_journal_mib => {
            return fail_with(
                "gfs2 will not fit on this device.\nJournals may use at most half of the device, and each needs at least 8 MiB.",
            );
        }
        _ => {}
    }

    match stripe_bytes {
        Some((unit, _)) if unit == 0 || !unit.is_multiple_of(block) => {
            return fail_with(format!("Stripe unit ({unit}) must be a multiple of block size ({block})"));
        }
        Some((unit, width)) if !width.is_multiple_of(unit) => {
            return fail_with(format!("Stripe width ({width}) must be a multiple of stripe unit ({unit})"));
        }
        _ => {}
    }

    let reported =
        device.stripe().filter(|(unit, width)| unit.is_multiple_of(block) && width.is_multiple_of(*unit));
    let stripe = stripe_bytes.or(reported).filter(|_| is_aligned);
    options.stripe = stripe.map(|(unit, width)| (unit / block, width / block));

    MkfsPlan::new(device.size_bytes(), options)
        .or_else(|cause| fail_with(format!("gfs2 will not fit on this device.\n{cause}")))
}

fn format_size(blocks: u64, block_bytes: u64) -> String {
    format!("{:.2} GB ({blocks} blocks)", (blocks * block_bytes) as f64 / f64::from(1 << 30))
}

/// A line that describes what the device appears to contain. Empty if no signature is recognized.
fn describe_content(device: &mut ToolDevice) -> anyhow::Result<String> {
    Ok(match device.signatures()?.last().copied() {
        Some(name @ ("dos" | "gpt")) => format!("It appears to contain a partition table ({name}).\n"),
        Some(name) => format!("It appears to contain an existing filesystem ({name})\n"),
        None => String::new(),
    })
}

fn run_mkfs(parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let info_texts = [(parsed.has('h'), HELP.into()), (parsed.has('V'), cli_common::version("mkfs.gfs2"))];
    let mut info_texts =
        info_texts.into_iter().chain([(parsed.option('o') == Some("help"), EXTENDED_HELP.into())]);
    if let Some((_, text)) = info_texts.find(|(is_requested, _)| *is_requested) {
        t.print(&text);
        return Ok(0);
    }

    let args = parse_args(parsed)?;
    let name = &parsed.operands[0];
    let opened = ToolDevice::open(&t.root, name, DeviceAccess::Change);
    let mut device =
        opened.map_err(|open_error| ExitError::new(1, format!("{name}: {}", open_error.reason)))?;

    // With `--json`, standard output carries only the summary.
    let warn = |t: &mut Terminal<'_>, text: &str| {
        if parsed.has(JSON) { t.print_stderr(text) } else { t.print(text) }
    };
    warn(t, &describe_content(&mut device).or_else(|cause| fail_with(format!("{name}: {cause:#}")))?);

    let plan = plan(parsed, args, &device)?;
    if parsed.has('D') {
        warn(t, &format_plan(&plan));
    }

    let link_target = std::fs::read_link(name).and_then(|_| std::fs::canonicalize(name)).ok();
    let link_target = link_target.map(|link_target| link_target.display().to_string());
    if let Some(link_target) = &link_target {
        warn(t, &format!("{name} is a symbolic link to {link_target}\n"));
    }

    warn(t, &format!("This will destroy any data on {}\n", link_target.as_ref().unwrap_or(name)));
    if !parsed.has('O') && cli_common::confirm(t, "Are you sure you want to proceed? [y/n] ") != Some(true) {
        return Err(ExitError::already_reported(FAILED));
    }

    let is_quiet = parsed.has('q') || parsed.has(JSON);
    let print_step = |t: &mut Terminal<'_>, text: &str| t.print(if is_quiet { "" } else { text });

    if !parsed.has('K') && device.discards() {
        print_step(t, "Discarding device contents (may take a while on large devices): ");
        let done = device.discard(plan.blocks * plan.geometry.bytes());
        print_step(t, &done.map_or_else(|error| format!("skipped: {error}\n"), |()| "Done\n".into()));
    }

    let bar = Progress::steps("writes", is_quiet);
    let written = plan.write(&mut device, &mut |step| {
        let (MkfsProgress::Files(done, total) | MkfsProgress::Groups(done, total)) = step;
        bar.of(total as u64);
        bar.at(done as u64);
    });

    bar.done();
    if let Err(error) = written {
        return fail_with(format!(
            "{name}: {}; the device now has no valid file system",
            device.explain(&error)
        ));
    }

    for step in [
        "Adding journals",
        "Building resource groups",
        "Creating quota file",
        "Writing superblock and syncing",
    ] {
        print_step(t, &format!("{step}: Done\n"));
    }

    print_summary(t, parsed, &plan, device.size_bytes() / plan.geometry.bytes())?;
    Ok(0)
}

fn format_plan(plan: &MkfsPlan) -> String {
    let MkfsOptions { block_bytes, quota_change_mib, journals, lock_protocol, lock_table, format, .. } =
        &plan.options;
    let align =
        plan.options.stripe.map_or("(disabled)".into(), |(unit, width)| format!("{width}+{unit} blocks"));
    let mut text = format!(
        "File system options:\n  bsize = {block_bytes}\n  qcsize = {quota_change_mib}\n  jsize = {}\n  journals = {journals}\n  \
         proto = {lock_protocol}\n  table = {lock_table}\n  format = {format}\n  rgrp align = {align}\n",
        plan.journal_mib
    );

    for group in plan.groups() {
        text += &format!(
            "  ri_addr: {}  ri_length: {}  ri_data0: {}  ri_data: {}  ri_bitbytes: {}\n",
            group.addr, group.length, group.data0, group.data, group.bitmap_bytes
        );
    }
    text
}

fn print_summary(
    t: &mut Terminal<'_>,
    parsed: &ParsedArgs,
    plan: &MkfsPlan,
    device_blocks: u64,
) -> Result<(), ExitError> {
    let options = &plan.options;
    let name = &parsed.operands[0];
    let block = plan.geometry.bytes();
    let uuid = cli_common::uuid_text(&options.uuid);

    if parsed.has(JSON) {
        return Ok(t.json(&serde_json::json!({
            "device": name, "block_bytes": block, "device_blocks": device_blocks, "blocks": plan.blocks,
            "journals": options.journals, "journal_mib": plan.journal_mib, "resource_groups": plan.groups().len(),
            "lock_protocol": options.lock_protocol, "lock_table": options.lock_table, "uuid": uuid,
        }))?);
    }

    let lines = [
        ("Device:", name.clone()),
        ("Block size:", block.to_string()),
        ("Device size:", format_size(device_blocks, block)),
        ("Filesystem size:", format_size(plan.blocks, block)),
        ("Journals:", options.journals.to_string()),
        ("Journal size:", format!("{}MB", plan.journal_mib)),
        ("Resource groups:", plan.groups().len().to_string()),
        ("Locking protocol:", format!("\"{}\"", options.lock_protocol)),
        ("Lock table:", format!("\"{}\"", options.lock_table)),
        ("UUID:", uuid),
    ];

    for (label, value) in lines.iter().filter(|_| !parsed.has('q')) {
        t.print(&format!("{label:<27}{value}\n"));
    }
    Ok(())
}
