//! Loads the keys of the clusters that this host serves: the clusters that use it as a witness or storage server, and the cluster
//! that it is a node of.

use std::io;
use std::path::{Path, PathBuf};

use base::Root;
use ha_cluster::link::ClusterKey;
use ha_cluster::witness::channel::{ClusterKeys, NAME_BYTES_MAX};

use crate::local::key_file::KeyFile;
pub use crate::local::node_files::KEYS_DIR;
use crate::local::{CONF_PATH, KEY_PATH, SetupError, read_key};

/// The maximum number of clusters that one host serves.
pub const CLUSTERS_MAX: usize = 256;

/// Why the key of a cluster was not loaded.
#[derive(Debug, thiserror::Error)]
enum KeyError {
    #[error("cannot read {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("{} has {length} bytes; it must be a copy of the cluster's {KEY_PATH}, which has 32 bytes", path.display())]
    Length { path: PathBuf, length: usize },
    #[error("{}: {}", path.display(), problem.as_ref().map_or_else(|| "invalid configuration".into(), ToString::to_string))]
    Conf { path: PathBuf, problem: Option<ha_conf::Diagnostic> },
    #[error(transparent)]
    LocalKey(#[from] SetupError),
}

/// Whether any cluster key is configured below `root`.
pub fn is_configured(root: &Root) -> bool {
    let has_key_files = std::fs::read_dir(root.join(KEYS_DIR)).is_ok_and(|mut dir| dir.next().is_some());
    has_key_files || crate::local::is_configured(root)
}

fn read_key_file(path: &Path) -> Result<ClusterKey, KeyError> {
    let bytes = std::fs::read(path).map_err(|error| KeyError::Read { path: path.into(), error })?;
    crate::local::warn_if_key_exposed(path);
    let length = bytes.len();
    KeyFile::parse(&bytes).map(KeyFile::key).ok_or_else(|| KeyError::Length { path: path.into(), length })
}

/// Returns the name and key of the cluster that this host is a node of.
fn local_cluster_key(root: &Root) -> Result<Option<(String, ClusterKey)>, KeyError> {
    if !crate::local::is_configured(root) {
        return Ok(None);
    }

    let path = root.join(CONF_PATH);
    let text =
        std::fs::read_to_string(&path).map_err(|error| KeyError::Read { path: path.clone(), error })?;
    let conf = ha_conf::parse(&text)
        .map_err(|problems| KeyError::Conf { path, problem: problems.into_iter().next() })?;

    Ok(Some((conf.name, read_key(root)?)))
}

/// Returns all valid keys, and a message for each that could not be loaded.
pub fn read(root: &Root) -> (ClusterKeys, Vec<String>) {
    let mut keys = ClusterKeys::new();
    let mut problems = Vec::new();
    let dir = root.join(KEYS_DIR);
    let entries = match std::fs::read_dir(&dir) {
        Ok(entries) => entries.take(CLUSTERS_MAX).collect(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(e) => vec![Err(e)],
    };

    for entry in entries {
        let entry = match entry {
            Ok(entry) => entry,
            Err(e) => {
                problems.push(format!("{}: {e}", dir.display()));
                continue;
            }
        };

        let name = entry.file_name().to_string_lossy().into_owned();
        if name.len() > NAME_BYTES_MAX {
            let path = entry.path();
            problems.push(format!("{}: the file name must be the name of the cluster", path.display()));
            continue;
        }

        match read_key_file(&entry.path()) {
            Ok(key) => drop(keys.insert(name, key)),
            Err(error) => problems.push(error.to_string()),
        }
    }

    match local_cluster_key(root) {
        Ok(Some((name, key))) => {
            if keys.get(&name).is_some_and(|other| *other != key) {
                let other = dir.join(&name);
                problems.push(format!(
                    "{} differs from {KEY_PATH}, which takes precedence; delete the former",
                    other.display()
                ));
            }
            keys.insert(name, key);
        }
        Ok(None) => {}
        Err(error) => problems.push(error.to_string()),
    }

    (keys, problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_load_per_cluster_and_own_key_takes_precedence() {
        let dir = world::TestDir::new();
        let root = dir.root().clone();
        assert!(!is_configured(&root) && read(&root).0.is_empty());
        let write = |path: &str, bytes: &[u8]| drop(dir.write_file(path, bytes));
        write("/etc/cluster/keys/storage", &[1; 32]);
        write("/etc/cluster/keys/short", &[1; 31]);
        write("/etc/cluster/keys/sixteen_letters_", &[1; 32]);
        assert!(is_configured(&root));
        let (keys, problems) = read(&root);
        assert_eq!(keys.keys().collect::<Vec<_>>(), ["storage"]);
        assert!(problems.len() == 2 && problems.iter().any(|p| p.contains("31 bytes")), "{problems:?}");

        let conf = "<cluster name=\"mycluster\" config_version=\"1\"><clusternodes><clusternode name=\"a\" \
                    nodeid=\"1\"/></clusternodes></cluster>";
        write(CONF_PATH, conf.as_bytes());
        write(KEY_PATH, &[2; 32]);
        write("/etc/cluster/keys/mycluster", &[3; 32]);
        let (keys, problems) = read(&root);
        assert_eq!(keys.get("mycluster").map(|k| k.current), Some([2; 32]));
        assert!(problems.iter().any(|p| p.contains("which takes precedence")), "{problems:?}");
    }
}
