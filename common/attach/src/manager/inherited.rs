//! Takes over the attachments of an earlier daemon. Files are resumed here, and other devices when their provider adds them.

use std::io;
use std::path::{Path, PathBuf};

use base::lock;
use runtime::own_devices;

use super::AttachmentManager;
use crate::Attachment;

/// Resolves a path, unless that needs a file system on a waiting attachment. /dev is never on one.
pub(super) fn canonical_path(name: &str) -> io::Result<PathBuf> {
    if !name.starts_with("/dev/") {
        own_devices::check(name)?;
    }

    std::fs::canonicalize(name)
}

impl AttachmentManager {
    pub(super) fn take_over(&self, waiting: &Attachment) {
        let name = &waiting.name;
        let is_blocked = own_devices::check(name).is_err_and(|waiting| waiting.device != *name);

        // An attachment is a file if its name is a canonical path.
        let is_file = canonical_path(name).map_or(is_blocked, |path| path == Path::new(name));
        if !is_file {
            let links = self.links(&waiting.path).into_iter().map(|link| link.display().to_string());
            self.luns.record(name, &Vec::from_iter(links));
            self.hide_if_missing(waiting);
        } else if is_blocked {
            lock(&self.deferred_files).insert(name.clone());
        } else {
            self.resume(name);
        }
    }

    /// Resumes the attachments of the files that have become reachable.
    pub(super) fn resume_deferred_files(&self) {
        let deferred = lock(&self.deferred_files).clone();

        for name in deferred.iter().filter(|name| own_devices::check(name).is_ok()) {
            lock(&self.deferred_files).remove(name);
            self.resume(name);
        }
    }
}
