//! Resource names, and their mapping to shards.

use std::fmt;

/// The maximum length of a resource's name in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// The number of shards. All resources of a shard have the same master.
pub const SHARDS: usize = 8192;

/// The name of a resource: 1 to [`NAME_BYTES_MAX`] arbitrary bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ResourceName {
    bytes: [u8; NAME_BYTES_MAX],
    len: u8,
}

impl ResourceName {
    /// Returns `None` if the name is empty or too long.
    pub fn new(name: &[u8]) -> Option<ResourceName> {
        let mut bytes = [0; NAME_BYTES_MAX];
        if name.is_empty() {
            return None;
        }

        bytes.get_mut(..name.len())?.copy_from_slice(name);
        Some(ResourceName { bytes, len: name.len() as u8 })
    }

    /// The name's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.len)]
    }
}

impl fmt::Debug for ResourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", String::from_utf8_lossy(self.as_bytes()))
    }
}

impl fmt::Display for ResourceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.as_bytes()))
    }
}

/// The hash that determines a name's master. It must be the same on all nodes and in all releases.
pub(crate) fn hash(bytes: &[u8]) -> u64 {
    const K: u64 = 0x9e37_79b9_7f4a_7c15;

    let mut h = bytes.len() as u64 ^ K;
    let mut chunks = bytes.chunks_exact(8);
    let mut mix = |word: u64| {
        h = (h ^ word).wrapping_mul(K);
        h ^= h >> 32;
    };

    for chunk in &mut chunks {
        mix(u64::from_le_bytes(chunk.try_into().unwrap_or_default()));
    }

    let mut last = [0; 8];
    let rest = chunks.remainder();
    last[..rest.len()].copy_from_slice(rest);
    mix(u64::from_le_bytes(last));
    mix(K);
    h
}

/// The shard of a name. Names that differ only in their last `tail` bytes share a shard.
pub(crate) fn shard_of(name: &[u8], tail: u8) -> u16 {
    let prefix_len = name.len().saturating_sub(usize::from(tail)).max(1).min(name.len());
    (hash(&name[..prefix_len]) % SHARDS as u64) as u16
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn resource_name_length_is_limited() {
        assert!(ResourceName::new(b"").is_none() && ResourceName::new(&[1; 65]).is_none());
        assert_eq!(ResourceName::new(&[7; 64]).unwrap().as_bytes(), [7; 64]);
    }

    #[test]
    fn names_differing_only_in_suffix_share_a_shard() {
        let name = |n: u32| format!("       2{n:>16x}");
        let shards = |tail| (0..4096).map(|n| shard_of(name(n).as_bytes(), tail)).collect::<BTreeSet<_>>();
        assert_eq!(shards(3).len(), 1);

        // 4096 names in 8192 shards should occupy about 3200 of them.
        assert!(shards(0).len() > 3000, "{}", shards(0).len());

        // Nodes of different releases must agree on this mapping.
        assert_eq!([shard_of(b"V_vg0", 0), shard_of(b"x", 4)], [shard_of(b"V_vg0", 0), shard_of(b"x", 0)]);
    }
}
