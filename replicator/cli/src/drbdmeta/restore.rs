//! `restore-md` and `verify-dump`

use std::fs::File;
use std::io::{BufReader, Read, Seek};

use replicator_engine::local::device::MetadataDevice;
use replicator_formats::ondisk::change::{self, MetadataStep};
use replicator_formats::ondisk::dump::{DumpError, DumpReader};
use replicator_formats::ondisk::{BLOCK_BYTES, MetadataLayout, MetadataLocation, Superblock};
use tool::{ExitError, Terminal};

use super::{DrbdmetaContext, code, convert, create};

/// Maximum size of a dump that is not a regular file and must be buffered in memory.
const PIPED_BYTES_MAX: u64 = 64 << 20;
const WORDS_PER_BLOCK: u64 = BLOCK_BYTES / 8;

/// A dump that can be read twice. The first pass validates it, so that an invalid dump changes nothing.
enum DumpSource {
    File(File),
    Memory(Vec<u8>),
}

impl DumpSource {
    fn open(path: &str) -> Result<DumpSource, ExitError> {
        let failed = |e: std::io::Error| ExitError::new(code::USAGE, format!("{path}: {e}"));
        let file = File::open(path).map_err(failed)?;
        if file.metadata().map_err(failed)?.is_file() {
            return Ok(DumpSource::File(file));
        }

        let mut bytes = Vec::new();
        file.take(PIPED_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;

        if bytes.len() as u64 > PIPED_BYTES_MAX {
            let message = format!(
                "{path} is not a regular file and exceeds {PIPED_BYTES_MAX} bytes; write the dump to a file first"
            );
            return Err(ExitError::new(code::USAGE, message));
        }

        Ok(DumpSource::Memory(bytes))
    }

    /// Parses from the start. A read error truncates the input, which makes the dump invalid.
    fn dump(&mut self) -> Result<DumpReader<Box<dyn Iterator<Item = u8> + '_>>, ExitError> {
        let bytes: Box<dyn Iterator<Item = u8> + '_> = match self {
            DumpSource::Memory(bytes) => Box::new(bytes.iter().copied()),
            DumpSource::File(file) => {
                file.rewind().map_err(|e| ExitError::new(code::USAGE, e.to_string()))?;
                Box::new(BufReader::new(file).bytes().map_while(Result::ok))
            }
        };
        DumpReader::new(bytes).map_err(dump_exit_error)
    }

    /// Validates the whole dump.
    fn check(&mut self) -> Result<(), ExitError> {
        let mut dump = self.dump()?;
        while dump.next_words().map_err(dump_exit_error)?.is_some() {}
        Ok(())
    }
}

#[expect(clippy::needless_pass_by_value, reason = "used as the argument of `map_err`")]
fn dump_exit_error(error: DumpError) -> ExitError {
    ExitError::new(code::VALUE, error.to_string())
}

/// `verify-dump`
pub fn verify(path: &str, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    DumpSource::open(path)?.check()?;
    t.print("input file parsed ok\n");
    Ok(0)
}

/// `restore-md`
pub fn restore(context: &mut DrbdmetaContext<'_, '_>) -> Result<i32, ExitError> {
    let path = context.args.operands.get(5).cloned().unwrap_or_default();
    let mut source = DumpSource::open(&path)?;
    source.check()?;

    let mut dump = source.dump()?;
    let layout = context.layout(create::stripes(context, dump.stripes)?)?;
    let found = context.find_in(context.device.bytes).ok();
    if found.is_some() {
        context.confirm("Valid meta-data in place, overwrite?")?;
    } else {
        convert::confirm_v09_loss(context)?;
    }

    if found.is_none_or(|found| found.layout != layout) {
        create::confirm_data_overwrite(context, &layout)?;
    }

    let dump_sectors = dump.superblock.size_sectors;
    let max_sectors = layout.data_sectors_max();
    if dump_sectors > max_sectors {
        let loss_warning = if context.location == MetadataLocation::Internal {
            ": the end of the data would be lost"
        } else {
            ""
        };
        context.confirm(&format!(
            "la-size-sect is {dump_sectors}, but only {max_sectors} sectors fit alongside this metadata{loss_warning}. Proceed?"
        ))?;
    }

    let superblock = Superblock { size_sectors: dump_sectors.min(max_sectors), ..dump.superblock };
    let superblock = superblock.inherit_disk_identity(found.map(|found| found.superblock));
    context.device.change(&change::initial_steps(&layout))?;

    let mut bitmap = BitmapWriter::new(&context.device, &layout, &superblock);
    while let Some((count, word)) = dump.next_words().map_err(dump_exit_error)? {
        bitmap.write_run(count, word)?;
    }

    if bitmap.finish()? {
        context.t.print_stderr("The dump's bitmap is larger than the device's and was truncated.\n");
    }

    context.device.change(&change::finish(&superblock, &layout))?;
    context.record_device_size(&superblock);
    context.t.print("Successfully restored meta data\n");
    Ok(0)
}

/// Writes words into the bitmap, block by block.
struct BitmapWriter<'a> {
    device: &'a MetadataDevice,
    at: u64,
    end: u64,
    /// The words of the current, incomplete block.
    words: Vec<u64>,
    is_truncated: bool,
}

impl<'a> BitmapWriter<'a> {
    fn new(device: &'a MetadataDevice, layout: &MetadataLayout, superblock: &Superblock) -> Self {
        let end = layout.bitmap + layout.bitmap_bytes_of(superblock.size_sectors);
        BitmapWriter {
            device,
            at: layout.bitmap,
            end,
            words: Vec::with_capacity(WORDS_PER_BLOCK as usize),
            is_truncated: false,
        }
    }

    fn write_run(&mut self, mut count: u64, word: u64) -> Result<(), ExitError> {
        while count > 0 && self.at < self.end {
            let blocks = (count / WORDS_PER_BLOCK).min((self.end - self.at) / BLOCK_BYTES);
            if self.words.is_empty() && word == 0 && blocks > 0 {
                let len = blocks * BLOCK_BYTES;
                self.device.change(&[MetadataStep::Zero { offset: self.at, len }])?;
                self.at += len;
                count -= blocks * WORDS_PER_BLOCK;
                continue;
            }

            let taken = count.min(WORDS_PER_BLOCK - self.words.len() as u64);
            self.words.extend(std::iter::repeat_n(word, taken as usize));
            count -= taken;
            self.write_block_if_full()?;
        }

        self.is_truncated |= count > 0;
        Ok(())
    }

    fn write_block_if_full(&mut self) -> Result<(), ExitError> {
        if self.words.len() as u64 == WORDS_PER_BLOCK {
            let bytes: Vec<u8> = self.words.drain(..).flat_map(u64::to_le_bytes).collect();
            self.device.write(self.at, &bytes)?;
            self.at += BLOCK_BYTES;
        }
        Ok(())
    }

    /// Zeroes the rest of the bitmap. Returns whether the dump's bitmap was truncated.
    fn finish(mut self) -> Result<bool, ExitError> {
        if !self.words.is_empty() {
            self.words.resize(WORDS_PER_BLOCK as usize, 0);
            self.write_block_if_full()?;
        }

        self.device.change(&[MetadataStep::Zero { offset: self.at, len: self.end - self.at }])?;
        Ok(self.is_truncated)
    }
}
