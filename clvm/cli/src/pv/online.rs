//! lvm2's online files in /run/lvm, which record the PVs that `pvscan --cache` has been notified of. See pvscan(8).
//!
//! If lvm2's udev rules maintain these files, a VG is activated by the event for its last PV. On other hosts no event may ever arrive for
//! the other PVs, so a VG is activated as soon as a scan finds all of them.

use std::path::PathBuf;
use std::{fs, io};

use base::Root;
use clvm_formats::metadata::Uuid;

pub struct OnlineFiles {
    dir: PathBuf,
}

impl OnlineFiles {
    /// Locates the files below `root`.
    pub fn of(root: &Root) -> OnlineFiles {
        OnlineFiles { dir: root.join("/run/lvm") }
    }

    /// Whether the host keeps online files. Plinth never creates their directory.
    pub fn is_in_use(&self) -> bool {
        self.dir.join("pvs_online").is_dir()
    }

    fn pv_path(&self, pv: Uuid) -> PathBuf {
        self.dir.join("pvs_online").join(pv.to_string().replace('-', ""))
    }

    /// Whether a PV has been reported.
    pub fn has_pv(&self, pv: Uuid) -> bool {
        self.pv_path(pv).exists()
    }

    /// Records that a PV of the VG `group` is on the block device with this name and number.
    pub fn add_pv(&self, pv: Uuid, group: &str, name: &str, number: u64) -> io::Result<()> {
        let major = rustix::fs::major(number);
        let minor = rustix::fs::minor(number);
        fs::write(self.pv_path(pv), format!("{major}:{minor}\nvg:{group}\ndev:{name}\n"))
    }

    /// Records that a VG has been activated after its last PV was reported.
    pub fn add_vg(&self, name: &str) -> io::Result<()> {
        fs::create_dir_all(self.dir.join("vgs_online"))?;
        fs::write(self.dir.join("vgs_online").join(name), "")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn online_files_have_the_format_of_lvm2() {
        let pv: Uuid = "J8K5mT-egUr-RVZN-STmp-IFRd-7BPk-d36jGd".parse().unwrap();
        let test_dir = world::TestDir::new();
        let online = OnlineFiles::of(test_dir.root());
        assert!(!online.is_in_use());

        test_dir.write_file("/run/lvm/pvs_online/other", "");
        assert!(online.is_in_use() && !online.has_pv(pv));

        online.add_pv(pv, "vg", "/dev/sdb", rustix::fs::makedev(8, 16)).unwrap();
        assert!(online.has_pv(pv));
        assert_eq!(
            test_dir.text("/run/lvm/pvs_online/J8K5mTegUrRVZNSTmpIFRd7BPkd36jGd"),
            "8:16\nvg:vg\ndev:/dev/sdb\n"
        );
    }
}
