//! `drbdmeta`: creates, shows and changes the metadata of a device or image file that is not attached.

pub mod contents;
mod convert;
mod create;
mod dump;
mod generation;
mod recover;
mod restore;
mod size;
#[cfg(test)]
mod tests;

use replicator_engine::local::device::MetadataDevice;
use replicator_engine::local::last_known_size::Minor;
use replicator_formats::ondisk::{LogStripes, MetadataLayout, MetadataLocation, Superblock};
use tool::getopt::{LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

/// The exit codes of DRBD's drbdmeta.
mod code {
    /// There is no metadata, or it is not as required.
    pub const NO: i32 = 1;
    /// `outdate` of an inconsistent disk.
    pub const INCONSISTENT: i32 = 5;
    /// An invalid value.
    pub const VALUE: i32 = 10;
    /// An invalid command line or an unusable device.
    pub const USAGE: i32 = 20;
    /// The user must run another command first.
    pub const NEEDS_OTHER_COMMAND: i32 = 30;
    /// Data would be lost.
    pub const DATA: i32 = 40;
}

const GRAMMAR: OptionSpec = OptionSpec {
    short: "fs:z:p:b:i:",
    long: &[
        LongOption::flag("force", 'f'),
        LongOption::flag("ignore-sanity-checks", 'I'),
        LongOption::value("al-stripes", 's'),
        LongOption::value("al-stripe-size-kB", 'z'),
        LongOption::value("peer-max-bio-size", 'p'),
        LongOption::value("initialize-bitmap", 'b'),
        LongOption::value("node-id", 'i'),
        LongOption::value("max-peers", 'M'),
    ],
    exact_only: &[LongOption::flag("help", 'h')],
};

const USAGE: &str = "usage: drbdmeta [--force] MINOR v08 DEVICE LOCATION COMMAND [ARGUMENT]

MINOR is the DRBD device's minor number, or - for none. DEVICE is a block device or image file that is not in use.
LOCATION is the position of the metadata on it: internal, flex-external, or a slot index.

Commands:
    create-md        Create new metadata
    convert-md       Convert the DRBD 9 (v09) metadata of a two-node resource
    dump-md          Print all metadata, including the bitmap
    verify-dump      Check a FILE produced by dump-md
    restore-md       Restore the metadata from such a FILE
    get-gi           Print the data generation identifiers and flags
    show-gi          Like get-gi, with explanations
    set-gi           Set the data generation identifiers and flags
    read-dev-uuid    Print the device UUID
    write-dev-uuid   Set the device UUID
    dstate           Print the disk state
    outdate          Mark the data as outdated
    invalidate       Mark the data as needing a full resync from the peer
    apply-al         Apply the activity log to the bitmap after a crash
    check-resize     Move the metadata of a device that has grown
    wipe-md          Wipe the metadata

Options:
    --force                   Answer yes to all prompts
    --al-stripes N            Number of activity log stripes (create-md, restore-md)
    --al-stripe-size-kB N     Size of each stripe in KiB (create-md, restore-md)
    --peer-max-bio-size N     Largest request that the peer accepts, in bytes (create-md)
    --max-peers N             DRBD 9's number of bitmaps; v08 metadata always has one (create-md)
    --initialize-bitmap MODE  Has no effect: a new bitmap is always zeroed
    --ignore-sanity-checks    Has no effect: metadata is always checked
    --help                    Print this help
";

struct DrbdmetaContext<'a, 't> {
    t: &'a mut Terminal<'t>,
    args: &'a ParsedArgs,
    /// The command line as typed.
    command_line: String,
    minor: Minor,
    device: MetadataDevice,
    location: MetadataLocation,
}

#[derive(Clone, Copy, Debug)]
struct ExistingMetadata {
    superblock: Superblock,
    layout: MetadataLayout,
}

struct DrbdmetaCommand {
    name: &'static str,
    writes: bool,
    /// Whether the command takes an argument.
    operand: bool,
    run: fn(&mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError>,
}

const fn reads(
    name: &'static str,
    run: fn(&mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError>,
) -> DrbdmetaCommand {
    DrbdmetaCommand { name, writes: false, operand: false, run }
}

const fn writes(
    name: &'static str,
    run: fn(&mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError>,
) -> DrbdmetaCommand {
    DrbdmetaCommand { name, writes: true, operand: false, run }
}

static COMMANDS: &[DrbdmetaCommand] = &[
    writes("create-md", create::create),
    writes("convert-md", convert::convert),
    writes("wipe-md", create::wipe),
    reads("dump-md", dump::dump),
    DrbdmetaCommand { operand: true, ..writes("restore-md", restore::restore) },
    writes("apply-al", recover::apply),
    writes("check-resize", recover::check_resize),
    reads("get-gi", generation::get_gi),
    reads("show-gi", generation::show),
    DrbdmetaCommand { operand: true, ..writes("set-gi", generation::set) },
    reads("read-dev-uuid", generation::read_uuid),
    DrbdmetaCommand { operand: true, ..writes("write-dev-uuid", generation::write_uuid) },
    reads("dstate", generation::state),
    writes("outdate", generation::outdate),
    writes("invalidate", generation::invalidate),
];

/// Records the size of a device's disk, so that internal metadata can be found after the disk grows. The disk may be in use.
pub fn save_last_known_size(minor: u32, disk: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let device = MetadataDevice::open_read_only(disk)?;
    let layout = MetadataLayout::new(MetadataLocation::Internal, device.bytes, LogStripes::default());
    let block = layout.ok().and_then(|layout| device.read(layout.superblock, 4096).ok());
    let found =
        block.and_then(|block| Superblock::decode(&block, MetadataLocation::Internal, device.bytes).ok());
    let minor = Minor::from(minor);

    match found {
        Some((superblock, _)) => minor.store_size_or_warn(t, &device, superblock.device_uuid),
        // The metadata is external and does not move.
        None => minor.remove_size_record(t),
    }
    Ok(())
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(parsed) = ParsedArgs::read(args, &GRAMMAR, t) else {
        t.print_stderr(USAGE);
        return code::USAGE;
    };

    if parsed.has('h') {
        t.print(USAGE);
        return 0;
    }

    let result = start(args, &parsed, t);
    t.finish("drbdmeta", result)
}

fn start(args: &[String], parsed: &ParsedArgs, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let usage = |message: String| ExitError::new(code::USAGE, message);
    let [minor, format, device, location, name, rest @ ..] = &parsed.operands[..] else {
        return Err(usage(format!(
            "missing arguments: MINOR, v08, DEVICE, LOCATION and COMMAND are required\n{USAGE}"
        )));
    };

    if format != "v08" {
        return Err(usage(format!(
            "unsupported metadata format '{format}'; only v08 is supported, to which `v08 DEVICE LOCATION convert-md` converts v09"
        )));
    }

    let minor: Minor = minor.parse().map_err(|e| usage(format!("{e:#}")))?;
    let location: MetadataLocation = location.parse().map_err(|e| usage(format!("{e}")))?;
    let is_verify_dump = name == "verify-dump";
    let Some(command) =
        COMMANDS.iter().find(|c| c.name == name).or(COMMANDS.first().filter(|_| is_verify_dump))
    else {
        let names = COMMANDS.iter().map(|c| c.name).chain(["verify-dump"]);
        let hint = base::nearest(name, names).map_or(String::new(), |near| format!("; did you mean {near}?"));
        return Err(usage(format!("unknown command '{name}'{hint}")));
    };

    let has_stripes = parsed.has('s') || parsed.has('z');
    if has_stripes && !["create-md", "restore-md"].contains(&&**name) {
        return Err(usage(format!("{name} does not accept --al-stripes or --al-stripe-size-kB")));
    }
    if parsed.has('i') {
        return Err(usage("--node-id applies only to v09 metadata, which is not supported".to_owned()));
    }
    if parsed.has('p') && name != "create-md" {
        return Err(usage(format!("{name} does not accept --peer-max-bio-size")));
    }
    if parsed.has('M') && name != "create-md" {
        return Err(usage(format!("{name} does not accept --max-peers")));
    }

    let operand_count = usize::from(command.operand || is_verify_dump);
    if rest.len() < operand_count {
        return Err(ExitError::new(code::VALUE, format!("{name} needs an argument")));
    }

    if rest.len() > operand_count {
        t.print_stderr("Ignoring additional arguments\n");
    }

    if is_verify_dump {
        return restore::verify(&rest[0], t);
    }

    let device = MetadataDevice::open(device, location, command.writes)?;
    (command.run)(&mut DrbdmetaContext {
        t,
        args: parsed,
        command_line: args.join(" "),
        minor,
        device,
        location,
    })
}

impl DrbdmetaContext<'_, '_> {
    fn layout(&self, stripes: LogStripes) -> Result<MetadataLayout, ExitError> {
        let layout = MetadataLayout::new(self.location, self.device.bytes, stripes);
        layout.map_err(|e| ExitError::new(code::VALUE, format!("{}: {e}", self.device.path)))
    }

    /// Reads the metadata at its expected location.
    fn find(&self) -> Result<ExistingMetadata, ExitError> {
        self.layout(LogStripes::default())?;
        self.find_in(self.device.bytes).map_err(|e| {
            let hint = match self.find_metadata_at_old_end() {
                Some(_) => ". The device has grown; run check-resize to move the metadata to its new end",
                None => "",
            };
            ExitError::new(code::NO, format!("{}: no valid metadata: {e}{hint}", self.device.path))
        })
    }

    /// Reads the metadata as if the device had the size `bytes`.
    fn find_in(&self, bytes: u64) -> anyhow::Result<ExistingMetadata> {
        // The superblock's offset does not depend on the stripes.
        let layout = MetadataLayout::new(self.location, bytes, LogStripes::default())?;
        let block = self.device.read(layout.superblock, 4096)?;
        let (superblock, layout) = Superblock::decode(&block, self.location, bytes)?;
        Ok(ExistingMetadata { superblock, layout })
    }

    /// Looks for internal metadata where the device ended before it grew, according to its recorded size. Returns the metadata and
    /// that size.
    fn find_metadata_at_old_end(&self) -> Option<(ExistingMetadata, u64)> {
        if self.location != MetadataLocation::Internal {
            return None;
        }

        let bytes = self.minor.known_size(self.t, &self.device.path).filter(|&b| b < self.device.bytes)?;
        Some((self.find_in(bytes).ok()?, bytes))
    }

    fn replace(&mut self, found: &ExistingMetadata, superblock: Superblock) -> Result<(), ExitError> {
        self.device.write(found.layout.superblock, &superblock.encode(&found.layout))?;
        self.device.flush()?;
        self.record_device_size(&superblock);
        Ok(())
    }

    /// Records the device's size, so that its metadata can be found after it grows.
    fn record_device_size(&mut self, superblock: &Superblock) {
        match self.location {
            MetadataLocation::Internal => {
                self.minor.store_size_or_warn(self.t, &self.device, superblock.device_uuid);
            }
            _ => self.minor.remove_size_record(self.t),
        }
    }

    /// Prompts for `yes`, which irreversible operations require.
    fn confirm(&mut self, question: &str) -> Result<(), ExitError> {
        self.t.print_stderr(&format!("\n{question}\n"));
        if self.args.has('f') {
            self.t.print_stderr("*** confirmation forced via --force option ***\n");
            return Ok(());
        }

        self.t.print_stderr("[need to type 'yes' to confirm] ");
        match self.t.prompt("") {
            Some(answer) if answer == "yes" => Ok(()),
            _ => Err(ExitError::new(code::NO, "nothing was changed")),
        }
    }
}
