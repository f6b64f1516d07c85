//! Roles, disk states and connection states, the state word that encodes them, and state change requests.

mod reply;
mod word;

pub use reply::StateChangeReply;
pub use word::{InvalidStateField, ReplicaState, StateChange};

use crate::wire::codes::codes;

codes! {
    /// A node's role for a device.
    Role: u32 {
        /// The peer has not reported its role yet.
        Unknown = 0, "Unknown";
        /// Applications on the node may use the device.
        Primary = 1, "Primary";
        /// The node only keeps a copy.
        Secondary = 2, "Secondary";
    }
}

codes! {
    /// The state of a disk, in ascending order from worst to best.
    DiskState: u32 {
        /// No disk is attached.
        Diskless = 0, "Diskless";
        /// The disk's metadata is being read.
        Attaching = 1, "Attaching";
        /// The disk has failed. It becomes Diskless once the peer knows.
        Failed = 2, "Failed";
        /// The disk was attached while connected, and its state is being negotiated with the peer.
        Negotiating = 3, "Negotiating";
        /// The disk holds a mixture of old and new data.
        Inconsistent = 4, "Inconsistent";
        /// The data is consistent but known to be stale.
        Outdated = 5, "Outdated";
        /// The state of the peer's disk while the peer is disconnected.
        DUnknown = 6, "DUnknown";
        /// The data is consistent, but only the peer can tell whether it is stale.
        Consistent = 7, "Consistent";
        /// The data is consistent and current.
        UpToDate = 8, "UpToDate";
    }
}

codes! {
    /// The state of a connection, or its current activity. The sockets exist from WFReportParams on.
    ConnectionState: u32 {
        /// Not connected, and not trying to connect.
        StandAlone = 0, "StandAlone";
        /// In transition to StandAlone.
        Disconnecting = 1, "Disconnecting";
        /// Between two connection attempts.
        Unconnected = 2, "Unconnected";
        /// The connection was lost because the peer did not reply.
        Timeout = 3, "Timeout";
        /// The connection was lost because sending failed.
        BrokenPipe = 4, "BrokenPipe";
        /// The connection was lost because the network failed.
        NetworkFailure = 5, "NetworkFailure";
        /// The connection was closed because the peer violated the protocol.
        ProtocolError = 6, "ProtocolError";
        /// The peer is closing the connection.
        TearDown = 7, "TearDown";
        /// Waiting for a connection to the peer.
        WFConnection = 8, "WFConnection";
        /// Connected, but the peer has not reported its devices yet.
        WFReportParams = 9, "WFReportParams";
        /// Connected and replicating.
        Connected = 10, "Connected";
        /// A full sync from this node is starting.
        StartingSyncS = 11, "StartingSyncS";
        /// A full sync to this node is starting.
        StartingSyncT = 12, "StartingSyncT";
        /// Exchanging bitmaps for a resync to the peer.
        WFBitMapS = 13, "WFBitMapS";
        /// Exchanging bitmaps for a resync to this node.
        WFBitMapT = 14, "WFBitMapT";
        /// Waiting for the source's new generation.
        WFSyncUUID = 15, "WFSyncUUID";
        /// Resyncing to the peer.
        SyncSource = 16, "SyncSource";
        /// Resyncing from the peer.
        SyncTarget = 17, "SyncTarget";
        /// Running a verify that this node started.
        VerifyS = 18, "VerifyS";
        /// Running a verify that the peer started.
        VerifyT = 19, "VerifyT";
        /// [`ConnectionState::SyncSource`], paused.
        PausedSyncS = 20, "PausedSyncS";
        /// [`ConnectionState::SyncTarget`], paused.
        PausedSyncT = 21, "PausedSyncT";
        /// Writes are not sent, because the link is congested.
        Ahead = 22, "Ahead";
        /// The peer is [`ConnectionState::Ahead`].
        Behind = 23, "Behind";
    }
}

impl ConnectionState {
    /// The corresponding state on the peer.
    #[must_use]
    pub const fn mirrored(self) -> ConnectionState {
        use ConnectionState as C;
        match self {
            C::Disconnecting => C::TearDown,
            C::StartingSyncS => C::StartingSyncT,
            C::StartingSyncT => C::StartingSyncS,
            C::WFBitMapS => C::WFBitMapT,
            C::WFBitMapT => C::WFBitMapS,
            C::SyncSource => C::SyncTarget,
            C::SyncTarget => C::SyncSource,
            C::VerifyS => C::VerifyT,
            C::VerifyT => C::VerifyS,
            C::PausedSyncS => C::PausedSyncT,
            C::PausedSyncT => C::PausedSyncS,
            C::Ahead => C::Behind,
            C::Behind => C::Ahead,
            other => other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirroring_connection_state_twice_restores_it() {
        for state in ConnectionState::ALL {
            let back = state.mirrored().mirrored();
            assert!(back == state || state == ConnectionState::Disconnecting, "{state}");
        }
    }

    #[test]
    fn disk_and_connection_states_are_ordered() {
        assert!(DiskState::UpToDate > DiskState::Consistent && DiskState::Outdated > DiskState::Inconsistent);
        assert!(
            ConnectionState::WFConnection < ConnectionState::WFReportParams,
            "states without sockets must sort before WFReportParams"
        );
    }
}
