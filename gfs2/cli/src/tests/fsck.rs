use gfs2_formats::journal::{JournalLocation, SystemFiles};
use gfs2_formats::ondisk::log::LogHeader;
use gfs2_formats::ondisk::{Dinode, Disk};

use super::*;
use crate::fsck::run;

impl ImageFile {
    fn change_root(&self, change: impl FnOnce(&mut Dinode)) {
        let mut device = self.open(DeviceAccess::Change);
        let at = SystemFiles::find(&mut device).unwrap().superblock.root.addr * 4096;
        let mut block = [0; 512];
        device.read(at, &mut block).unwrap();

        let mut dinode = Dinode::read(&block);
        change(&mut dinode);
        dinode.write(&mut block);
        device.write(at, &block).unwrap();
    }

    fn mark_journal_dirty(&self) {
        let mut device = self.open(DeviceAccess::Change);
        let system = SystemFiles::find(&mut device).unwrap();
        let journal = JournalLocation::open(&mut device, system.geometry, system.journals[0].addr).unwrap();
        let head = journal.head(&mut device, system.geometry).unwrap();
        let mut block = [0; 4096];

        LogHeader { flags: 2, ..head }.write_with_checksums(&mut block);
        device.write(head.addr * 4096, &block).unwrap();
    }

    fn protocol(&self) -> String {
        gfs2_formats::ondisk::text(
            &SystemFiles::superblock(&mut self.open(DeviceAccess::Inspect)).unwrap().0.lock_protocol,
        )
    }
}

#[test]
fn prompt_answers_control_repairs() {
    let image = ImageFile::formatted("-p lock_nolock");
    assert_eq!(image.run(run, "-q IMAGE", ""), (0, String::new(), String::new()));

    image.change_root(|root| (root.links, root.entries) = (7, 9));
    let (code, out, _) = image.run(run, "-n IMAGE", "");
    assert!(
        code == 4 && out.contains("di_nlink is 7; it must be 2.\n  Correct the value: not done\n"),
        "{out}"
    );
    assert_eq!(image.run(run, "IMAGE", "").0, 32);

    let (code, out, _) = image.run(run, "IMAGE", "n\n");
    assert!(code == 4 && out.contains("0 repaired, 2 left") && out.contains("was declined"), "{out}");

    let (code, out, _) = image.run(run, "IMAGE", "y\nn\n");
    assert!(code == 4 && out.contains("1 repaired, 1 left"), "{out}");
    assert_eq!(image.protocol(), "lock_nolock");

    let (code, out, _) = image.run(run, "-y --json IMAGE", "");
    let output: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((code, &output["findings"][0]["field"], &output["left"]), (1, &"di_nlink".into(), &0.into()));
    assert_eq!(image.run(run, "-n IMAGE", "").0, 0);
}

#[test]
fn preen_skips_cluster_journals_and_destructive_repairs() {
    let image = ImageFile::formatted("-t c:f");
    assert_eq!(image.run(run, "-p IMAGE", ""), (0, "Initializing fsck\n".into(), "IMAGE: clean.\n".into()));

    image.mark_journal_dirty();
    let (code, _, err) = image.run(run, "-a IMAGE", "");
    assert!(code == 8 && err.contains("unmount it on all nodes"), "{err}");
    assert_eq!([image.run(run, "-n IMAGE", "").0, image.run(run, "-pf IMAGE", "").0], [4, 1]);

    image.change_root(|root| root.attributes = 3);
    assert_eq!([image.run(run, "-pf IMAGE", "").0, image.run(run, "-y IMAGE", "").0], [4, 1]);
    assert_eq!(image.protocol(), "lock_dlm");
}

#[test]
fn fsck_refuses_bad_usage_busy_device_and_foreign_file_system() {
    let image = ImageFile::formatted("-p lock_nolock");
    for line in ["", "-n -y IMAGE", "-z IMAGE", "--json IMAGE", "-n IMAGE IMAGE", "-n IMAGE.not"] {
        assert_eq!(image.run(run, line, "").0, 16, "{line}");
    }

    let mount = image.lock_as_mounted();
    assert_eq!(image.run(run, "-n IMAGE", "").0, 8);

    drop(mount);
    let mut device = image.open(DeviceAccess::Change);
    device.write(65536, &[0; 512]).unwrap();
    device.write(0, b"XFSB").unwrap();
    drop(device);

    let (code, _, err) = image.run(run, "-y IMAGE", "");
    assert!(code == 8 && err.contains("appears to contain xfs"), "{err}");

    let (code, _, err) = ImageFile::empty(2).run(run, "-y IMAGE", "");
    assert!(code == 8 && err.contains("no GFS2 file system"), "{err}");
}
