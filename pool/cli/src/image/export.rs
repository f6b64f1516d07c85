//! `plinth volume export`.

use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pool_api::PoolClient;
use pool_api::mirror::{Endpoint, Pipeline, unexpected_reply};
use pool_api::procedures::ExportedImage;
use pool_catalog::api::{Edit, NewSnapshot, SnapshotName, typed};
use pool_catalog::stream::{StreamHeader, TransferReply, TransferRequest, TransferScope};
use pool_catalog::{ErrorKind, PoolError, PoolResult, names};
use signal_hook::consts::{SIGINT, SIGTERM};
use tool::size;

use crate::operands::ObjectPath;
use crate::output_file::OutputFile;
use crate::session::{ByteProgress, Session};

/// How long an export waits for a daemon that restarts.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
const RESUME_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub struct ExportArguments {
    /// POOL/VOLUME or POOL/VOLUME@SNAPSHOT. A volume is exported as it is when the command starts
    pub volume: String,
    /// The new raw image, which is sparse, or - for standard output
    #[arg(long, value_name = "FILE")]
    pub to: PathBuf,
    /// Replace an existing file
    #[arg(long)]
    pub force: bool,
}

/// Where the image goes.
enum Sink<'a> {
    /// An empty file, in which zeroes stay holes.
    Sparse(&'a File),
    /// A pipe or device, and the number of bytes written to it.
    Sequential(&'a File, u64),
}

impl Sink<'_> {
    fn write(&mut self, offset: u64, data: &[u8]) -> io::Result<()> {
        match self {
            Sink::Sparse(file) => file.write_all_at(data, offset),
            Sink::Sequential(file, written) => {
                let mut zeroes = io::BufWriter::with_capacity(1 << 20, *file);
                io::copy(&mut io::repeat(0).take(offset - *written), &mut zeroes)?;
                zeroes.flush()?;

                *written = offset + data.len() as u64;
                file.write_all(data)
            }
        }
    }

    fn finish(&mut self, size_bytes: u64) -> io::Result<()> {
        match *self {
            Sink::Sparse(file) => file.set_len(size_bytes),
            Sink::Sequential(file, _) => {
                self.write(size_bytes, &[])?;

                // A pipe or a character device has nothing to sync.
                file.sync_all().or_else(|error| {
                    if error.kind() == io::ErrorKind::InvalidInput { Ok(()) } else { Err(error) }
                })
            }
        }
    }
}

/// One export of a snapshot.
struct Export<'a> {
    client: &'a PoolClient,
    pool: &'a str,
    snapshot: &'a SnapshotName,
    progress: ByteProgress,
    is_interrupted: &'a AtomicBool,
    position: u64,
    data_bytes: u64,
}

impl Export<'_> {
    fn open(&self) -> PoolResult<(Box<dyn Endpoint>, StreamHeader)> {
        let SnapshotName { volume, name: snapshot } = self.snapshot.clone();
        let mut session =
            self.client.open_transfer(self.pool, TransferScope::Export { volume, snapshot, since: None })?;

        let offer = session.call(TransferRequest::Offer { copies: Vec::new(), hands_over: false })?;
        let TransferReply::Offer { header, .. } = offer else { return Err(unexpected_reply()) };
        session.call(TransferRequest::Seek(self.position))?;
        Ok((session, header))
    }

    /// Opens the same snapshot again, once this node serves the pool again.
    fn reopen(&self, expected: &StreamHeader) -> Result<Box<dyn Endpoint>> {
        let started = Instant::now();

        loop {
            std::thread::sleep(RESUME_DELAY);
            self.check_interruption()?;

            match self.open() {
                Ok((session, header)) if header == *expected => return Ok(session),
                Ok(_) => bail!("snapshot {} was replaced during the export", self.snapshot),
                Err(error) if error.kind != ErrorKind::NotFound && started.elapsed() < RESUME_TIMEOUT => {}
                Err(error) => return Err(error).context("the export was interrupted, and cannot continue"),
            }
        }
    }

    fn check_interruption(&self) -> Result<()> {
        ensure!(!self.is_interrupted.load(Ordering::Relaxed), "interrupted");
        Ok(())
    }

    fn copy(&mut self, session: &mut dyn Endpoint, header: &StreamHeader, sink: &mut Sink<'_>) -> Result<()> {
        let mut batches = Pipeline::new(session);

        while self.position < header.end() {
            self.check_interruption()?;
            let batch = batches.read()?;
            let (_, data) = batch.unpack(header, self.position)?;

            let mut rest = &data[..];
            for extent in batch.extents.iter().filter(|extent| !extent.is_zero) {
                let part;
                (part, rest) = rest.split_at(extent.len as usize);
                sink.write(extent.offset, part).context("cannot write the image")?;
            }

            self.data_bytes += data.len() as u64;
            self.position = batch.end;
            self.progress.set(self.position, header.end());
        }

        Ok(())
    }

    fn write_to(mut self, mut sink: Sink<'_>) -> Result<ExportedImage> {
        let (mut session, header) = self.open()?;

        while let Err(error) = self.copy(&mut *session, &header, &mut sink) {
            if error.downcast_ref::<PoolError>().is_none_or(|error| error.kind != ErrorKind::Unavailable) {
                return Err(error);
            }
            session = self.reopen(&header)?;
        }
        sink.finish(header.end()).context("cannot write the image")?;

        self.progress.done();
        Ok(ExportedImage {
            size_bytes: header.end(),
            data_bytes: self.data_bytes,
            sector_bytes: header.block_bytes,
        })
    }
}

/// A first signal lets the command remove its snapshot and its file. A second one ends it at once.
fn catch_interruption() -> io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));

    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&flag))?;
        signal_hook::flag::register(signal, Arc::clone(&flag))?;
    }
    Ok(flag)
}

/// Runs `body` with the snapshot `name` of a volume, or else with a temporary one.
fn with_snapshot<T>(
    client: &PoolClient,
    path: &ObjectPath,
    name: Option<&str>,
    body: impl FnOnce(&SnapshotName) -> Result<T>,
) -> Result<T> {
    let volume = path.name.clone();
    if let Some(name) = name {
        names::check("snapshot", name)?;
        return body(&SnapshotName { volume, name: name.to_owned() });
    }

    let has_trash = client.pool(&path.pool)?.format >= Some(3);
    let name = format!("export-{}-{}", tool::time::now(), std::process::id());
    let new = Edit::CreateSnapshot(NewSnapshot { name: name.clone(), volumes: vec![volume.clone()] });
    ensure!(client.edit(&path.pool, new)?.changed, "snapshot {path}@{name} already exists; try again");

    let snapshot = SnapshotName { volume, name };
    let result = body(&snapshot);
    let deleted = client.send(&path.pool, typed::Edit(Edit::delete_snapshot(snapshot.clone(), has_trash)));

    match (result, deleted) {
        (result, Ok(_)) => result,
        (Ok(_), Err(error)) => {
            bail!("the image is complete, but the snapshot {path}@{} remains: {error}", snapshot.name)
        }
        (Err(error), Err(_)) => Err(error.context(format!("the snapshot {path}@{} remains", snapshot.name))),
    }
}

pub fn run(
    session: &mut Session<'_, '_>,
    ExportArguments { volume, to, force }: &ExportArguments,
) -> Result<()> {
    let (path, snapshot) =
        volume.split_once('@').map_or((volume.as_str(), None), |(path, name)| (path, Some(name)));
    let path: ObjectPath = path.parse()?;
    if session.client.is_remote() {
        bail!(pool_api::requires_storage_node());
    }

    let is_stdout = to == Path::new("-");
    ensure!(!is_stdout || !io::stdout().is_terminal(), "refusing to write an image to a terminal");
    ensure!(!is_stdout || !session.json, "--json needs a FILE, because the image goes to standard output");
    let file = (!is_stdout).then(|| OutputFile::create(to, "plinth-export-", *force)).transpose()?;

    let is_interrupted = catch_interruption()?;
    let client = session.client.clone();
    let progress = session.progress("export the volume");
    let image = with_snapshot(&client, &path, snapshot, |snapshot| {
        let (pool, is_interrupted) = (path.pool.as_str(), &*is_interrupted);
        let export =
            Export { client: &client, pool, snapshot, progress, is_interrupted, position: 0, data_bytes: 0 };

        let Some(file) = file else { return export.write_to(Sink::Sequential(&tool::private_output()?, 0)) };
        let image = export.write_to(Sink::Sparse(file.as_file()))?;
        file.persist().map(|()| image)
    })?;

    if client.send(&path.pool, typed::Pool).is_ok_and(|pool| pool.encryption.is_some()) {
        session.warn("the pool is encrypted, but the image is not");
    }
    if image.sector_bytes != 512 {
        session.warn(&format!(
            "the volume has sectors of {} bytes, which the image does not record",
            image.sector_bytes
        ));
    }
    if is_stdout {
        return Ok(());
    }

    session.show(&image, |image| {
        let [size, data] = [image.size_bytes, image.data_bytes].map(size::text);
        format!("Exported {volume} to {}: {size}, with {data} of data.", to.display())
    })
}
