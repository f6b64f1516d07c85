//! AES-256-XTS from AWS-LC, whose safe wrapper does not offer that mode.
#![allow(unsafe_code)]

use std::ptr::{NonNull, null, null_mut};

use aws_lc_sys::{
    EVP_CIPHER_CTX, EVP_CIPHER_CTX_free, EVP_CIPHER_CTX_new, EVP_Cipher, EVP_CipherInit_ex, EVP_aes_256_xts,
};

/// Makes `EVP_CipherInit_ex` keep the direction.
const SAME_DIRECTION: i32 = -1;

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Decrypt = 0,
    Encrypt = 1,
}

/// An expanded key for one direction.
pub(crate) struct Xts(NonNull<EVP_CIPHER_CTX>);

impl Xts {
    /// # Panics
    /// If memory is exhausted, or if the key's halves are equal.
    pub fn new(key: &[u8; 64], direction: Direction) -> Xts {
        // SAFETY: the function has no preconditions.
        let context = Xts(NonNull::new(unsafe { EVP_CIPHER_CTX_new() }).expect("out of memory"));

        // SAFETY: the context is valid, and the key has the length that this cipher reads.
        let result = unsafe {
            EVP_CipherInit_ex(
                context.0.as_ptr(),
                EVP_aes_256_xts(),
                null_mut(),
                key.as_ptr(),
                null(),
                direction as i32,
            )
        };
        assert_eq!(result, 1, "AES-XTS refuses the key");

        context
    }

    /// Transforms one sector, from `source` or else in place. Its tweak is its number, as in dm-crypt's `plain64`.
    ///
    /// # Panics
    /// If the sector is shorter than one block of AES. Continuing could store plaintext.
    pub fn apply(&mut self, number: u64, source: Option<&[u8]>, sector: &mut [u8]) {
        assert!(source.is_none_or(|source| source.len() == sector.len()));

        let tweak = u128::from(number).to_le_bytes();
        let context = self.0.as_ptr();
        let output = sector.as_mut_ptr();
        let input = source.map_or(output.cast_const(), <[u8]>::as_ptr);

        // SAFETY: the context has its key, the tweak has 16 bytes, both buffers have this length, and the library allows them to be equal.
        let has_succeeded = unsafe {
            EVP_CipherInit_ex(context, null(), null_mut(), null(), tweak.as_ptr(), SAME_DIRECTION) == 1
                && EVP_Cipher(context, output, input, sector.len()) > 0
        };
        assert!(has_succeeded, "AES-XTS refuses a sector");
    }
}

impl Drop for Xts {
    fn drop(&mut self) {
        // SAFETY: this is the only owner of the context. The library erases the key.
        unsafe { EVP_CIPHER_CTX_free(self.0.as_ptr()) }
    }
}
