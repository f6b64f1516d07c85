//! A target for tests/fuzz that mounts and uses untrusted file system images.

use std::sync::OnceLock;

use block::{IoError, IoErrorKind, SparseBytes};
use gfs2_core::fs::namespace::NewInode;
use gfs2_core::fs::xattr::XattrPrecondition;
use gfs2_core::fs::{
    BlockingMount, BlockingOpError, FsOptions, QuotaMode, Timestamp, directory, file_data, namespace, xattr,
};
use gfs2_formats::make::{MkfsOptions, MkfsPlan};
use gfs2_formats::ondisk::{Disk, InodeType, MetaType, Overlay};

use crate::fill;

const SIZE: u64 = 24 << 20;
const BLOCK: usize = 1024;
/// The maximum number of inodes to visit.
const VISITED_INODES_MAX: usize = 60;
/// The input bytes per patch: a block, an offset in it, and the new content.
const PATCH_BYTES: usize = 8;

/// A valid, read-only file system and the addresses of its metadata blocks.
struct ValidImage {
    bytes: Vec<u8>,
    metadata: Vec<u64>,
}

impl Disk for &ValidImage {
    fn size_bytes(&self) -> u64 {
        SIZE
    }

    fn read(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), IoError> {
        let found = usize::try_from(at).ok().and_then(|at| self.bytes.get(at..at.checked_add(bytes.len())?));
        bytes.copy_from_slice(found.ok_or(IoError::at(IoErrorKind::OutOfRange, at))?);
        Ok(())
    }

    fn write(&mut self, at: u64, _: &[u8]) -> Result<(), IoError> {
        Err(IoError::at(IoErrorKind::ReadOnly, at))
    }

    fn flush(&mut self) -> Result<(), IoError> {
        Ok(())
    }
}

fn options() -> FsOptions {
    FsOptions { quotas: QuotaMode::On, cached_bytes: 1 << 20, ..FsOptions::default() }
}

/// Builds the file system, with a journal that needs replay.
fn build_valid_image() -> ValidImage {
    let mut disk = (SIZE, SparseBytes::default());
    let plan = MkfsPlan::new(SIZE, MkfsOptions { block_bytes: BLOCK as u32, ..MkfsOptions::default() });
    plan.expect("the mkfs options are valid")
        .write(&mut disk, &mut |_| ())
        .expect("in-memory writes cannot fail");

    let (mut mount, _) =
        BlockingMount::open(disk, options(), Timestamp(9, 9)).expect("a new file system can be mounted");
    fill(&mut mount, b"all", 300).expect("the file system has enough space");
    mount.sync().expect("in-memory writes cannot fail");

    let mut disk = mount.abandon();
    let mut bytes = vec![0; SIZE as usize];
    disk.read(0, &mut bytes).expect("in-memory reads cannot fail");

    let mut metadata = Vec::new();
    let mut headers = 0;

    for (at, block) in (0..).zip(bytes.chunks_exact(BLOCK)) {
        // A few of the journal's thousands of headers are enough.
        headers += u32::from(MetaType::of(block) == Some(MetaType::LogHeader));
        if MetaType::of(block).is_some_and(|kind| kind != MetaType::LogHeader || headers.is_multiple_of(500))
        {
            metadata.push(at);
        }
    }

    ValidImage { bytes, metadata }
}

/// Reads and modifies the files. Operations on corrupt structures may return errors, but must not panic.
fn exercise<D: Disk>(mount: &mut BlockingMount<D>) -> Result<(), BlockingOpError> {
    let root = mount.file_system().system().superblock.root.addr;
    let mut todo = vec![root];

    for _ in 0..VISITED_INODES_MAX {
        let Some(at) = todo.pop() else { break };
        for name in mount.run_read_only(|view| xattr::list(view, at)).unwrap_or_default().iter().take(9) {
            drop(mount.run_read_only(|view| xattr::get(view, at, name)));
        }

        let Ok(inode) = mount.run_read_only(|view| file_data::stat(view, at, None)) else { continue };
        if inode.is_directory() {
            let found = mount.run_read_only(|view| directory::read(view, at, 0, 20)).unwrap_or_default();
            let found = found.iter().filter(|entry| entry.name != b"." && entry.name != b"..");
            todo.extend(found.take(20).map(|entry| entry.inum.addr));

            let new = NewInode { mode: 0o100_600, ..NewInode::default() };
            drop(mount.change(&[], |change| namespace::create(change, at, b"a new name", &new)));
            continue;
        }

        drop(mount.read(at, inode.size / 2, 5000));
        drop(mount.run_read_only(|view| file_data::seek(view, at, 9, false)));

        if inode.kind() == Some(InodeType::File) {
            drop(mount.write(at, inode.size / 3, &[5; 3000]));
            drop(
                mount.change(&[], |change| {
                    xattr::set(change, at, b"user.x", &[1; 900], XattrPrecondition::Any)
                }),
            );

            drop(mount.change(&[], |change| file_data::truncate(change, at, inode.size / 4)));
        }
    }

    for entry in mount.run_read_only(|view| directory::read(view, root, 0, 20))? {
        let is_directory = entry.kind == InodeType::Directory;
        let unlinked = mount.change(&[], |change| namespace::remove(change, root, &entry.name, is_directory));
        drop(unlinked.and_then(|unlinked| mount.release(unlinked)));
    }

    mount.reap()?;
    mount.sync()
}

/// Patches a valid file system as `input` specifies. Then checks it, repairs it, or mounts and uses it.
///
/// Panics if corrupt metadata makes the code under test panic.
pub fn fuzz(input: &[u8]) {
    static IMAGE: OnceLock<ValidImage> = OnceLock::new();

    let valid_image = IMAGE.get_or_init(build_valid_image);
    let mut disk = Overlay::new(valid_image);

    for patch in input.chunks_exact(PATCH_BYTES) {
        let block = u16::from_le_bytes([patch[0], patch[1]]);
        let offset = u16::from_le_bytes([patch[2], patch[3]]);
        let block = valid_image.metadata[usize::from(block) % valid_image.metadata.len()];
        let at = block * BLOCK as u64 + u64::from(offset) % (BLOCK as u64 - 4);

        disk.write(at, &patch[4..]).expect("in-memory writes cannot fail");
    }

    // Checking, repairing and mounting are all slow, so run only one of them. The first byte of the input selects it.
    if input.first().is_some_and(|byte| byte & 3 == 1) {
        drop(gfs2_formats::check::check(&mut disk));
    } else if input.first().is_some_and(|byte| byte & 3 == 3) {
        drop(crate::run_fsck(&mut disk, input.get(1).is_some_and(|byte| byte & 0x80 != 0)));
    } else if let Ok((mut mount, _)) = BlockingMount::open(disk, options(), Timestamp(10, 10)) {
        drop(exercise(&mut mount));
        drop(mount.close());
    }
}

#[cfg(test)]
mod tests {
    use base::Entropy;
    use base::random::SeededRandom;

    /// Applies random corruption, biased toward small numbers because most fields hold those.
    #[test]
    fn corrupt_file_system_does_not_panic() {
        let inputs = std::env::var("INPUTS").ok().and_then(|inputs| inputs.parse().ok()).unwrap_or(60);
        for seed in 0..inputs {
            let mut random = SeededRandom::new(seed);
            let mut input = vec![0; super::PATCH_BYTES * (1 + random.below(6) as usize)];
            random.fill(&mut input);

            for patch in input.chunks_exact_mut(super::PATCH_BYTES) {
                // Most fields are in the first bytes of a block.
                if random.below(3) > 0 {
                    (patch[2], patch[3]) = (patch[2] & 0xfc, 0);
                }
                if random.below(2) == 0 {
                    patch[4..7].fill(0);
                }
            }

            let result = std::panic::catch_unwind(|| super::fuzz(&input));
            assert!(result.is_ok(), "seed {seed}: {input:?}");
        }
    }
}
