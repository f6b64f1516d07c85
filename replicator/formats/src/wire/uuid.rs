//! The generations of a device's data.

use std::fmt;

use crate::wire::codes::flags;

/// A generation UUID. Its lowest bit records that a primary created it, and is ignored in comparisons.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Uuid(pub u64);

impl Uuid {
    /// No generation.
    pub const NONE: Uuid = Uuid(0);
    /// The metadata was just created, and there is no data yet.
    pub const JUST_CREATED: Uuid = Uuid(4);

    /// Whether this is no generation, ignoring the lowest bit.
    pub const fn is_none(self) -> bool {
        self.0 & !1 == 0
    }

    /// Whether the primary bit is set.
    pub const fn has_primary_bit(self) -> bool {
        self.0 & 1 == 1
    }

    /// Whether both are the same generation.
    pub const fn is_same(self, other: Uuid) -> bool {
        self.0 & !1 == other.0 & !1
    }
}

impl fmt::Debug for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Uuid({:016X})", self.0)
    }
}

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016X}", self.0)
    }
}

flags! {
    /// The flags that a node sends with its generations.
    UuidFlags: u64 {
        /// The node's data may be discarded.
        DISCARD_MY_DATA = 1;
        /// The node crashed as primary.
        CRASHED_PRIMARY = 2;
        /// The node's disk is going to be Inconsistent.
        INCONSISTENT = 4;
        /// Both disks are assumed to be identical, so the initial sync is skipped.
        SKIP_INITIAL_SYNC = 8;
        /// A verify found differing blocks, and it is undecided whose data is right. DRBD ignores this flag.
        FOUND_DIFFERING = 0x100_0000_0000;
        /// The sender has not been primary since it last saw the receiver as primary. Only Plinth sends this flag.
        RECEIVER_WAS_LAST_PRIMARY = 0x200_0000_0000;
        /// The sender's role has changed since it last saw the receiver as primary. Only Plinth sends this flag.
        SENDER_WAS_LAST_PRIMARY = 0x400_0000_0000;
        /// The sender has stayed primary since both nodes were primary. Only Plinth sends this flag.
        BOTH_WERE_PRIMARY = 0x800_0000_0000;
    }
}

/// The contents of a UUIDS packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uuids {
    /// The current generation.
    pub current: Uuid,
    /// The generation to which the bitmap is relative.
    pub bitmap: Uuid,
    /// Earlier generations, newest first.
    pub history: [Uuid; 2],
    /// The number of set bits in the bitmap.
    pub bits_set: u64,
    /// The flags.
    pub flags: UuidFlags,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuid_comparison_ignores_lowest_bit() {
        let one = Uuid(0x5bf3_efe9_bfab_3695);
        let two = Uuid(0x5bf3_efe9_bfab_3694);
        assert!(one.is_same(two) && one != two && one.has_primary_bit() && !two.has_primary_bit());
        assert!(Uuid(1).is_none() && Uuid::NONE.is_none() && !Uuid::JUST_CREATED.is_none());
        assert_eq!(one.to_string(), "5BF3EFE9BFAB3695");
    }
}
