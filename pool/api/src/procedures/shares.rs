//! Shares: volumes with a file system that several hosts mount.
//!
//! A share's record is its volume's labels and mappings, so it is on the pool's disks, and appears and disappears with the volume.

use std::collections::BTreeMap;

use base::text::escape_unprintable;
use pool_catalog::api::{VolumeView, typed};
use pool_catalog::names::{self, NAME_PATTERN};
use pool_catalog::{ErrorKind, PoolResult, VOLUME_BYTES_MAX, Volume};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::PoolClient;

/// The size limit of a cluster.
pub const SHARE_HOSTS_MAX: usize = 16;
/// Each host needs a journal, and GFS2 needs space for files besides them.
const BYTES_PER_HOST_MIN: u64 = 64 << 20;
/// The length limit of a label.
const MOUNT_BYTES_MAX: usize = 253;

const VERSION: &str = "1";
const VERSION_LABEL: &str = "share.version";
const MOUNT_LABEL: &str = "share.mount";
const GROUP_LABEL: &str = "share.group";
const STATE_LABEL: &str = "share.state";
const CLUSTER_LABEL: &str = "share.cluster";

/// How far a share's creation or deletion has come. Repeating the request continues from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ShareState {
    /// Nothing has been written to its volume.
    New,
    /// Its fencing works, and its volume may have a part of the file system.
    Formatting,
    /// It has its file system, which is never created again.
    Formatted,
    /// All of its hosts have mounted it once.
    Ready,
    /// Its deletion has begun.
    Deleting,
}

impl ShareState {
    /// Its name in labels and tables.
    pub fn name(self) -> &'static str {
        ["new", "formatting", "formatted", "ready", "deleting"][self as usize]
    }
}

/// A share, as its pool knows it.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Share {
    /// Its pool.
    pub pool: String,
    /// Its name, and that of its volume.
    pub name: String,
    /// How far its creation or deletion has come.
    pub state: ShareState,
    /// Its volume's size.
    pub size_bytes: u64,
    /// The space that its volume occupies in the pool.
    pub used_bytes: u64,
    /// Its mount point.
    pub mount: String,
    /// The hosts to which its volume is mapped for writing.
    pub hosts: Vec<String>,
    /// The hosts' cluster, unless its state is `new`.
    pub cluster: Option<String>,
    /// Its LVM volume group.
    pub group: String,
    /// For a mounted snapshot: that snapshot, as `SHARE@SNAPSHOT`.
    pub snapshot: Option<String>,
}

impl Share {
    /// The labels of a new share's volume.
    pub fn initial_labels(mount: &str, group: &str) -> BTreeMap<String, String> {
        let state = ShareState::New.name();
        let labels =
            [(VERSION_LABEL, VERSION), (MOUNT_LABEL, mount), (GROUP_LABEL, group), (STATE_LABEL, state)];

        labels.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    /// The labels that change after the creation.
    pub fn progress_labels(&self) -> BTreeMap<String, Option<String>> {
        let state = Some(self.state.name().to_owned());
        [(STATE_LABEL.to_owned(), state), (CLUSTER_LABEL.to_owned(), self.cluster.clone())].into()
    }

    /// Whether a volume claims to be a share.
    pub fn is_on(volume: &VolumeView) -> bool {
        volume.labels.contains_key(VERSION_LABEL)
    }

    /// Reads a volume's labels. An operator's token can edit them, so they are checked like any input.
    pub fn of(volume: &VolumeView) -> PoolResult<Share> {
        let VolumeView { pool, name, labels, .. } = volume;
        if !Share::is_on(volume) {
            return Err(ErrorKind::NotFound.error(format!("volume {pool}/{name} is not a share")));
        }

        let invalid = |key: &str| {
            ErrorKind::Refused.error(format!(
                "the label {key} of share {pool}/{name} was edited, or is from a later release; see `plinth pool audit`"
            ))
        };
        let label = |key: &str| labels.get(key).cloned().ok_or_else(|| invalid(key));
        if label(VERSION_LABEL)? != VERSION {
            return Err(invalid(VERSION_LABEL));
        }

        let state = serde_json::from_value(label(STATE_LABEL)?.into()).map_err(|_| invalid(STATE_LABEL))?;
        let group = label(GROUP_LABEL)?;
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if !group.starts_with(|c: char| c.is_ascii_lowercase()) || !group.chars().all(is_plain) {
            return Err(invalid(GROUP_LABEL));
        }

        let writers = volume.mappings.iter().filter(|mapping| !mapping.group && !mapping.read_only);
        Ok(Share {
            pool: pool.clone(),
            name: name.clone(),
            state,
            size_bytes: volume.size_bytes,
            used_bytes: volume.used_bytes,
            mount: label(MOUNT_LABEL)?,
            hosts: writers.map(|mapping| mapping.host.clone()).collect(),
            cluster: labels.get(CLUSTER_LABEL).cloned(),
            group,
            snapshot: volume.source.clone(),
        })
    }

    /// Describes a share in one line, without the pool's name. Returns `None` for any other volume.
    pub fn summary(name: &str, volume: &Volume) -> Option<String> {
        let label = |key: &str| volume.extras.labels.get(key);
        label(VERSION_LABEL)?;

        let [state, mount] = [STATE_LABEL, MOUNT_LABEL].map(|key| label(key).map_or("?", String::as_str));
        let writers = volume.mappings.iter().filter(|(_, is_read_only)| !**is_read_only);
        let hosts = Vec::from_iter(writers.map(|(host, _)| host.as_str())).join(", ");
        let hosts = if hosts.is_empty() { "no host" } else { &hosts };

        Some(escape_unprintable(&format!("{name}: {state}, at {mount} on {hosts}")).into_owned())
    }

    /// `POOL/NAME`.
    pub fn path(&self) -> String {
        format!("{}/{}", self.pool, self.name)
    }
}

impl PoolClient {
    /// Lists the shares of one pool, or of all.
    pub fn shares(&self, pool: Option<&str>) -> PoolResult<Vec<Share>> {
        let volumes = self.list(pool, |page| typed::LabeledVolumes(VERSION_LABEL.to_owned(), page))?;
        volumes.iter().map(Share::of).collect()
    }
}

/// A share, and what its hosts report.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ShareStatus {
    /// The share.
    #[serde(flatten)]
    pub share: Share,
    /// The hosts that have it mounted.
    pub mounted: Vec<String>,
    /// What needs attention, each with its fix.
    pub problems: Vec<String>,
}

/// A share to create.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewShare {
    /// Its name, and that of its volume.
    #[schemars(pattern(NAME_PATTERN))]
    pub name: String,
    /// Its size, which is at least 64 MiB for each host.
    #[schemars(range(min = 1, max = VOLUME_BYTES_MAX))]
    pub size_bytes: u64,
    /// The names of its hosts. The storage nodes and all of these hosts must resolve them.
    #[schemars(length(min = 1, max = SHARE_HOSTS_MAX), inner(pattern(NAME_PATTERN)))]
    pub hosts: Vec<String>,
    /// The mount point, which must be empty or absent on each host.
    #[schemars(pattern("^/"))]
    pub mount: String,
}

impl NewShare {
    /// Checks everything that needs no pool and no host.
    pub fn check(&self) -> PoolResult {
        names::check("share", &self.name)?;
        check_share_hosts(&self.hosts)?;
        check_mount_point(&self.mount)?;

        let bytes_min = BYTES_PER_HOST_MIN * self.hosts.len() as u64;
        if self.size_bytes < bytes_min {
            let message =
                format!("the share is too small for its hosts: it needs at least {} MiB", bytes_min >> 20);
            return Err(ErrorKind::Invalid.error(message));
        }
        Ok(())
    }
}

/// Checks the names of a share's hosts.
pub fn check_share_hosts(hosts: &[String]) -> PoolResult {
    if !(1..=SHARE_HOSTS_MAX).contains(&hosts.len()) {
        return Err(ErrorKind::Invalid.error(format!("a share has 1 to {SHARE_HOSTS_MAX} hosts")));
    }

    for (index, host) in hosts.iter().enumerate() {
        names::check("host", host)?;
        if hosts[..index].iter().any(|other| other.eq_ignore_ascii_case(host)) {
            return Err(ErrorKind::Invalid.error(format!("host {host} is listed twice")));
        }
    }
    Ok(())
}

fn check_mount_point(path: &str) -> PoolResult {
    let is_name = |part: &str| !["", ".", ".."].contains(&part) && part.trim() == part;
    let is_valid = path.len() <= MOUNT_BYTES_MAX
        && base::text::escape_unprintable(path) == *path
        && path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_name));

    if !is_valid {
        return Err(ErrorKind::Invalid.error(format!(
            "invalid mount point {path:?}: expected an absolute path such as /srv/data, without \"..\" or a final slash"
        )));
    }
    Ok(())
}

/// A share's new size.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShareSize {
    /// The size. A share cannot shrink.
    #[schemars(range(min = 1, max = VOLUME_BYTES_MAX))]
    pub size_bytes: u64,
}

/// Where to mount a snapshot.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SnapshotMount {
    /// The host. It need not be one of the share's.
    #[schemars(pattern(NAME_PATTERN))]
    pub host: String,
    /// The mount point, which must be empty or absent.
    #[schemars(pattern("^/"))]
    pub mount: String,
}

impl SnapshotMount {
    /// Checks the host's name and the mount point.
    pub fn check(&self) -> PoolResult {
        names::check("host", &self.host).and_then(|()| check_mount_point(&self.mount))
    }
}

/// Hosts that are to get a share.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShareHosts {
    /// Their names.
    #[schemars(length(min = 1, max = SHARE_HOSTS_MAX), inner(pattern(NAME_PATTERN)))]
    pub hosts: Vec<String>,
}

/// A host that the storage cannot command yet. It does not implement `Debug`, because its command contains a secret.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct ShareInvitation {
    /// Its name.
    pub host: String,
    /// Why it was not reached.
    pub reason: String,
    /// The command with which root on that host lets the storage nodes command it.
    pub command: String,
}

/// A subcommand of `plinth share`.
#[derive(Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant is the subcommand with its name")]
pub enum ShareTask {
    Create(NewShare),
    Show,
    Grow(ShareSize),
    AddHost(String),
    RemoveHost(String),
    Snapshot(String),
    Mount(String, SnapshotMount),
    Delete { snapshots: bool },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_share_needs_distinct_hosts_space_for_each_and_a_plain_path() {
        let check = |mib: u64, hosts: &[&str], mount: &str| {
            let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
            NewShare { name: "home".into(), size_bytes: mib << 20, hosts, mount: mount.into() }
                .check()
                .is_ok()
        };

        assert!(check(128, &["a", "b"], "/srv/my <data> & \"more\""));
        assert!(!check(127, &["a", "b"], "/home"));
        assert!(!check(128, &["a", "A"], "/home"));
        assert!(!check(128, &[], "/home"));
        assert!(!check(128, &["-oProxyCommand"], "/home"));

        for mount in ["", "/", "home", "/home/", "/a//b", "/a/../etc", "/a\nb", "/a "] {
            assert!(!check(128, &["a"], mount), "{mount:?}");
        }
    }
}
