//! `restore-md` and `verify-dump`

use std::fs::File;
use std::io::{BufReader, Read, Seek};

use replicator_ondisk::change::{self, Step};
use replicator_ondisk::dump::{Dump, DumpError};
use replicator_ondisk::{BLOCK_BYTES, Layout, Place, Superblock};
use tool::{Stop, Terminal};

use super::device::Device;
use super::{Work, code, create};

/// Maximum size of a dump that is not a regular file and must be buffered in memory.
const PIPED_BYTES_MAX: u64 = 64 << 20;
const WORDS: u64 = BLOCK_BYTES / 8;

/// A dump that can be read twice. The first pass validates it, so that an invalid dump changes nothing.
enum Text {
    File(File),
    Memory(Vec<u8>),
}

impl Text {
    fn open(path: &str) -> Result<Text, Stop> {
        let failed = |e: std::io::Error| Stop::new(code::USAGE, format!("{path}: {e}"));
        let file = File::open(path).map_err(failed)?;
        if file.metadata().map_err(failed)?.is_file() {
            return Ok(Text::File(file));
        }
        let mut bytes = Vec::new();
        file.take(PIPED_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
        if bytes.len() as u64 > PIPED_BYTES_MAX {
            let why = format!(
                "{path}: more than {PIPED_BYTES_MAX} bytes that are no file: write the dump to a file first"
            );
            return Err(Stop::new(code::USAGE, why));
        }
        Ok(Text::Memory(bytes))
    }

    /// Parses from the start. A read error truncates the input, which makes the dump invalid.
    fn dump(&mut self) -> Result<Dump<Box<dyn Iterator<Item = u8> + '_>>, Stop> {
        let bytes: Box<dyn Iterator<Item = u8> + '_> = match self {
            Text::Memory(bytes) => Box::new(bytes.iter().copied()),
            Text::File(file) => {
                file.rewind().map_err(|e| Stop::new(code::USAGE, e.to_string()))?;
                Box::new(BufReader::new(file).bytes().map_while(Result::ok))
            }
        };
        Dump::new(bytes).map_err(bad)
    }

    /// Validates the whole dump.
    fn check(&mut self) -> Result<(), Stop> {
        let mut dump = self.dump()?;
        while dump.next_words().map_err(bad)?.is_some() {}
        Ok(())
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is what errors are mapped with")]
fn bad(error: DumpError) -> Stop {
    Stop::new(code::VALUE, error.to_string())
}

/// `verify-dump`
pub fn verify(path: &str, t: &mut Terminal<'_>) -> Result<i32, Stop> {
    Text::open(path)?.check()?;
    t.print("input file parsed ok\n");
    Ok(0)
}

/// `restore-md`
pub fn restore(work: &mut Work<'_, '_>) -> Result<i32, Stop> {
    let path = work.given.operands.get(5).cloned().unwrap_or_default();
    let mut text = Text::open(&path)?;
    text.check()?;
    let mut dump = text.dump()?;
    let layout = create::layout(work, create::stripes(work, dump.stripes)?)?;
    let found = work.find_in(work.device.bytes).ok();
    if found.is_some() {
        work.confirm("Valid meta-data in place, overwrite?")?;
    }
    if found.is_none_or(|found| found.layout != layout) {
        create::spare_data(work, &layout)?;
    }
    let (asked, most) = (dump.superblock.size_sectors, layout.data_sectors_max());
    if asked > most {
        let lost = if work.place == Place::Internal { ": the end of the data would be lost" } else { "" };
        work.confirm(&format!(
            "la-size-sect {asked}: there is room for {most} beside these metadata{lost}. Proceed?"
        ))?;
    }
    let superblock = Superblock { size_sectors: asked.min(most), ..dump.superblock };
    let superblock = superblock.of_same_disk(found.map(|found| found.superblock));
    work.device.change(&change::begin(&layout))?;
    let mut bitmap = BitmapWriter::new(&work.device, &layout, &superblock);
    while let Some((count, word)) = dump.next_words().map_err(bad)? {
        bitmap.put(count, word)?;
    }
    if bitmap.finish()? {
        work.t.complain("The dump's bitmap is larger than the device's: its end was left out.\n");
    }
    work.device.change(&change::finish(&superblock, &layout))?;
    work.remember(&superblock);
    work.t.print("Successfully restored meta data\n");
    Ok(0)
}

/// Writes words into the bitmap, block by block.
struct BitmapWriter<'a> {
    device: &'a Device,
    at: u64,
    end: u64,
    /// The words of the current, incomplete block.
    words: Vec<u64>,
    is_cut: bool,
}

impl<'a> BitmapWriter<'a> {
    fn new(device: &'a Device, layout: &Layout, superblock: &Superblock) -> Self {
        let end = layout.bitmap + layout.bitmap_bytes_of(superblock.size_sectors);
        BitmapWriter {
            device,
            at: layout.bitmap,
            end,
            words: Vec::with_capacity(WORDS as usize),
            is_cut: false,
        }
    }

    fn put(&mut self, mut count: u64, word: u64) -> Result<(), Stop> {
        while count > 0 && self.at < self.end {
            let blocks = (count / WORDS).min((self.end - self.at) / BLOCK_BYTES);
            if self.words.is_empty() && word == 0 && blocks > 0 {
                let len = blocks * BLOCK_BYTES;
                self.device.change(&[Step::Zero { offset: self.at, len }])?;
                self.at += len;
                count -= blocks * WORDS;
                continue;
            }
            let now = count.min(WORDS - self.words.len() as u64);
            self.words.extend(std::iter::repeat_n(word, now as usize));
            count -= now;
            self.write_full()?;
        }
        self.is_cut |= count > 0;
        Ok(())
    }

    fn write_full(&mut self) -> Result<(), Stop> {
        if self.words.len() as u64 == WORDS {
            let bytes: Vec<u8> = self.words.drain(..).flat_map(u64::to_le_bytes).collect();
            self.device.write(self.at, &bytes)?;
            self.at += BLOCK_BYTES;
        }
        Ok(())
    }

    /// Zeroes the rest of the bitmap. Returns whether the dump's bitmap was truncated.
    fn finish(mut self) -> Result<bool, Stop> {
        if !self.words.is_empty() {
            self.words.resize(WORDS as usize, 0);
            self.write_full()?;
        }
        self.device.change(&[Step::Zero { offset: self.at, len: self.end - self.at }])?;
        Ok(self.is_cut)
    }
}
