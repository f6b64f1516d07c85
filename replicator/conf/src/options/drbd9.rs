//! Keywords that DRBD 9 introduced. They distinguish a DRBD 9 file from a misspelling. Those that are irrelevant to two nodes are
//! ignored.

use super::OptionSection;

/// A DRBD 9 keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drbd9Keyword {
    /// The keyword.
    pub word: &'static str,
    /// Why the keyword can be ignored, if it is irrelevant to two 8.4 nodes.
    pub ignored: Option<&'static str>,
    /// The equivalent in 8.4.
    pub instead: &'static str,
}

const fn ignored(word: &'static str, why: &'static str) -> Drbd9Keyword {
    Drbd9Keyword { word, ignored: Some(why), instead: "" }
}

const fn refused(word: &'static str, instead: &'static str) -> Drbd9Keyword {
    Drbd9Keyword { word, ignored: None, instead }
}

const USE_ADDRESS_HINT: &str = "address in both on sections says the same";
const NO_NODE_ID_HINT: &str = "two nodes need no number";
const NO_TWOPC_HINT: &str = "there is no vote of more than two nodes that it could tune";

/// Keywords in a resource, in a host section or at the top level.
const BLOCKS: &[Drbd9Keyword] = &[
    refused("connection", USE_ADDRESS_HINT),
    refused("connection-mesh", USE_ADDRESS_HINT),
    refused("path", USE_ADDRESS_HINT),
    refused("host", USE_ADDRESS_HINT),
    refused("hosts", USE_ADDRESS_HINT),
    ignored("node-id", NO_NODE_ID_HINT),
    refused("peer-device-options", "resync-rate and the c- options stand in disk"),
    refused("require-drbd-module-version-eq", "drbdadm --version says the version"),
    refused("require-drbd-module-version-ge", "drbdadm --version says the version"),
    refused("require-drbd-module-version-gt", "drbdadm --version says the version"),
    refused("require-drbd-module-version-le", "drbdadm --version says the version"),
    refused("require-drbd-module-version-lt", "drbdadm --version says the version"),
    refused("require-drbd-module-version-ne", "drbdadm --version says the version"),
];

const OPTIONS: &[Drbd9Keyword] = &[
    refused("quorum", "fencing in disk keeps two sides from going on alone"),
    refused("on-no-quorum", "fencing in disk keeps two sides from going on alone"),
    refused("quorum-minimum-redundancy", "fencing in disk keeps two sides from going on alone"),
    ignored("auto-promote", "drbdadm primary promotes"),
    ignored("auto-promote-timeout", "drbdadm primary promotes"),
    refused("on-suspended-primary-outdated", "on-no-data-accessible says what happens to requests"),
    ignored("twopc-timeout", NO_TWOPC_HINT),
    ignored("twopc-retry-timeout", NO_TWOPC_HINT),
    ignored("peer-ack-window", NO_TWOPC_HINT),
    ignored("peer-ack-delay", NO_TWOPC_HINT),
    ignored("max-io-depth", "requests have a limit of their own"),
];

const NET: &[Drbd9Keyword] = &[
    refused("fencing", "it stands in disk"),
    refused("transport", "the family before an address says it"),
    refused("tls", "8.4 sends data as it is"),
    refused("tls-privkey", "8.4 sends data as it is"),
    refused("tls-certificate", "8.4 sends data as it is"),
    refused("tls-keyring", "8.4 sends data as it is"),
    refused("load-balance-paths", "there is one path"),
    refused("allow-remote-read", "read-balancing in disk says who reads"),
    ignored("rdma-ctrl-rcvbuf-size", "there is no RDMA"),
    ignored("rdma-ctrl-sndbuf-size", "there is no RDMA"),
];

const DISK: &[Drbd9Keyword] = &[refused("bitmap", "all peers have one")];

const HANDLERS: &[Drbd9Keyword] = &[
    ignored("quorum-lost", "there is no quorum that could be lost"),
    ignored("disconnected", "nothing calls it"),
];

/// Looks up `word` among the DRBD 9 keywords of `section`, or among those outside option sections.
pub fn later(section: Option<OptionSection>, word: &str) -> Option<Drbd9Keyword> {
    let words = match section {
        None => BLOCKS,
        Some(OptionSection::Options) => OPTIONS,
        Some(OptionSection::Net) => NET,
        Some(OptionSection::Disk) => DISK,
        Some(OptionSection::Handlers) => HANDLERS,
        Some(OptionSection::Startup | OptionSection::Proxy) => &[],
    };
    words.iter().find(|later| later.word == word).copied()
}
