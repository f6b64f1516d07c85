//! The policies that must match on both nodes of a connection.

use crate::wire::codes::codes;

codes! {
    /// The replication protocol, which determines when a write completes.
    Protocol: u32 {
        /// When it is on the local disk and has been sent.
        A = 1, "A";
        /// When it is on the local disk and in the peer's memory.
        B = 2, "B";
        /// When it is on both disks.
        C = 3, "C";
    }
}

codes! {
    /// after-sb-0pri: whose data is discarded after a split brain with no primary.
    AfterSb0pri: u32 {
        /// Discard nothing, and disconnect.
        Disconnect = 0, "disconnect";
        /// Discard the data of the node that became primary last.
        DiscardYoungerPrimary = 1, "discard-younger-primary";
        /// Discard the data of the node that became primary first.
        DiscardOlderPrimary = 2, "discard-older-primary";
        /// Discard the data of the node that changed nothing.
        DiscardZeroChanges = 3, "discard-zero-changes";
        /// Discard the data of the node that changed less.
        DiscardLeastChanges = 4, "discard-least-changes";
        /// Discard this node's data. drbd.conf expresses this with a node name.
        DiscardLocal = 5, "discard-local";
        /// Discard the peer's data.
        DiscardRemote = 6, "discard-remote";
    }
}

codes! {
    /// after-sb-1pri: whose data is discarded after a split brain with one primary.
    AfterSb1pri: u32 {
        /// Discard nothing, and disconnect.
        Disconnect = 0, "disconnect";
        /// Discard the secondary's data if after-sb-0pri would also choose it.
        Consensus = 7, "consensus";
        /// Discard the secondary's data.
        DiscardSecondary = 8, "discard-secondary";
        /// Apply after-sb-0pri. If that policy would discard the primary's data, the primary calls its handler.
        CallPriLostAfterSb = 9, "call-pri-lost-after-sb";
        /// Apply after-sb-0pri, even to a primary that is in use.
        ViolentlyAs0p = 10, "violently-as0p";
    }
}

codes! {
    /// after-sb-2pri: whose data is discarded after a split brain with two primaries.
    AfterSb2pri: u32 {
        /// Discard nothing, and disconnect.
        Disconnect = 0, "disconnect";
        /// Apply after-sb-0pri. The node whose data would be discarded calls its handler.
        CallPriLostAfterSb = 9, "call-pri-lost-after-sb";
        /// Apply after-sb-0pri, even to a primary that is in use.
        ViolentlyAs0p = 10, "violently-as0p";
    }
}

impl AfterSb0pri {
    /// The same policy from the peer's point of view.
    #[must_use]
    pub const fn mirrored(self) -> AfterSb0pri {
        match self {
            AfterSb0pri::DiscardLocal => AfterSb0pri::DiscardRemote,
            AfterSb0pri::DiscardRemote => AfterSb0pri::DiscardLocal,
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_codes_and_keywords_round_trip() {
        for policy in AfterSb0pri::ALL {
            assert_eq!(AfterSb0pri::from_code(policy.code()), Some(policy));
            assert_eq!(AfterSb0pri::from_word(policy.word()), Some(policy));
            assert_eq!(policy.mirrored().mirrored(), policy);
        }

        assert_eq!(AfterSb1pri::from_code(1), None);
        assert_eq!(AfterSb1pri::from_code(8), Some(AfterSb1pri::DiscardSecondary));
        assert_eq!(AfterSb2pri::from_word("violently-as0p"), Some(AfterSb2pri::ViolentlyAs0p));
        assert_eq!((Protocol::from_code(0), Protocol::from_code(3)), (None, Some(Protocol::C)));
    }
}
