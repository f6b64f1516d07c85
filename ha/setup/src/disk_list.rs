//! This host's disks and their uses.
use anyhow::Result;
use base::Root;
use disks::{Binding, Bindings, Disk, DiskIdentity};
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

fn describe(binding: &Binding, current: &str) -> String {
    let is_former = !binding.is_exclusive && !matches!(binding.user, disks::DiskUser::Cluster(_));
    let prefix = if is_former { "last used by " } else { "" };

    match binding.path != current && disks::is_kernel_name(&binding.path) {
        true => format!("{prefix}{} (as {})", binding.user, binding.path),
        false => format!("{prefix}{}", binding.user),
    }
}

pub fn list(root: &Root) -> Result<Vec<DiskView>> {
    let bindings = Bindings::load(root)?;
    let mounts = service::mounts::all()?;
    let mut missing: Vec<Binding> =
        bindings.disks.iter().filter(|binding| binding.is_exclusive).cloned().collect();
    let mut views = Vec::new();

    for disk in Disk::all() {
        missing.retain(|binding| bindings.on(&disk).all(|found| found != binding));

        let mounted =
            mounts.iter().find(|mount| format!("{}:{}", mount.number.0, mount.number.1) == disk.number);
        let mut uses: Vec<String> = bindings.on(&disk).map(|binding| describe(binding, &disk.path)).collect();
        uses.extend(mounted.map(|mount| format!("mounted at {}", mount.at.display())));
        uses.extend(disk.holders().iter().map(|name| format!("part of {name}")));
        if uses.is_empty() {
            uses.extend(
                disk.udev_property("ID_FS_TYPE")
                    .or_else(|| disk.udev_property("ID_PART_TABLE_TYPE"))
                    .map(|kind| format!("contains {kind}")),
            );
        }

        let Disk { path, model, size_bytes, identity, .. } = disk;
        views.push(DiskView {
            node: String::new(),
            path: Some(path),
            model,
            size_bytes: Some(size_bytes),
            identity,
            uses,
        });
    }

    for binding in missing {
        views.push(DiskView {
            uses: vec![describe(&binding, "")],
            identity: binding.identity,
            ..DiskView::default()
        });
    }
    Ok(views)
}
