//! Tests that Plinth's and the stock drbdmeta can read and modify each other's metadata.
//!
//! Each tool works on its own image files. Both tools share the records of device sizes, because `/var/lib/drbd` is redirected to a
//! directory of the test.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use base::Entropy;
use base::random::SeededRandom;
use replicator_formats::ondisk::activity_log::{BeginResult, EXTENT_BLOCKS, ExtentRange, TransactionStep};
use replicator_formats::ondisk::{
    ActivityLog, LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockFlags,
};
use rustix::fs::{SeekFrom, seek};
use testkit::command::{Output, TestCommand};

use crate::case_group::CaseGroup;
use crate::target::our_binary;

const MIB: u64 = 1 << 20;
const SIZES: [u64; 12] = [
    4 * MIB,
    4 * MIB + 512,
    4 * MIB + 3584,
    64 * MIB,
    128 * MIB - 512,
    128 * MIB,
    128 * MIB + 512,
    128 * MIB + 4096,
    1000 * MIB + 1024,
    1024 * MIB,
    100 * 1024 * MIB + 2560,
    1 << 40,
];

/// Both tools, and a directory for their images.
struct DrbdmetaPair<'a> {
    binary: &'a Path,
    dir: tempfile::TempDir,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tool {
    Stock,
    Plinth,
}

const TOOLS: [Tool; 2] = [Tool::Stock, Tool::Plinth];

impl DrbdmetaPair<'_> {
    fn new(binary: &Path) -> Result<DrbdmetaPair<'_>> {
        let dir = tempfile::Builder::new().prefix("plinth-drbdmeta-").tempdir()?;
        std::fs::create_dir_all(dir.path().join("var/lib/drbd"))?;
        Ok(DrbdmetaPair { binary, dir })
    }

    /// Creates an empty image.
    fn image(&self, name: &str, bytes: u64) -> Result<PathBuf> {
        let path = self.dir.path().join(name);
        File::create(&path)?
            .set_len(bytes)
            .with_context(|| format!("cannot create an image of {bytes} bytes"))?;
        Ok(path)
    }

    fn run(&self, tool: Tool, image: &Path, location: &str, args: &[&str]) -> Result<Output> {
        let run = match tool {
            Tool::Plinth => TestCommand::new(self.binary).arg("drbdmeta").env("PLINTH_ROOT", self.dir.path()),
            Tool::Stock => {
                let private = "mount --bind \"$0\" /var/lib/drbd && exec drbdmeta \"$@\"";
                let run = TestCommand::new("unshare").args([
                    "--mount",
                    "--propagation",
                    "private",
                    "sh",
                    "-c",
                    private,
                ]);

                run.arg(self.dir.path().join("var/lib/drbd"))
            }
        };
        run.args(["--force", "-", "v08"]).arg(image).arg(location).args(args).output()
    }

    /// Runs a tool, which must succeed, and returns its standard output.
    fn run_ok(&self, tool: Tool, image: &Path, location: &str, args: &[&str]) -> Result<String> {
        let output = self.run(tool, image, location, args)?;
        ensure!(output.ok(), "{tool:?} {args:?}: {:?}\n{}", output.code, output.text());
        Ok(output.stdout)
    }

    /// Runs the same command with both tools on their own images. The exit codes and the resulting images must match.
    fn assert_same_result(&self, images: [&Path; 2], location: &str, args: &[&str]) -> Result<()> {
        let codes: Vec<Option<i32>> = TOOLS
            .iter()
            .zip(images)
            .map(|(&tool, image)| self.run(tool, image, location, args).map(|o| o.code))
            .collect::<Result<_>>()?;

        ensure!(codes[0] == codes[1], "{args:?}: exit codes {codes:?}");
        assert_images_equal(images[0], images[1]).with_context(|| format!("{args:?}"))
    }
}

/// Returns the non-zero blocks of a file.
fn blocks(path: &Path) -> Result<BTreeMap<u64, Vec<u8>>> {
    let file = File::open(path)?;
    let mut at = 0;
    let mut found = BTreeMap::new();

    while let Ok(data) = seek(&file, SeekFrom::Data(at)) {
        let end = seek(&file, SeekFrom::Hole(data))?;
        for begin in (data / 4096 * 4096..end).step_by(4096) {
            let mut block = vec![0; 4096.min(end - begin) as usize];
            file.read_exact_at(&mut block, begin)?;
            block.resize(4096, 0);

            if block[..] != [0; 4096] {
                found.insert(begin, block);
            }
        }

        at = end;
    }

    Ok(found)
}

/// Copies a file sparsely.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let file = File::create(to)?;
    file.set_len(from.metadata()?.len())?;
    blocks(from)?.iter().try_for_each(|(&at, block)| Ok(file.write_all_at(block, at)?))
}

fn assert_images_equal(stock: &Path, ours: &Path) -> Result<()> {
    assert_images_equal_outside(stock, ours, 0..0)
}

/// Checks that two images are equal outside the byte range `part`.
fn assert_images_equal_outside(stock: &Path, ours: &Path, part: Range<u64>) -> Result<()> {
    let stock = blocks(stock)?;
    let ours = blocks(ours)?;
    let differ = |at: &&u64| !part.contains(at) && stock.get(at) != ours.get(at);
    if let Some(at) = stock.keys().chain(ours.keys()).find(differ) {
        let byte = |all: &BTreeMap<u64, Vec<u8>>, i: usize| all.get(at).map_or(0, |block| block[i]);
        if let Some(i) = (0..4096).find(|&i| byte(&stock, i) != byte(&ours, i)) {
            bail!("byte {}: stock has {:#x}, ours {:#x}", at + i as u64, byte(&stock, i), byte(&ours, i));
        }
    }

    Ok(())
}

/// Removes two things from a dump: the header lines with its time and origin, and the flags, which the stock tool always prints as 0.
fn comparable_dump(dump: &str) -> String {
    let is_compared = |line: &&str| !line.contains("flags 0x");
    dump.lines().skip_while(|l| !l.starts_with("version")).filter(is_compared).collect::<Vec<_>>().join("\n")
}

/// Registers the cases.
pub fn register(round: &mut CaseGroup<'_, '_>) {
    round.add("metadata_is_created_like_stock", || create(&DrbdmetaPair::new(&our_binary()?)?));
    round.add("metadata_is_changed_like_stock", || check_changes(&DrbdmetaPair::new(&our_binary()?)?));
    round.add("metadata_dumps_are_interchangeable", || {
        check_dump_and_restore(&DrbdmetaPair::new(&our_binary()?)?)
    });
    round.add("activity_log_is_applied_like_stock", || check_apply_al(&DrbdmetaPair::new(&our_binary()?)?));
    round.add("metadata_follows_a_growing_device", || check_resize(&DrbdmetaPair::new(&our_binary()?)?));
    round.add("metadata_errors_match_stock", || errors_match_stock(&DrbdmetaPair::new(&our_binary()?)?));
}

fn create(pair: &DrbdmetaPair<'_>) -> Result<()> {
    let stripes: [&[&str]; 3] = [
        &[],
        &["--al-stripes", "4", "--al-stripe-size-kB", "64"],
        &["--al-stripes", "7", "--peer-max-bio-size", "128k"],
    ];

    for bytes in SIZES {
        for location in ["internal", "flex-external", "0", "1"] {
            // The stock tool accepts an index that does not fit on the device, and enlarges a file for it.
            if location == "1" && (128 * MIB..129 * MIB).contains(&(bytes - 1)) {
                continue;
            }
            for options in stripes.into_iter().take(if bytes > 1 << 36 { 1 } else { 3 }) {
                let images = [pair.image("stock", bytes)?, pair.image("ours", bytes)?];
                let args = [&["create-md"], options].concat();
                let describe_case = || format!("{bytes} bytes, {location}, {options:?}");
                pair.assert_same_result([&images[0], &images[1]], location, &args)
                    .with_context(describe_case)?;

                let run_tool = |tool, image| {
                    pair.run(tool, image, location, &["dump-md"])
                        .map(|o| (o.code, comparable_dump(&o.stdout)))
                };

                let stock = run_tool(Tool::Stock, &images[1])?;
                let ours = run_tool(Tool::Plinth, &images[0])?;
                ensure!(stock == ours, "{}: dumps differ:\n{stock:?}\n{ours:?}", describe_case());
            }
        }
    }

    Ok(())
}

fn check_changes(pair: &DrbdmetaPair<'_>) -> Result<()> {
    for location in ["internal", "flex-external"] {
        let images = [pair.image("stock", 64 * MIB)?, pair.image("ours", 64 * MIB)?];
        for line in [
            "create-md",
            "outdate",
            "write-dev-uuid 1122334455667788",
            "set-gi AB:2:3:4:1:1:1:1:0:0:0",
            "outdate",
            "set-gi :::5:1:1",
            "set-gi ::::2",
            "set-gi x",
            "apply-al",
            "invalidate",
            "check-resize",
            "create-md --al-stripes 3",
            "set-gi 1122334455667788:9:8:7:0:0:1:0:1:1:1",
            "wipe-md",
            "wipe-md",
            "get-gi",
        ] {
            let args: Vec<&str> = line.split(' ').collect();
            pair.assert_same_result([&images[0], &images[1]], location, &args)?;

            for query in ["get-gi", "dstate", "read-dev-uuid"] {
                let run_query =
                    |tool, image| pair.run(tool, image, location, &[query]).map(|o| (o.code, o.stdout));
                let stock = run_query(Tool::Stock, &images[1])?;
                let ours = run_query(Tool::Plinth, &images[0])?;

                ensure!(stock == ours, "{query} after {line}: stock {stock:?}, ours {ours:?}");
            }
        }
    }
    Ok(())
}

/// Writes the metadata of a device that has been in use, with a random bitmap.
fn write_used_metadata(
    image: &Path,
    bytes: u64,
    stripes: LogStripes,
    flags: SuperblockFlags,
) -> Result<(Superblock, MetadataLayout)> {
    let layout = MetadataLayout::new(MetadataLocation::Internal, bytes, stripes)?;
    let superblock = Superblock {
        size_sectors: layout.data_sectors_max(),
        current: 0x1234_5678_9abc_def0,
        history: [5, 6],
        device_uuid: 77,
        flags,
        is_attached: !flags.has(SuperblockFlags::LOG_CLEAN),
        log_extents: 1237,
        ..Superblock::default()
    };

    let mut random = SeededRandom::new(bytes);
    let file = File::options().write(true).open(image)?;

    for page in 0..layout.bitmap_bytes / 4096 {
        // Mix runs, random words and empty pages.
        let mut words = [0u64; 512];
        let mut at = 0;
        while page % 3 != 2 && at < 512 {
            let value = [0, u64::MAX, random.next_u64()][random.below(3) as usize];
            let end = 512.min(at + 1 + random.below(40) as usize);
            words[at..end].fill(value);
            at = end;
        }

        let block: Vec<u8> = words.iter().flat_map(|w| w.to_le_bytes()).collect();
        file.write_all_at(&block, layout.bitmap + page * 4096)?;
    }

    for at in (0..layout.log_bytes()).step_by(4096) {
        file.write_all_at(&replicator_formats::ondisk::activity_log::blank(), layout.log + at)?;
    }

    file.write_all_at(&superblock.encode(&layout), layout.superblock)?;
    Ok((superblock, layout))
}

fn check_dump_and_restore(pair: &DrbdmetaPair<'_>) -> Result<()> {
    let flags = SuperblockFlags::CONSISTENT.with(SuperblockFlags::LOG_CLEAN, true);
    for bytes in [4 * MIB + 512, 300 * MIB + 1536, 1024 * MIB, 40 * 1024 * MIB] {
        let original = pair.image("original", bytes)?;
        let (superblock, layout) = write_used_metadata(&original, bytes, LogStripes::default(), flags)?;
        let dump = |tool, name: &str| -> Result<PathBuf> {
            let path = pair.dir.path().join(name);
            std::fs::write(&path, pair.run_ok(tool, &original, "internal", &["dump-md"])?)?;
            Ok(path)
        };

        let theirs = dump(Tool::Stock, "stock.txt")?;
        let ours = dump(Tool::Plinth, "ours.txt")?;
        let a = std::fs::read_to_string(&theirs)?;
        let b = std::fs::read_to_string(&ours)?;

        ensure!(comparable_dump(&a) == comparable_dump(&b), "the dumps of {bytes} bytes differ");
        for tool in TOOLS {
            pair.run_ok(tool, &original, "internal", &["verify-dump", &ours.to_string_lossy()])?;
            for (text, flags) in [(&ours, flags), (&theirs, SuperblockFlags(0))] {
                let image = pair.image("restored", bytes)?;
                pair.run_ok(tool, &image, "internal", &["restore-md", &text.to_string_lossy()])?;

                // Adjust the fields that a dump does not contain.
                let expected = Superblock { flags, log_extents: 257, ..superblock }.encode(&layout);
                File::options().write(true).open(&original)?.write_all_at(&expected, layout.superblock)?;

                // The stock tool does not write an activity log on a new device.
                let log = layout.log..layout.log + if tool == Tool::Stock { layout.log_bytes() } else { 0 };
                assert_images_equal_outside(&original, &image, log)
                    .with_context(|| format!("{bytes} bytes, {tool:?} from {}", text.display()))?;
            }
        }
    }

    Ok(())
}

/// Logs writes to random extents, like a primary that then crashes.
fn log_random_writes(
    image: &Path,
    layout: &MetadataLayout,
    slots: u16,
    count: u64,
    random: &mut SeededRandom,
) -> Result<()> {
    let mut log = ActivityLog::new(slots, layout.stripes)?;
    let file = File::options().write(true).open(image)?;
    let extents = layout.bitmap / (EXTENT_BLOCKS * 4096);

    for id in 0..count {
        let first = random.below(extents) * EXTENT_BLOCKS;
        let touched = ExtentRange::of(&(first..first + 1));
        let begun = log.begin(id, touched)?;

        while let Some(step) = log.next_step() {
            match step {
                TransactionStep::Prepare { .. } => log.prepared(Ok(())),
                TransactionStep::Write { number, block } => {
                    file.write_all_at(&block[..], layout.log_block(number))?;
                    log.on_transaction_written(Ok(()));
                }
            }
        }

        ensure!(
            begun == BeginResult::Proceed || log.next_granted().is_some(),
            "a write waits without a reason"
        );

        log.end(touched);
    }

    Ok(())
}

fn check_apply_al(pair: &DrbdmetaPair<'_>) -> Result<()> {
    let mut random = SeededRandom::new(9);
    let primary = SuperblockFlags(SuperblockFlags::PRIMARY.0 | SuperblockFlags::CONSISTENT.0);

    for (bytes, stripes, slots, count) in [
        (64 * MIB, LogStripes::default(), 7, 0),
        (64 * MIB, LogStripes::default(), 1237, 1),
        (1024 * MIB, LogStripes::default(), 7, 100),
        (9000 * MIB + 512, LogStripes::default(), 1237, 3000),
        (9000 * MIB, LogStripes::new(4, 16)?, 1237, 1000),
        (60_000 * MIB, LogStripes::new(3, 5)?, 8000, 20_000),
    ] {
        for flags in [primary, SuperblockFlags::CONSISTENT] {
            // The stock tool leaves a torn block unchanged if the log has no transactions.
            for torn in [false, true].into_iter().take(if count == 0 { 1 } else { 2 }) {
                let describe_case =
                    || format!("{bytes} bytes, {slots} slots, {count} writes, {flags:?}, torn {torn}");
                let images = [pair.image("stock", bytes)?, pair.image("ours", bytes)?];
                let (_, layout) = write_used_metadata(&images[0], bytes, stripes, flags)?;

                log_random_writes(&images[0], &layout, slots, count, &mut random)?;
                if torn {
                    let block = layout.log + random.below(stripes.log_blocks().into()) * 4096;
                    File::options().write(true).open(&images[0])?.write_all_at(&[0xee; 512], block + 1024)?;
                }

                copy(&images[0], &images[1])?;
                let run_tool = |tool, image| pair.run(tool, image, "internal", &["apply-al"]);
                let stock = run_tool(Tool::Stock, &images[0])?;
                let ours = run_tool(Tool::Plinth, &images[1])?;
                let marked =
                    |o: &Output| o.stderr.lines().find(|l| l.starts_with("Marked")).map(str::to_owned);
                let a = (stock.code, marked(&stock));

                let b = (ours.code, marked(&ours));
                ensure!(a == b, "{}: stock {a:?}, ours {b:?}", describe_case());
                assert_images_equal(&images[0], &images[1]).with_context(describe_case)?;

                pair.assert_same_result([&images[0], &images[1]], "internal", &["apply-al"])
                    .with_context(describe_case)?;
            }
        }
    }

    Ok(())
}

/// Compares the dumped bits instead of the images' bytes, because the stock tool misplaces the bitmap if the new one is larger.
fn check_resize(pair: &DrbdmetaPair<'_>) -> Result<()> {
    let flags = SuperblockFlags::CONSISTENT.with(SuperblockFlags::LOG_CLEAN, true);
    for (before, after) in
        [(64, 80), (64, 100), (129, 200), (900, 5000)].map(|(before, after)| (before * MIB, after * MIB))
    {
        let images = [pair.image("stock", before)?, pair.image("ours", before)?];
        for (tool, image) in TOOLS.into_iter().zip(&images) {
            write_used_metadata(image, before, LogStripes::default(), flags)?;
            pair.run_ok(tool, image, "internal", &["set-gi", "5"])?;

            let bits = |text: &str| text.split_once("\nbm {").map(|parts| parts.1.to_owned());
            let dumped = bits(&pair.run_ok(Tool::Plinth, image, "internal", &["dump-md"])?);
            File::options().write(true).open(image)?.set_len(after)?;

            // Each tool uses the other tool's record to find the old location of the metadata.
            let code =
                pair.run(TOOLS[usize::from(tool == Tool::Stock)], image, "internal", &["get-gi"])?.code;
            ensure!(code == Some(1), "metadata was found although the device has grown: {code:?}");

            pair.run_ok(tool, image, "internal", &["check-resize"])?;
            let moved = bits(&pair.run_ok(Tool::Plinth, image, "internal", &["dump-md"])?);
            let is_larger = before.div_ceil(128 * MIB) != after.div_ceil(128 * MIB);
            ensure!(
                moved == dumped || (tool == Tool::Stock && is_larger),
                "{tool:?}, {before} to {after}: the bitmap changed"
            );
        }
    }

    Ok(())
}

fn errors_match_stock(pair: &DrbdmetaPair<'_>) -> Result<()> {
    let small = pair.image("small", 69120)?;
    let empty = pair.image("empty", 64 * MIB)?;
    let absent = pair.dir.path().join("absent");
    for (image, location, line) in [
        (&small, "internal", "create-md"),
        (&small, "flex-external", "create-md"),
        (&empty, "1", "create-md"),
        (&empty, "flexible", "create-md"),
        (&absent, "internal", "create-md"),
        (&empty, "internal", "create-md --al-stripe-size-kB 28"),
        (&empty, "internal", "create-md --al-stripe-size-kB 32772"),
        (&empty, "internal", "create-md --al-stripe 2"),
        (&empty, "internal", "create-md --peer-max-bio-size 2M"),
        (&empty, "internal", "create-md --peer-max-bio-size x"),
        (&empty, "internal", "create-md --bogus"),
        (&empty, "internal", "get-gi"),
        (&empty, "internal", "dump-md"),
        (&empty, "internal", "dstate"),
        (&empty, "internal", "outdate"),
        (&empty, "internal", "apply-al"),
        (&empty, "internal", "check-resize"),
        (&empty, "internal", "set-gi"),
        (&empty, "internal", "bogus"),
        (&empty, "internal", "verify-dump /dev/null"),
        (&empty, "internal", "restore-md /nonexistent"),
    ] {
        let args: Vec<&str> = line.split(' ').collect();
        let codes = TOOLS.map(|tool| pair.run(tool, image, location, &args).ok().and_then(|o| o.code));
        ensure!(codes[0] == codes[1] && codes[0].is_some(), "{location} {line}: exit codes {codes:?}");
    }

    for (program, args) in [("mkfs.ext4", &["-q", "-F"][..]), ("mkswap", &[])] {
        let image = pair.image("data", 64 * MIB)?;
        TestCommand::new(program).args(args).arg(&image).success()?;

        let before = blocks(&image)?;
        for tool in TOOLS {
            for location in ["internal", "flex-external"] {
                let code = pair.run(tool, &image, location, &["create-md"])?.code;
                ensure!(
                    code == Some(40) && blocks(&image)? == before,
                    "{tool:?} on an image formatted by {program}: {code:?}"
                );
            }
        }
    }

    Ok(())
}
