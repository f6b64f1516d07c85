//! Makes multipathd join each disk's paths, and queue its I/O during a failover.
//!
//! Each disk gets its own settings, because a pool's vendor and product are also those of tgt's disks.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use base::Root;
use runtime::state::{make_dir, write_durably};

use super::ConnectedDisk;
use super::programs::{self, Programs};

const MAIN_FILE: &str = "/etc/multipath.conf";
const DROP_IN_DIRECTORY: &str = "/etc/multipath/conf.d";
/// RHEL starts multipathd only if the main file exists. This one leaves all other disks alone.
const MINIMAL_CONFIGURATION: &str = "defaults {\n    find_multipaths strict\n}\n";

pub struct Multipath {
    root: Root,
    multipath: PathBuf,
    multipathd: PathBuf,
}

impl Multipath {
    /// Returns `None` if multipath-tools is not installed.
    pub fn find(root: &Root, programs: &Programs) -> Option<Multipath> {
        Some(Multipath {
            root: root.clone(),
            multipath: programs.stock("multipath")?,
            multipathd: programs.stock("multipathd")?,
        })
    }

    /// Starts multipathd, now and at boot.
    pub fn start(&self, programs: &Programs) -> Result<()> {
        let is_running = programs::status(&self.multipathd, &["show", "daemon"])?.0 == 0;
        if !is_running && !self.root.join(MAIN_FILE).exists() {
            self.write(MAIN_FILE, MINIMAL_CONFIGURATION)?;
        }

        match programs.systemctl() {
            Some(systemctl) => programs::run(&systemctl, &["enable", "--now", "multipathd.service"]),
            None if is_running => Ok(()),
            None => anyhow::bail!("multipathd is not running; start it, and repeat the command"),
        }
    }

    /// Gives each disk a multipath device, and changes its name to that device's.
    pub fn adopt(&self, disks: &mut [ConnectedDisk]) -> Result<()> {
        make_dir(&self.root.join(DROP_IN_DIRECTORY)).context(DROP_IN_DIRECTORY)?;

        for disk in &mut *disks {
            let wwid = format!("3{}", disk.wwn);
            let settings = format!(
                "multipaths {{\n    multipath {{\n        wwid {wwid}\n        no_path_retry queue\n    }}\n}}\n"
            );
            self.write(&format!("{DROP_IN_DIRECTORY}/plinth-{wwid}.conf"), &settings)?;

            // Without this, `find_multipaths` skips a disk that has one path at the moment. It fails for a
            // blacklisted disk, which the caller reports as a missing device after the others have got theirs.
            programs::status(&self.multipath, &["-a", &wwid])?;
            disk.device = format!("/dev/disk/by-id/dm-uuid-mpath-{wwid}");
        }

        // This also gives the devices the new sizes of their paths.
        if disks.is_empty() { Ok(()) } else { programs::run(&self.multipathd, &["reconfigure"]) }
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        write_durably(&self.root.join(path), text.as_bytes(), 0o644)
            .with_context(|| format!("cannot write {path}"))
    }
}
