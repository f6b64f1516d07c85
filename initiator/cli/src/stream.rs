//! `plinth iscsi read` and `write`: access a LUN as a byte stream.

use std::fs::File;
use std::io::{self, IsTerminal, Read as _, Seek, SeekFrom, Write as _};
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use block::Buf;
use clap::Args;
use reactor::FileDevice;
use serde_json::json;
use tool::Progress;
use tool::output::CheckedStdout;
use tool::size::{self, Size};

use super::IoOptions;
use super::endpoint::{LunSessions, OpenEndpoint, open_exclusive};
use super::pipeline::{CHUNK_BYTES, ContentChunk, IoPipeline, PipelinedReader, PipelinedWriter};
use super::url::Url;
use crate::print_json;

#[derive(Debug, Args)]
pub struct ReadArgs {
    /// URL of the LUN
    url: Url,
    /// Output file; standard output if omitted or -
    file: Option<PathBuf>,
    /// Offset of the first byte to read
    #[arg(long, value_name = "BYTES", default_value = "0")]
    offset: Size,
    /// Number of bytes to read (default: to the end of the LUN)
    #[arg(long, value_name = "BYTES")]
    length: Option<Size>,
    #[command(flatten)]
    flow: IoOptions,
}

#[derive(Debug, Args)]
pub struct WriteArgs {
    /// URL of the LUN
    url: Url,
    /// Input file; standard input if omitted or -
    file: Option<PathBuf>,
    /// Byte offset on the LUN at which to start writing
    #[arg(long, value_name = "BYTES", default_value = "0")]
    offset: Size,
    #[command(flatten)]
    flow: IoOptions,
}

/// The destination of a stream. Holes stay sparse in a file.
enum Sink {
    File {
        file: File,
        /// Keeps other processes from using the file as a device.
        _claimed: FileDevice,
    },
    Stream(CheckedStdout),
}

impl Sink {
    fn open(path: Option<&PathBuf>) -> Result<Sink> {
        let Some(path) = path.filter(|p| p.as_os_str() != "-") else {
            ensure!(
                !io::stdout().is_terminal(),
                "refusing to write disk data to a terminal; specify a file, or use - with a pipe"
            );
            return Ok(Sink::Stream(CheckedStdout));
        };

        // Require a regular file, because a pipe or device cannot have holes.
        let regular = path.metadata().map_or(true, |m| m.is_file());
        ensure!(
            regular,
            "{} is not a regular file; use `plinth iscsi copy` to write to a device",
            path.display()
        );

        let (file, claimed, _) = open_exclusive(path)?;
        file.set_len(0).with_context(|| path.display().to_string())?;
        Ok(Sink::File { file, _claimed: claimed })
    }

    /// Writes bytes `from..to` of `chunk`.
    fn write_range(&mut self, chunk: &ContentChunk, from: u64, to: u64) -> io::Result<()> {
        match (self, chunk) {
            (Sink::File { file, .. }, ContentChunk::Data(buf)) => {
                file.write_all(&buf[from as usize..to as usize])
            }
            (Sink::Stream(stdout), ContentChunk::Data(buf)) => {
                stdout.write_all(&buf[from as usize..to as usize])
            }
            (Sink::File { file, .. }, ContentChunk::Hole(_)) => {
                file.seek(SeekFrom::Current((to - from) as i64)).map(drop)
            }
            (Sink::Stream(stdout), ContentChunk::Hole(_)) => {
                io::copy(&mut io::repeat(0).take(to - from), stdout).map(drop)
            }
        }
    }

    fn finish(self, len: u64) -> io::Result<()> {
        match self {
            // Seeking does not extend the file, so set its length to create any trailing hole.
            Sink::File { file, .. } => file.set_len(len).and_then(|()| file.sync_all()),
            Sink::Stream(mut stdout) => stdout.flush(),
        }
    }
}

impl ReadArgs {
    /// Reads the requested range into the file or to standard output.
    pub fn run(&self, sessions: &mut LunSessions, json: bool) -> Result<()> {
        let from = sessions.open_logical_unit(&self.url)?;
        let geometry = from.device.geometry();
        let size = geometry.size_bytes;
        let start = self.offset.0;

        ensure!(start <= size, "{}: offset {start} is beyond the end of the LUN ({size} bytes)", from.name);
        let length = self.length.map_or(size - start, |l| l.0);
        let end = start.checked_add(length).filter(|end| *end <= size);
        let end = end.with_context(|| {
            format!("{}: the requested range extends beyond the end of the LUN ({size} bytes)", from.name)
        })?;

        // Read whole blocks, and trim them to the requested range.
        let block = u64::from(geometry.logical_block_bytes);
        let low = start - start % block;
        let high = end.next_multiple_of(block);
        let mut sink = Sink::open(self.file.as_ref())?;
        let is_stream = matches!(sink, Sink::Stream(_));
        let progress = Progress::bytes(Some(length), json);

        let pipeline = IoPipeline::new()?;
        let reading = || format!("reading {}", from.name);
        let mut reader = PipelinedReader::new(&pipeline, &from.device, (low, high), self.flow.depth())
            .with_context(reading)?;
        let mut at = low;

        while let Some(chunk) = reader.read().with_context(reading)? {
            let first = start.max(at) - at;
            let last = end.min(at + chunk.bytes()) - at;
            sink.write_range(&chunk, first, last).context("writing the output")?;
            at += chunk.bytes();
            progress.at(at.min(end).saturating_sub(start));
        }

        sink.finish(length).context("writing the output")?;
        let took = progress.done();

        match json {
            // Print to standard error if the data went to standard output.
            true if is_stream => {
                eprintln!("{}", json!({ "bytes": length, "seconds": took.as_secs_f64() }));
            }
            true => print_json(&json!({ "bytes": length, "seconds": took.as_secs_f64() }))?,
            false => eprintln!("read {} in {:.1} s", size::text(length), took.as_secs_f64()),
        }

        Ok(())
    }
}

impl WriteArgs {
    /// Writes the file or standard input to the LUN.
    pub fn run(&self, sessions: &mut LunSessions, json: bool) -> Result<()> {
        let (mut input, total): (Box<dyn io::Read>, _) =
            match self.file.as_ref().filter(|p| p.as_os_str() != "-") {
                Some(path) => {
                    let file = File::open(path).with_context(|| path.display().to_string())?;
                    let length = file.metadata().ok().filter(|m| m.is_file()).map(|m| m.len());
                    (Box::new(file), length)
                }
                None => (Box::new(io::stdin()), None),
            };

        let to = sessions.open_logical_unit(&self.url)?;
        let size = to.device.geometry().size_bytes;
        let start = self.offset.0;
        let block = u64::from(to.device.geometry().logical_block_bytes);

        ensure!(
            start.is_multiple_of(block),
            "{}: offset {start} is not a multiple of the block size ({block} bytes)",
            to.name
        );

        let available = size.checked_sub(start).with_context(|| {
            format!("{}: the offset is beyond the end of the LUN ({size} bytes)", to.name)
        })?;

        if let Some(total) = total {
            ensure!(
                total <= available,
                "the input has {total} bytes, but only {available} are available from offset {start} of {}",
                to.name
            );
        }

        let pipeline = IoPipeline::new()?;
        let writing = || format!("writing {}", to.name);
        let progress = Progress::bytes(total, json);
        let mut writer =
            PipelinedWriter::new(&pipeline, &to.device, self.flow.depth()).with_context(writing)?;
        let mut at = start;

        loop {
            let mut buf = Buf::zeroed(CHUNK_BYTES as usize);
            let len = fill(&mut input, &mut buf).context("reading the input")?;
            ensure!(len as u64 <= size - at, "the input extends beyond the end of {}", to.name);

            buf.truncate(len);
            if !(len as u64).is_multiple_of(block) {
                buf = pad_with_existing_data(&pipeline, &to, &buf, at, block).with_context(writing)?;
            }

            if len > 0 {
                writer.submit_write(at, ContentChunk::Data(buf)).with_context(writing)?;
            }

            at += len as u64;
            progress.at(at - start);

            if len < CHUNK_BYTES as usize {
                break;
            }
        }

        writer.flush().with_context(writing)?;
        let took = progress.done();
        let bytes = at - start;

        if json {
            return print_json(&json!({ "bytes": bytes, "seconds": took.as_secs_f64() }));
        }

        eprintln!("wrote {} in {:.1} s", size::text(bytes), took.as_secs_f64());
        Ok(())
    }
}

/// Fills `buf` and returns the number of bytes read. That is less than `buf.len()` only at the end of the input.
fn fill(input: &mut dyn io::Read, buf: &mut [u8]) -> io::Result<usize> {
    let mut have = 0;
    while have < buf.len() {
        match input.read(&mut buf[have..]) {
            Ok(0) => break,
            Ok(n) => have += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }

    Ok(have)
}

/// Pads `buf` to a whole block with the device's existing data, so that the bytes after the end of the stream are preserved.
fn pad_with_existing_data(
    pipeline: &std::rc::Rc<IoPipeline>,
    to: &OpenEndpoint,
    buf: &[u8],
    at: u64,
    block: u64,
) -> Result<Buf, block::IoError> {
    let len = buf.len() as u64;
    let last = len - len % block;
    let mut padded = Buf::zeroed((last + block) as usize);

    if let Some(ContentChunk::Data(old)) =
        PipelinedReader::new(pipeline, &to.device, (at + last, at + last + block), 1)?.read()?
    {
        padded[last as usize..].copy_from_slice(&old);
    }

    padded[..buf.len()].copy_from_slice(buf);
    Ok(padded)
}
