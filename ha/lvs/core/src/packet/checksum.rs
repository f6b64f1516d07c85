//! The Internet checksum (RFC 1071) and its incremental update (RFC 1624).

use std::net::IpAddr;

/// A sum of 16-bit words in ones' complement.
#[derive(Clone, Copy, Debug, Default)]
pub struct OnesComplementSum(u64);

impl OnesComplementSum {
    /// The sum of `bytes`.
    pub fn of(bytes: &[u8]) -> OnesComplementSum {
        OnesComplementSum::default().bytes(bytes)
    }

    /// The sum of the pseudo header for a payload of `bytes` bytes with the given protocol.
    pub fn pseudo(source: IpAddr, destination: IpAddr, protocol: u8, bytes: usize) -> OnesComplementSum {
        OnesComplementSum(u64::from(protocol) + bytes as u64).address(source).address(destination)
    }

    /// Adds `bytes`, which must start at an even offset.
    #[must_use]
    pub fn bytes(self, bytes: &[u8]) -> OnesComplementSum {
        let (words, rest) = bytes.as_chunks::<4>();
        let mut last = [0; 4];
        last[..rest.len()].copy_from_slice(rest);

        let word = |word: &[u8; 4]| u64::from(u32::from_be_bytes(*word));
        OnesComplementSum(self.0 + words.iter().map(word).sum::<u64>() + word(&last))
    }

    /// Adds a word.
    #[must_use]
    pub fn add_word(self, word: u16) -> OnesComplementSum {
        OnesComplementSum(self.0 + u64::from(word))
    }

    /// Adds an address.
    #[must_use]
    pub fn address(self, ip: IpAddr) -> OnesComplementSum {
        match ip {
            IpAddr::V4(ip) => self.bytes(&ip.octets()),
            IpAddr::V6(ip) => self.bytes(&ip.octets()),
        }
    }

    /// The sum folded to 16 bits.
    pub fn folded(self) -> u16 {
        let mut sum = self.0;
        while sum > 0xffff {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum as u16
    }

    /// Returns the checksum to store, if the data was summed with its checksum field set to 0. If the data included a correct
    /// checksum, the result is 0.
    pub fn checksum(self) -> u16 {
        !self.folded()
    }
}

/// Updates `checksum` after words with the sum `old` were replaced by words with the sum `new`. An incorrect checksum stays
/// incorrect by the same amount.
pub fn adjusted(checksum: u16, old: OnesComplementSum, new: OnesComplementSum) -> u16 {
    new.add_word(!checksum).add_word(!old.folded()).checksum()
}

/// Encodes a checksum for UDP, in which 0 means no checksum (RFC 768).
pub fn for_udp(checksum: u16) -> u16 {
    if checksum == 0 { 0xffff } else { checksum }
}
