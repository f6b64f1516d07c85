//! Finds out whether two paths lead to the same storage.
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

/// The maximum number of partitions and loop devices on top of each other.
const DEPTH_MAX: usize = 8;

/// A block device or a file, independent of its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Storage {
    Block(u64),
    File { file_system: u64, inode: u64 },
}

impl Storage {
    fn at(path: &Path) -> Option<Storage> {
        let metadata = fs::metadata(path).ok()?;
        if metadata.file_type().is_block_device() {
            return Some(Storage::Block(metadata.rdev()));
        }

        metadata.is_file().then(|| Storage::File { file_system: metadata.dev(), inode: metadata.ino() })
    }

    fn attribute(self, name: &str) -> Option<String> {
        let Storage::Block(number) = self else { return None };
        let path =
            format!("/sys/dev/block/{}:{}/{name}", rustix::fs::major(number), rustix::fs::minor(number));

        Some(fs::read_to_string(path).ok()?.trim_end_matches('\n').to_owned())
    }

    /// The disk of a partition, or the file of a loop device.
    fn lower(self) -> Option<Storage> {
        if self.attribute("partition").is_none() {
            return Storage::at(self.attribute("loop/backing_file")?.as_ref());
        }

        let number = self.attribute("../dev")?;
        let (major, minor) = number.split_once(':')?;
        Some(Storage::Block(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?)))
    }

    fn covers_lower(self) -> bool {
        ["loop/offset", "loop/sizelimit"].iter().all(|name| self.attribute(name).as_deref() == Some("0"))
    }
}

/// What a path leads to, followed by everything that contains it. It is empty if the path leads nowhere.
#[derive(Clone, Debug)]
pub(crate) struct Stack(Vec<Storage>);

impl Stack {
    pub fn at(path: &str) -> Stack {
        let all = std::iter::successors(Storage::at(path.as_ref()), |storage| storage.lower());

        // A loop device on a whole file is only another name for that file.
        Stack(
            all.take(DEPTH_MAX)
                .filter(|storage| !storage.covers_lower() || storage.lower().is_none())
                .collect(),
        )
    }

    pub fn is_same(&self, other: &Stack) -> bool {
        !self.0.is_empty() && self.0 == other.0
    }

    /// Whether one contains the other. Two partitions of a disk do not overlap.
    pub fn overlaps(&self, other: &Stack) -> bool {
        let is_within =
            |inner: &Stack, outer: &Stack| outer.0.first().is_some_and(|top| inner.0.contains(top));

        is_within(self, other) || is_within(other, self)
    }
}
