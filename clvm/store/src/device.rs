//! Devices that may be PVs.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};

use base::lock;
use rustix::fs::{Advice, FlockOperation, Mode, OFlags, fadvise};
use rustix::io::Errno;

use crate::Identity;

/// Pages of the kernel's cache; what it keeps of a disk it keeps by these.
const PAGE_BYTES: u64 = 4096;
/// How long a device that hangs is kept open for a process that ends.
const KEPT_SECONDS: &str = "30";

/// A device that can be read and written by whoever waits for it.
pub trait Device: Send + Sync {
    /// As users know it: `/dev/sdb`, or the name that the node daemon has for it.
    fn name(&self) -> &str;
    /// Its size.
    fn size_bytes(&self) -> u64;
    /// Which file or kernel device it is; `None` for a device of the node daemon.
    fn identity(&self) -> Option<Identity> {
        None
    }
    /// Whether another user, such as an iSCSI target, has it open exclusively.
    fn is_claimed(&self) -> bool {
        false
    }
    /// Closes it until the next read or write, so that this process does not count as its user.
    fn close(&self) {}
    /// 1 for a device of the node daemon, which may be backed by a file or kernel device.
    fn layer(&self) -> u8 {
        0
    }
    /// Fills `bytes` with what is at `offset` now, also where another machine wrote it.
    ///
    /// # Errors
    /// The device does not have all of them.
    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()>;
    /// Writes; durable after the next [`Device::flush`].
    ///
    /// # Errors
    /// Some of the bytes may have been written.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Everything that was written is on the medium.
    ///
    /// # Errors
    /// Nobody knows what is there.
    fn flush(&self) -> io::Result<()>;
    /// The device hangs, and the process is to end all the same.
    fn leave(&self) {}
}

impl fmt::Debug for dyn Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A regular file, or a block device of the kernel. It is open for writing from the first write on: whoever closes a disk that was open for
/// writing has udev look at it anew, and a report is not to do that.
#[derive(Debug)]
pub struct FileDevice {
    name: String,
    identity: Identity,
    handles: Mutex<Handles>,
    size_bytes: u64,
}

#[derive(Debug, Default)]
struct Handles {
    reader: Option<Arc<File>>,
    writer: Option<Arc<File>>,
}

/// Opens a file or a block device for reading. Opening anything else could block.
fn open_disk(path: &Path) -> io::Result<(File, Identity)> {
    let identify = |metadata| {
        let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "neither a file nor a block device");
        Identity::from_metadata(&metadata).ok_or_else(invalid)
    };
    identify(std::fs::metadata(path)?)?;
    let file = File::open(path)?;
    let identity = identify(file.metadata()?)?;
    Ok((file, identity))
}

impl FileDevice {
    /// Opens it.
    ///
    /// # Errors
    /// There is none, or it is neither a file nor a block device.
    pub fn open(path: &Path) -> io::Result<FileDevice> {
        let (mut file, identity) = open_disk(path)?;
        let size_bytes = file.seek(SeekFrom::End(0))?;
        let handles = Mutex::new(Handles { reader: Some(Arc::new(file)), writer: None });
        Ok(FileDevice { name: path.to_string_lossy().into_owned(), identity, handles, size_bytes })
    }

    fn is_block(&self) -> bool {
        matches!(self.identity, Identity::Block(_))
    }

    fn reader(&self) -> io::Result<Arc<File>> {
        if let Some(reader) = &lock(&self.handles).reader {
            return Ok(Arc::clone(reader));
        }
        let (file, identity) = open_disk(Path::new(&self.name))?;
        if identity != self.identity {
            return Err(io::Error::other("it is no longer the device that was scanned"));
        }
        Ok(Arc::clone(lock(&self.handles).reader.insert(Arc::new(file))))
    }

    /// The same device, and not what has its name by now.
    fn writer(&self) -> io::Result<Arc<File>> {
        if let Some(writer) = &lock(&self.handles).writer {
            return Ok(Arc::clone(writer));
        }
        let reader = self.reader()?;
        let same = format!("/proc/self/fd/{}", reader.as_raw_fd());
        let opened = OpenOptions::new().read(true).write(true).open(same)?;
        Ok(Arc::clone(lock(&self.handles).writer.get_or_insert(Arc::new(opened))))
    }

    /// Another machine may have written to a shared disk since the kernel read these pages.
    fn forget_pages(&self, file: &File, offset: u64, bytes: usize) {
        if self.is_block() {
            let start = offset - offset % PAGE_BYTES;
            let len = std::num::NonZeroU64::new((offset - start + bytes as u64).next_multiple_of(PAGE_BYTES));
            // Without it, the pages are as fresh as they were.
            let _ = fadvise(file, start, len, Advice::DontNeed);
        }
    }
}

impl Device for FileDevice {
    fn name(&self) -> &str {
        &self.name
    }

    fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let file = self.reader()?;
        self.forget_pages(&file, offset, bytes.len());
        file.read_exact_at(bytes, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // A page is read before a part of it is written.
        self.forget_pages(&*self.reader()?, offset, bytes.len());
        if offset.saturating_add(bytes.len() as u64) > self.size_bytes {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "beyond the end of the device"));
        }
        self.writer()?.write_all_at(bytes, offset)
    }

    fn flush(&self) -> io::Result<()> {
        let writer = lock(&self.handles).writer.clone();
        writer.map_or_else(|| self.reader(), Ok)?.sync_data()
    }

    fn identity(&self) -> Option<Identity> {
        Some(self.identity)
    }

    fn is_claimed(&self) -> bool {
        if self.is_block() {
            return is_used(Path::new(&self.name)).unwrap_or(false);
        }
        let probe = |file: File| rustix::fs::flock(file, FlockOperation::NonBlockingLockShared);
        File::open(&self.name).is_ok_and(|file| probe(file) == Err(Errno::WOULDBLOCK))
    }

    fn close(&self) {
        let handles = std::mem::take(&mut *lock(&self.handles));
        drop(handles);
    }

    /// Who closes a block device last waits for what is being read, and cannot be ended. So somebody else keeps it open until this
    /// process is gone.
    fn leave(&self) {
        let reader = lock(&self.handles).reader.clone();
        let Some(Ok(file)) = reader.map(|file| file.try_clone()) else { return };
        if self.is_block() {
            let mut keeper = Command::new("sleep");
            keeper.arg(KEPT_SECONDS).stdin(file).stdout(Stdio::null()).stderr(Stdio::null());
            // Without it, the end takes as long as the device.
            drop(keeper.current_dir("/").process_group(0).spawn());
        }
    }
}

/// Whether the kernel uses a device itself: for a file system, as swap, or below another device. Files are never used by it.
///
/// # Errors
/// It cannot be opened.
pub fn is_used(path: &Path) -> io::Result<bool> {
    if !std::fs::metadata(path)?.file_type().is_block_device() {
        return Ok(false);
    }
    let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
    match rustix::fs::open(path, flags, Mode::empty()) {
        Ok(_) => Ok(false),
        Err(Errno::BUSY) => Ok(true),
        Err(e) => Err(e.into()),
    }
}

/// Opens a file or a kernel device.
///
/// # Errors
/// There is none.
pub fn open(path: &Path) -> io::Result<Arc<dyn Device>> {
    Ok(Arc::new(FileDevice::open(path)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_a_device_that_does_not_grow() {
        let folder = world::Folder::new();
        let path = folder.put("disk", vec![7; 8192]);
        let device = open(&path).unwrap();
        assert_eq!((device.size_bytes(), device.name()), (8192, path.to_str().unwrap()));
        device.write(512, &[1; 512]).unwrap();
        device.flush().unwrap();
        let mut bytes = [0; 1024];
        device.read(0, &mut bytes).unwrap();
        assert_eq!((bytes[511], bytes[512], bytes[1023]), (7, 1, 1));
        assert!(device.write(8000, &[1; 512]).is_err());
        assert!(device.read(8000, &mut bytes).is_err());
        assert!(open(folder.dir()).is_err());
    }

    #[test]
    fn closed_device_is_reopened_only_if_its_name_leads_to_it() {
        let folder = world::Folder::new();
        let path = folder.put("disk", vec![7; 8192]);
        let device = open(&path).unwrap();
        device.close();
        device.write(0, &[1; 512]).unwrap();
        device.close();
        std::fs::rename(folder.put("other", vec![7; 8192]), &path).unwrap();
        assert!(device.write(0, &[1; 512]).is_err());
    }

    #[test]
    fn who_only_reads_has_nothing_open_for_writing() {
        let folder = world::Folder::new();
        let path = folder.put("disk", vec![7; 8192]);
        let is_writer = |entry: &std::fs::DirEntry| {
            let info = format!("/proc/self/fdinfo/{}", entry.file_name().display());
            let flags = std::fs::read_to_string(info).unwrap_or_default();
            let flags = flags.lines().find_map(|line| line.strip_prefix("flags:")).unwrap_or("0").trim();
            u32::from_str_radix(flags, 8).unwrap() & OFlags::ACCMODE.bits() != OFlags::RDONLY.bits()
        };
        let writers = || {
            let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
            let ours = open.filter(|entry| std::fs::read_link(entry.path()).is_ok_and(|to| to == path));
            ours.filter(is_writer).count()
        };
        let device = open(&path).unwrap();
        device.read(0, &mut [0; 512]).unwrap();
        device.flush().unwrap();
        assert_eq!(writers(), 0);
        // The name may lead elsewhere by now.
        let other = folder.path("other");
        std::fs::rename(&path, &other).unwrap();
        device.write(0, &[1; 512]).unwrap();
        device.flush().unwrap();
        assert_eq!((std::fs::read(&other).unwrap()[0], path.exists()), (1, false));
    }
}
