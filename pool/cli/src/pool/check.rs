//! `plinth pool check`.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use base::shell_command;
use pool_api::operations::{FindKey, PoolKind};
use pool_catalog::api::Damage;
use pool_catalog::{ErrorKind, PoolResult, names};
use pool_crypto::{DataKey, Key, KeySlots};
use pool_store::{CheckReport, Salvage};
use serde::Serialize;
use tool::{Progress, size};

use super::PoolCommands;
use crate::operands::pool_name;
use crate::session::PROBLEM_EXIT_CODE;

#[derive(Debug, clap::Args)]
pub struct CheckArguments {
    /// The pool
    #[arg(value_parser = pool_name)]
    name: String,
    /// One of its disks or files, or rbd:POOL/IMAGE; can be repeated. By default, all unused disks are examined
    #[arg(long, value_name = "DEV")]
    disk: Vec<String>,
    /// Write each volume to a sparse image in this directory. Lost parts become zeroes
    #[arg(long, value_name = "DIR")]
    salvage: Option<PathBuf>,
    /// Save only this VOLUME or VOLUME@SNAPSHOT; can be repeated
    #[arg(long, value_name = "NAME", requires = "salvage")]
    volume: Vec<String>,
    /// For an encrypted pool whose key this host lacks: the file with its recovery key
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
}

/// Writes the images.
struct Images {
    directory: Option<PathBuf>,
    wanted: Vec<String>,
    /// The volumes and snapshots that were selected, whether or not their images could be written.
    selected: Vec<String>,
    saved: Vec<PathBuf>,
    /// An image that cannot be written must not keep the others from being saved.
    failures: Vec<String>,
    current: Option<(PathBuf, File)>,
    progress: Progress,
}

impl Images {
    fn new(directory: Option<PathBuf>, wanted: Vec<String>, progress: Progress) -> Images {
        let (selected, saved, failures) = Default::default();
        Images { directory, wanted, selected, saved, failures, current: None, progress }
    }

    /// Applies `change` to the current image. If that fails, the image is deleted, so that it is not mistaken for a complete volume.
    fn update_image(&mut self, change: impl FnOnce(&File) -> io::Result<()>) {
        let Some((path, file)) = self.current.take() else { return };
        let Err(error) = change(&file) else { return self.current = Some((path, file)) };

        let remains = if std::fs::remove_file(&path).is_ok() { "" } else { "; the file is incomplete" };
        self.failures.push(format!("cannot write {}: {error}{remains}", path.display()));
    }

    fn finish_image(&mut self) {
        self.update_image(File::sync_all);
        self.saved.extend(self.current.take().map(|(path, _)| path));
    }
}

impl Salvage for Images {
    fn begin(&mut self, name: &str, size_bytes: Option<u64>) -> PoolResult<bool> {
        self.finish_image();
        let is_wanted = if self.wanted.is_empty() {
            !name.contains('@')
        } else {
            self.wanted.iter().any(|wanted| wanted == name)
        };
        let Some(directory) = self.directory.as_ref().filter(|_| is_wanted) else { return Ok(false) };

        // The name comes from the disk.
        name.trim_start_matches('_').split('@').try_for_each(|part| names::check("volume", part))?;
        let path = directory.join(format!("{name}.img"));
        self.selected.push(name.to_owned());

        match File::options().write(true).create_new(true).mode(0o600).open(&path) {
            Ok(file) => self.current = Some((path, file)),
            Err(error) => self.failures.push(format!("cannot create {}: {error}", path.display())),
        }
        self.update_image(|file| file.set_len(size_bytes.unwrap_or(0)));
        Ok(self.current.is_some())
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> PoolResult {
        self.update_image(|file| file.write_all_at(data, offset));
        Ok(())
    }

    fn progress(&mut self, bytes: u64) {
        self.progress.at(bytes);
    }
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    check: CheckReport,
    /// The disks whose data could be read, but not verified.
    unverified: Vec<String>,
    images: Vec<PathBuf>,
}

fn describe(name: &str, Report { check, images, .. }: &Report) -> String {
    let mut lines = vec![format!(
        "Checked:     {} volumes and snapshots, {} of data",
        check.objects,
        size::text(check.checked_bytes)
    )];
    let lost = |Damage { volume, offset, bytes }: &Damage| {
        format!(
            "Lost:        {name}/{}, {} at offset {offset}",
            volume.as_deref().unwrap_or_default(),
            size::text(*bytes)
        )
    };

    lines.extend(check.repairable.iter().map(|problem| format!("Repairable:  {problem}")));
    lines.extend(check.problems.iter().map(|problem| format!("Problem:     {problem}")));
    lines.extend(check.lost.iter().map(lost));
    lines.extend(images.iter().map(|path| format!("Saved:       {}", path.display())));

    let is_repairable = check.problems.is_empty() && check.lost.is_empty();
    lines.push(match () {
        () if check.is_clean() => "No damage was found.".to_owned(),
        () if is_repairable => format!(
            "No data is lost. To repair the copies, start the pool, and run `{}`.",
            shell_command!("plinth pool scrub {}", name)
        ),
        () if images.is_empty() => "To save what is intact, add --salvage DIR.".to_owned(),
        () => "The images have zeroes in place of the lost parts.".to_owned(),
    });

    lines.join("\n")
}

impl PoolCommands<'_, '_, '_> {
    fn disks_to_check(&self, name: &str) -> Result<Vec<String>> {
        let paths = match self.session.client.definition(name)? {
            Some(pool) if matches!(pool.kind, PoolKind::Local | PoolKind::Released) => {
                pool_engine::present_disks(&self.session.t.root, &pool)
            }
            Some(pool) if remote::is_image(&pool.device) => vec![pool.device],
            _ => self.find_members(name, &[])?.into_iter().map(|found| found.disk).collect(),
        };
        ensure!(
            !paths.is_empty(),
            "no unused disk holds pool {name}; stop the pool and its replica, or name its disks with --disk"
        );

        Ok(paths)
    }

    pub(super) fn check(&mut self, arguments: CheckArguments) -> Result<()> {
        let result = self.check_disks(arguments);

        // Ceph would list this process as a user of the image for another 30 s.
        remote::close_all(remote::CLOSE_TIMEOUT);
        result
    }

    fn unlock(&self, name: &str, slots: &KeySlots, recovery_key: Option<&Key>) -> PoolResult<DataKey> {
        let own = || {
            let found = self.session.client.call::<FindKey>(&(name.to_owned(), slots.clone()));
            let (key, slot) = found.ok()?.ok()?;

            slot.open(&key.0.parse().ok()?)
        };

        match recovery_key {
            Some(key) => slots.open(key).ok_or("this is not its current recovery key"),
            None => own().ok_or("no daemon on this host has its key; add --recovery-key-file"),
        }
        .map_err(|cause| ErrorKind::Refused.error(format!("pool {name} is encrypted, and {cause}")))
    }

    fn check_disks(&mut self, arguments: CheckArguments) -> Result<()> {
        let CheckArguments { name, disk, salvage, volume, recovery_key_file } = arguments;
        let key = recovery_key_file.as_deref().map(crate::recovery_key::read).transpose()?;

        let paths = if disk.is_empty() { self.disks_to_check(&name)? } else { disk };
        let (pool, unverified) =
            pool_engine::open_offline(&paths, &|slots| self.unlock(&name, slots, key.as_ref()))?;
        ensure!(pool.name == name, "{} holds pool {}", paths[0], pool.name);

        for path in &unverified {
            self.session
                .warn(&format!("{path} has no checksums of its own, so its data is read, but not verified"));
        }
        if let Some(directory) = &salvage {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(directory)
                .with_context(|| directory.display().to_string())?;
        }

        let progress = Progress::bytes(None, self.session.json);
        let mut images = Images::new(salvage, volume, progress);
        let check = pool.check(&mut images)?;
        images.finish_image();
        images.progress.done();

        let missing = images.wanted.iter().filter(|name| !images.selected.contains(name));
        for problem in
            missing.map(|name| format!("the pool has no volume or snapshot {name}")).chain(images.failures)
        {
            self.session.warn(&problem);
            self.session.exit_code = 1;
        }
        if !check.is_clean() {
            self.session.exit_code = PROBLEM_EXIT_CODE;
        }

        self.session
            .show(&Report { check, unverified, images: images.saved }, |report| describe(&name, report))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_that_cannot_be_written_leaves_the_others() {
        let dir = world::TestDir::new();
        let mut images = Images::new(Some(dir.path("/")), Vec::new(), Progress::bytes(None, true));

        assert!(!images.begin("archive", Some(u64::MAX)).unwrap());
        assert!(images.begin("db", Some(4)).unwrap());
        images.write(0, b"data").unwrap();
        images.finish_image();

        assert_eq!(std::fs::read(&images.saved[0]).unwrap(), b"data");
        assert!(images.failures[0].contains("archive.img") && !dir.path("/archive.img").exists());
    }
}
