//! A quorum disk as a device: of the registry, of the machine, or a file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::Root;
use block::BlockDevice;
use ha_conf::qdisk::{Damage, Header, Layout};
use reactor::{Blocking, FileDevice, FileError, FileOptions};

/// The sectors of most devices.
const SECTOR: u32 = 512;

/// A device, and where things are on it. For the thread that opened it.
pub struct QuorumDevice {
    /// The way to it.
    pub blocks: Blocking,
    /// Bytes of a sector.
    pub sector: u32,
    /// Where things are.
    pub layout: Layout,
}

impl QuorumDevice {
    /// Opens a block device or a file: a device past the page cache, since other machines write there. Nobody else may have it
    /// in use where it is `exclusive`.
    pub fn open(path: &Path, write: bool, exclusive: bool) -> Result<QuorumDevice, String> {
        let is_file = std::fs::metadata(path).map_err(|e| format!("{}: {e}", path.display()))?.is_file();
        let options = |block_bytes| FileOptions {
            direct: !is_file,
            sync: write,
            read_only: !write,
            block_bytes,
            exclusive,
            lends: false,
        };
        let (device, sector) = match FileDevice::open(path, options(SECTOR)) {
            Err(FileError::BlockSize { own, .. }) => (FileDevice::open(path, options(own)), own),
            opened => (opened, SECTOR),
        };
        let device = device.map_err(|e| e.to_string())?;
        let mut disk = QuorumDevice::of(&path.display().to_string(), Arc::new(device), sector)?;
        // A file has the sectors that it was made for.
        if let Some(own) = disk.header().ok().filter(|_| is_file).and_then(|h| h.sector)
            && let Some(layout) = Layout::new(own)
        {
            (disk.sector, disk.layout) = (own, layout);
        }
        Ok(disk)
    }

    /// Opens a device of the registry, which has that name.
    pub fn registered(name: &str, device: Arc<dyn BlockDevice>) -> Result<QuorumDevice, String> {
        let sector = device.geometry().logical_block_bytes;
        QuorumDevice::of(name, device, sector)
    }

    fn of(name: &str, device: Arc<dyn BlockDevice>, sector: u32) -> Result<QuorumDevice, String> {
        let blocks = Blocking::open(device).map_err(|e| format!("{name}: {e}"))?;
        let layout = Layout::new(sector)
            .ok_or_else(|| format!("{name}: no quorum disk has sectors of {sector} bytes"))?;
        Ok(QuorumDevice { blocks, sector, layout })
    }

    /// Reads whole sectors.
    pub fn read(&self, offset: u64, bytes: usize) -> Result<Vec<u8>, String> {
        let block = self.blocks.read(offset, bytes);
        block.map(|b| b.to_vec()).map_err(|e| format!("read at {offset}: {e}"))
    }

    /// Writes whole sectors, and has them on the medium.
    pub fn write(&self, offset: u64, block: &[u8]) -> Result<(), String> {
        self.blocks.write(offset, block, true).map_err(|e| format!("write at {offset}: {e}"))
    }

    /// Its header. A device that cannot be read has none.
    pub fn header(&self) -> Result<Header, Damage> {
        let block = self.read(self.layout.header(), self.layout.sector()).map_err(|_| Damage::Short)?;
        Header::decode(&block)
    }
}

/// The machine's block devices that nothing else is made of, by name. A root without a /sys shares those of the machine.
pub fn block_devices(root: &Root) -> Vec<PathBuf> {
    let machine = Root::default();
    let root = if root.join("/sys").exists() { root } else { &machine };
    let Ok(entries) = std::fs::read_dir(root.join("/sys/class/block")) else { return Vec::new() };
    let free =
        |dir: &Path| std::fs::read_dir(dir.join("holders")).map_or(true, |mut all| all.next().is_none());
    let mut found: Vec<PathBuf> = entries
        .flatten()
        .filter(|e| free(&e.path()))
        .map(|e| root.join("/dev").join(e.file_name().to_string_lossy().replace('!', "/")))
        .collect();
    found.sort();
    found
}
