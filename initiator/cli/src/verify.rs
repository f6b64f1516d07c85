//! `plinth iscsi verify`: compares two devices, or one device with a checksum.

use std::rc::Rc;

use anyhow::{Context as _, Result, bail, ensure};
use base::bytes::is_zero;
use clap::Args;
use serde_json::json;
use tool::{Progress, size};

use super::endpoint::{LunSessions, OpenEndpoint};
use super::pipeline::{ContentChunk, IoPipeline, PipelinedReader};
use super::sha256::Sha256;
use super::{IoOptions, copy};
use crate::print_json;

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// A LUN's URL, a file or a block device
    #[arg(value_name = "FIRST")]
    one: String,
    /// The LUN, file or block device to compare with; if it is larger, only its beginning is compared
    #[arg(value_name = "SECOND", required_unless_present = "sha256")]
    other: Option<String>,
    /// Expected SHA-256 checksum
    #[arg(long, value_name = "SUM", conflicts_with = "other")]
    sha256: Option<String>,
    #[command(flatten)]
    flow: IoOptions,
}

impl VerifyArgs {
    /// Runs the comparison and prints the checksum.
    pub fn run(&self, sessions: &mut LunSessions, json: bool) -> Result<()> {
        let one = sessions.source(&self.one)?;
        let size = one.device.geometry().size_bytes;
        let progress = Progress::bytes(Some(size), json);

        let sha256 = match (&self.other, &self.sha256) {
            (Some(other), _) => {
                let other = sessions.source(other)?;
                let other_size = other.device.geometry().size_bytes;
                ensure!(
                    other_size >= size,
                    "{} has {size} bytes, but {} has only {other_size}",
                    one.name,
                    other.name
                );

                self.compare(&one, &other, size, &progress)?
            }
            (None, expected) => {
                let found = copy::checksum(&one, size, self.flow, &progress)?;
                if let Some(expected) = expected.as_ref().filter(|w| !w.eq_ignore_ascii_case(&found)) {
                    bail!("checksum mismatch: {} has SHA-256 {found}, expected {expected}", one.name);
                }

                found
            }
        };

        let took = progress.done();
        if json {
            return print_json(&json!({
                "equal": true, "bytes": size, "seconds": took.as_secs_f64(), "sha256": sha256,
            }));
        }

        eprintln!("verified {}: no differences", size::text(size));
        println!("{sha256}  {}", one.name);
        Ok(())
    }

    /// Compares both devices and returns their checksum. Fails if they differ.
    fn compare(
        &self,
        one: &OpenEndpoint,
        other: &OpenEndpoint,
        size: u64,
        progress: &Progress,
    ) -> Result<String> {
        let pipeline = IoPipeline::new()?;
        let mut sides = [
            ComparedDevice::new(&pipeline, one, size, self.flow)?,
            ComparedDevice::new(&pipeline, other, size, self.flow)?,
        ];

        let mut hash = Sha256::default();
        let mut at = 0;
        while at < size {
            let [a, b] = &mut sides;
            let len = a.available_bytes()?.min(b.available_bytes()?);
            ensure!(len > 0, "{} or {} ended unexpectedly at byte {at}", one.name, other.name);

            let left = a.consume(len);
            let right = b.consume(len);
            if let Some(first) = first_difference(left, right) {
                bail!("{} and {} differ at byte {}", one.name, other.name, at + first);
            }

            match left {
                Some(bytes) => hash.update(bytes),
                None => copy::hash_zeroes(&mut hash, len),
            }

            at += len;
            progress.at(at);
        }

        Ok(hash.finish())
    }
}

/// One of the two devices that are read in lockstep.
struct ComparedDevice<'a> {
    reader: PipelinedReader,
    name: &'a str,
    chunk: ContentChunk,
    /// The number of bytes of `chunk` that have been compared.
    used: u64,
}

impl<'a> ComparedDevice<'a> {
    fn new(pipeline: &Rc<IoPipeline>, of: &'a OpenEndpoint, size: u64, flow: IoOptions) -> Result<Self> {
        let reader = PipelinedReader::new(pipeline, &of.device, (0, size), flow.depth());
        let reader = reader.with_context(|| format!("reading {}", of.name))?;
        Ok(ComparedDevice { reader, name: &of.name, chunk: ContentChunk::Hole(0), used: 0 })
    }

    /// The number of bytes available in the current chunk, or 0 at the end.
    fn available_bytes(&mut self) -> Result<u64> {
        if self.used == self.chunk.bytes() {
            let next = self.reader.read().with_context(|| format!("reading {}", self.name))?;
            self.chunk = next.unwrap_or(ContentChunk::Hole(0));
            self.used = 0;
        }
        Ok(self.chunk.bytes() - self.used)
    }

    /// Takes the next `len` bytes, which must be available. `None` means that they are a hole.
    fn consume(&mut self, len: u64) -> Option<&[u8]> {
        let from = self.used as usize;
        self.used += len;

        match &self.chunk {
            ContentChunk::Data(buf) => buf.get(from..from + len as usize),
            ContentChunk::Hole(_) => None,
        }
    }
}

/// The offset of the first difference. A `None` argument stands for zeroes.
fn first_difference(a: Option<&[u8]>, b: Option<&[u8]>) -> Option<u64> {
    let first = match (a, b) {
        (Some(a), Some(b)) if a == b => None,
        (Some(a), Some(b)) => a.iter().zip(b).position(|(a, b)| a != b),
        (Some(x), None) | (None, Some(x)) if !is_zero(x) => x.iter().position(|b| *b != 0),
        _ => None,
    };
    first.map(|at| at as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_finds_the_first_differing_byte() {
        let mut data = vec![0u8; 100];
        assert_eq!(first_difference(Some(&data), None), None);
        assert_eq!(first_difference(None, None), None);

        data[70] = 1;
        assert_eq!(first_difference(None, Some(&data)), Some(70));
        assert_eq!(first_difference(Some(&data), Some(&data)), None);
        assert_eq!(first_difference(Some(&[0; 100]), Some(&data)), Some(70));

        for at in [0, 15, 16, 99] {
            let mut one = vec![0u8; 100];
            assert!(is_zero(&one));
            one[at] = 1;
            assert!(!is_zero(&one), "{at}");
        }
    }
}
