//! Tests of the file system against a model, and on disks that lose unflushed writes.

mod crashes;
mod model;
mod operations;

use block::SparseBytes;
use gfs2_formats::check::{CheckReport, check};
use gfs2_formats::journal::{JournalLocation, SystemFiles, replay};
use gfs2_formats::make::{MkfsOptions, MkfsPlan};
use gfs2_formats::ondisk::{Disk, InodeType, Overlay};

use crate::fs::namespace::NewInode;
use crate::fs::*;

type MemoryDisk = (u64, SparseBytes);

const DIRECTORY: u32 = 0o40_755;
const FILE: u32 = 0o100_644;

/// Creates a file system in memory.
fn make_fs(mib: u64, block_bytes: u32, journals: u32) -> MemoryDisk {
    let mut disk = (mib << 20, SparseBytes::default());
    let plan =
        MkfsPlan::new(disk.0, MkfsOptions { block_bytes, journals, ..MkfsOptions::default() }).unwrap();
    plan.write(&mut disk, &mut |_| ()).unwrap();
    disk
}

fn mount_fs<D: Disk>(disk: D) -> BlockingMount<D> {
    let options = FsOptions { quotas: QuotaMode::On, cached_bytes: 1 << 20, ..FsOptions::default() };
    BlockingMount::open(disk, options, Timestamp(1000, 0)).unwrap().0
}

fn root<D: Disk>(mount: &BlockingMount<D>) -> u64 {
    mount.file_system().system().superblock.root.addr
}

/// Replays the journals and checks the file system, without modifying the disk.
fn replay_and_check(disk: &mut dyn Disk) -> CheckReport {
    let mut disk = Overlay::new(disk);
    let system = SystemFiles::find(&mut disk).unwrap();
    for (jid, inum) in system.journals.iter().enumerate() {
        let journal = JournalLocation::open(&mut disk, system.geometry, inum.addr).unwrap();
        replay(&mut disk, &system, &journal, jid, (0, 0)).unwrap();
    }

    check(&mut disk).unwrap()
}

fn create<D: Disk>(
    mount: &mut BlockingMount<D>,
    at: u64,
    name: &[u8],
    mode: u32,
) -> Result<u64, BlockingOpError> {
    let new = NewInode { mode, ..NewInode::default() };
    mount.change(&[], |change| namespace::create(change, at, name, &new)).map(|inode| inode.inum.addr)
}

fn is_directory(mode: u32) -> bool {
    InodeType::of(mode) == Some(InodeType::Directory)
}
