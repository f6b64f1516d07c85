//! Devices that may be PVs.

use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use base::lock;
use runtime::own_devices;
use rustix::fs::{Advice, FlockOperation, Mode, OFlags, fadvise};
use rustix::io::Errno;

use crate::store::DiskIdentity;

/// The page size, which is the granularity of the kernel's cache of a disk.
const PAGE_BYTES: u64 = 4096;
/// For how many seconds at most a helper process keeps a hung device open, so that this process can exit.
const HUNG_DEVICE_HOLD_SECS: &str = "30";

/// A device with blocking reads and writes.
pub trait Device: Send + Sync {
    /// Returns the name that users know: a path such as `/dev/sdb`, or the node daemon's name for the device.
    fn name(&self) -> &str;
    /// Returns the device's size.
    fn size_bytes(&self) -> u64;
    /// Identifies the file or kernel device. Returns `None` for a device of the node daemon.
    fn identity(&self) -> Option<DiskIdentity> {
        None
    }
    /// Whether another user, such as an iSCSI target, has the device open exclusively.
    fn is_claimed(&self) -> bool {
        false
    }
    /// Closes the device until the next read or write, so that this process does not count as its user.
    fn close(&self) {}
    /// Returns the stacking level: 0 for a file or kernel device, and 1 for a device of the node daemon, which may be stacked on
    /// either.
    fn layer(&self) -> u8 {
        0
    }
    /// Reads the current data at `offset`, even if another host wrote it.
    ///
    /// # Errors
    /// The device cannot supply all the bytes.
    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()>;
    /// Writes data, which is durable after the next [`Device::flush`].
    ///
    /// # Errors
    /// The write failed. Some of the bytes may have been written.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Puts all earlier writes on stable storage.
    ///
    /// # Errors
    /// The flush failed, and the on-disk state is unknown.
    fn flush(&self) -> io::Result<()>;
    /// Lets the process exit even though this device hangs.
    fn abandon(&self) {}
}

impl fmt::Debug for dyn Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A regular file or a kernel block device. It is opened for writing only on the first write. Closing a disk that was open for
/// writing makes udev rescan it, and a reporting command must not cause that.
#[derive(Debug)]
pub struct FileDevice {
    name: String,
    identity: DiskIdentity,
    handles: Mutex<Handles>,
    size_bytes: u64,
}

#[derive(Debug, Default)]
struct Handles {
    reader: Option<Arc<File>>,
    writer: Option<Arc<File>>,
}

/// Opens a file or a block device for reading. Other file types are rejected, because opening them could block.
fn open_disk(path: &Path) -> io::Result<(File, DiskIdentity)> {
    let identify = |metadata| {
        let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "neither a file nor a block device");
        DiskIdentity::from_metadata(&metadata).ok_or_else(invalid)
    };

    own_devices::check(path)?;
    identify(std::fs::metadata(path)?)?;
    let file = File::open(path)?;
    let identity = identify(file.metadata()?)?;
    Ok((file, identity))
}

impl FileDevice {
    /// Opens a file or block device for reading.
    ///
    /// # Errors
    /// The path does not exist, or is neither a file nor a block device.
    pub fn open(path: &Path) -> io::Result<FileDevice> {
        let (mut file, identity) = open_disk(path)?;
        let size_bytes = file.seek(SeekFrom::End(0))?;
        let handles = Mutex::new(Handles { reader: Some(Arc::new(file)), writer: None });
        Ok(FileDevice { name: path.to_string_lossy().into_owned(), identity, handles, size_bytes })
    }

    fn is_block(&self) -> bool {
        matches!(self.identity, DiskIdentity::Block(_))
    }

    fn reader(&self) -> io::Result<Arc<File>> {
        if let Some(reader) = &lock(&self.handles).reader {
            return Ok(Arc::clone(reader));
        }

        let (file, identity) = open_disk(Path::new(&self.name))?;
        if identity != self.identity {
            return Err(io::Error::other("the path no longer refers to the device that was scanned"));
        }

        Ok(Arc::clone(lock(&self.handles).reader.insert(Arc::new(file))))
    }

    /// Returns a writable handle to the same device, even if its name now refers to another device.
    fn writer(&self) -> io::Result<Arc<File>> {
        if let Some(writer) = &lock(&self.handles).writer {
            return Ok(Arc::clone(writer));
        }

        let reader = self.reader()?;
        let fd_path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        let opened = OpenOptions::new().read(true).write(true).open(fd_path)?;
        Ok(Arc::clone(lock(&self.handles).writer.get_or_insert(Arc::new(opened))))
    }

    /// Drops cached pages, because another host may have written to a shared disk since the kernel read them.
    fn drop_cached_pages(&self, file: &File, offset: u64, bytes: usize) -> io::Result<()> {
        if self.is_block() {
            let start = offset - offset % PAGE_BYTES;
            let len = std::num::NonZeroU64::new((offset - start + bytes as u64).next_multiple_of(PAGE_BYTES));
            fadvise(file, start, len, Advice::DontNeed)?;
        }
        Ok(())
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
        self.drop_cached_pages(&file, offset, bytes.len())?;
        file.read_exact_at(bytes, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // The kernel reads a page before it overwrites part of it, so the cached page must not be stale.
        self.drop_cached_pages(&*self.reader()?, offset, bytes.len())?;
        if offset.saturating_add(bytes.len() as u64) > self.size_bytes {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "write beyond the end of the device"));
        }

        self.writer()?.write_all_at(bytes, offset)
    }

    fn flush(&self) -> io::Result<()> {
        let writer = lock(&self.handles).writer.clone();
        writer.map_or_else(|| self.reader(), Ok)?.sync_data()
    }

    fn identity(&self) -> Option<DiskIdentity> {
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

    /// The last close of a block device waits for pending reads and cannot be interrupted. A helper process therefore keeps the
    /// device open until this process has exited.
    fn abandon(&self) {
        let reader = lock(&self.handles).reader.clone();
        let Some(Ok(file)) = reader.map(|file| file.try_clone()) else { return };

        if self.is_block() {
            // If this fails, the exit blocks for as long as the device hangs.
            drop(hold_until_exit(file, std::process::id()));
        }
    }
}

/// Starts a process that keeps `file` open until process `pid` has exited. Any longer, and it would block a logout or a deactivation
/// after the device has recovered.
fn hold_until_exit(file: File, pid: u32) -> io::Result<Child> {
    let mut holder = Command::new("timeout");
    holder.args([HUNG_DEVICE_HOLD_SECS, "tail", "-f", "-s", "0.1", &format!("--pid={pid}"), "/dev/null"]);
    holder.stdin(file).stdout(Stdio::null()).stderr(Stdio::null());

    holder.current_dir("/").process_group(0).spawn()
}

/// Whether the kernel itself uses a device: for a file system, as swap, or under another device. This is never true of a file.
///
/// # Errors
/// The device cannot be opened.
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
/// No such file or device exists.
pub fn open(path: &Path) -> io::Result<Arc<dyn Device>> {
    Ok(Arc::new(FileDevice::open(path)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_device_rejects_io_past_its_end() {
        let test_dir = world::TestDir::new();
        let path = test_dir.write_file("disk", vec![7; 8192]);
        let device = open(&path).unwrap();
        assert_eq!((device.size_bytes(), device.name()), (8192, path.to_str().unwrap()));

        device.write(512, &[1; 512]).unwrap();
        device.flush().unwrap();

        let mut bytes = [0; 1024];
        device.read(0, &mut bytes).unwrap();
        assert_eq!((bytes[511], bytes[512], bytes[1023]), (7, 1, 1));
        assert!(device.write(8000, &[1; 512]).is_err());
        assert!(device.read(8000, &mut bytes).is_err());
        assert!(open(test_dir.dir()).is_err());
    }

    #[test]
    fn holder_of_a_hung_device_ends_with_the_command() {
        let mut command = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let mut holder = hold_until_exit(File::open("/dev/zero").unwrap(), command.id()).unwrap();
        assert_eq!(holder.try_wait().unwrap(), None);

        command.wait().unwrap();
        assert!(holder.wait().unwrap().success(), "it has run into its timeout");
    }

    #[test]
    fn closed_device_is_reopened_only_if_path_is_same_file() {
        let test_dir = world::TestDir::new();
        let path = test_dir.write_file("disk", vec![7; 8192]);
        let device = open(&path).unwrap();
        device.close();
        device.write(0, &[1; 512]).unwrap();
        device.close();
        std::fs::rename(test_dir.write_file("other", vec![7; 8192]), &path).unwrap();
        assert!(device.write(0, &[1; 512]).is_err());
    }

    #[test]
    fn device_is_not_opened_for_writing_until_first_write() {
        let test_dir = world::TestDir::new();
        let path = test_dir.write_file("disk", vec![7; 8192]);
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

        // The write must reach the opened file even after that file has been renamed.
        let other = test_dir.path("other");
        std::fs::rename(&path, &other).unwrap();
        device.write(0, &[1; 512]).unwrap();
        device.flush().unwrap();
        assert_eq!((std::fs::read(&other).unwrap()[0], path.exists()), (1, false));
    }
}
