//! `plinth restore`.

use std::fs::File;
use std::io::{IsTerminal, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use runtime::state::with_suffix;
use serde::Serialize;
use tool::Progress;

use crate::api::{IO_CHUNK_BYTES, Restore, RestoreRequest, VolumeName};
use crate::data_socket::run_exchange;
use crate::description::{ImageDescription, normalize_checksum, read_checksum};
use crate::image::{self, SparseImage};

/// The timeout of the dry run. The daemon may have to wait for a failed node to be fenced.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(240);

const DEFAULT_SPOOL: &str = "/var/tmp";

/// The arguments of `plinth restore`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct RestoreArgs {
    /// Image file to restore, or - for standard input
    #[arg(value_name = "FILE")]
    pub from: PathBuf,
    /// Volume to write to, as POOL/VOLUME or VG/LV
    #[arg(value_name = "VOLUME")]
    pub to: VolumeName,
    /// Create the volume, with the size of the image
    #[arg(long)]
    pub create: bool,
    /// Overwrite the volume without asking for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Description of the image, if it is not FILE.json
    #[arg(long, value_name = "FILE")]
    description: Option<PathBuf>,
    /// Checksum of the image, if it has neither a description nor FILE.sha256
    #[arg(long, value_name = "SUM", value_parser = normalize_checksum, conflicts_with = "description")]
    sha256: Option<String>,
    /// Directory in which to store standard input until its checksum has been verified
    #[arg(long, value_name = "DIR", default_value = DEFAULT_SPOOL)]
    spool: PathBuf,
    /// Read the volume back and verify it after the restore
    #[arg(long)]
    pub verify: bool,
}

/// The result of a completed restore.
#[derive(Debug, Serialize)]
pub struct RestoreSummary {
    /// The name of the restored volume, as `VG/LV`.
    pub volume: String,
    /// The size of the image in bytes.
    pub bytes: u64,
    /// The image's checksum.
    pub sha256: String,
    /// The duration of the restore.
    pub seconds: f64,
    /// Whether the volume was read back and verified.
    pub verified: bool,
    /// Warnings about cleanup steps that failed.
    #[serde(rename = "remarks")]
    pub warnings: Vec<String>,
}

impl RestoreArgs {
    /// The first given option that applies only to a logical volume.
    pub fn image_option(&self) -> Option<&'static str> {
        let given = [
            ("--description", self.description.is_some()),
            ("--sha256", self.sha256.is_some()),
            ("--spool", self.spool.as_os_str() != DEFAULT_SPOOL),
        ];
        given.into_iter().find_map(|(option, is_given)| is_given.then_some(option))
    }

    /// Whether the image comes from standard input.
    pub fn is_streamed(&self) -> bool {
        self.from.as_os_str() == "-"
    }

    /// Runs the restore. `quiet` suppresses the progress display.
    ///
    /// # Errors
    /// The restore failed. The volume is unchanged unless the message says otherwise.
    pub fn run(&self, root: &Root, quiet: bool) -> Result<RestoreSummary> {
        let started = Instant::now();
        let display_path = self.from.display();
        let file = (!self.is_streamed())
            .then(|| File::open(&self.from))
            .transpose()
            .with_context(|| display_path.to_string())?;

        let (sha256, description) = self.expected_checksum()?;
        let length = |mut file: &File| {
            file.seek(SeekFrom::End(0)).with_context(|| {
                format!("cannot determine the size of {display_path} (use - to read from a pipe)")
            })
        };

        let expected_bytes = description.as_ref().map(|description| description.bytes);
        let mut request = RestoreRequest {
            name: self.to.clone(),
            bytes: 512,
            create: self.create,
            verify: None,
            is_dry_run: true,
        };

        request.bytes = expected_bytes.or(file.as_ref().map(length).transpose()?).unwrap_or(request.bytes);
        tool::request::<Restore>(root, &request, DRY_RUN_TIMEOUT)?;
        if !self.create {
            let device = format!("/dev/{}", self.to);
            replicator_api::guard::ReplicaDisks::load(root)
                .check_provided(|name| name == device)
                .with_context(|| self.to.to_string())?;
        }
        self.confirm(description.as_ref())?;

        let spooled = file.is_none().then(|| self.spool(expected_bytes, quiet)).transpose();
        let spooled = spooled
            .with_context(|| format!("cannot spool the image in {} (see --spool)", self.spool.display()))?;
        let file =
            file.as_ref().or(spooled.as_ref().map(|image| &image.file)).context("no image to restore")?;
        let bytes = length(file)?;
        if let Some(expected_bytes) = expected_bytes.filter(|expected_bytes| *expected_bytes != bytes) {
            bail!(
                "{display_path} does not match the size in its description ({expected_bytes} bytes); nothing was written"
            );
        }

        ensure!(bytes > 0, "{display_path} is empty");
        let actual = image::read(file, bytes, quiet, |_| Ok(()))?;
        ensure!(
            actual == sha256,
            "{display_path} is corrupt: its SHA-256 is {actual}, expected {sha256}; nothing was written"
        );

        let request = RestoreRequest {
            bytes,
            verify: self.verify.then(|| sha256.clone()),
            is_dry_run: false,
            ..request
        };

        let ((), warnings) = run_exchange::<Restore, _>(root, &request, |mut connection| {
            connection.await_proceed()?;
            let partially_written =
                || format!("{} is partially written, and unusable until it is restored again", self.to);
            let sent = image::read(file, bytes, quiet, |piece| connection.send(piece))
                .with_context(partially_written)?;

            ensure!(sent == sha256, "{display_path} changed during the restore: {}", partially_written());
            connection.send_proceed()
        })?;

        let volume = self.to.to_string();
        let seconds = started.elapsed().as_secs_f64();
        Ok(RestoreSummary { volume, bytes, sha256, seconds, verified: self.verify, warnings })
    }

    /// Returns the image's expected checksum, and its description if it has one.
    fn expected_checksum(&self) -> Result<(String, Option<ImageDescription>)> {
        if let Some(sha256) = &self.sha256 {
            return Ok((sha256.clone(), None));
        }

        let existing_sibling = |suffix| {
            Some(with_suffix(&self.from, suffix)).filter(|path| !self.is_streamed() && path.exists())
        };
        match (self.description.clone().or_else(|| existing_sibling(".json")), existing_sibling(".sha256")) {
            (Some(path), _) => ImageDescription::read(&path)
                .map(|description| (description.sha256.clone(), Some(description))),
            (None, Some(path)) => Ok((read_checksum(&path)?, None)),
            (None, None) => bail!(
                "no checksum found for {}; specify it with --description or --sha256",
                self.from.display()
            ),
        }
    }

    fn confirm(&self, description: Option<&ImageDescription>) -> Result<()> {
        if self.yes || self.create {
            return Ok(());
        }

        let can_prompt = !self.is_streamed() && std::io::stdin().is_terminal();
        ensure!(can_prompt, "the restore would overwrite all data on {}; use --yes to confirm", self.to);

        let source = description.map_or_else(
            || self.from.display().to_string(),
            |description| {
                format!(
                    "the backup of {} from {}",
                    base::text::escape_unprintable(&description.volume),
                    tool::time::iso(description.snapshot_time)
                )
            },
        );

        tool::output::print_stderr(format_args!("Overwrite all data on {} with {source}? [y/n]: ", self.to));
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        ensure!(["y", "yes"].contains(&answer.trim()), "restore canceled; {} is unchanged", self.to);

        Ok(())
    }

    /// Copies standard input to a file. Reads at most one byte more than `expected_bytes`, which is enough to detect excess input.
    fn spool(&self, expected_bytes: Option<u64>, quiet: bool) -> Result<SparseImage> {
        let mut image = SparseImage::create(&self.spool.join("plinth-restore"))?;
        let mut input = std::io::stdin()
            .lock()
            .take(expected_bytes.map_or(u64::MAX, |expected_bytes| expected_bytes.saturating_add(1)));
        let mut piece = Vec::new();
        let progress = Progress::bytes(expected_bytes, quiet);

        while input.by_ref().take(IO_CHUNK_BYTES as u64).read_to_end(&mut piece)? > 0 {
            image.append(&piece)?;
            piece.clear();
            progress.at(image.bytes);
        }

        progress.done();
        image.sync()?;
        Ok(image)
    }
}
