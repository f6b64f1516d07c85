//! Finds the mount that contains a path without querying the file system, which may be blocked or withdrawn.

use std::path::{Component, Path};

use gfs2_engine::api::{self, AdminCommand, AdminRequest};
use runtime::control::{CallError, ControlClient, Operation};
use serde::de::DeserializeOwned;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Terminal};

use crate::mounts::{self, TYPE, all};

/// A GFS2 mount that Plinth serves.
pub struct Gfs2MountPoint(pub mounts::MountEntry);

impl std::ops::Deref for Gfs2MountPoint {
    type Target = mounts::MountEntry;

    fn deref(&self) -> &mounts::MountEntry {
        &self.0
    }
}

/// Finds the mount that contains `path`, or whose device is `path`. Also returns the path's components below the file system's
/// root.
fn find_containing_mount(all: &[mounts::MountEntry], path: &Path) -> Option<(Gfs2MountPoint, Vec<String>)> {
    if let Some(entry) = all.iter().rfind(|entry| entry.kind == TYPE && entry.source == path) {
        return Some((Gfs2MountPoint(entry.clone()), Vec::new()));
    }

    let ancestors = all.iter().filter(|entry| path.starts_with(&entry.at));
    let entry =
        ancestors.max_by_key(|entry| entry.at.components().count()).filter(|entry| entry.kind == TYPE)?;
    let inside = entry.root.join(path.strip_prefix(&entry.at).ok()?);
    let names = inside.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir));

    Some((
        Gfs2MountPoint(entry.clone()),
        names.map(|name| name.as_os_str().to_string_lossy().into_owned()).collect(),
    ))
}

impl Gfs2MountPoint {
    /// Like [`find_containing_mount`], using the current mount table.
    pub fn of(path: &str) -> Result<(Gfs2MountPoint, Vec<String>), ExitError> {
        let all = all().map_err(|e| format!("/proc/self/mountinfo: {e}"))?;
        let direct_match = std::path::absolute(path).ok().and_then(|path| find_containing_mount(&all, &path));
        let found = direct_match.or_else(|| find_containing_mount(&all, &std::fs::canonicalize(path).ok()?));
        found.ok_or_else(|| {
            format!("{} is not a mounted gfs2 file system", base::text::escape_unprintable(path)).into()
        })
    }

    /// Sends a request for this mount to the daemon. `on_progress` receives progress reports.
    pub fn request_with_progress<T: DeserializeOwned>(
        &self,
        t: &Terminal<'_>,
        command: AdminCommand,
        on_progress: impl Fn(u64),
    ) -> Result<T, ExitError> {
        let request = AdminRequest { number: self.number, order: command };
        let progress = |value: serde_json::Value| value.as_u64().into_iter().for_each(&on_progress);
        let result = ControlClient::connect(&t.root).and_then(|mut client| {
            client.request_with::<api::Administer>(&request, LONG_REQUEST_TIMEOUT, progress)
        });

        let parse = |reply| {
            serde_json::from_value(reply)
                .map_err(|e| CallError::Broken { op: api::Administer::NAME.to_owned(), source: e.into() })
        };

        result.and_then(parse).map_err(|e| format!("{}: {e}", self.at.display()).into())
    }

    pub fn request<T: DeserializeOwned>(
        &self,
        t: &Terminal<'_>,
        command: AdminCommand,
    ) -> Result<T, ExitError> {
        self.request_with_progress(t, command, |_| ())
    }

    /// The daemon's status of this mount.
    pub fn status(&self, t: &Terminal<'_>) -> Result<api::MountStatus, ExitError> {
        let all = tool::query::<api::ListMounts>(&t.root).map_err(|e| e.to_string())?;
        let reason =
            "the node daemon has restarted and no longer serves this mount; unmount it and mount it again";
        let found = all.into_iter().rfind(|mount| mount.number == Some(self.number));

        found.ok_or_else(|| format!("{}: {reason}", self.at.display()).into())
    }
}

#[cfg(test)]
mod tests {
    use runtime::service::mounts::parse_mountinfo;

    use super::*;

    #[test]
    fn path_resolves_to_topmost_mount() {
        let all = parse_mountinfo(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
              2 1 0:51 / /mnt/a\\040b rw shared:4 - fuse.gfs2 /dev/vg/lv rw\n\
              3 2 0:9 / /mnt/a\\040b/tmp rw - tmpfs tmpfs rw\n\
              4 1 0:51 /www /srv rw - fuse.gfs2 /dev/vg/lv rw\n",
        );

        let found = |path: &str| {
            find_containing_mount(&all, Path::new(path)).map(|(entry, names)| (entry.number, names.join("/")))
        };
        assert_eq!(found("/mnt/a b/x/y"), Some(((0, 51), "x/y".into())));
        assert_eq!(found("/srv/index"), Some(((0, 51), "www/index".into())));
        assert_eq!(found("/dev/vg/lv"), Some(((0, 51), String::new())));
        assert_eq!([found("/mnt/a b/tmp/x"), found("/mnt/a"), found("/srvx")], [None, None, None]);
    }
}
