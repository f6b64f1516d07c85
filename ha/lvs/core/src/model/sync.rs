//! The settings and status of connection sync between directors.

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// The multicast group that ip_vs uses for its own sync.
pub const IPVS_SYNC_GROUP: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(224, 0, 0, 81)), 8848);

/// Sync settings, from `ipvsadm --start-daemon`, keepalived's `lvs_sync_daemon`, or the nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncSettings {
    /// The sync ID. Directors with a different ID are ignored.
    pub id: u8,
    /// How to reach the other directors.
    #[serde(rename = "reach")]
    pub transport: SyncTransport,
    /// The maximum datagram size, or 0 for the largest size that fits.
    pub bytes_max: u16,
}

/// How to reach other directors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncTransport {
    /// Through a multicast group.
    Group {
        /// The interface to use.
        interface: String,
        /// The group, with its port.
        address: SocketAddr,
        /// The TTL of the datagrams.
        ttl: u8,
    },
    /// By unicast.
    Peers {
        /// This director's address.
        #[serde(rename = "own")]
        local: SocketAddr,
        /// The other directors' addresses.
        #[serde(rename = "others")]
        peers: Vec<SocketAddr>,
    },
}

/// The sync status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncView {
    /// Whether this director has all of the other directors' connections, as of its own start or the last time it regained contact.
    /// Also true if this director has found no other director.
    #[serde(rename = "is_whole")]
    pub is_synced: bool,
    /// Whether datagrams are authenticated with a key.
    pub is_keyed: bool,
    /// The directors that have been heard from.
    pub peers: Vec<SyncPeerView>,
    /// Number of connections sent.
    pub sent: u64,
    /// Number of connections received.
    pub received: u64,
    /// Number of datagrams that were malformed or failed authentication.
    pub refused: u64,
    /// Current problems.
    pub problems: Vec<String>,
}

/// Another director.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SyncPeerView {
    /// The peer's source address.
    pub address: SocketAddr,
    /// The number of connections and templates that the peer last reported.
    pub entries: u64,
    /// The age of that report.
    pub age_ms: u64,
    /// Whether the peer reports that it receives this director's datagrams.
    #[serde(rename = "hears_us")]
    pub receives_from_us: bool,
}
