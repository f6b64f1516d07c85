//! Keywords that DRBD 9 introduced. The parser knows them so that it does not report them as misspellings. It ignores those that
//! are irrelevant to two nodes.

use super::OptionSection;

/// A DRBD 9 keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drbd9Keyword {
    /// The keyword.
    pub keyword: &'static str,
    /// Why the keyword can be ignored, if it is irrelevant to two 8.4 nodes.
    pub ignored: Option<&'static str>,
    /// The equivalent in 8.4, or why none is needed.
    pub equivalent: &'static str,
}

const fn ignored(word: &'static str, reason: &'static str) -> Drbd9Keyword {
    Drbd9Keyword { keyword: word, ignored: Some(reason), equivalent: reason }
}

const fn refused(word: &'static str, equivalent: &'static str) -> Drbd9Keyword {
    Drbd9Keyword { keyword: word, ignored: None, equivalent }
}

const USE_ADDRESS_HINT: &str = "set an address in both `on` sections instead";
const NO_NODE_ID_HINT: &str = "node IDs are not needed with two nodes";
const NO_TWOPC_HINT: &str = "there is no two-phase commit among more than two nodes to tune";

/// Keywords in a resource, in a host section or at the top level.
const BLOCKS: &[Drbd9Keyword] = &[
    refused("connection", USE_ADDRESS_HINT),
    refused("connection-mesh", USE_ADDRESS_HINT),
    refused("path", USE_ADDRESS_HINT),
    refused("host", USE_ADDRESS_HINT),
    refused("hosts", USE_ADDRESS_HINT),
    ignored("node-id", NO_NODE_ID_HINT),
    refused("peer-device-options", "resync-rate and the c- options belong in the disk section"),
    refused("require-drbd-module-version-eq", "check the version with drbdadm --version instead"),
    refused("require-drbd-module-version-ge", "check the version with drbdadm --version instead"),
    refused("require-drbd-module-version-gt", "check the version with drbdadm --version instead"),
    refused("require-drbd-module-version-le", "check the version with drbdadm --version instead"),
    refused("require-drbd-module-version-lt", "check the version with drbdadm --version instead"),
    refused("require-drbd-module-version-ne", "check the version with drbdadm --version instead"),
];

const OPTIONS: &[Drbd9Keyword] = &[
    refused("quorum", "use fencing in the disk section to prevent a split brain"),
    refused("on-no-quorum", "use fencing in the disk section to prevent a split brain"),
    refused("quorum-minimum-redundancy", "use fencing in the disk section to prevent a split brain"),
    ignored("auto-promote", "promote with drbdadm primary"),
    ignored("auto-promote-timeout", "promote with drbdadm primary"),
    refused("on-suspended-primary-outdated", "on-no-data-accessible controls what happens to I/O"),
    ignored("twopc-timeout", NO_TWOPC_HINT),
    ignored("twopc-retry-timeout", NO_TWOPC_HINT),
    ignored("peer-ack-window", NO_TWOPC_HINT),
    ignored("peer-ack-delay", NO_TWOPC_HINT),
    ignored("max-io-depth", "I/O requests have their own limit"),
];

const NET: &[Drbd9Keyword] = &[
    refused("fencing", "it belongs in the disk section"),
    refused("transport", "the address family selects the transport"),
    refused("tls", "data is sent unencrypted"),
    refused("tls-privkey", "data is sent unencrypted"),
    refused("tls-certificate", "data is sent unencrypted"),
    refused("tls-keyring", "data is sent unencrypted"),
    refused("load-balance-paths", "a connection has only one path"),
    refused("allow-remote-read", "a node reads from its peer whenever its own disk lacks up-to-date data"),
    ignored("rdma-ctrl-rcvbuf-size", "RDMA is not supported"),
    ignored("rdma-ctrl-sndbuf-size", "RDMA is not supported"),
];

const DISK: &[Drbd9Keyword] = &[refused("bitmap", "every peer has a bitmap")];

const HANDLERS: &[Drbd9Keyword] = &[
    ignored("quorum-lost", "the replicator has no quorum to lose"),
    ignored("disconnected", "this handler is never called"),
];

/// Looks up `word` among the DRBD 9 keywords of `section`. If `section` is `None`, searches the keywords that appear outside option
/// sections.
pub fn find_keyword(section: Option<OptionSection>, word: &str) -> Option<Drbd9Keyword> {
    let keywords = match section {
        None => BLOCKS,
        Some(OptionSection::Options) => OPTIONS,
        Some(OptionSection::Net) => NET,
        Some(OptionSection::Disk) => DISK,
        Some(OptionSection::Handlers) => HANDLERS,
        Some(OptionSection::Startup | OptionSection::Proxy) => &[],
    };
    keywords.iter().find(|drbd9_keyword| drbd9_keyword.keyword == word).copied()
}
