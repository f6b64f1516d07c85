//! `plinth restore`.

use std::fs::File;
use std::io::{IsTerminal, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use serde::Serialize;
use tool::Progress;

use crate::api::{PIECE_BYTES, Restore, RestoreRequest, VolumeName};
use crate::data_socket::run_exchange;
use crate::description::{ImageDescription, beside, checksum, read_checksum};
use crate::image::{self, SparseImage};

/// The timeout of the trial request. The daemon may have to wait for a failed node.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(240);

/// What the command line says.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct RestoreArgs {
    /// the image; - is standard input
    #[arg(value_name = "FILE")]
    from: PathBuf,
    /// VG/LV
    #[arg(value_name = "VOLUME")]
    to: VolumeName,
    /// make the volume, as large as the image
    #[arg(long)]
    create: bool,
    /// overwrite the volume without a question
    #[arg(short, long)]
    yes: bool,
    /// the image's description, where that is not FILE.json
    #[arg(long, value_name = "FILE")]
    description: Option<PathBuf>,
    /// the image's checksum, where it has neither a description nor FILE.sha256
    #[arg(long, value_name = "SUM", value_parser = checksum, conflicts_with = "description")]
    sha256: Option<String>,
    /// where standard input is kept until its checksum is known
    #[arg(long, value_name = "DIR", default_value = "/var/tmp")]
    spool: PathBuf,
    /// read the volume back at the end
    #[arg(long)]
    verify: bool,
}

/// The result of a completed restore.
#[derive(Debug, Serialize)]
pub struct RestoreSummary {
    /// The name of the restored volume, as `VG/LV`.
    pub volume: String,
    /// The image's length.
    pub bytes: u64,
    /// The image's checksum.
    pub sha256: String,
    /// The duration of the restore.
    pub seconds: f64,
    /// Whether the volume was read back and verified.
    pub verified: bool,
    /// Warnings about anything that could not be returned to its previous state.
    pub remarks: Vec<String>,
}

impl RestoreArgs {
    fn is_streamed(&self) -> bool {
        self.from.as_os_str() == "-"
    }

    /// Runs the restore. `quiet` suppresses the progress display.
    ///
    /// # Errors
    /// The restore failed. The volume is unchanged unless the message says otherwise.
    pub fn run(&self, root: &Root, quiet: bool) -> Result<RestoreSummary> {
        let (began, shown) = (Instant::now(), self.from.display());
        let file = (!self.is_streamed())
            .then(|| File::open(&self.from))
            .transpose()
            .with_context(|| shown.to_string())?;
        let (sha256, about) = self.expected()?;
        let length = |mut file: &File| {
            file.seek(SeekFrom::End(0)).with_context(|| format!("{shown} (- reads a pipe)"))
        };
        let said = about.as_ref().map(|about| about.bytes);
        let mut wish = RestoreRequest {
            name: self.to.clone(),
            bytes: 512,
            create: self.create,
            verify: None,
            is_trial: true,
        };
        wish.bytes = said.or(file.as_ref().map(length).transpose()?).unwrap_or(wish.bytes);
        tool::request::<Restore>(root, &wish, TRIAL_TIMEOUT)?;
        self.confirm(about.as_ref())?;
        let spooled = file.is_none().then(|| self.spool(said, quiet)).transpose();
        let spooled =
            spooled.with_context(|| format!("keeping the image in {} (--spool)", self.spool.display()))?;
        let file =
            file.as_ref().or(spooled.as_ref().map(|image| &image.file)).context("there is no image")?;
        let bytes = length(file)?;
        if let Some(said) = said.filter(|said| *said != bytes) {
            bail!("{shown} does not have the {said} bytes of its description; nothing was written");
        }
        ensure!(bytes > 0, "{shown} is empty");
        let found = image::read(file, bytes, quiet, |_| Ok(()))?;
        ensure!(
            found == sha256,
            "{shown} is damaged: it has SHA-256 {found}, not {sha256}; nothing was written"
        );
        let wish =
            RestoreRequest { bytes, verify: self.verify.then(|| sha256.clone()), is_trial: false, ..wish };
        let ((), remarks) = run_exchange::<Restore, _>(root, &wish, |mut line| {
            line.await_start_signal()?;
            let partly =
                || format!("{} is written in part, and of no use until it is restored again", self.to);
            let sent = image::read(file, bytes, quiet, |piece| line.send(piece)).with_context(partly)?;
            ensure!(sent == sha256, "{shown} has changed meanwhile: {}", partly());
            line.go()
        })?;
        let (volume, seconds) = (self.to.to_string(), began.elapsed().as_secs_f64());
        Ok(RestoreSummary { volume, bytes, sha256, seconds, verified: self.verify, remarks })
    }

    /// Returns the image's expected checksum, and its description if it has one.
    fn expected(&self) -> Result<(String, Option<ImageDescription>)> {
        if let Some(sha256) = &self.sha256 {
            return Ok((sha256.clone(), None));
        }
        let there = |end| Some(beside(&self.from, end)).filter(|path| !self.is_streamed() && path.exists());
        match (self.description.clone().or_else(|| there(".json")), there(".sha256")) {
            (Some(path), _) => ImageDescription::read(&path).map(|about| (about.sha256.clone(), Some(about))),
            (None, Some(path)) => Ok((read_checksum(&path)?, None)),
            (None, None) => bail!(
                "the checksum of {} is not known: name it by --description or --sha256",
                self.from.display()
            ),
        }
    }

    fn confirm(&self, about: Option<&ImageDescription>) -> Result<()> {
        if self.yes || self.create {
            return Ok(());
        }
        let can_ask = !self.is_streamed() && std::io::stdin().is_terminal();
        ensure!(can_ask, "all that {} has would be overwritten; --yes does that", self.to);
        let what = about.map_or_else(
            || self.from.display().to_string(),
            |about| format!("{} of {}", base::text::shown(&about.volume), tool::time::iso(about.taken)),
        );
        tool::output::complain(format_args!("Overwrite all that {} has with {what}? [y/n]: ", self.to));
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        ensure!(["y", "yes"].contains(&answer.trim()), "{} is as it was", self.to);
        Ok(())
    }

    /// Copies standard input to a file. Reads at most one byte more than `said`, which is enough to detect excess input.
    fn spool(&self, said: Option<u64>, quiet: bool) -> Result<SparseImage> {
        let mut image = SparseImage::begin(&self.spool.join("plinth-restore"))?;
        let mut input = std::io::stdin().lock().take(said.map_or(u64::MAX, |said| said.saturating_add(1)));
        let (mut piece, progress) = (Vec::new(), Progress::bytes(said, quiet));
        while input.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece)? > 0 {
            image.append(&piece)?;
            piece.clear();
            progress.at(image.bytes);
        }
        progress.done();
        image.sync()?;
        Ok(image)
    }
}
