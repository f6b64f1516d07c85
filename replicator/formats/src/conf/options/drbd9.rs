//! Keywords that DRBD 9 introduced. Each is implemented, accepted with a warning that it has no effect, or refused.

use super::{OptionKind, OptionSection, OptionSpec, OptionUnit};

/// The default of `auto-promote-timeout`, in tenths of a second.
pub(crate) const AUTO_PROMOTE_TIMEOUT_TENTHS_DEFAULT: u32 = 20;
/// The maximum of `auto-promote-timeout`, in tenths of a second.
pub const AUTO_PROMOTE_TIMEOUT_TENTHS_MAX: u32 = 600;

/// The DRBD 9 options that the model retains. drbdadm acts on them itself, and does not pass them as resource options.
pub(super) const RETAINED_OPTIONS: &[OptionSpec] = &[
    retained("quorum", OptionKind::Text(8), "Whether a node needs the majority of the votes to write"),
    retained(
        "on-no-quorum",
        OptionKind::Choice(&["suspend-io", "io-error"]),
        "What happens to I/O on a node without quorum",
    ),
    retained("auto-promote", OptionKind::Boolean { default: false }, "Whether a write promotes the resource"),
    retained(
        "auto-promote-timeout",
        OptionKind::Number {
            min: 0,
            max: AUTO_PROMOTE_TIMEOUT_TENTHS_MAX as u64,
            default: AUTO_PROMOTE_TIMEOUT_TENTHS_DEFAULT as u64,
            unit: OptionUnit::Count("tenths of a second"),
        },
        "How long a request to a secondary waits for the peer to be demoted",
    ),
];

const fn retained(name: &'static str, kind: OptionKind, description: &'static str) -> OptionSpec {
    OptionSpec { name, section: OptionSection::Options, kind, since: "9", description }
}

/// A DRBD 9 keyword that configures nothing in Plinth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drbd9Keyword {
    /// The keyword.
    pub keyword: &'static str,
    /// The values that describe what Plinth always does. They are accepted without a warning.
    pub satisfied_by: &'static [&'static str],
    /// Whether other values cause only a warning. Otherwise they are errors, because ignoring them would drop a guarantee.
    pub is_ignorable: bool,
    /// What Plinth does instead.
    pub explanation: &'static str,
}

const fn ignored(keyword: &'static str, explanation: &'static str) -> Drbd9Keyword {
    Drbd9Keyword { keyword, satisfied_by: &[], is_ignorable: true, explanation }
}

const fn refused(keyword: &'static str, explanation: &'static str) -> Drbd9Keyword {
    Drbd9Keyword { keyword, satisfied_by: &[], is_ignorable: false, explanation }
}

impl Drbd9Keyword {
    const fn unless(self, satisfied_by: &'static [&'static str]) -> Drbd9Keyword {
        Drbd9Keyword { satisfied_by, ..self }
    }

    /// The error message for a use that is not supported.
    pub(crate) fn refusal(&self) -> String {
        let Drbd9Keyword { keyword, explanation, .. } = self;
        match self.satisfied_by.first() {
            Some(value) => {
                format!("DRBD 9's {keyword} is supported only with the value {value}: {explanation}")
            }
            None => format!("DRBD 9's {keyword} is not supported here: {explanation}"),
        }
    }
}

const IN_CONNECTION_HINT: &str = "it belongs in a connection section";
const IN_RESOURCE_HINT: &str = "it belongs directly in a resource";
const NO_MODULE_HINT: &str = "Plinth does not use the kernel module; remove the line";
const NO_TWOPC_HINT: &str = "there is no two-phase commit among more than two nodes to tune";
const ENCRYPTION_HINT: &str =
    "Plinth encrypts replication with the cluster key if both hosts are nodes of one cluster";

/// Keywords outside option sections.
const BLOCKS: &[Drbd9Keyword] = &[
    refused("connection", IN_RESOURCE_HINT),
    refused("connection-mesh", IN_RESOURCE_HINT),
    refused("path", IN_CONNECTION_HINT),
    refused("host", IN_CONNECTION_HINT),
    refused("hosts", "it belongs in a connection-mesh section"),
    refused("node-id", "it belongs in an `on` or `floating` section"),
    refused("peer-device-options", IN_CONNECTION_HINT),
    refused("template-file", "move the template's options into the resource or into common"),
    refused("require-drbd-module-version-eq", NO_MODULE_HINT),
    refused("require-drbd-module-version-ge", NO_MODULE_HINT),
    refused("require-drbd-module-version-gt", NO_MODULE_HINT),
    refused("require-drbd-module-version-le", NO_MODULE_HINT),
    refused("require-drbd-module-version-lt", NO_MODULE_HINT),
    refused("require-drbd-module-version-ne", NO_MODULE_HINT),
];

const OPTIONS: &[Drbd9Keyword] = &[
    refused("quorum-minimum-redundancy", "a node with quorum continues with one up-to-date copy")
        .unless(&["off", "1"]),
    ignored(
        "on-suspended-primary-outdated",
        "the cluster always demotes a primary whose peer has taken over",
    )
    .unless(&["force-secondary"]),
    ignored("twopc-timeout", NO_TWOPC_HINT),
    ignored("twopc-retry-timeout", NO_TWOPC_HINT),
    ignored("peer-ack-window", NO_TWOPC_HINT),
    ignored("peer-ack-delay", NO_TWOPC_HINT),
    ignored("max-io-depth", "I/O requests have their own limit"),
];

const NET: &[Drbd9Keyword] = &[
    refused("transport", "Plinth replicates over TCP").unless(&["tcp"]),
    refused("tls", ENCRYPTION_HINT).unless(&["no"]),
    refused("tls-privkey", ENCRYPTION_HINT),
    refused("tls-certificate", ENCRYPTION_HINT),
    refused("tls-keyring", ENCRYPTION_HINT),
    ignored("load-balance-paths", "a connection uses only its first path").unless(&["no"]),
    refused("allow-remote-read", "a node reads from its peer whenever its own disk lacks up-to-date data")
        .unless(&["yes"]),
    ignored("rdma-ctrl-rcvbuf-size", "RDMA is not supported"),
    ignored("rdma-ctrl-sndbuf-size", "RDMA is not supported"),
];

const DISK: &[Drbd9Keyword] = &[
    ignored("bitmap", "a disk always has one bitmap, for the other host that has a disk").unless(&["yes"]),
    refused("block-size", "a device takes its sector size from the disk that originally held the data"),
    ignored("discard-granularity", "a device accepts discards of any size"),
];

const HANDLERS: &[Drbd9Keyword] = &[
    ignored("quorum-lost", "this handler never runs; the cluster demotes a node that has lost quorum"),
    ignored("disconnected", "this handler never runs"),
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
