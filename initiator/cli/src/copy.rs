//! `plinth iscsi copy`: copies between LUNs, files and block devices.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use base::bytes::is_zero;
use clap::Args;
use serde_json::json;
use tool::{Progress, size};

use super::IoOptions;
use super::checkpoint::Checkpoint;
use super::endpoint::{LunSessions, OpenEndpoint};
use super::pipeline::{ContentChunk, IoPipeline, PipelinedReader, PipelinedWriter};
use super::sha256::Sha256;
use crate::print_json;

/// The number of bytes between checkpoints.
const CHECKPOINT_BYTES: u64 = 256 << 20;

#[derive(Debug, Args)]
pub struct CopyArgs {
    /// Source: a LUN's URL, a file or a block device
    from: String,
    /// Destination: a LUN's URL, a file or a block device; a file is created or truncated
    to: String,
    /// Record progress in FILE, and resume from it if it exists
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Read back the written data and compare its checksum
    #[arg(long)]
    verify: bool,
    #[command(flatten)]
    flow: IoOptions,
}

#[derive(Debug, Default)]
struct CopyResult {
    /// The number of bytes in holes and all-zero chunks.
    zero_bytes: u64,
    sha256: String,
}

impl CopyArgs {
    /// Runs the copy and prints its checksum.
    pub fn run(&self, luns: &mut LunSessions, json: bool) -> Result<()> {
        let from = luns.source(&self.from)?;
        let size = from.device.geometry().size_bytes;
        let (mut to, created) = luns.destination(&self.to)?;
        to.check_can_copy_from(&from)?;

        let checkpoint = self.state.as_ref().map(|path| Checkpoint::new(path, &from, &to));
        let partial = checkpoint.as_ref().map(|c| c.load(created)).transpose()?.flatten();
        if partial.is_none() {
            to.reset_to_zeroes(size)?;
        }

        let (start, hash) = partial.unwrap_or_default();
        let progress = Progress::bytes(Some(size), json);
        let result = self.copy(&from, &to, (start, size), hash, checkpoint.as_ref(), &progress)?;
        let took = progress.done();

        if self.verify {
            self.read_back(&to, size, &result.sha256, json)?;
        }

        // Remove the checkpoint only after verification, so that a corrupt copy does not look complete to the next run.
        checkpoint.map_or(Ok(()), |c| c.remove())?;
        if json {
            return print_json(&json!({
                "from": from.name, "to": to.name, "bytes": size, "resumed_at": start, "zero_bytes": result.zero_bytes,
                "seconds": took.as_secs_f64(), "sha256": result.sha256, "verified": self.verify,
            }));
        }

        let verified = if self.verify { ", verified" } else { "" };
        eprintln!(
            "copied {} in {:.1} s, including {} of zeroes{verified}",
            size::text(size),
            took.as_secs_f64(),
            size::text(result.zero_bytes)
        );

        println!("{}  {}", result.sha256, from.name);
        Ok(())
    }

    fn copy(
        &self,
        from: &OpenEndpoint,
        to: &OpenEndpoint,
        (start, end): (u64, u64),
        mut hash: Sha256,
        checkpoint: Option<&Checkpoint>,
        progress: &Progress,
    ) -> Result<CopyResult> {
        let pipeline = IoPipeline::new()?;
        let reading = || format!("reading {}", from.name);
        let writing = || format!("writing {}", to.name);
        let mut reader = PipelinedReader::new(&pipeline, &from.device, (start, end), self.flow.depth())
            .with_context(reading)?;
        let mut writer =
            PipelinedWriter::new(&pipeline, &to.device, self.flow.depth()).with_context(writing)?;

        let mut at = start;
        let mut saved = start;
        let mut zero_bytes = 0;

        while let Some(chunk) = reader.read().with_context(reading)? {
            let len = chunk.bytes();
            let chunk = hash_chunk(&mut hash, chunk);
            let zeroes = matches!(chunk, ContentChunk::Hole(_));
            zero_bytes += if zeroes { len } else { 0 };

            if !(zeroes && to.is_zeroed) {
                writer.submit_write(at, chunk).with_context(writing)?;
            }

            at += len;
            progress.at(at);

            if let Some(checkpoint) = checkpoint
                && at - saved >= CHECKPOINT_BYTES
            {
                writer.flush().with_context(writing)?;
                checkpoint.save(at, &hash)?;
                saved = at;
            }
        }

        writer.flush().with_context(writing)?;
        Ok(CopyResult { zero_bytes, sha256: hash.finish() })
    }

    fn read_back(&self, to: &OpenEndpoint, size: u64, sha256: &str, json: bool) -> Result<()> {
        let progress = Progress::bytes(Some(size), json);
        let found = checksum(to, size, self.flow, &progress)?;
        progress.done();

        if found != sha256 {
            bail!(
                "verification failed: {} has SHA-256 {found} after the copy, but the source has {sha256}",
                to.name
            );
        }

        Ok(())
    }
}

/// Adds `chunk` to the checksum and returns it. Data that is all zero is returned as a hole.
fn hash_chunk(hash: &mut Sha256, chunk: ContentChunk) -> ContentChunk {
    match chunk {
        ContentChunk::Data(buf) => {
            hash.update(&buf);
            if is_zero(&buf) { ContentChunk::Hole(buf.len() as u64) } else { ContentChunk::Data(buf) }
        }
        ContentChunk::Hole(len) => {
            hash_zeroes(hash, len);
            ContentChunk::Hole(len)
        }
    }
}

pub fn hash_zeroes(hash: &mut Sha256, len: u64) {
    static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

    let mut left = len;
    while left > 0 {
        let part = left.min(ZEROES.len() as u64) as usize;
        hash.update(&ZEROES[..part]);
        left -= part as u64;
    }
}

/// The SHA-256 of the first `size` bytes.
pub fn checksum(of: &OpenEndpoint, size: u64, flow: IoOptions, progress: &Progress) -> Result<String> {
    let pipeline = IoPipeline::new()?;
    let reading = || format!("reading {}", of.name);
    let mut reader =
        PipelinedReader::new(&pipeline, &of.device, (0, size), flow.depth()).with_context(reading)?;
    let mut hash = Sha256::default();
    let mut at = 0;

    while let Some(chunk) = reader.read().with_context(reading)? {
        at += chunk.bytes();
        hash_chunk(&mut hash, chunk);
        progress.at(at);
    }

    Ok(hash.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sessions() -> LunSessions {
        LunSessions::new(Default::default(), anyhow::Error::from)
    }

    #[test]
    fn interrupted_copy_resumes_at_its_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
        let (from, to, state) = (path_of("from"), path_of("to"), PathBuf::from(path_of("state")));
        let mib = 1 << 20;
        let mut data: Vec<u8> = (0..3 * mib).map(|i: usize| (i * i / 7) as u8).collect();

        data[2 * mib..][..mib / 2].fill(0);
        std::fs::write(&from, &data).unwrap();

        // Simulate a run that was killed after 1 MiB. Its output is a marker pattern, to show that it is not rewritten.
        let mut partial = vec![0xee; mib];
        partial.resize(3 * mib, 0x11);
        std::fs::write(&to, &partial).unwrap();

        let mut hash = Sha256::default();
        hash.update(&data[..mib]);

        let interrupted = |position, hash: &Sha256| {
            let mut luns = sessions();
            let from = luns.source(&from).unwrap();
            let to = luns.destination(&to).unwrap().0;
            Checkpoint::new(&state, &from, &to).save(position, hash).unwrap();
        };

        interrupted(mib as u64, &hash);
        let job = |verify| CopyArgs {
            from: from.clone(),
            to: to.clone(),
            state: Some(state.clone()),
            verify,
            flow: IoOptions { depth: 4 },
        };

        job(false).run(&mut sessions(), true).unwrap();
        let copied = std::fs::read(&to).unwrap();
        assert!(copied[..mib] == partial[..mib] && copied[mib..] == data[mib..]);
        assert!(!state.exists());

        // A complete copy passes verification. The copy with the marker pattern does not match its checksum.
        job(true).run(&mut sessions(), true).unwrap();
        assert!(std::fs::read(&to).unwrap() == data);

        interrupted(mib as u64, &hash);
        std::fs::write(&to, &partial).unwrap();

        let error = job(true).run(&mut sessions(), true).unwrap_err().to_string();
        assert!(error.contains("after the copy") && state.exists(), "{error}");
    }

    #[test]
    fn a_refused_copy_destroys_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        let data = vec![7; 8192];

        for name in ["image", "exported"] {
            std::fs::write(path_of(name), &data).unwrap();
        }

        std::fs::hard_link(path_of("image"), path_of("hard")).unwrap();
        std::os::unix::fs::symlink(path_of("image"), path_of("soft")).unwrap();

        let _target = reactor::FileDevice::open(&path_of("exported"), Default::default()).unwrap();
        for (to, expected) in [
            ("exported", "in use by another process"),
            ("image", "both the source and the destination"),
            ("hard", "both the source and the destination"),
            ("soft", "both the source and the destination"),
        ] {
            let text = |name| path_of(name).to_str().unwrap().to_owned();
            let copy = CopyArgs {
                from: text("image"),
                to: text(to),
                state: None,
                verify: false,
                flow: IoOptions { depth: 1 },
            };

            let error = copy.run(&mut sessions(), true).unwrap_err();
            assert!(format!("{error:#}").contains(expected), "{error:#}");
            assert!(std::fs::read(path_of(to)).unwrap() == data, "{to}");
        }
    }

    #[test]
    fn copy_resumes_only_with_the_same_source_and_destination() {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
        let from = path_of("from");
        let to = path_of("to");
        let state = path_of("state");

        let job = || CopyArgs {
            from: from.clone(),
            to: to.clone(),
            state: Some(state.clone().into()),
            verify: true,
            flow: IoOptions { depth: 1 },
        };

        let interrupted = || {
            std::fs::write(&from, [1; 8192]).unwrap();
            std::fs::write(&to, [1; 8192]).unwrap();

            let mut luns = sessions();
            let from = luns.source(&from).unwrap();
            let to = luns.destination(&to).unwrap().0;
            let mut hash = Sha256::default();

            hash.update(&[1; 4096]);
            Checkpoint::new(state.as_ref(), &from, &to).save(4096, &hash).unwrap();
        };

        for replaced in [&from, &to] {
            interrupted();
            std::fs::write(path_of("other"), [2; 8192]).unwrap();
            std::fs::rename(path_of("other"), replaced).unwrap();

            let error = job().run(&mut sessions(), true).unwrap_err().to_string();
            assert!(error.contains(&format!("{replaced} has been replaced or modified")), "{error}");
            assert_eq!(std::fs::read(replaced).unwrap(), [2; 8192]);
        }

        // A destination that was deleted is copied again from the start.
        interrupted();
        std::fs::remove_file(&to).unwrap();
        job().run(&mut sessions(), true).unwrap();
        assert_eq!(std::fs::read(&to).unwrap(), [1; 8192]);
    }
}
