//! `drbdmeta`: creates, shows and changes the metadata of a device or image file that is not attached.

pub mod contents;
mod create;
mod device;
mod dump;
mod generation;
mod last_known_size;
mod recover;
mod restore;
mod size;
#[cfg(test)]
mod tests;

use anyhow::anyhow;
use replicator_ondisk::{LogStripes, MetadataLayout, MetadataLocation, Superblock};
use tool::getopt::{LongOption, OptionSpec};
use tool::{ExitError, ParsedArgs, Terminal};

use device::MetadataDevice;
pub use last_known_size::Minor;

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
    /// The operation requires other commands.
    pub const ELSEWHERE: i32 = 30;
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
    ],
    whole: &[LongOption::flag("help", 'h')],
};

const USAGE: &str = "usage: drbdmeta [--force] MINOR v08 DEVICE PLACE COMMAND [ARGUMENT]

MINOR is that of the DRBD device, or -. DEVICE is a block device or image file that nobody uses, and PLACE where the
metadata are on it: internal, flex-external, or the number of an index.

Commands:
    create-md        Makes new metadata
    dump-md          Prints all metadata, the bitmap too
    verify-dump      Checks the FILE that dump-md printed
    restore-md       Writes the metadata of that FILE
    get-gi           Prints data generations and flags
    show-gi          The same, explained
    set-gi           Changes them to those given
    read-dev-uuid    Prints what names the device
    write-dev-uuid   Changes it
    dstate           Prints what the data are worth
    outdate          Says that there are newer data
    invalidate       Says that all data have to come from the peer
    apply-al         Marks what was written last before a crash
    check-resize     Moves the metadata of a device that has grown
    wipe-md          Takes the metadata away

Options:
    --force                   Answers each question with yes
    --al-stripes N            Stripes of the activity log (create-md, restore-md)
    --al-stripe-size-kB N     KiB of each (create-md, restore-md)
    --peer-max-bio-size N     Bytes of a request that the peer takes (create-md)
    --initialize-bitmap MODE  Has no effect: a new bitmap is always zeroed
    --ignore-sanity-checks    Has no effect: metadata are always checked
    --help                    Prints this
";

/// The context of a command.
struct DrbdmetaContext<'a, 't> {
    t: &'a mut Terminal<'t>,
    given: &'a ParsedArgs,
    /// The command line as typed.
    line: String,
    minor: Minor,
    device: MetadataDevice,
    place: MetadataLocation,
}

/// Existing metadata.
#[derive(Clone, Copy, Debug)]
struct ExistingMetadata {
    superblock: Superblock,
    layout: MetadataLayout,
}

struct DrbdmetaCommand {
    name: &'static str,
    /// Writes to the device.
    writes: bool,
    /// Has an argument.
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
    writes("wipe-md", create::wipe),
    reads("dump-md", dump::dump),
    DrbdmetaCommand { operand: true, ..writes("restore-md", restore::restore) },
    writes("apply-al", recover::apply),
    writes("check-resize", recover::check_resize),
    reads("get-gi", generation::get),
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
    let device = MetadataDevice::look_at(disk)?;
    let layout = MetadataLayout::new(MetadataLocation::Internal, device.bytes, LogStripes::default());
    let block = layout.ok().and_then(|layout| device.read(layout.superblock, 4096).ok());
    let found =
        block.and_then(|block| Superblock::decode(&block, MetadataLocation::Internal, device.bytes).ok());
    let minor = Minor::from(minor);
    match found {
        Some((superblock, _)) => minor.remember(t, &device, superblock.device_uuid),
        // The metadata is external and does not move.
        None => minor.forget(t),
    }
    Ok(())
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Some(given) = ParsedArgs::read(args, &GRAMMAR, t) else {
        t.complain(USAGE);
        return code::USAGE;
    };
    if given.has('h') {
        t.print(USAGE);
        return 0;
    }
    let done = start(args, &given, t);
    t.end("drbdmeta", done)
}

fn start(args: &[String], given: &ParsedArgs, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let usage = |message: String| ExitError::new(code::USAGE, message);
    let [minor, format, device, place, name, rest @ ..] = &given.operands[..] else {
        return Err(usage(format!("MINOR, v08, DEVICE, PLACE and COMMAND are needed\n{USAGE}")));
    };
    if format != "v08" {
        return Err(usage(format!("metadata of format '{format}' are not known, only v08")));
    }
    let minor: Minor = minor.parse().map_err(|e| usage(format!("{e:#}")))?;
    let place: MetadataLocation = place.parse().map_err(|e| usage(format!("{e}")))?;
    let find_pool_in_vg = name == "verify-dump";
    let Some(command) =
        COMMANDS.iter().find(|c| c.name == name).or(COMMANDS.first().filter(|_| find_pool_in_vg))
    else {
        let names = COMMANDS.iter().map(|c| c.name).chain(["verify-dump"]);
        let hint = base::nearest(name, names).map_or(String::new(), |near| format!("; did you mean {near}?"));
        return Err(usage(format!("there is no command '{name}'{hint}")));
    };
    let has_stripes = given.has('s') || given.has('z');
    if has_stripes && !["create-md", "restore-md"].contains(&&**name) {
        return Err(usage(format!("{name} takes no --al-stripes and no --al-stripe-size-kB")));
    }
    if given.has('i') {
        return Err(usage(
            "--node-id is only for metadata of format v09, which are not supported".to_owned(),
        ));
    }
    if given.has('p') && name != "create-md" {
        return Err(usage(format!("{name} takes no --peer-max-bio-size")));
    }
    let takes = usize::from(command.operand || find_pool_in_vg);
    if rest.len() < takes {
        return Err(ExitError::new(code::VALUE, format!("{name} needs an argument")));
    }
    if rest.len() > takes {
        t.complain("Ignoring additional arguments\n");
    }
    if find_pool_in_vg {
        return restore::verify(&rest[0], t);
    }
    let device = MetadataDevice::open(device, place, command.writes)?;
    (command.run)(&mut DrbdmetaContext { t, given, line: args.join(" "), minor, device, place })
}

impl DrbdmetaContext<'_, '_> {
    /// Reads the metadata at its expected location.
    fn find(&self) -> Result<ExistingMetadata, ExitError> {
        create::layout(self, LogStripes::default())?;
        self.find_in(self.device.bytes).map_err(|why| {
            let hint = match self.find_metadata_at_old_end() {
                Some(_) => ". The device has grown since; check-resize moves them to its new end",
                None => "",
            };
            ExitError::new(code::NO, format!("{}: no valid metadata: {why}{hint}", self.device.path))
        })
    }

    /// Reads the metadata as if the device had the size `bytes`.
    fn find_in(&self, bytes: u64) -> anyhow::Result<ExistingMetadata> {
        // The superblock's offset does not depend on the stripes.
        let layout = MetadataLayout::new(self.place, bytes, LogStripes::default())?;
        let block = self.device.read(layout.superblock, 4096)?;
        let (superblock, layout) = Superblock::decode(&block, self.place, bytes)?;
        Ok(ExistingMetadata { superblock, layout })
    }

    /// Looks for internal metadata at the end of the device's last recorded size.
    fn find_metadata_at_old_end(&self) -> Option<(ExistingMetadata, u64)> {
        if self.place != MetadataLocation::Internal {
            return None;
        }
        let bytes = self.minor.known_size(self.t, &self.device.path).filter(|&b| b < self.device.bytes)?;
        Some((self.find_in(bytes).ok()?, bytes))
    }

    /// Replaces the superblock.
    fn replace(&mut self, found: &ExistingMetadata, superblock: Superblock) -> Result<(), ExitError> {
        self.device.write(found.layout.superblock, &superblock.encode(&found.layout))?;
        self.device.flush()?;
        self.remember(&superblock);
        Ok(())
    }

    /// Records the device's size, so that its metadata can be found after it grows.
    fn remember(&mut self, superblock: &Superblock) {
        match self.place {
            MetadataLocation::Internal => self.minor.remember(self.t, &self.device, superblock.device_uuid),
            _ => self.minor.forget(self.t),
        }
    }

    /// Prompts for `yes`, which irreversible operations require.
    fn confirm(&mut self, question: &str) -> Result<(), ExitError> {
        self.t.complain(&format!("\n{question}\n"));
        if self.given.has('f') {
            self.t.complain("*** confirmation forced via --force option ***\n");
            return Ok(());
        }
        self.t.complain("[need to type 'yes' to confirm] ");
        match self.t.answer("") {
            Some(answer) if answer == "yes" => Ok(()),
            _ => Err(ExitError::new(code::NO, "nothing was changed")),
        }
    }
}

/// Returns the block that would hold the superblock for `place` on the disk `path`, and the disk's size. The disk may be in use.
///
/// # Errors
/// The disk cannot be read, or is too small.
pub fn superblock_at(
    path: &str,
    place: replicator_ondisk::MetadataLocation,
) -> anyhow::Result<(Vec<u8>, u64)> {
    let device = device::MetadataDevice::look_at(path)?;
    let layout =
        replicator_ondisk::MetadataLayout::new(place, device.bytes, replicator_ondisk::LogStripes::default());
    let at = layout.map_err(|e| anyhow!("{path}: {e}"))?.superblock;
    Ok((device.read(at, replicator_ondisk::BLOCK_BYTES)?, device.bytes))
}
