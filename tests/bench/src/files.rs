//! What stands behind the units of the target's table. A file is made when it is first needed.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustix::fs::Advice;
use tempfile::TempDir;

/// The unit that is read.
pub const UNIT_READ: u32 = 1;
/// The unit that is written: 128 MiB.
pub const UNIT_WRITE: u32 = 2;
/// The first of 64 units of 16 MiB.
pub const UNITS_FIRST: u32 = 3;
/// All of them.
pub const UNITS: u32 = UNITS_FIRST + 63;

/// What a unit is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Store {
    /// A file, all of it in the page cache.
    Cache,
    /// No data at all.
    Null,
    /// A file in tmpfs.
    Tmpfs,
    /// A file on the disk, with O_DIRECT.
    Direct,
}

impl Store {
    /// As `--store` has it.
    pub fn name(self) -> &'static str {
        match self {
            Store::Cache => "cache",
            Store::Null => "null",
            Store::Tmpfs => "tmpfs",
            Store::Direct => "direct",
        }
    }

    /// tgtadm's.
    pub fn options(self) -> &'static [&'static str] {
        match self {
            Store::Cache | Store::Tmpfs => &[],
            Store::Null => &["--bstype", "null"],
            Store::Direct => &["--bsoflags", "direct"],
        }
    }
}

/// See the module.
#[derive(Debug)]
pub struct Files {
    on_disk: PathBuf,
    in_memory: TempDir,
    mib: u64,
}

impl Files {
    /// The unit that is read has `mib`.
    pub fn new(dir: &Path, mib: u64) -> Result<Files> {
        let in_memory = tempfile::Builder::new().prefix("plinth-bench-").tempdir_in("/dev/shm");
        Ok(Files { on_disk: dir.to_owned(), in_memory: in_memory.context("a folder in /dev/shm")?, mib })
    }

    /// Bytes of a unit; a null unit may have others.
    pub fn size(&self, unit: u32) -> u64 {
        let mib = match unit {
            UNIT_READ => self.mib,
            UNIT_WRITE => 128,
            _ => 16,
        };
        mib << 20
    }

    /// The file of a unit, as it is to be for a measurement.
    pub fn of(&self, store: Store, unit: u32) -> Result<PathBuf> {
        let dir = if store == Store::Tmpfs { self.in_memory.path() } else { &self.on_disk };
        let path = dir.join(format!("{}-{unit}", store.name()));
        if !path.exists() {
            self.make(&path, store, unit)?;
        }
        // A machine may give up pages that nobody has used for a while.
        match store {
            Store::Cache if unit == UNIT_WRITE => read_page_by_page(&path)?,
            Store::Cache => drop(std::io::copy(&mut File::open(&path)?, &mut std::io::sink())?),
            _ => {}
        }
        Ok(path)
    }

    fn make(&self, path: &Path, store: Store, unit: u32) -> Result<()> {
        let mib = if store == Store::Null { 0 } else { self.size(unit) >> 20 };
        let chunk: Vec<u8> = (0..1u32 << 20).map(|i| (i.wrapping_mul(0x9e37_79b9) >> 23) as u8).collect();
        let mut file = File::create_new(path)?;
        (0..mib).try_for_each(|_| file.write_all(&chunk))?;
        // Else the kernel would write it back beside a measurement.
        file.sync_all()?;
        if store == Store::Direct || unit == UNIT_WRITE {
            rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
        }
        Ok(())
    }
}

/// As it was written, a file lies in the page cache in folios of up to 2 MiB, and each small write to one costs ext4 a walk over its 512
/// buffers: tens of microseconds that belong to no server.
fn read_page_by_page(path: &Path) -> Result<()> {
    let file = File::open(path)?;
    rustix::fs::fadvise(&file, 0, None, Advice::Random)?;
    let mut page = [0; 4096];
    Ok((0..file.metadata()?.len() / 4096).try_for_each(|at| file.read_exact_at(&mut page, at * 4096))?)
}
