//! Reports whose scan overlaps a commit.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use clvm_api::store::{Device, ScanResult, open, scan_selected, scanner};
use clvm_formats::metadata::assemble::targets;
use clvm_formats::metadata::commit::{MetadataCommit, MetadataWrite, text_for};
use clvm_formats::metadata::vg::CreationInfo;
use tool::Terminal;

use super::TestHost;

/// Returns the writes of a commit to the first two disks, in order.
fn plan_commit(host: &TestHost) -> (ScanResult, Vec<MetadataWrite>) {
    let devices = (0..2).map(|disk| open(Path::new(&host.disk(disk))).unwrap()).collect();
    let scan = scan_selected(devices, scanner::DEVICE_SCAN_TIMEOUT);
    let mut next = scan.assembled.groups[0].group.clone();
    next.seqno += 1;

    let areas = targets(&next, &scan.pvs);
    let mut commit = MetadataCommit::new(&text_for(&next, &CreationInfo::default(), &areas), areas).unwrap();
    let steps = std::iter::repeat_with(|| commit.next_step()).take_while(|writes| !writes.is_empty());
    (scan, steps.flatten().collect())
}

#[test]
fn report_does_not_warn_at_any_point_of_a_commit() {
    let host = TestHost::with_vg(2, &[]);
    let (scan, writes) = plan_commit(&host);
    for write in writes {
        scan.devices[write.device].write(write.offset, &write.bytes).unwrap();
        host.run_ok("lvs");
    }

    assert_eq!(host.report("vgs -o vg_seqno"), "2");
}

/// A disk that receives a commit's writes immediately after its metadata header was first read.
struct LateDisk(Arc<dyn Device>, Mutex<Vec<MetadataWrite>>);

impl Device for LateDisk {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, bytes)?;
        let mut writes = self.1.lock().unwrap();
        if writes.last().is_some_and(|header| (offset..offset + bytes.len() as u64).contains(&header.offset))
        {
            writes.drain(..).try_for_each(|write| self.0.write(write.offset, &write.bytes))?;
        }
        Ok(())
    }

    fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
        panic!("a report wrote to a disk")
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn report_does_not_warn_if_a_commit_completes_between_its_reads() {
    let host = TestHost::with_vg(2, &[]);
    let (scan, writes) = plan_commit(&host);
    let (early, late): (Vec<_>, Vec<_>) = writes.into_iter().partition(|write| write.device == 0);
    for write in early.iter() {
        scan.devices[0].write(write.offset, &write.bytes).unwrap();
    }

    let disk: Arc<dyn Device> = Arc::new(LateDisk(Arc::clone(&scan.devices[1]), Mutex::new(late)));
    let open_disk =
        move |path: &Path| if path == Path::new(disk.name()) { Ok(Arc::clone(&disk)) } else { open(path) };
    let (code, _, err) =
        Terminal::capture(host.test_dir.root(), "", |t| crate::run_on(&open_disk, &["lvs".to_owned()], t));

    assert_eq!((code, err.as_str()), (0, ""));
}
