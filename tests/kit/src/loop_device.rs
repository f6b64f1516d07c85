//! Loop devices for tests.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::command::TestCommand;

/// Dropping the device detaches it.
pub struct LoopDevice {
    path: String,
    /// The original values of the changed queue attributes. The kernel would retain the new ones for the next test.
    original_attributes: Vec<(PathBuf, String)>,
}

impl LoopDevice {
    /// Attaches `image` to a free device, with further options for `losetup`.
    pub fn attach(image: impl AsRef<Path>, options: &[&str]) -> Result<LoopDevice> {
        let losetup = TestCommand::new("losetup").args(["--find", "--show"]).args(options);
        let output = losetup.arg(image.as_ref()).success()?;

        Ok(LoopDevice { path: output.stdout.trim().to_owned(), original_attributes: Vec::new() })
    }

    /// The device file.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Sets a file in the device's `queue` directory in sysfs, until the device is dropped.
    pub fn set_queue_attribute(&mut self, name: &str, value: &str) -> Result<()> {
        let device = self.path.trim_start_matches("/dev/");
        let file = PathBuf::from(format!("/sys/block/{device}/queue/{name}"));
        let original =
            fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;

        fs::write(&file, value).with_context(|| format!("cannot set {}", file.display()))?;
        self.original_attributes.push((file, original));
        Ok(())
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        for (file, original) in self.original_attributes.iter().rev() {
            if let Err(error) = fs::write(file, original) {
                eprintln!("cannot restore {}: {error}", file.display());
            }
        }

        if let Err(error) = TestCommand::new("losetup").args(["--detach", &self.path]).success() {
            eprintln!("cannot detach {}: {error:#}", self.path);
        }
    }
}
