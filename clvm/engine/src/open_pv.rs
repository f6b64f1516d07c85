//! An open PV, and metadata access to a device of the registry.

use std::io;
use std::path::Path;
use std::sync::Arc;

use block::{BlockDevice, IoError};
use clvm_api::store::DiskIdentity;
use reactor::BlockingDevice;

/// A registry device, adapted for reading and writing metadata.
#[derive(Debug)]
pub(crate) struct RegistryDevice {
    pub name: String,
    pub device: Arc<dyn BlockDevice>,
}

impl clvm_api::store::Device for RegistryDevice {
    fn name(&self) -> &str {
        &self.name
    }

    fn size_bytes(&self) -> u64 {
        self.device.geometry().size_bytes
    }

    fn layer(&self) -> u8 {
        1
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let (start, skip, len) = align_to_blocks(&*self.device, offset, bytes.len() as u64);
        let read = BlockingDevice::open(Arc::clone(&self.device))?.read(start, len).map_err(io_error)?;
        bytes.copy_from_slice(&read[skip..skip + bytes.len()]);
        Ok(())
    }

    /// The write is durable when this returns.
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (start, skip, len) = align_to_blocks(&*self.device, offset, bytes.len() as u64);
        let blocking = BlockingDevice::open(Arc::clone(&self.device))?;
        if (skip, len) == (0, bytes.len()) {
            return blocking.write(offset, bytes, true).map_err(io_error);
        }

        let mut blocks = blocking.read(start, len).map_err(io_error)?;
        blocks[skip..skip + bytes.len()].copy_from_slice(bytes);
        blocking.write(start, &blocks, true).map_err(io_error)
    }

    fn flush(&self) -> io::Result<()> {
        BlockingDevice::open(Arc::clone(&self.device))?.flush().map_err(io_error)
    }
}

fn io_error(error: IoError) -> io::Error {
    error.errno.map_or_else(|| io::Error::other(error), io::Error::from_raw_os_error)
}

/// Expands a byte range to whole blocks. Returns their start, the range's offset within them, and their length.
fn align_to_blocks(device: &dyn BlockDevice, offset: u64, bytes: u64) -> (u64, usize, usize) {
    let block = u64::from(device.geometry().logical_block_bytes);
    let start = offset / block * block;
    (start, (offset - start) as usize, ((offset + bytes).next_multiple_of(block) - start) as usize)
}

/// The device of a PV with active volumes. A file or kernel device is locked against other processes while it is open.
#[derive(Clone, Debug)]
pub(crate) struct OpenPv {
    pub name: String,
    pub device: Arc<dyn BlockDevice>,
    /// The file or kernel device that was opened, or `None` for a registry device.
    pub identity: Option<DiskIdentity>,
}

impl OpenPv {
    /// Returns a handle for reading the PV's label. A file or kernel device is reopened by name, so it may be a different disk by
    /// now.
    pub fn reader(&self) -> io::Result<Arc<dyn clvm_api::store::Device>> {
        match self.identity {
            Some(_) => clvm_api::store::open(Path::new(&self.name)),
            None => {
                Ok(Arc::new(RegistryDevice { name: self.name.clone(), device: Arc::clone(&self.device) }))
            }
        }
    }
}

/// Returns a value that identifies a registry device under all of its names.
pub(crate) fn address(device: &Arc<dyn BlockDevice>) -> usize {
    Arc::as_ptr(device).cast::<()>().addr()
}
