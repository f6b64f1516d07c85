//! The digests for data-integrity-alg, csums-alg, verify-alg and cram-hmac-alg. Their names and output match the kernel's crypto
//! API.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use md5::Digest as _;
use subtle::ConstantTimeEq;

/// The size of the longest digest.
pub const DIGEST_BYTES_MAX: usize = 64;

/// A digest of any algorithm. Comparison takes constant time.
#[derive(Clone, Copy)]
pub struct Digest {
    bytes: [u8; DIGEST_BYTES_MAX],
    len: u8,
}

impl Digest {
    /// Wraps `digest`. `None` if it is longer than any algorithm's output.
    pub fn new(digest: &[u8]) -> Option<Digest> {
        let mut bytes = [0; DIGEST_BYTES_MAX];
        bytes.get_mut(..digest.len())?.copy_from_slice(digest);
        Some(Digest { bytes, len: digest.len() as u8 })
    }

    fn of(digest: &[u8]) -> Digest {
        debug_assert!(digest.len() <= DIGEST_BYTES_MAX);
        Digest::new(digest).unwrap_or(Digest { bytes: [0; DIGEST_BYTES_MAX], len: 0 })
    }
}

impl std::ops::Deref for Digest {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

impl PartialEq for Digest {
    fn eq(&self, other: &Digest) -> bool {
        self[..].ct_eq(&other[..]).into()
    }
}

impl Eq for Digest {}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

macro_rules! algorithms {
    ($($(#[$doc:meta])* $algorithm:ident = $name:literal, $len:literal, $hash:ty;)*) => {
        /// A digest algorithm.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Algorithm {
            /// CRC32C, which is fast and sufficient to detect bit flips.
            Crc32c,
            $($(#[$doc])* $algorithm,)*
        }

        impl Algorithm {
            /// All algorithms.
            pub const ALL: [Algorithm; 1 + [$($len),*].len()] = [Algorithm::Crc32c, $(Algorithm::$algorithm),*];

            /// Its name in configurations and packets.
            pub const fn name(self) -> &'static str {
                match self {
                    Algorithm::Crc32c => "crc32c",
                    $(Algorithm::$algorithm => $name,)*
                }
            }

            /// The size of its digests.
            pub const fn digest_len(self) -> usize {
                match self {
                    Algorithm::Crc32c => 4,
                    $(Algorithm::$algorithm => $len,)*
                }
            }

            /// Starts an incremental digest.
            pub fn hasher(self) -> Hasher {
                Hasher(match self {
                    Algorithm::Crc32c => State::Crc32c(0),
                    $(Algorithm::$algorithm => State::$algorithm(<$hash>::new()),)*
                })
            }

            /// The HMAC of `message`. `None` for CRC32C, which is not a cryptographic hash.
            pub fn hmac(self, key: &[u8], message: &[u8]) -> Option<Digest> {
                match self {
                    Algorithm::Crc32c => None,
                    $(Algorithm::$algorithm => {
                        let mut mac = Hmac::<$hash>::new_from_slice(key).ok()?;
                        mac.update(message);
                        Some(Digest::of(&mac.finalize().into_bytes()))
                    })*
                }
            }
        }

        #[derive(Clone)]
        enum State {
            Crc32c(u32),
            $($algorithm($hash),)*
        }

        impl Hasher {
            /// Adds bytes to the digest.
            pub fn update(&mut self, bytes: &[u8]) {
                match &mut self.0 {
                    State::Crc32c(crc) => *crc = crc32c::crc32c_append(*crc, bytes),
                    $(State::$algorithm(hash) => hash.update(bytes),)*
                }
            }

            /// The digest of all bytes.
            pub fn finish(self) -> Digest {
                match self.0 {
                    // The kernel stores it little-endian on every architecture.
                    State::Crc32c(crc) => Digest::of(&crc.to_le_bytes()),
                    $(State::$algorithm(hash) => Digest::of(&hash.finalize()),)*
                }
            }
        }
    };
}

/// An incremental digest, for data that is in several pieces.
#[derive(Clone)]
pub struct Hasher(State);

algorithms! {
    /// MD5.
    Md5 = "md5", 16, md5::Md5;
    /// SHA-1.
    Sha1 = "sha1", 20, sha1::Sha1;
    /// SHA-224.
    Sha224 = "sha224", 28, sha2::Sha224;
    /// SHA-256.
    Sha256 = "sha256", 32, sha2::Sha256;
    /// SHA-384.
    Sha384 = "sha384", 48, sha2::Sha384;
    /// SHA-512.
    Sha512 = "sha512", 64, sha2::Sha512;
}

impl Algorithm {
    /// Looks up an algorithm by name, ignoring case. The name of a kernel driver, such as `crc32c-intel`, selects the algorithm that
    /// the driver implements.
    pub fn from_name(name: &str) -> Option<Algorithm> {
        const DRIVERS: [&str; 9] = ["generic", "intel", "ssse3", "avx", "avx2", "ni", "ce", "neon", "lib"];

        let name = match name.split_once('-') {
            Some((algorithm, driver)) if DRIVERS.contains(&driver) => algorithm,
            _ => name,
        };

        Algorithm::ALL.into_iter().find(|algorithm| algorithm.name().eq_ignore_ascii_case(name))
    }

    /// The digest of all of `bytes`.
    pub fn digest(self, bytes: &[u8]) -> Digest {
        let mut hasher = self.hasher();
        hasher.update(bytes);
        hasher.finish()
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(digest: Digest) -> String {
        format!("{digest:?}")
    }

    #[test]
    fn digests_match_kernel_and_standard_vectors() {
        // What a DRBD node sent for blocks of zeroes during an online verify with md5.
        assert_eq!(hex(Algorithm::Md5.digest(&[0; 4096])), "620f0b67a91f7f74151bc5be745b7110");

        // RFC 3720 B.4: the wire byte order for 32 bytes of zeroes and for 32 bytes of ones.
        assert_eq!(hex(Algorithm::Crc32c.digest(&[0; 32])), "aa36918a");
        assert_eq!(hex(Algorithm::Crc32c.digest(&[0xff; 32])), "43aba862");

        // FIPS 180.
        assert_eq!(hex(Algorithm::Sha1.digest(b"abc")), "a9993e364706816aba3e25717850c26c9cd0d89d");
        assert_eq!(
            hex(Algorithm::Sha224.digest(b"abc")),
            "23097d223405d8228642a477bda255b32aadbce4bda0b3f7e36c9da7"
        );
    }

    #[test]
    fn incremental_digest_matches_one_shot_digest() {
        let data: Vec<u8> = (0..1000).map(|i| (i * 7) as u8).collect();
        for algorithm in Algorithm::ALL {
            let mut hasher = algorithm.hasher();
            for piece in data.chunks(333) {
                hasher.update(piece);
            }

            let digest = hasher.finish();
            assert_eq!(digest, algorithm.digest(&data), "{algorithm}");
            assert_eq!(digest.len(), algorithm.digest_len(), "{algorithm}");
            assert_ne!(digest, algorithm.digest(&data[1..]), "{algorithm}");
            assert_eq!(Algorithm::from_name(algorithm.name()), Some(algorithm));
        }

        assert_eq!(Digest::new(&[0; 65]), None);
        assert_ne!(Digest::new(&[0; 4]), Digest::new(&[0; 5]));
    }
}
