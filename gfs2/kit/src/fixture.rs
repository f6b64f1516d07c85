//! Valid file systems with known content. Tests corrupt them, and compare the repaired result with the original.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow, ensure};
use block::{IoError, IoErrorKind, SparseBytes};
use gfs2_core::fs::{BlockingMount, FsOptions, QuotaMode, Timestamp, quota};
use gfs2_formats::journal::SystemFiles;
use gfs2_formats::make::{MkfsOptions, MkfsPlan};
use gfs2_formats::ondisk::{Dinode, Disk, HEADER_BYTES, Leaf, MetaType, Overlay, Owner, xattr};
use gfs2_formats::repair::{Finding, RepairDecision, RepairError, RepairOutcome, RepairPass, RepairPrompter};

use crate::{CorruptedImage, FileDisk, ListingLine, fill, list_tree};

const SIZE: u64 = 200 << 20;

/// A block that belongs to a user's inode.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OwnedBlock {
    pub at: u64,
    /// `None` for a data block.
    pub kind: Option<MetaType>,
    pub inode: u64,
    /// The disk offset of the pointer to the block.
    pub pointer: u64,
}

/// A valid, read-only file system, with a listing of its files and their blocks.
pub struct FsFixture {
    bytes: SparseBytes,
    pub(crate) system: SystemFiles,
    pub(crate) lines: Vec<ListingLine>,
    pub(crate) owned_blocks: Vec<OwnedBlock>,
}

impl Disk for &FsFixture {
    fn size_bytes(&self) -> u64 {
        SIZE
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        if at.saturating_add(bytes.len() as u64) > SIZE {
            return Err(IoError::at(IoErrorKind::OutOfRange, at));
        }

        self.bytes.read(at, bytes);
        Ok(())
    }

    fn write(&mut self, at: u64, _: &[u8]) -> Result<(), IoError> {
        Err(IoError::at(IoErrorKind::ReadOnly, at))
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}

/// Accepts every repair.
struct AcceptAll(Vec<Finding>);

impl RepairPrompter for AcceptAll {
    fn prompt(&mut self, finding: &Finding) -> RepairDecision {
        self.report(finding);
        RepairDecision::Yes
    }

    fn report(&mut self, finding: &Finding) {
        self.0.push(finding.clone());
    }

    fn progress(&mut self, _: RepairPass, _: u64, _: u64) {}
}

/// Runs the equivalent of `fsck.gfs2 -y`, or `-n` if `is_dry_run` is set. Returns the outcome and the findings.
pub fn run_fsck(disk: &mut dyn Disk, is_dry_run: bool) -> Result<(RepairOutcome, Vec<Finding>), RepairError> {
    let mut prompter = AcceptAll(Vec::new());
    let options = gfs2_formats::repair::RepairOptions { is_dry_run, now: (99, 0), uuid: [9; 16] };
    Ok((gfs2_formats::repair::repair(disk, options, &mut prompter)?, prompter.0))
}

fn list_disk(disk: impl Disk) -> Result<Vec<ListingLine>> {
    let (mut mount, _) = BlockingMount::open(Overlay::new(disk), FsOptions::default(), Timestamp(10, 10))?;
    Ok(list_tree(&mut mount)?)
}

/// The attributes of an inode that a repair must preserve. The internal layout of a directory may change.
fn significant_attributes(line: &ListingLine) -> String {
    let mut line = line.clone();
    line.path.clear();

    if line.inode.is_directory() {
        line.inode.size = 0;
        line.inode.links = 0;
        line.blocks = 0;
    }

    line.to_string()
}

impl FsFixture {
    /// One of two fixtures: 1 KiB blocks and one journal, or 4 KiB blocks and two journals.
    ///
    /// # Panics
    /// If the fixture cannot be built.
    pub fn get(is_small: bool) -> &'static FsFixture {
        static FIXTURES: [OnceLock<FsFixture>; 2] = [OnceLock::new(), OnceLock::new()];
        FIXTURES[usize::from(is_small)]
            .get_or_init(|| FsFixture::build(is_small).expect("cannot build the fixture"))
    }

    fn build(is_small: bool) -> Result<FsFixture> {
        let (block_bytes, journals, names) = if is_small { (1024, 1, 700) } else { (4096, 2, 300) };
        let mut disk = (SIZE, SparseBytes::default());
        let options = MkfsOptions {
            block_bytes,
            journals,
            journal_mib: Some(8),
            group_mib: Some(32),
            ..MkfsOptions::default()
        };

        MkfsPlan::new(SIZE, options)?.write(&mut disk, &mut |_| ())?;
        let (mut mount, _) = BlockingMount::open(
            disk,
            FsOptions { quotas: QuotaMode::Account, ..FsOptions::default() },
            Timestamp(9, 9),
        )?;

        fill(&mut mount, b"all", names)?;

        // Shrink the large files, because all data is read after each repair.
        for line in
            list_tree(&mut mount)?.iter().filter(|line| (200_000..=3_000_000).contains(&line.inode.size))
        {
            let at = line.inode.inum.addr;
            mount.change(&[], |change| {
                gfs2_core::fs::file_data::truncate(change, at, 210_000.min(line.inode.size))
            })?;
            mount.until_done(|change| gfs2_core::fs::file_data::continue_truncate(change, at))?;
        }

        let root = mount.file_system().system().superblock.root.addr;
        let new = |mode| gfs2_core::fs::namespace::NewInode { mode, ..Default::default() };

        // Subdirectories of the root are placed in other resource groups.
        for top in 0..4 {
            let name = format!("top-{top}").into_bytes();
            let at = mount
                .change(&[], |change| gfs2_core::fs::namespace::create(change, root, &name, &new(0o40_755)))?
                .inum
                .addr;

            for number in 0..if top == 0 { 120 } else { 3 } {
                let name = format!("file-{number:030}").into_bytes();
                let file = mount.change(&[], |change| {
                    gfs2_core::fs::namespace::create(change, at, &name, &new(0o100_644))
                })?;
                mount.write(file.inum.addr, 0, &name.repeat(if number < 3 { 300 } else { 1 }))?;
            }
        }

        mount.change(&[], |change| quota::set(change, Owner::User(1000), 5000, 4000))?;
        let mut disk = mount.close()?;
        let system = SystemFiles::find(&mut disk)?;
        let lines = list_disk(&mut disk)?;
        let mut fixture = FsFixture { bytes: disk.1, system, lines, owned_blocks: Vec::new() };
        let inodes: BTreeMap<u64, Dinode> =
            fixture.lines.iter().map(|line| (line.inode.inum.addr, line.inode)).collect();

        for inode in inodes.values() {
            fixture.record_owned_blocks(inode);
        }
        Ok(fixture)
    }

    pub(crate) fn block(&self, at: u64) -> Vec<u8> {
        let mut block = vec![0; self.system.geometry.block_bytes];
        self.bytes.read(at * self.system.geometry.bytes(), &mut block);
        block
    }

    /// The non-zero pointers of a block from byte `start` on, each with its disk offset.
    pub(crate) fn pointers(&self, at: u64, start: usize) -> Vec<(u64, u64)> {
        let block = self.block(at);
        let all = block[start..].as_chunks::<8>().0.iter().map(|to| u64::from_be_bytes(*to));
        (at * self.system.geometry.bytes() + start as u64..)
            .step_by(8)
            .zip(all)
            .filter(|(_, to)| *to != 0)
            .collect()
    }

    fn record_owned_blocks(&mut self, dinode: &Dinode) {
        let inode = dinode.inum.addr;
        let bytes = self.system.geometry.bytes();
        let is_hashed = dinode.has(gfs2_formats::ondisk::DinodeFlags::EXHASH);
        let mut todo: Vec<_> = match dinode.height > 0 || is_hashed {
            true => self
                .pointers(inode, Dinode::BYTES)
                .into_iter()
                .map(|pointer| (pointer, dinode.height == 1 && !is_hashed))
                .collect(),
            false => Vec::new(),
        };

        todo.extend((dinode.attributes != 0).then_some(((inode * bytes + 168, dinode.attributes), false)));
        while let Some(((pointer, at), is_data)) = todo.pop() {
            let block = self.block(at);
            let kind = MetaType::of(&block).filter(|_| !is_data);
            if self.owned_blocks.last().is_some_and(|last| last.at == at) {
                continue;
            }

            self.owned_blocks.push(OwnedBlock { at, kind, inode, pointer });
            match kind {
                Some(MetaType::Indirect | MetaType::Table) => {
                    todo.extend(self.pointers(at, HEADER_BYTES).into_iter().map(|to| (to, false)));
                }
                Some(MetaType::Leaf) if Leaf::read(&block).next != 0 => {
                    todo.push(((at * bytes + 32, Leaf::read(&block).next), false));
                }
                Some(MetaType::Attributes) => {
                    let entries = xattr::entries(at, &block, self.system.superblock.format).flatten();
                    todo.extend(
                        entries
                            .flat_map(|entry| entry.blocks().collect::<Vec<_>>())
                            .map(|to| ((0, to), false)),
                    );
                }
                _ => {}
            }
        }
    }

    /// Writes `disk`, which must be the size of a fixture, to a sparse file.
    pub fn export(disk: &mut dyn Disk, path: &Path) -> Result<()> {
        let mut file = FileDisk::create(path, SIZE)?;
        let mut chunk = vec![0; 64 << 10];
        let zeroes = vec![0; 64 << 10];

        for at in (0..SIZE).step_by(chunk.len()) {
            disk.read(at, &mut chunk)?;
            if chunk != zeroes {
                file.write(at, &chunk)?;
            }
        }
        Ok(())
    }

    /// Checks that `disk`, the repaired copy of `corrupted`, is consistent and still has everything that the corruption
    /// did not touch.
    pub fn verify_repair(&self, disk: &mut dyn Disk, corrupted: &CorruptedImage) -> Result<()> {
        let (outcome, findings) = run_fsck(disk, true)?;
        ensure!(outcome.unrepaired == 0, "a second pass found {findings:#?}");

        let after = list_disk(disk)?;
        let by_path: BTreeMap<&str, &ListingLine> =
            after.iter().map(|line| (line.path.as_str(), line)).collect();
        let by_inode: BTreeMap<u64, &ListingLine> =
            after.iter().map(|line| (line.inode.inum.addr, line)).collect();
        let moved = self.lines.iter().filter(|line| corrupted.renamed.contains(&line.inode.inum.addr));
        let moved: Vec<String> = moved
            .map(|line| if line.path == "." { String::new() } else { format!("{}/", line.path) })
            .collect();

        for line in self.lines.iter().filter(|line| !corrupted.touched.contains(&line.inode.inum.addr)) {
            let may_move = moved.iter().any(|top| format!("{}/", line.path).starts_with(top));
            let found =
                if may_move { by_inode.get(&line.inode.inum.addr) } else { by_path.get(line.path.as_str()) };
            let mut found = (*found.with_context(|| format!("{} is missing", line.path))?).clone();

            // The corruption may have destroyed another link to the file.
            if !corrupted.renamed.is_empty() && found.inode.links < line.inode.links {
                found.inode.links = line.inode.links;
            }

            ensure!(
                significant_attributes(&found) == significant_attributes(line),
                "{line}\nbecame\n{found}"
            );
        }

        let is_lossless = corrupted.touched.is_empty() && corrupted.renamed.is_empty();
        match after.len() == self.lines.len() || !is_lossless {
            true => Ok(()),
            false => Err(anyhow!("the number of paths changed from {} to {}", self.lines.len(), after.len())),
        }
    }
}
