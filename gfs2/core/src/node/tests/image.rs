//! Initial file system images for the simulation, and views of the disk for jobs and the checker.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use block::{BlockDevice, IoError, IoErrorKind, SparseBytes};
use gfs2_formats::check::CheckReport;
use gfs2_formats::journal::{JournalLocation, SystemFiles, replay_without_statfs};
use gfs2_formats::make::MkfsPlan;
use gfs2_formats::ondisk::log::LogHeader;
use gfs2_formats::ondisk::{Disk, Overlay};
use world::FaultDevice;

use crate::fs::{BlockingMount, FsOptions, Timestamp};

const PAGE: usize = 4096;
/// The size, in blocks, of each resource group that is added to the minimal file system.
pub const GROUP: u64 = 256;

/// The layout of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FsLayout {
    pub block_bytes: u32,
    pub journals: u32,
    pub groups: u64,
}

/// A disk image: its size and its non-zero extents.
pub type DiskImage = (u64, Vec<(u64, Vec<u8>)>);

thread_local! {
    static IMAGES: RefCell<BTreeMap<FsLayout, Rc<DiskImage>>> = RefCell::default();
}

pub fn image(layout: FsLayout) -> Rc<DiskImage> {
    IMAGES.with_borrow_mut(|images| {
        Rc::clone(images.entry(layout).or_insert_with(|| Rc::new(build_image(layout))))
    })
}

fn build_image(FsLayout { block_bytes, journals, groups }: FsLayout) -> DiskImage {
    let options = gfs2_formats::make::MkfsOptions { block_bytes, journals, ..Default::default() };
    let mut sizes = (u64::from(journals) * 9 * 16..).map(|steps| steps << 16);
    let (size, plan) =
        sizes.find_map(|size| Some((size, MkfsPlan::new(size, options.clone()).ok()?))).unwrap();
    let mut disk = (size, SparseBytes::default());

    plan.write(&mut disk, &mut |_| ()).unwrap();
    for _ in 0..groups {
        disk.0 += (GROUP + 8) * u64::from(block_bytes);
        let mut mount =
            BlockingMount::open(disk, FsOptions { is_first: false, ..FsOptions::default() }, Timestamp(1, 0))
                .unwrap()
                .0;

        mount.grow().unwrap();
        disk = mount.close().unwrap();
    }

    keep_one_log_header(&mut disk);
    let mut runs: Vec<(u64, Vec<u8>)> = Vec::new();

    for at in (0..disk.0).step_by(PAGE) {
        let mut page = vec![0; PAGE];
        disk.1.read(at, &mut page);

        match runs.last_mut() {
            _ if page == [0; PAGE] => {}
            Some((first, run)) if *first + run.len() as u64 == at => run.extend(page),
            _ => runs.push((at, page)),
        }
    }

    (disk.0, runs)
}

/// Leaves a single log header in each journal, so that the image loads quickly. The header is near the end, so that even short scenarios
/// wrap around.
fn keep_one_log_header(disk: &mut (u64, SparseBytes)) {
    let system = SystemFiles::find(disk).unwrap();
    let bytes = system.geometry.bytes();

    for inum in &system.journals {
        let journal = JournalLocation::open(disk, system.geometry, inum.addr).unwrap();
        let head = journal.head(disk, system.geometry).unwrap();
        let blkno = journal.len() - 30;

        for at in journal.blocks.iter() {
            disk.1.zero(at * bytes, bytes);
        }

        let addr = journal.blocks[blkno as usize];
        let mut block = vec![0; bytes as usize];
        LogHeader { blkno, tail: blkno, addr, ..head }.write_with_checksums(&mut block);
        disk.1.write(addr * bytes, &block);
    }
}

/// A read-only view of the data that the device currently returns to reads.
pub struct DeviceView(pub FaultDevice);

impl Disk for DeviceView {
    fn size_bytes(&self) -> u64 {
        self.0.geometry().size_bytes
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        if at.saturating_add(bytes.len() as u64) > self.size_bytes() {
            return Err(IoError::at(IoErrorKind::OutOfRange, at));
        }

        self.0.visible(at, bytes);
        Ok(())
    }

    fn write(&mut self, at: u64, _: &[u8]) -> Result<(), IoError> {
        Err(IoError::at(IoErrorKind::ReadOnly, at))
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}

/// A write, or `None` for a flush.
pub type RecordedOp = Option<(u64, Vec<u8>)>;

/// Records a job's writes and flushes, so that they can be submitted to the device one at a time.
pub struct RecordingDisk {
    pub disk: Overlay<DeviceView>,
    pub ops: Vec<RecordedOp>,
    /// The number of requests that succeed before one fails.
    pub requests_until_failure: Option<u64>,
}

impl RecordingDisk {
    fn inject_failure(&mut self) -> Result<(), IoError> {
        let fails = self.requests_until_failure == Some(0);
        self.requests_until_failure =
            self.requests_until_failure.and_then(|remaining| remaining.checked_sub(1));
        if fails { Err(IoError::new(IoErrorKind::Medium)) } else { Ok(()) }
    }
}

impl Disk for RecordingDisk {
    fn size_bytes(&self) -> u64 {
        self.disk.size_bytes()
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        self.inject_failure()?;
        self.disk.read(at, bytes)
    }

    fn write(&mut self, at: u64, bytes: &[u8]) -> Result<(), IoError> {
        self.inject_failure()?;
        self.ops.push(Some((at, bytes.to_vec())));
        self.disk.write(at, bytes)
    }

    fn flush(&mut self) -> Result<(), IoError> {
        self.inject_failure()?;
        self.ops.push(None);
        Ok(())
    }
}

/// Asserts that the checker finds no fault, after replaying the journals if `replays` is set. Does not modify the device.
pub fn assert_consistent(device: &FaultDevice, replays: bool) -> CheckReport {
    let mut disk = Overlay::new(DeviceView(device.clone()));
    if replays {
        let system = SystemFiles::find_for_replay(&mut disk).unwrap();
        for inum in &system.journals {
            let journal = JournalLocation::open(&mut disk, system.geometry, inum.addr).unwrap();
            replay_without_statfs(&mut disk, &system, &journal, (0, 0)).unwrap();
        }
    }

    let report = gfs2_formats::check::check(&mut disk).unwrap();
    assert!(report.is_clean(), "the checker found {:?}", &report.faults[..report.faults.len().min(4)]);
    report
}
