//! Tests of the file system against a model, and on disks that lose unflushed writes.

mod crashes;
mod model;
mod operations;

use block::SparseBytes;
use gfs2_check::{Report, check};
use gfs2_journal::{Journal, System, replay};
use gfs2_make::{Options as Wishes, Plan};
use gfs2_ondisk::{Disk, Overlay, Type};

use crate::names::New;
use crate::*;

type Memory = (u64, SparseBytes);

const DIRECTORY: u32 = 0o40_755;
const FILE: u32 = 0o100_644;

/// Creates a file system in memory.
fn made(mib: u64, block_bytes: u32, journals: u32) -> Memory {
    let mut disk = (mib << 20, SparseBytes::default());
    let plan = Plan::new(disk.0, Wishes { block_bytes, journals, ..Wishes::default() }).unwrap();
    plan.write(&mut disk, &mut |_| ()).unwrap();
    disk
}

fn mounted<D: Disk>(disk: D) -> Mount<D> {
    let options = Options { quotas: Quotas::On, cached_bytes: 1 << 20, ..Options::default() };
    Mount::open(disk, options, Time(1000, 0)).unwrap().0
}

fn root<D: Disk>(mount: &Mount<D>) -> u64 {
    mount.file_system().system().superblock.root.addr
}

/// Replays the journals and checks the file system, without modifying the disk.
fn checked(disk: &mut dyn Disk) -> Report {
    let mut disk = Overlay::new(disk);
    let system = System::find(&mut disk).unwrap();
    for (jid, inum) in system.journals.iter().enumerate() {
        let journal = Journal::open(&mut disk, system.geometry, inum.addr).unwrap();
        replay(&mut disk, &system, &journal, jid, (0, 0)).unwrap();
    }
    check(&mut disk).unwrap()
}

fn create<D: Disk>(mount: &mut Mount<D>, at: u64, name: &[u8], mode: u32) -> Result<u64, Failure> {
    let new = New { mode, ..New::default() };
    mount.change(&[], |change| names::create(change, at, name, &new)).map(|inode| inode.inum.addr)
}

fn is_directory(mode: u32) -> bool {
    Type::of(mode) == Some(Type::Directory)
}
