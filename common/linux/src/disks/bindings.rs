//! The record of which disk each configured path stands for.
use std::fmt;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;

use base::Root;
use runtime::state::{self, StateError};
use serde::{Deserialize, Serialize};

use crate::disks::host_rules;
use crate::disks::inventory::{Disk, DiskIdentity, is_kernel_name};
use crate::disks::samples::ContentSample;

/// It is in /etc, so that it is saved and restored together with the files that have the paths.
const FILE: &str = "/etc/plinth/disks";
const LOCK_FILE: &str = "/run/plinth/disks.lock";

/// Something that has one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskUser {
    /// The data of a resource's volume.
    Replica(String, u16),
    /// The external metadata of a resource's volume.
    ReplicaMetadata(String, u16),
    /// A pool on one host.
    Pool(String),
    /// A further disk of such a pool.
    PoolDisk(String, usize),
    /// A target's LUN.
    Lun(String, u64),
    /// A LUN that had this path until its configuration changed. The path may have moved to another LUN number.
    FormerLun(String),
    /// The shared disk that has this path in cluster.conf: a fence device, the quorum disk or a pool's disk.
    Cluster(String),
}

impl DiskUser {
    /// The disk of a pool on one host that has this number.
    pub fn of_pool(name: &str, index: usize) -> DiskUser {
        if index == 0 { DiskUser::Pool(name.to_owned()) } else { DiskUser::PoolDisk(name.to_owned(), index) }
    }

    /// The name of the pool on one host.
    pub fn pool(&self) -> Option<&str> {
        match self {
            DiskUser::Pool(name) | DiskUser::PoolDisk(name, _) => Some(name),
            _ => None,
        }
    }

    /// The name of the replicated resource.
    pub fn resource(&self) -> Option<&str> {
        match self {
            DiskUser::Replica(name, _) | DiskUser::ReplicaMetadata(name, _) => Some(name),
            _ => None,
        }
    }
}

impl fmt::Display for DiskUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DiskUser::Replica(name, volume) => write!(f, "replica {name}/{volume}"),
            DiskUser::ReplicaMetadata(name, volume) => write!(f, "the metadata of replica {name}/{volume}"),
            DiskUser::Pool(name) => write!(f, "pool {name}"),
            DiskUser::PoolDisk(name, index) => write!(f, "pool {name}/{index}"),
            DiskUser::Lun(target, lun) => write!(f, "{target} LUN {lun}"),
            DiskUser::FormerLun(_) => f.write_str("a LUN"),
            DiskUser::Cluster(_) => f.write_str("the cluster"),
        }
    }
}

/// A user's disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The user.
    pub user: DiskUser,
    /// The path in its configuration. The binding ends when the administrator changes that path.
    pub path: String,
    /// The disk's name when it was last opened.
    pub last_name: String,
    /// The disk.
    pub identity: DiskIdentity,
    /// Whether the host's lvm2, mdadm and multipathd are kept off the disk.
    pub is_exclusive: bool,
    /// multipathd's name for the disk, if it has only one path.
    pub multipath_wwid: Option<String>,
    /// The contents of a LUN's disk that has no serial number, or that of another disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sample: Option<ContentSample>,
}

/// The bindings of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bindings {
    /// At most one for each user.
    pub disks: Vec<Binding>,
}

impl state::Stored for Bindings {
    const VERSION: u32 = 1;
}

impl Bindings {
    /// Reads the bindings.
    pub fn load(root: &Root) -> Result<Bindings, StateError> {
        Ok(state::read(&root.join(FILE))?.unwrap_or_default())
    }

    /// The binding of `user`.
    pub fn of(&self, user: &DiskUser) -> Option<&Binding> {
        self.disks.iter().find(|binding| binding.user == *user)
    }

    /// The bindings to `disk`.
    pub fn on<'a>(&'a self, disk: &'a Disk) -> impl Iterator<Item = &'a Binding> {
        self.disks.iter().filter(|binding| match binding.identity.is_unique() {
            true => binding.identity.matches(&disk.identity),
            false => binding.last_name == disk.path,
        })
    }
}

/// Applies `change`, and returns whether it had an effect. Otherwise, nothing is written.
fn update(root: &Root, change: &dyn Fn(&mut Vec<Binding>)) -> io::Result<bool> {
    let changed = || -> io::Result<Option<Bindings>> {
        let old = Bindings::load(root)?;
        let mut new = old.clone();
        change(&mut new.disks);
        Ok((new != old).then_some(new))
    };
    if changed()?.is_none() {
        return Ok(false);
    }

    let lock_path = root.join(LOCK_FILE);
    lock_path.parent().map_or(Ok(()), state::make_dir)?;
    let lock = File::options().append(true).create(true).mode(0o600).open(lock_path)?;
    lock.lock()?;

    let Some(new) = changed()? else { return Ok(false) };
    state::write(&root.join(FILE), &new, 0o644)?;
    new.write_host_rules(root)?;
    Ok(true)
}

impl Bindings {
    /// Generates the rules that keep the host's own tools off the exclusive disks.
    pub fn write_host_rules(&self, root: &Root) -> io::Result<()> {
        let exclusive = self.disks.iter().filter(|binding| binding.is_exclusive);
        let ids = exclusive.clone().flat_map(|binding| &binding.identity.ids).map(String::as_str);
        let wwids = exclusive.filter_map(|binding| binding.multipath_wwid.as_deref());

        host_rules::write(root, &Vec::from_iter(ids), &Vec::from_iter(wwids))
    }
}

/// Keeps the record of a LUN's previous kernel name, for [`crate::disks::check_lun_path`].
fn keep_former_path(all: &mut Vec<Binding>, lun: &DiskUser, path: &str) {
    let Some(index) =
        all.iter().position(|old| old.user == *lun && old.path != path && is_kernel_name(&old.path))
    else {
        return;
    };
    let old = all.remove(index);
    let user = DiskUser::FormerLun(old.path.clone());

    all.retain(|binding| binding.user != user);
    all.push(Binding { user, is_exclusive: false, ..old });
}

/// Records that `path` in the configuration of `user` stands for the disk that is now called `current`.
pub fn bind(root: &Root, user: &DiskUser, path: &str, current: &str, is_exclusive: bool) -> io::Result<()> {
    if matches!(user, DiskUser::Lun(..)) {
        update(root, &|all| keep_former_path(all, user, path))?;
    }

    // A logical volume has a stable name, and the host does not scan it. There can be thousands.
    let is_volume = path.starts_with("/dev/")
        && !is_kernel_name(path)
        && std::fs::canonicalize(path).is_ok_and(|device| device.to_string_lossy().starts_with("/dev/dm-"));
    let Some(disk) = (!is_volume).then(|| Disk::at(current)).flatten() else {
        return forget(root, &|binding| binding.user == *user).map(drop);
    };

    let has_own_identity = disk.has_own_identity(&Disk::all());
    // The disk with the same serial number may only be absent for now.
    let bindings = Bindings::load(root)?;
    let old = bindings.of(user).filter(|old| old.identity.matches(&disk.identity));
    let had_twin = old.is_some_and(|old| old.sample.is_some());
    let needs_sample = matches!(user, DiskUser::Lun(..)) && (!has_own_identity || had_twin);

    let wwid = disk.udev_property(if disk.path.starts_with("/dev/nvme") { "ID_WWN" } else { "ID_SERIAL" });
    let multipath_wwid = wwid.filter(|_| is_exclusive && has_own_identity);
    let new = Binding {
        user: user.clone(),
        path: path.to_owned(),
        last_name: current.to_owned(),
        sample: needs_sample
            .then(|| {
                ContentSample::take(&disk).or_else(|| old.filter(|old| old.path == path)?.sample.clone())
            })
            .flatten(),
        identity: disk.identity,
        is_exclusive,
        multipath_wwid,
    };

    let replace = |all: &mut Vec<Binding>| match all.iter_mut().find(|old| old.user == *user) {
        // udev has not processed the disk yet.
        Some(old)
            if old.path == path && new.identity.ids.is_empty() && old.identity.matches(&new.identity) =>
        {
            old.is_exclusive = is_exclusive;
            old.last_name.clone_from(&new.last_name);
            old.sample.clone_from(&new.sample);
        }
        Some(old) => old.clone_from(&new),
        None => all.push(new.clone()),
    };
    update(root, &replace).map(drop)
}

/// Removes the selected bindings, and returns whether there were any.
pub fn forget(root: &Root, is_selected: &dyn Fn(&Binding) -> bool) -> io::Result<bool> {
    update(root, &|all| all.retain(|binding| !is_selected(binding)))
}

/// Returns the disks of the selected users to the host. The identities are kept, because scripts delete LUNs at every shutdown.
pub fn release(root: &Root, is_selected: &dyn Fn(&DiskUser) -> bool) -> io::Result<()> {
    let change = |all: &mut Vec<Binding>| {
        for binding in all.iter_mut().filter(|binding| is_selected(&binding.user)) {
            binding.is_exclusive = false;
        }
    };

    update(root, &change).map(drop)
}

/// Keeps the samples of the LUNs' disks current while clients write to them. The last call before a stop `is_final`.
pub fn renew_samples(root: &Root, is_final: bool) -> io::Result<()> {
    let bindings = Bindings::load(root)?;
    let present = std::cell::LazyCell::new(Disk::all);

    // Listing all disks sends a request to some, which may hang, so it needs a reason.
    let may_have_twin = |own: &Binding| {
        let is_sampled_twin =
            |other: &Binding| other.sample.is_some() && other.identity.matches(&own.identity);

        is_final
            || own.identity.ids.iter().any(|id| id.starts_with("usb-"))
            || bindings.disks.iter().any(is_sampled_twin)
    };
    let renewed = |old: &Binding| match &old.sample {
        Some(sample) => sample.renewed(&Disk::at(&old.last_name)?, is_final),
        // A disk with the same serial number may have been plugged in.
        None if old.is_exclusive && may_have_twin(old) => {
            let disk = Disk::at(&old.last_name).filter(|disk| old.identity.matches(&disk.identity))?;
            (!disk.has_own_identity(&present)).then(|| ContentSample::take(&disk))?
        }
        None => None,
    };

    for old in bindings.disks.iter().filter(|binding| matches!(binding.user, DiskUser::Lun(..))) {
        let Some(sample) = renewed(old) else { continue };

        update(root, &|all| {
            if let Some(binding) = all.iter_mut().find(|binding| *binding == old) {
                binding.sample = Some(sample.clone());
            }
        })?;
    }
    Ok(())
}

/// If this file exists, as in a demo's directory, listings and searches leave the host's other disks alone.
pub const NO_SCAN_FILE: &str = "/etc/plinth/no-disk-scan";

/// The disks that listings show and that searches may open: all of them or, with [`NO_SCAN_FILE`], only those in use.
pub fn scan(root: &Root) -> Vec<Disk> {
    if !root.join(NO_SCAN_FILE).exists() {
        return Disk::all();
    }

    match Bindings::load(root) {
        Ok(bindings) if !bindings.disks.is_empty() => {
            Disk::all().into_iter().filter(|disk| bindings.on(disk).next().is_some()).collect()
        }
        _ => Vec::new(),
    }
}
