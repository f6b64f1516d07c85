//! The Debian package of the storage plugin for Proxmox VE.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::package::{StagingDir, VERSION};
use crate::{deb, output};

/// Files and directories of the repository, each with its destination.
const FILES: &[(&str, &str)] = &[
    ("packaging/proxmox/lib", "usr/share/perl5"),
    ("packaging/proxmox/multipath.conf", "etc/multipath/conf.d/plinth-proxmox.conf"),
    // After the rules that identify a device's contents, and before those of mdadm and LVM.
    ("packaging/proxmox/udev.rules", "usr/lib/udev/rules.d/62-plinth-proxmox.rules"),
    ("packaging/systemd/plinth-nvme-shutdown.service", "usr/lib/systemd/system/plinth-proxmox-nvme.service"),
    ("packaging/proxmox/debian/copyright", "usr/share/doc/plinth-proxmox/copyright"),
    ("docs/how-to/proxmox.md", "usr/share/doc/plinth-proxmox/README.md"),
];

const CONTROL_FILES: &[(&str, u32, &str)] = &[
    ("postinst", 0o755, include_str!("../proxmox/debian/postinst")),
    ("postrm", 0o755, include_str!("../proxmox/debian/postrm")),
    ("triggers", 0o644, include_str!("../proxmox/debian/triggers")),
];

/// Builds `plinth-proxmox` in `out`, and returns its path.
pub fn pack(
    repository: &Path,
    revision: u32,
    is_uncompressed: bool,
    work: &Path,
    out: &Path,
) -> Result<PathBuf> {
    let tree = StagingDir(work.join("proxmox"));
    for (from, to) in FILES {
        tree.copy(&repository.join(from), to)?;
    }

    // Make the permissions independent of the umask.
    output(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(&tree.0))?;

    let control = include_str!("../proxmox/debian/control")
        .replace("@VERSION@", VERSION)
        .replace("@REVISION@", &revision.to_string());
    deb::describe_contents(&tree, &control)?;

    for (name, mode, text) in CONTROL_FILES {
        tree.write(&format!("DEBIAN/{name}"), *mode, text)?;
    }

    let file = out.join(format!("plinth-proxmox_{VERSION}-{revision}_all.deb"));
    deb::build_archive(&tree, is_uncompressed, &file)?;
    Ok(file)
}
