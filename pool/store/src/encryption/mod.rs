//! Encrypts the areas that hold the users' data or secrets. A sector's tweak is its position in its area, so an area can move between disks.

mod device;

use std::borrow::Cow;
use std::sync::Arc;

use block::Buf;
use clvm_core::map::{MappedVolume, MappingTable};
use pool_catalog::PoolResult;
use pool_crypto::DataKey;

use self::device::EncryptedDevice;
use crate::disk::whole_table;

/// An encrypted area. The value is added to its positions, so that no two sectors have one tweak.
#[derive(Clone, Copy, Debug)]
#[repr(u64)]
pub(crate) enum Area {
    Data = 0,
    Log = 1 << 62,
    Journal = 1 << 63,
}

/// A pool's cipher. Without a key, it changes nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cipher(Option<Arc<DataKey>>);

impl Cipher {
    pub fn new(key: Option<DataKey>) -> Cipher {
        Cipher(key.map(Arc::new))
    }

    pub fn key(&self) -> Option<&DataKey> {
        self.0.as_deref()
    }

    pub fn encrypt<'a>(&self, area: Area, position: u64, plain: &'a [u8]) -> Cow<'a, [u8]> {
        let mut data = Cow::Borrowed(plain);
        if let Some(key) = &self.0 {
            key.cipher().encrypt(area as u64 + position, data.to_mut());
        }

        data
    }

    pub fn decrypt(&self, area: Area, position: u64, mut data: Buf) -> Buf {
        if let Some(key) = &self.0 {
            key.cipher().decrypt(area as u64 + position, &mut data);
        }

        data
    }

    /// The plaintext of the area that `table` maps.
    pub fn table(&self, area: Area, table: MappingTable) -> PoolResult<MappingTable> {
        let Some(key) = self.0.clone() else { return Ok(table) };

        whole_table(Arc::new(EncryptedDevice { lower: MappedVolume::new(table), key, base: area as u64 }))
    }
}
