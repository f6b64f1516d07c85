//! This host's disks and their uses.
use anyhow::{Result, ensure};
use base::Root;
use linux::disks::{self, Binding, Bindings, Disk, DiskIdentity};
use runtime::service;
use runtime::service::mounts::MountEntry;
use serde::{Deserialize, Serialize};

/// A disk or partition.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DiskView {
    pub node: String,
    /// Its current name, or `None` if it is missing.
    pub path: Option<String>,
    pub model: Option<String>,
    pub size_bytes: Option<u64>,
    #[serde(flatten)]
    pub identity: DiskIdentity,
    pub uses: Vec<String>,
}

/// Whether the binding only records who has used the disk last.
pub fn is_former(binding: &Binding) -> bool {
    !binding.is_exclusive && !matches!(binding.user, disks::DiskUser::Cluster(_))
}

fn describe(binding: &Binding, current: &str) -> String {
    let prefix = if is_former(binding) { "last used by " } else { "" };

    match binding.path != current && disks::is_kernel_name(&binding.path) {
        true => format!("{prefix}{} (as {})", binding.user, binding.path),
        false => format!("{prefix}{}", binding.user),
    }
}

pub fn mount_of<'m>(disk: &Disk, mounts: &'m [MountEntry]) -> Option<&'m MountEntry> {
    mounts.iter().find(|mount| format!("{}:{}", mount.number.0, mount.number.1) == disk.number)
}

/// What uses a disk, or else what it contains.
pub fn uses(disk: &Disk, bindings: &Bindings, mounts: &[MountEntry]) -> Vec<String> {
    let mut uses: Vec<String> = bindings.on(disk).map(|binding| describe(binding, &disk.path)).collect();
    uses.extend(mount_of(disk, mounts).map(|mount| format!("mounted at {}", mount.at.display())));
    uses.extend(disk.holders().iter().map(|name| format!("part of {name}")));

    if uses.is_empty() {
        let contents = disk.udev_property("ID_FS_TYPE").or_else(|| disk.udev_property("ID_PART_TABLE_TYPE"));
        uses.extend(contents.map(|kind| format!("contains {kind}")));
    }
    uses
}

/// The bindings of pools and replicas whose disks are not present.
pub fn missing<'b>(bindings: &'b Bindings, present: &[Disk]) -> Vec<&'b Binding> {
    let is_present =
        |binding: &Binding| present.iter().any(|disk| bindings.on(disk).any(|found| found == binding));

    bindings.disks.iter().filter(|binding| binding.is_exclusive && !is_present(binding)).collect()
}

pub fn list(root: &Root) -> Result<Vec<DiskView>> {
    let bindings = Bindings::load(root)?;
    let mounts = service::mounts::all()?;
    let present = disks::scan(root);
    let mut views = Vec::new();

    for disk in &present {
        views.push(DiskView {
            node: String::new(),
            path: Some(disk.path.clone()),
            model: disk.model.clone(),
            size_bytes: Some(disk.size_bytes),
            identity: disk.identity.clone(),
            uses: uses(disk, &bindings, &mounts),
        });
    }

    for binding in missing(&bindings, &present) {
        views.push(DiskView {
            uses: vec![describe(binding, "")],
            identity: binding.identity.clone(),
            ..DiskView::default()
        });
    }
    Ok(views)
}

/// Forgets which disk `path` stands for, and returns its users.
pub fn forget(root: &Root, path: &str, is_forced: bool) -> Result<Vec<String>> {
    let bindings = Bindings::load(root)?;
    let present = Disk::all();
    let is_present =
        |binding: &&Binding| present.iter().any(|disk| bindings.on(disk).any(|found| found == *binding));

    // After a rename, two users can know different disks by one path. A replacement concerns only the missing one.
    let (found, missing): (Vec<_>, Vec<_>) =
        bindings.disks.iter().filter(|binding| binding.path == path).partition(is_present);
    if let Some(Binding { user, identity, .. }) = found.first() {
        ensure!(
            is_forced || !missing.is_empty(),
            "the disk that {user} knows as {path} ({identity}) is present, and without its record another disk can take its place; if it is no longer used, add --force"
        );
    }

    let selected = if missing.is_empty() { found } else { missing };
    ensure!(
        disks::forget(root, &|binding| selected.contains(&binding))?,
        "no disk is recorded for {path}; see `plinth disk list`"
    );

    Ok(selected.iter().map(|binding| binding.user.to_string()).collect())
}
