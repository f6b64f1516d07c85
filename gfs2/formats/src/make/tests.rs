use block::SparseBytes;

use crate::journal::{JournalLocation, SystemFiles};
use crate::make::{MkfsError, MkfsOptions, MkfsPlan, MkfsProgress};
use crate::ondisk::log::CLEAN;

const MIB: u64 = 1 << 20;

fn make_fs(mib: u64, options: MkfsOptions) -> ((u64, SparseBytes), MkfsPlan) {
    let mut disk = (mib * MIB, SparseBytes::default());
    let plan = MkfsPlan::new(disk.0, options).unwrap();
    let mut last = None;
    plan.write(&mut disk, &mut |step| last = Some(step)).unwrap();

    let groups = plan.groups().len();
    assert_eq!(last, Some(MkfsProgress::Groups(groups - 1, groups)));
    (disk, plan)
}

#[test]
fn new_file_system_matches_its_plan() {
    for (block_bytes, journals) in [(512, 3), (1024, 2), (4096, 1), (4096, 30), (65536, 2)] {
        let (mut disk, plan) = make_fs(400, MkfsOptions { block_bytes, journals, ..MkfsOptions::default() });
        let system = SystemFiles::find(&mut disk).unwrap();
        assert!(system.groups.iter().copied().eq(plan.groups()));
        assert_eq!(system.superblock, plan.superblock);
        assert_eq!(system.journals.len(), journals as usize);

        for journal in &system.journals {
            let journal = JournalLocation::open(&mut disk, system.geometry, journal.addr).unwrap();
            let head = journal.head(&mut disk, system.geometry).unwrap();
            assert_eq!((head.blkno, head.flags & CLEAN), (journal.len() - 1, CLEAN));
            assert_eq!(u64::from(journal.len()) * u64::from(block_bytes), plan.journal_mib * MIB);
        }
    }
}

#[test]
fn resource_groups_start_on_successive_stripe_units() {
    let options =
        MkfsOptions { journals: 2, group_mib: Some(32), stripe: Some((16, 64)), ..MkfsOptions::default() };
    let (mut disk, plan) = make_fs(200, options);
    let starts: Vec<u64> = plan.groups().map(|group| group.addr % 64).collect();

    assert_eq!(starts, [32, 48, 0, 16, 32, 48, 0, 16]);
    assert!(SystemFiles::find(&mut disk).unwrap().groups.into_iter().eq(plan.groups()));
}

/// The sizes that mkfs.gfs2 of gfs2-utils 3.5.0 chooses.
#[test]
fn default_journal_sizes_match_mkfs_gfs2() {
    for (block_bytes, gib, journals, mib) in [
        (4096, 1, 1, 16),
        (4096, 1, 2, 16),
        (4096, 3, 1, 32),
        (4096, 9, 1, 64),
        (4096, 70, 1, 128),
        (1024, 9, 1, 32),
        (2048, 9, 1, 64),
        (512, 3, 1, 16),
    ] {
        let plan = MkfsPlan::new(gib << 30, MkfsOptions { block_bytes, journals, ..MkfsOptions::default() })
            .unwrap();
        assert_eq!(plan.journal_mib, mib, "{gib} GiB, block size {block_bytes}");
    }
}

#[test]
fn invalid_options_are_rejected_with_valid_values() {
    let error_message = |mib: u64, change: &dyn Fn(&mut MkfsOptions)| {
        let mut options = MkfsOptions::default();
        change(&mut options);
        MkfsPlan::new(mib * MIB, options).unwrap_err().to_string()
    };

    assert!(error_message(9, &|_| ()).contains("at least"));
    assert!(error_message(99, &|o| o.block_bytes = 1000).contains("power of two"));
    assert!(error_message(99, &|o| o.journals = 0).contains("1 to 256"));
    assert!(error_message(99, &|o| o.journal_mib = Some(7)).contains("8 to 1024"));
    assert!(error_message(99, &|o| o.blocks = Some(1 << 40)).contains("the size of the device"));
    assert!(error_message(99, &|o| o.lock_protocol = "lock_gulm".into()).contains("lock_dlm"));

    for table in ["", "x", "a:b:c", "a b:c", ":x"] {
        let options = MkfsOptions {
            lock_protocol: "lock_dlm".into(),
            lock_table: table.into(),
            ..MkfsOptions::default()
        };
        assert_eq!(MkfsPlan::new(99 * MIB, options).unwrap_err(), MkfsError::Table(table.into()));
    }
}
