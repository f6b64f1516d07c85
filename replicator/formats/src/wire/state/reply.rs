//! Replies to state change requests.

/// The result of a state change request. DRBD 9 has more codes than 8.4, and an unknown one is treated as an ordinary refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StateChangeReply(pub i32);

macro_rules! reply_codes {
    ($($(#[$doc:meta])* $name:ident = $code:literal;)*) => {
        impl StateChangeReply {
            $($(#[$doc])* pub const $name: StateChangeReply = StateChangeReply($code);)*
        }
    };
}

reply_codes! {
    /// The state was already as requested.
    NOTHING_TO_DO = 2;
    /// The request was granted.
    GRANTED = 1;
    /// The request was refused without a reason.
    REFUSED = 0;
    /// A second primary is not allowed.
    TWO_PRIMARIES = -1;
    /// A primary would have no access to up-to-date data.
    NO_UP_TO_DATE_DISK = -2;
    /// A resync needs a disk on the replying node.
    NO_LOCAL_DISK = -4;
    /// A resync needs a disk on the requesting node.
    NO_REMOTE_DISK = -5;
    /// A connected disk with up-to-date data cannot be outdated.
    CONNECTED_OUTDATES = -6;
    /// A primary may not be disconnected from a peer that is not outdated.
    PRIMARY_NOP = -7;
    /// A resync or a verify is running.
    RESYNC_RUNNING = -8;
    /// There is no connection to close.
    ALREADY_STANDALONE = -9;
    /// The peer refused.
    FAILED_BY_PEER = -10;
    /// There is no disk.
    IS_DISKLESS = -11;
    /// The device is open.
    DEVICE_IN_USE = -12;
    /// No connection is configured.
    NO_NET_CONFIG = -13;
    /// No verify-alg is configured.
    NO_VERIFY_ALG = -14;
    /// The change needs a connection.
    NEED_CONNECTION = -15;
    /// The disk state is already lower than Outdated.
    LOWER_THAN_OUTDATED = -16;
    /// The peer's version does not support the change.
    NOT_SUPPORTED = -17;
    /// Another change is in progress. Retry afterwards.
    IN_TRANSIENT_STATE = -18;
    /// Both nodes sent a request simultaneously. One node is the conflict resolver, and the other node retries.
    CONCURRENT_CHANGE = -19;
    /// The peer is primary on another volume, and two primaries are not allowed.
    OTHER_VOLUME_PEER_PRIMARY = -20;
    /// Outdating the peer needs a connection.
    OUTDATE_WITHOUT_CONNECTION = -21;
}

impl StateChangeReply {
    /// Whether the state is now as requested.
    pub const fn is_granted(self) -> bool {
        self.0 > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_negative_reply_code_is_not_granted() {
        assert!(StateChangeReply::GRANTED.is_granted() && StateChangeReply(3).is_granted());
        assert!(!StateChangeReply::TWO_PRIMARIES.is_granted() && !StateChangeReply(-99).is_granted());
    }
}
