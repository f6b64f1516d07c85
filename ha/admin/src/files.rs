//! Installs and removes a cluster's files on this host.
//!
//! A host belongs to a cluster while it has a cluster.conf. That file is written last and removed first, so the key and the state of a
//! host without it are only leftovers.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::Root;
use ha_engine::cluster::witness::{KEYS_DIR, STATE_DIR};
use ha_engine::cluster::{KEY_PATH, NODE_NAME_PATH, corosync_conf};
use runtime::state;
use serde::{Deserialize, Serialize};

use crate::conf_file::{self, CONFIG_PATH};
use crate::error::{Error, Result, refuse};
use crate::names::{cluster_name, host_name};
use crate::{daemon, units};

/// The secret with which the nodes command each other. Unlike the cluster key, witnesses do not have it.
pub const ADMIN_KEY_PATH: &str = "/etc/cluster/admin-key";
/// The directory of the administration channel. The daemon listens if it exists.
pub const CHANNEL_DIR: &str = "/var/lib/plinth/admin";
/// The invitations that this node has issued.
pub const INVITATIONS_PATH: &str = "/var/lib/plinth/admin/invitations";
/// The file that makes the daemon run its target.
pub const TARGETS_CONF: &str = "/etc/tgt/targets.conf";
/// A targets.conf without targets.
pub const EMPTY_TARGETS_CONF: &str =
    "# Targets of this machine alone. Those of a cluster are in its cluster.conf.\n";

/// The program of a real Corosync.
const COROSYNC_PROGRAM: &str = "/usr/sbin/corosync";

const KEY_BYTES: usize = 32;
/// The state that is valid only for one cluster. Reservations and fencing records are kept, because the disks outlive the cluster.
const STATE_FILES: [&str; 5] = [
    ADMIN_KEY_PATH,
    INVITATIONS_PATH,
    "/var/lib/plinth/cluster/state",
    "/var/lib/plinth/cluster/configuration",
    "/var/lib/plinth/services/wishes",
];
/// How long a node that has left may take to record that its resources have stopped.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(5);

/// The files to write on a host.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installation {
    /// The text of cluster.conf.
    pub conf: String,
    /// The cluster.conf that the sender has seen on the host. Nothing is written if the file has changed since.
    pub replaces: Option<String>,
    /// The cluster key.
    pub key: Option<Vec<u8>>,
    /// The host's name in `conf`.
    pub node: Option<String>,
}

/// Adds the path to an error.
pub fn io_error(path: &Path) -> impl Fn(io::Error) -> Error + '_ {
    move |error| format!("{}: {error}", path.display()).into()
}

/// Reads a file, if it exists.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some).map_err(io_error(path)),
    }
}

/// Writes a file durably, and creates its directory.
pub fn write(path: &Path, bytes: &[u8], mode: u32) -> Result {
    let created = path.parent().map_or(Ok(()), state::make_dir);
    created.and_then(|()| state::write_durably(path, bytes, mode)).map_err(io_error(path))
}

/// Makes a change to a directory entry durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    std::fs::File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

/// Removes a file durably, if it exists.
pub fn remove(path: &Path) -> Result {
    match std::fs::remove_file(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        other => other.and_then(|()| sync_parent(path)).map_err(io_error(path)),
    }
}

/// Reads cluster.conf, if it exists.
pub fn read_conf(root: &Root) -> Result<Option<String>> {
    let path = root.join(CONFIG_PATH);
    match path.try_exists().map_err(io_error(&path))? {
        true => Ok(Some(conf_file::read(&path)?)),
        false => Ok(None),
    }
}

/// Reads the cluster key, if it exists.
pub fn read_key(root: &Root) -> Result<Option<Vec<u8>>> {
    read(&root.join(KEY_PATH))
}

/// The name in /etc/cluster/nodename.
pub fn node_name(root: &Root) -> Option<String> {
    Some(std::fs::read_to_string(root.join(NODE_NAME_PATH)).ok()?.trim().to_owned())
}

/// Generates a random cluster key.
pub fn new_key() -> Result<Vec<u8>> {
    let mut key = vec![0; KEY_BYTES];
    getrandom::fill(&mut key).map_err(|e| format!("cannot generate a random cluster key: {e}"))?;
    Ok(key)
}

fn write_key(path: &Path, key: &[u8]) -> Result {
    if ha_engine::cluster::key_file::KeyFile::parse(key).is_none() {
        return refuse(format!("the cluster key has {} bytes; expected {KEY_BYTES}", key.len()));
    }
    write(path, key, 0o600)
}

/// Reads the administration key, if it exists.
pub fn read_admin_key(root: &Root) -> Result<Option<Vec<u8>>> {
    match read(&root.join(ADMIN_KEY_PATH))? {
        Some(key) if key.len() != KEY_BYTES => refuse(format!(
            "{ADMIN_KEY_PATH} has {} bytes; expected {KEY_BYTES}. Delete it, and join again with `plinth cluster invite`",
            key.len()
        )),
        key => Ok(key),
    }
}

/// Replaces the administration key.
pub fn write_admin_key(root: &Root, key: &[u8]) -> Result {
    write(&root.join(ADMIN_KEY_PATH), key, 0o600)
}

/// Generates the administration key, unless it exists.
pub fn create_admin_key(root: &Root) -> Result {
    let _lock = conf_file::lock(&root.join(ADMIN_KEY_PATH))?;

    match read_admin_key(root)? {
        Some(_) => Ok(()),
        None => write_admin_key(root, &new_key()?),
    }
}

/// Whether the daemon should listen on the administration channel.
pub fn is_channel_enabled(root: &Root) -> bool {
    root.join(CHANNEL_DIR).exists() || root.join(ADMIN_KEY_PATH).exists()
}

/// Makes the daemon listen on the administration channel, now and after a restart.
pub fn open_channel(root: &Root) -> Result {
    let dir = root.join(CHANNEL_DIR);
    state::make_dir(&dir).map_err(io_error(&dir))?;

    daemon::start_engine(root, "admin")
}

fn remove_state(root: &Root) -> Result {
    STATE_FILES.iter().try_for_each(|path| remove(&root.join(path)))
}

/// Makes this host a node, unless it belongs to another cluster.
pub fn install(root: &Root, new: &Installation) -> Result {
    let path = root.join(CONFIG_PATH);

    // The daemon takes the same lock, so query it first.
    let running = daemon::cluster(root)?;
    path.parent().map_or(Ok(()), state::make_dir).map_err(io_error(&path))?;

    let _lock = conf_file::lock(&path)?;
    let current = read_conf(root)?;
    if current != new.replaces && current.as_ref() != Some(&new.conf) {
        return refuse("cluster.conf has just been changed by another command; run this command again");
    }

    if let Some(cluster) =
        running.filter(|cluster| current.is_none() || cluster.name != cluster_name(&new.conf))
    {
        return refuse(format!(
            "this host is running cluster '{}'; run `pcs cluster destroy` on it first",
            cluster.name
        ));
    }

    if current.is_none() {
        remove_state(root)?;
    }

    match (&new.key, read_key(root)?) {
        (Some(key), Some(old)) if *key == old => {}
        (Some(_), Some(_)) if current.is_some() => {
            return refuse(format!("this host has a different {KEY_PATH}"));
        }
        (Some(key), _) => write_key(&root.join(KEY_PATH), key)?,
        (None, _) => {}
    }

    if let Some(node) = &new.node {
        let known = node_name(root);
        let by_host_name = ha_conf::parse(&new.conf)
            .ok()
            .and_then(|conf| Some(conf.node_of_host(&host_name())?.name.clone()));
        if known.or(by_host_name).as_ref() != Some(node) {
            write(&root.join(NODE_NAME_PATH), format!("{node}\n").as_bytes(), 0o644)?;
        }
    }

    if current.as_ref() != Some(&new.conf) {
        conf_file::replace_with_backup(&path, &new.conf)?;
    }

    describe_in_corosync_conf(root, &new.conf)
}

/// Generates corosync.conf, unless it has someone else's settings. A real Corosync would start from a new file, so it gets none.
fn describe_in_corosync_conf(root: &Root, conf: &str) -> Result {
    let path = root.join(corosync_conf::PATH);
    let is_free = !conf_file::has_settings(root, &path) && !root.join(COROSYNC_PROGRAM).exists();
    if !is_free && !corosync_conf::is_generated(&path) {
        return Ok(());
    }

    match corosync_conf::write(root, conf) {
        // In a container, only the directories that the cluster needs may be writable.
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(()),
        result => result.map_err(io_error(&path)),
    }
}

/// Leaves the cluster and removes its files. With `cluster`, fails for any other one.
pub fn destroy(root: &Root, cluster: Option<&str>) -> Result {
    if let Some(expected) = cluster
        && let Some(name) = read_conf(root)?.as_deref().map(cluster_name).filter(|name| name != expected)
    {
        return refuse(format!("this host belongs to cluster '{name}', not to '{expected}'"));
    }

    daemon::leave(root)?;

    // Without its configuration, nothing would stop these resources when another node starts them.
    tool::retry(Some(LEDGER_TIMEOUT), || match ha_engine::services::may_have_running_resources(root) {
        true => refuse(
            "resources may still be running on this host, because they are unmanaged or plinthd has crashed; start the cluster \
             here and stop them, or reboot the host",
        ),
        false => Ok(()),
    })?;

    units::stop_cluster_units(root)?;
    let path = root.join(CONFIG_PATH);
    match std::fs::rename(&path, path.with_extension("conf.old")) {
        Err(e) if e.kind() == ErrorKind::NotFound => {}
        other => other.and_then(|()| sync_parent(&path)).map_err(io_error(&path))?,
    }

    remove(&root.join(KEY_PATH))?;
    remove_state(root)?;

    let description = root.join(corosync_conf::PATH);
    if corosync_conf::is_generated(&description) {
        remove(&description)?;
    }

    // A node's daemon also accepts fence requests with the cluster's key, until it rereads its keys.
    daemon::reload(root)
}

fn witness_key_path(root: &Root, cluster: &str) -> Result<PathBuf> {
    if cluster.is_empty() || cluster.starts_with('.') || cluster.contains('/') {
        return refuse(format!("the cluster name {cluster:?} cannot be the name of a file in {KEYS_DIR}"));
    }
    Ok(root.join(KEYS_DIR).join(cluster))
}

/// Whether this host is a cluster's witness or fence device.
pub fn has_witness_key(root: &Root, cluster: &str) -> Result<bool> {
    Ok(read(&witness_key_path(root, cluster)?)?.is_some())
}

/// Makes this host the witness of a cluster.
pub fn add_witness_key(root: &Root, cluster: &str, key: &[u8]) -> Result {
    let path = witness_key_path(root, cluster)?;
    if read_conf(root)?.is_some_and(|text| cluster_name(&text) == cluster) {
        return refuse(format!(
            "this host is a node of a cluster named '{cluster}'; the witness must be outside the cluster"
        ));
    }

    match read(&path)? {
        Some(old) if old == key => {}
        Some(_) => {
            return refuse(format!(
                "this host already serves another cluster named '{cluster}'. If that cluster no longer exists, stop plinthd on this \
                 host, and delete {} and that cluster's files in {STATE_DIR}",
                path.display()
            ));
        }
        None => write_key(&path, key)?,
    }

    // A witness that is already running reads new keys only at a reload.
    daemon::reload(root)?;
    daemon::start_engine(root, "witness")
}

/// Undoes [`add_witness_key`].
pub fn remove_witness_key(root: &Root, cluster: &str, key: &[u8]) -> Result {
    let path = witness_key_path(root, cluster)?;
    if read(&path)?.is_some_and(|old| old == key) {
        remove(&path)?;
        daemon::reload(root)?;
    }
    Ok(())
}
