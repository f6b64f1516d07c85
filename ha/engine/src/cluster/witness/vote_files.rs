//! The files in which a witness persists each cluster's state.
//!
//! A state file has companions such as `NAME.spare` and `NAME.new`, whose names could collide with another cluster's file. A cluster
//! with a dot in its name therefore gets its own directory. Earlier releases stored the files of all clusters in one directory. Such a
//! file is copied to its new location when it is first read.

use std::path::{Path, PathBuf};

use ha_cluster::witness::channel::NAME_BYTES_MAX;
use ha_cluster::witness::lease::PersistedLease;
use runtime::state;

use crate::cluster::versioned_file::VersionedFile;

/// The directory for clusters with a dot in their name. Its own name is longer than any cluster name and has no dot, so it cannot
/// collide with a state file or a companion.
const DOTTED_NAMES_DIR: &str = "clusters-with-dotted-names";
const _: () = assert!(DOTTED_NAMES_DIR.len() > NAME_BYTES_MAX);

/// A cluster's state file cannot be read.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}; the witness cannot grant its vote without this file, which you can delete if all nodes of the cluster are off"
)]
pub(super) struct UnreadableVote(state::StateError);

fn path(dir: &Path, cluster: &str) -> PathBuf {
    if cluster.contains('.') {
        dir.join(DOTTED_NAMES_DIR).join(cluster).join("vote")
    } else {
        dir.join(cluster)
    }
}

/// Whether the file with this cluster's name is only a companion of another cluster's file.
fn is_companion(dir: &Path, cluster: &str) -> bool {
    let Some((owner, "spare" | "spare2" | "new")) = cluster.rsplit_once('.') else { return false };
    // If the file were this cluster's state file, it would have its own spare file.
    dir.join(owner).is_file() && !dir.join(format!("{cluster}.spare")).exists()
}

/// Reads the stored state of `cluster`, or returns the default if there is none.
pub(super) fn read(dir: &Path, cluster: &str) -> Result<PersistedLease, UnreadableVote> {
    let current = read_file(&path(dir, cluster)).map_err(UnreadableVote)?;
    if current.is_some() || !cluster.contains('.') {
        return Ok(current.unwrap_or_default());
    }

    migrate_from_shared_dir(dir, cluster)
}

fn read_file(path: &Path) -> Result<Option<PersistedLease>, state::StateError> {
    Ok(state::read(path)?.map(|VersionedFile(persisted)| persisted))
}

/// Reads and copies the state of a cluster with a dotted name from the directory that all clusters share.
fn migrate_from_shared_dir(dir: &Path, cluster: &str) -> Result<PersistedLease, UnreadableVote> {
    match read_file(&dir.join(cluster)) {
        Ok(Some(persisted)) => {
            // Copy the file now, before another cluster overwrites it. If the copy fails, the vote still works until its state next
            // has to be written.
            if let Err(e) = write(dir, cluster, &persisted) {
                tracing::error!(%cluster, error = %e, "witness: cannot migrate the cluster's vote state");
            }
            Ok(persisted)
        }
        Err(e) if !is_companion(dir, cluster) => Err(UnreadableVote(e)),
        Ok(None) | Err(_) => Ok(PersistedLease::default()),
    }
}

/// Stores `persisted` durably.
pub(super) fn write(dir: &Path, cluster: &str, persisted: &PersistedLease) -> Result<(), state::StateError> {
    state::write_reserved(&path(dir, cluster), &VersionedFile(persisted.clone()), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(number: u8) -> PersistedLease {
        PersistedLease { longest_ms: 1000, memory: vec![number] }
    }

    #[test]
    fn clusters_with_similar_names_keep_their_own_state() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["web", "web.spare", "web.spare2", "web.new", "web.spare.spare"];
        for (number, name) in (0..).zip(names) {
            assert_eq!(read(dir.path(), name).unwrap(), PersistedLease::default(), "{name}");
            write(dir.path(), name, &lease(number)).unwrap();
        }

        write(dir.path(), "web", &lease(0)).unwrap();
        for (number, name) in (0..).zip(names) {
            assert_eq!(read(dir.path(), name).unwrap(), lease(number), "{name}");
        }
    }

    #[test]
    fn state_of_an_earlier_release_is_read_and_damage_is_not_ignored() {
        let dir = tempfile::tempdir().unwrap();
        state::write_reserved(&dir.path().join("web.spare"), &VersionedFile(lease(7)), 0o600).unwrap();
        assert_eq!(read(dir.path(), "web.spare").unwrap(), lease(7));

        write(dir.path(), "web", &lease(1)).unwrap();
        assert_eq!(read(dir.path(), "web.spare").unwrap(), lease(7));

        std::fs::write(dir.path().join("web.lab"), "{").unwrap();
        assert!(read(dir.path(), "web.lab").is_err());
    }
}
