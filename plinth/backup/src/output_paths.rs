//! Decides which existing files a backup may replace.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use runtime::state::with_suffix;

use crate::description::{ImageDescription, read_checksum};

/// The output paths of a backup.
#[derive(Clone, Copy, Debug)]
pub struct OutputPaths<'a> {
    /// The path of the image, or `None` for standard output.
    pub image: Option<&'a Path>,
    /// The path of the description, if it is not stored next to the image.
    pub description: Option<&'a Path>,
    /// Whether existing files may be replaced.
    pub force: bool,
}

impl OutputPaths<'_> {
    /// Checks that the paths may be written. Call this before the copy and again after it, because the copy may take hours.
    ///
    /// # Errors
    /// The backup would replace an existing file without `force`. Checksum and description files that are left over from a
    /// deleted image do not count.
    pub fn check(&self) -> Result<()> {
        let check = |path: &Path, is_leftover: bool| {
            let display_path = path.display();
            let existing = path.symlink_metadata().ok();
            let is_file = existing.as_ref().is_none_or(std::fs::Metadata::is_file)
                && !path.as_os_str().as_bytes().ends_with(b"/");

            ensure!(
                is_file,
                "{display_path} is not a regular file; use - to write the image to standard output"
            );
            ensure!(
                existing.is_none() || self.force || is_leftover,
                "{display_path} already exists; use --force to replace it"
            );

            Ok(())
        };

        self.description.iter().chain(&self.image).try_for_each(|path| check(path, false))?;
        let Some(image) = self.image else { return Ok(()) };
        let checksum_path = with_suffix(image, ".sha256");
        let description_path = with_suffix(image, ".json");
        let is_distinct = self.description.is_none_or(|path| path != image && path != checksum_path);

        ensure!(is_distinct, "the description cannot have the same path as the image or its checksum file");
        check(&checksum_path, checksum_path.is_file() && read_checksum(&checksum_path).is_ok())?;

        if self.description.is_some() {
            Ok(())
        } else {
            check(&description_path, is_description(&description_path))
        }
    }

    /// Removes an earlier image's description if the new description goes elsewhere. A restore would otherwise use the old one.
    ///
    /// # Errors
    /// The file cannot be removed.
    pub fn remove_outdated(&self) -> Result<()> {
        let description_path = self.description.and(self.image).map(|image| with_suffix(image, ".json"));
        let Some(description_path) =
            description_path.filter(|description_path| is_description(description_path))
        else {
            return Ok(());
        };

        std::fs::remove_file(&description_path).with_context(|| description_path.display().to_string())
    }
}

fn is_description(path: &Path) -> bool {
    path.is_file() && ImageDescription::read(path).is_ok()
}
