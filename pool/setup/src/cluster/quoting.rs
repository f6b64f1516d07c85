//! Checks that names and paths need no quoting in files and commands.
use anyhow::{Result, ensure};

pub(crate) fn is_safe(text: &str, extra_chars: &str) -> bool {
    !text.is_empty()
        && !text.starts_with('-')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || extra_chars.contains(c))
}

/// Checks that a path needs no quoting in drbd.conf.
pub fn check_disk_path(disk: &str) -> Result<()> {
    ensure!(
        is_safe(disk, "/._-:+") && disk.starts_with('/'),
        "invalid disk {disk}: expected an absolute path that contains only letters, digits and /._-:+"
    );
    Ok(())
}
