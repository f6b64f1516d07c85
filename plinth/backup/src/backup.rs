//! `plinth backup`.

use std::fs::Permissions;
use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use base::Root;
use base::bytes::is_zero;
use clvm_engine::backup_restore::MountScope;
use runtime::state;
use runtime::state::with_suffix;
use serde::Serialize;
use sha2::{Digest, Sha256};
use tool::Progress;
use tool::size::Size;

use crate::api::{Backup, BackupPrepared, BackupRequest, IO_CHUNK_BYTES, VolumeName};
use crate::data_socket::{DataConnection, run_exchange};
use crate::description::{ImageDescription, VERSION, checksum_line};
use crate::freeze::FreezeGuard;
use crate::image::{self, SparseImage, parent_directory};
use crate::output_paths::OutputPaths;
use crate::source::{self, GFS2, SourceFileSystem};

/// The arguments of `plinth backup`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct BackupArgs {
    /// Volume to back up, as POOL/VOLUME, POOL/VOLUME@SNAPSHOT, VG/LV or the mount point of its file system
    #[arg(value_name = "VOLUME")]
    pub from: String,
    /// Image file to write, or - for standard output
    #[arg(value_name = "FILE")]
    pub to: PathBuf,
    /// Space to reserve in the volume group for blocks that are overwritten during the backup, divided equally among the nodes. The
    /// default per node is a tenth of the volume and at least 256M, limited by the free extents
    #[arg(long, value_name = "SIZE")]
    snapshot_size: Option<Size>,
    /// Do not freeze the file system; the image of a mounted file system is then only crash-consistent
    #[arg(long)]
    no_freeze: bool,
    /// Read the image back and verify it before giving it its final name
    #[arg(long)]
    pub verify: bool,
    /// Replace an existing FILE once the new image is complete
    #[arg(long)]
    pub force: bool,
    /// Write the description to this file instead of next to the image
    #[arg(long, value_name = "FILE")]
    description: Option<PathBuf>,
}

/// The result of a completed backup.
#[derive(Debug, Serialize)]
pub struct BackupSummary {
    /// The description of the image.
    #[serde(flatten)]
    pub description: ImageDescription,
    /// The path of the image.
    pub file: String,
    /// The total size of the chunks of the image that contained only zeroes.
    pub zero_bytes: u64,
    /// The duration of the backup.
    pub seconds: f64,
    /// An upper bound on how long the freeze blocked writers.
    pub frozen_seconds: Option<f64>,
    /// Whether the image was read back and verified.
    pub verified: bool,
    /// Warnings about cleanup steps that failed.
    #[serde(rename = "remarks")]
    pub warnings: Vec<String>,
}

impl BackupArgs {
    /// The first given option that applies only to a logical volume.
    pub fn image_option(&self) -> Option<&'static str> {
        self.snapshot_size
            .and(Some("--snapshot-size"))
            .or(self.description.as_ref().and(Some("--description")))
    }

    /// Whether the image goes to standard output.
    pub fn is_streamed(&self) -> bool {
        self.to.as_os_str() == "-"
    }

    /// Runs the backup. `quiet` suppresses the progress display.
    ///
    /// # Errors
    /// The backup failed, and no new image exists.
    pub fn run(&self, root: &Root, quiet: bool) -> Result<BackupSummary> {
        let started = Instant::now();
        let (name, source_fs) = source::find(root, &self.from)?;
        self.check_output_paths(source_fs.as_ref())?;

        let source_fs = source_fs.filter(|_| !self.no_freeze);
        let mounted = match &source_fs {
            None if !self.no_freeze => MountScope::NoNode,
            Some(source_fs) if source_fs.kind != GFS2 => MountScope::ThisNode,
            _ => MountScope::AnyNode,
        };

        let write_failed = || {
            format!(
                "cannot write {}",
                if self.is_streamed() { "the image".into() } else { self.to.to_string_lossy() }
            )
        };

        let mut image = (!self.is_streamed())
            .then(|| SparseImage::create(&self.to))
            .transpose()
            .with_context(write_failed)?;

        let mut stdout = self.is_streamed().then(tool::private_output).transpose()?;
        let mut write = |piece: &[u8]| {
            match image.as_mut() {
                Some(image) => image.append(piece),
                None => stdout.iter_mut().try_for_each(|stdout| stdout.write_all(piece)),
            }
            .with_context(write_failed)
        };

        let request = BackupRequest {
            name: name.clone(),
            cow_store_bytes: self.snapshot_size.map(|size| size.0),
            mounted,
        };

        let work =
            |connection| self.receive(connection, (root, &name, source_fs.as_ref()), quiet, &mut write);
        let (summary, warnings) = run_exchange::<Backup, _>(root, &request, work)?;

        if let Some(image) = image {
            self.commit_files(image, &summary.description, quiet).with_context(write_failed)?;
        } else {
            if let Some(stdout) = stdout
                && stdout.metadata()?.is_file()
            {
                stdout.sync_all().with_context(write_failed)?;
            }
            if let Some(path) = &self.description {
                let written = state::write_durably(path, summary.description.text()?.as_bytes(), 0o644);
                written.with_context(|| path.display().to_string())?;
            }
        }

        Ok(BackupSummary { seconds: started.elapsed().as_secs_f64(), warnings, ..summary })
    }

    fn output_paths(&self) -> OutputPaths<'_> {
        let image = (!self.is_streamed()).then_some(self.to.as_path());
        OutputPaths { image, description: self.description.as_deref(), force: self.force }
    }

    /// Checks the output paths up front, so that the backup does not fail hours later.
    fn check_output_paths(&self, source_fs: Option<&SourceFileSystem>) -> Result<()> {
        self.output_paths().check()?;
        for path in self.description.iter().chain((!self.is_streamed()).then_some(&self.to)) {
            let display_path = path.display();
            let directory = parent_directory(path)
                .metadata()
                .with_context(|| parent_directory(path).display().to_string())?;
            let is_on_source =
                source_fs.is_some_and(|source_fs| source_fs.number == source::device_number(directory.dev()));

            ensure!(
                !is_on_source,
                "cannot write {display_path}: it is on the volume that is being backed up"
            );
        }

        if self.is_streamed() {
            ensure!(!self.verify, "--verify requires a FILE, because standard output cannot be read back");
            ensure!(!std::io::stdout().is_terminal(), "refusing to write an image to a terminal");
        }
        Ok(())
    }

    /// Freezes the file system while the daemon takes the snapshot, and then passes the image to `write` in chunks.
    fn receive(
        &self,
        mut connection: DataConnection,
        (root, name, source_fs): (&Root, &VolumeName, Option<&SourceFileSystem>),
        quiet: bool,
        write: &mut dyn FnMut(&[u8]) -> Result<()>,
    ) -> Result<BackupSummary> {
        let BackupPrepared { uuid, bytes, has_cow_store } = connection.read_message()?;
        if !has_cow_store && self.snapshot_size.is_none() {
            let warning = "has no free extents for a snapshot; the backup will fail if the volume is written to before it finishes";
            tool::output::print_stderr(format_args!("plinth backup: {} {warning}\n", name.group));
        }

        let started = Instant::now();
        let frozen = source_fs.map(|source_fs| FreezeGuard::new(root, source_fs)).transpose()?;
        connection.send_proceed()?;
        connection.await_proceed()?;

        let frozen_seconds =
            frozen.map(FreezeGuard::thaw).transpose()?.map(|()| started.elapsed().as_secs_f64());
        let snapshot_time = tool::time::now();
        let progress = Progress::bytes(Some(bytes), quiet);
        let mut hash = Sha256::new();
        let mut piece = vec![0; IO_CHUNK_BYTES];

        let mut zero_bytes = 0;
        for offset in (0..bytes).step_by(IO_CHUNK_BYTES) {
            let piece = &mut piece[..(bytes - offset).min(IO_CHUNK_BYTES as u64) as usize];
            connection.receive(piece)?;
            hash.update(&*piece);
            zero_bytes += if is_zero(piece) { piece.len() as u64 } else { 0 };
            write(piece)?;
            progress.at(offset);
        }

        progress.done();
        let sha256 = base::hex::encode(&hash.finalize());
        let file_system = source_fs.map(|source_fs| source_fs.kind.clone());
        Ok(BackupSummary {
            description: ImageDescription {
                version: VERSION,
                volume: name.to_string(),
                uuid,
                bytes,
                sha256,
                snapshot_time,
                file_system,
            },
            file: self.to.to_string_lossy().into_owned(),
            zero_bytes,
            seconds: 0.0,
            frozen_seconds,
            verified: self.verify,
            warnings: Vec::new(),
        })
    }

    /// Syncs the image, the checksum and the description before any of them gets its final name. The image is renamed last.
    fn commit_files(
        &self,
        mut image: SparseImage,
        image_description: &ImageDescription,
        quiet: bool,
    ) -> Result<()> {
        image.sync()?;
        if self.verify {
            let actual = image::read(&image.file, image.bytes, quiet, |_| Ok(()))?;
            ensure!(
                actual == image_description.sha256,
                "verification failed: read back SHA-256 {actual}, expected {}",
                image_description.sha256
            );
        }

        let write_small_file = |path: &Path, text: &[u8]| {
            let mut file = SparseImage::create(path)?;
            file.append(text).and_then(|()| file.sync()).map(|()| (file, path.to_owned()))
        };

        let name = self.to.file_name().unwrap_or_default().as_bytes();
        let mut files = vec![write_small_file(
            &with_suffix(&self.to, ".sha256"),
            &checksum_line(&image_description.sha256, name),
        )?];

        let path = self.description.clone().unwrap_or_else(|| with_suffix(&self.to, ".json"));
        let description = write_small_file(&path, image_description.text()?.as_bytes())
            .with_context(|| path.display().to_string())?;

        if self.description.is_some() {
            description.0.file.set_permissions(Permissions::from_mode(0o644))?;
        }

        files.extend([description, (image, self.to.clone())]);
        self.output_paths().check()?;

        // Link all files first: a new directory entry may need free space, but a rename over an existing one does not.
        for (file, path) in &mut files {
            file.link(path).with_context(|| path.display().to_string())?;
        }

        self.output_paths().remove_outdated()?;
        Ok(files.into_iter().try_for_each(|(file, path)| file.rename_to(&path))?)
    }
}
