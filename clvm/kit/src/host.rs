//! A simulated host that runs each command on the disk images that it is given.

use std::sync::{Arc, Mutex};

use clvm_api::store::scanner::DEVICE_SCAN_TIMEOUT;
use clvm_api::store::{Device, ScanResult, scan_selected};
use clvm_formats::metadata::VolumeGroup;
use tool::Terminal;
use world::TestDir;

use crate::disks::{DiskEvent, DiskImage, DiskSet, RecordingDisk};

/// A simulated host with in-memory disks.
pub struct SimHost {
    test_dir: TestDir,
    names: Vec<String>,
    size_bytes: u64,
}

/// The result of a command.
#[derive(Debug)]
pub struct CommandOutcome {
    /// The exit code.
    pub code: i32,
    /// Standard output, followed by standard error.
    pub output: String,
    /// The disks afterwards.
    pub disks: Vec<DiskImage>,
    /// The writes and flushes that the command issued.
    pub events: Vec<DiskEvent>,
}

impl SimHost {
    /// Creates a host with `disks` disks.
    pub fn new(disks: usize, size_bytes: u64) -> SimHost {
        let test_dir = TestDir::new();
        let disk = |number| {
            // The contents are in memory. The files exist only so that scans find the disks.
            let path = test_dir.write_file(&format!("disks/{number}"), "");
            let file = std::fs::File::options().write(true).open(&path);
            file.and_then(|file| file.set_len(size_bytes))
                .unwrap_or_else(|e| panic!("{}: {e}", path.display()));

            path.to_string_lossy().into_owned()
        };

        let names = (0..disks).map(disk).collect();
        let conf = format!(
            "devices {{ scan = [ \"{}\" ] }}\nbackup {{ backup = 0 archive = 0 }}\n",
            test_dir.path("disks").display()
        );

        test_dir.write_file("/etc/lvm/lvm.conf", conf);
        SimHost { test_dir, names, size_bytes }
    }

    /// Returns empty disks.
    pub fn blank(&self) -> Vec<DiskImage> {
        vec![DiskImage::default(); self.names.len()]
    }

    /// The name of a disk.
    pub fn name(&self, disk: usize) -> &str {
        &self.names[disk]
    }

    fn disk(&self, disk_set: &Arc<Mutex<DiskSet>>, index: usize) -> Arc<dyn Device> {
        let disk_set = disk_set.clone();
        let name = self.names[index].clone();
        Arc::new(RecordingDisk { disk_set, index, name, size_bytes: self.size_bytes })
    }

    /// Runs a command line. `%0` is the first disk, and `%file` is a file that persists between commands.
    pub fn run(&self, disks: &[DiskImage], line: &str) -> CommandOutcome {
        let file = self.test_dir.path("file").to_string_lossy().into_owned();
        let word = |word: &str| {
            let named = self.names.iter().enumerate();
            named.fold(word.replace("%file", &file), |word, (at, name)| word.replace(&format!("%{at}"), name))
        };

        let words: Vec<String> = line.split_whitespace().map(word).collect();
        let disk_set = Arc::new(Mutex::new(DiskSet { images: disks.to_vec(), events: Vec::new() }));
        let all: Vec<Arc<dyn Device>> =
            (0..self.names.len()).map(|index| self.disk(&disk_set, index)).collect();

        let open = move |path: &std::path::Path| {
            let known = all.iter().find(|disk| path == std::path::Path::new(disk.name()));
            known.cloned().ok_or_else(|| std::io::ErrorKind::NotFound.into())
        };

        let (code, out, err) =
            Terminal::capture(self.test_dir.root(), "", |t| clvm_cli::run_on(&open, &words, t));
        let disk_set = std::mem::take(&mut *base::lock(&disk_set));
        CommandOutcome {
            code,
            output: format!("{out}{err}"),
            disks: disk_set.images,
            events: disk_set.events,
        }
    }

    /// Runs command lines that must all succeed, and returns the resulting disks.
    pub fn after(&self, disks: Vec<DiskImage>, lines: &[&str]) -> Vec<DiskImage> {
        lines.iter().fold(disks, |disks, line| {
            let outcome = self.run(&disks, line);
            assert_eq!(outcome.code, 0, "{line}: {}", outcome.output);
            outcome.disks
        })
    }

    /// Scans the disks.
    pub fn scan(&self, disks: &[DiskImage]) -> ScanResult {
        let disk_set = Arc::new(Mutex::new(DiskSet { images: disks.to_vec(), events: Vec::new() }));
        scan_selected(
            (0..disks.len()).map(|index| self.disk(&disk_set, index)).collect(),
            DEVICE_SCAN_TIMEOUT,
        )
    }
}

/// Returns the VGs that a scan found, sorted by name.
pub fn groups(scan: &ScanResult) -> Vec<VolumeGroup> {
    let mut groups: Vec<VolumeGroup> =
        scan.assembled.groups.iter().map(|found| found.group.clone()).collect();
    groups.sort_by(|one, other| (&one.name, one.uuid.as_bytes()).cmp(&(&other.name, other.uuid.as_bytes())));
    groups
}
