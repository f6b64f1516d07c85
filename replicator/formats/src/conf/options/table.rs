//! The option table. Ranges, defaults and units match the output of `drbdsetup xml-help` in DRBD 8.4.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::value::{InvalidOptionValue, OptionKind, OptionUnit, OptionValue};
use super::{OptionSection, OptionSpec};

/// Option changes. Unlisted options keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionChanges {
    /// Reset unlisted options to their defaults.
    pub set_defaults: bool,
    /// Names and values as in the file; see [`crate::conf::options`].
    pub settings: Vec<(String, String)>,
}

/// Maximum length of a shared secret or an algorithm name.
pub const SECRET_BYTES_MAX: usize = 64;
/// Maximum length of a CPU mask.
const MASK_BYTES_MAX: usize = 512;
/// Maximum length of a handler's command line.
pub const COMMAND_BYTES_MAX: usize = 4096;
/// The largest minor number.
pub const MINOR_MAX: u32 = 0xf_ffff;
/// Maximum disk size.
const DISK_SECTORS_MAX: u64 = 1 << 41;

/// Options that take effect only if the user sets them. DRBD's default value does not apply implicitly.
const APPLIES_ONLY_IF_SET: [&str; 1] = ["c-max-rate"];

/// Converts between an option value and a field of the typed options.
trait OptionField: Sized {
    fn of(value: OptionValue<'_>) -> Self;
    /// The value in drbd.conf syntax.
    fn text(&self) -> String;
}

impl OptionField for bool {
    fn of(value: OptionValue<'_>) -> Self {
        value == OptionValue::Boolean(true)
    }

    fn text(&self) -> String {
        if *self { "yes" } else { "no" }.to_owned()
    }
}

impl OptionField for u64 {
    fn of(value: OptionValue<'_>) -> Self {
        if let OptionValue::Number(number) = value { number } else { 0 }
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl OptionField for u32 {
    fn of(value: OptionValue<'_>) -> Self {
        u32::try_from(u64::of(value)).unwrap_or(u32::MAX)
    }

    fn text(&self) -> String {
        self.to_string()
    }
}

impl OptionField for String {
    fn of(value: OptionValue<'_>) -> Self {
        if let OptionValue::Text(text) = value { text.to_owned() } else { String::new() }
    }

    fn text(&self) -> String {
        self.clone()
    }
}

/// A minor number, or `None` if the volume does not exist on this host.
impl OptionField for Option<u32> {
    fn of(value: OptionValue<'_>) -> Self {
        if let OptionValue::Text(text) = value { text.parse().ok() } else { None }
    }

    fn text(&self) -> String {
        self.map_or(String::new(), |minor| minor.to_string())
    }
}

/// Defines enums for options that take one of several keywords. The first is the default.
macro_rules! choices {
    ($($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)* })*) => { $(
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $name { $($(#[$doc])* $variant,)* }

        impl $name {
            /// The keywords, as spelled in drbd.conf.
            pub const WORDS: &'static [&'static str] = &[$($word,)*];
            const ALL: &'static [$name] = &[$($name::$variant,)*];

            /// The keyword of this variant.
            pub fn word(self) -> &'static str {
                match self { $($name::$variant => $word,)* }
            }
        }

        impl OptionField for $name {
            fn of(value: OptionValue<'_>) -> Self {
                let chosen = $name::ALL.iter().find(|one| value == OptionValue::Text(one.word()));
                chosen.or($name::ALL.first()).copied().unwrap_or($name::ALL[0])
            }

            fn text(&self) -> String {
                self.word().to_owned()
            }
        }
    )* };
}

choices! {
    /// When a write completes.
    Protocol {
        /// When the peer has acknowledged that the write is on its disk.
        C = "C",
        /// When the write has been sent.
        A = "A",
        /// When the write is in the peer's memory.
        B = "B",
    }
    /// The reaction to a disk error.
    OnIoError {
        /// Detach the disk and use the peer's.
        Detach = "detach",
        /// Report the error to the writer.
        PassOn = "pass_on",
        /// The handler `local-io-error` is called.
        CallLocalIoError = "call-local-io-error",
    }
    /// What a primary does before it continues alone.
    Fencing {
        /// Nothing.
        DontCare = "dont-care",
        /// The handler `fence-peer` is called.
        ResourceOnly = "resource-only",
        /// I/O is suspended until the `fence-peer` handler has succeeded.
        ResourceAndStonith = "resource-and-stonith",
    }
    /// Which disk serves reads.
    ReadBalancing {
        /// The local disk.
        PreferLocal = "prefer-local",
        /// The peer's disk.
        PreferRemote = "prefer-remote",
        /// Both disks alternately.
        RoundRobin = "round-robin",
        /// The disk with fewer pending requests.
        LeastPending = "least-pending",
        /// The peer's disk while the local disk is congested.
        WhenCongestedRemote = "when-congested-remote",
        /// Alternate every 32 KiB.
        Striping32K = "32K-striping",
        /// Alternate every 64 KiB.
        Striping64K = "64K-striping",
        /// Alternate every 128 KiB.
        Striping128K = "128K-striping",
        /// Alternate every 256 KiB.
        Striping256K = "256K-striping",
        /// Alternate every 512 KiB.
        Striping512K = "512K-striping",
        /// Alternate every MiB.
        Striping1M = "1M-striping",
    }
    /// Split-brain policy if neither node is primary.
    AfterSb0Pri {
        /// Stay disconnected.
        Disconnect = "disconnect",
        /// The node that became primary last loses its changes.
        DiscardYoungerPrimary = "discard-younger-primary",
        /// The node that became primary first loses its changes.
        DiscardOlderPrimary = "discard-older-primary",
        /// If one node changed nothing, it becomes the resync target.
        DiscardZeroChanges = "discard-zero-changes",
        /// The node with fewer changes loses them.
        DiscardLeastChanges = "discard-least-changes",
        /// This node loses its changes. drbd.conf writes this as `discard-node-NAME`.
        DiscardLocal = "discard-local",
        /// The peer loses its changes.
        DiscardRemote = "discard-remote",
    }
    /// Split-brain policy if one node is primary.
    AfterSb1Pri {
        /// Stay disconnected.
        Disconnect = "disconnect",
        /// The secondary loses its changes if after-sb-0pri would also choose it.
        Consensus = "consensus",
        /// The secondary loses its changes.
        DiscardSecondary = "discard-secondary",
        /// Apply after-sb-0pri. If the primary loses, call the `pri-lost-after-sb` handler.
        CallPriLostAfterSb = "call-pri-lost-after-sb",
        /// Apply after-sb-0pri, even if that changes the data of a running primary.
        ViolentlyAs0p = "violently-as0p",
    }
    /// Split-brain policy if both nodes are primary.
    AfterSb2Pri {
        /// Stay disconnected.
        Disconnect = "disconnect",
        /// Apply after-sb-0pri, and call the `pri-lost-after-sb` handler on the loser.
        CallPriLostAfterSb = "call-pri-lost-after-sb",
        /// Apply after-sb-0pri, even though that changes the data of a running primary.
        ViolentlyAs0p = "violently-as0p",
    }
    /// The policy if a primary would become the resync target.
    RrConflict {
        /// Stay disconnected.
        Disconnect = "disconnect",
        /// The handler `pri-lost` is called.
        CallPriLost = "call-pri-lost",
        /// Resync the primary anyway.
        Violently = "violently",
    }
    /// The policy if writes arrive faster than the link can carry them.
    OnCongestion {
        /// Writes wait.
        Block = "block",
        /// The peer falls behind and is resynced later.
        PullAhead = "pull-ahead",
        /// The connection is closed.
        Disconnect = "disconnect",
    }
    /// The policy if neither disk is accessible.
    OnNoDataAccessible {
        /// Requests fail.
        IoError = "io-error",
        /// Requests wait.
        SuspendIo = "suspend-io",
    }
}

/// Defines a section's typed options struct and its rows of the table.
macro_rules! options {
    ($($(#[$meta:meta])* $struct:ident in $section:ident {
        $($name:literal since $since:literal, $field:ident: $type:ty = $kind:expr, $description:literal;)*
    })*) => { $(
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $struct {
            $(#[doc = $description] pub $field: $type,)*
            /// The options of `APPLIES_ONLY_IF_SET` that the user has explicitly set to their default value.
            #[serde(skip_serializing_if = "BTreeSet::is_empty")]
            pub explicit_defaults: BTreeSet<String>,
        }

        impl $struct {
            /// The table rows of these options.
            pub const OPTIONS: &'static [OptionSpec] = &[$(
                OptionSpec { name: $name, section: OptionSection::$section, kind: $kind, since: $since, description: $description },
            )*];

            /// Sets the option `name`. Options of other sections are ignored.
            pub fn set(&mut self, name: &str, value: &str) -> Result<(), InvalidOptionValue> {
                match name {
                    $($name => self.$field = OptionField::of($kind.read(value)?),)*
                    _ => return Ok(()),
                }
                if APPLIES_ONLY_IF_SET.contains(&name) {
                    let is_default = |spec: &OptionSpec| spec.name == name && spec.kind.read(value) == Ok(spec.kind.default());
                    if Self::OPTIONS.iter().any(is_default) {
                        self.explicit_defaults.insert(name.to_owned());
                    } else {
                        self.explicit_defaults.remove(name);
                    }
                }
                Ok(())
            }

            /// All options with their values in drbd.conf syntax.
            pub fn settings(&self) -> Vec<(&'static OptionSpec, String)> {
                Self::OPTIONS.iter().zip([$(self.$field.text(),)*]).collect()
            }

            /// The options that differ from `other`, with their values in `self`.
            pub fn differences_from(&self, other: &$struct) -> Vec<(&'static OptionSpec, String)> {
                let both = self.settings().into_iter().zip(other.settings());
                let is_explicit = |spec: &OptionSpec| [self, other].map(|of| of.explicit_defaults.contains(spec.name));
                both.filter(|(current, other)| current.1 != other.1 || matches!(is_explicit(current.0), [a, b] if a != b)).map(|(current, _)| current).collect()
            }

            /// Applies `changes`, and resets all other options to their defaults if `changes` requests that.
            ///
            /// # Errors
            /// The error gives the invalid value and what was expected. Nothing is changed in that case.
            pub fn apply(&mut self, changes: &OptionChanges) -> Result<(), InvalidOptionValue> {
                let mut new = if changes.set_defaults { $struct::default() } else { self.clone() };
                changes.settings.iter().try_for_each(|(name, value)| new.set(name, value))?;
                *self = new;
                Ok(())
            }
        }

        impl Default for $struct {
            fn default() -> Self {
                $struct { $($field: OptionField::of($kind.default()),)* explicit_defaults: BTreeSet::new() }
            }
        }
    )* };
}

const fn number(min: u64, max: u64, default: u64, unit: OptionUnit) -> OptionKind {
    OptionKind::Number { min, max, default, unit }
}

const fn count(min: u64, max: u64, default: u64) -> OptionKind {
    number(min, max, default, OptionUnit::Count(""))
}

const fn bytes(max: u64) -> OptionKind {
    number(0, max, 0, OptionUnit::Count("bytes"))
}

const fn seconds(min: u64, max: u64, default: u64) -> OptionKind {
    number(min, max, default, OptionUnit::Count("seconds"))
}

const fn tenths(min: u64, max: u64, default: u64) -> OptionKind {
    number(min, max, default, OptionUnit::Count("tenths of a second"))
}

const fn rate(min: u64, default: u64) -> OptionKind {
    number(min, 4_194_304, default, OptionUnit::KibPerSecond)
}

const fn sectors(max: u64, default: u64) -> OptionKind {
    number(0, max, default, OptionUnit::Sectors)
}

const ON: OptionKind = OptionKind::Boolean { default: true };
const OFF: OptionKind = OptionKind::Boolean { default: false };
const ALGORITHM: OptionKind = OptionKind::Text(SECRET_BYTES_MAX);

options! {
    /// The section `options` of a resource.
    ResourceOptions in Options {
        "cpu-mask" since "8.3", cpu_mask: String = OptionKind::Text(MASK_BYTES_MAX),
            "Gives the resource a thread of its own, on the CPUs of this hexadecimal mask. A change takes effect after `plinth restart`";
        "on-no-data-accessible" since "8.3", on_no_data_accessible: OnNoDataAccessible
            = OptionKind::Choice(OnNoDataAccessible::WORDS), "What happens to I/O when no disk is accessible";
    }
    /// The section `net` of a resource.
    NetOptions in Net {
        "protocol" since "8.3", protocol: Protocol = OptionKind::Choice(Protocol::WORDS),
            "When a write completes. With A, it has been sent to the peer. With B, it is in the peer's memory. With C, it is on both disks";
        "timeout" since "8.3", timeout_tenths: u32 = tenths(1, 600, 60),
            "How long to wait for a reply before the peer is declared dead";
        "max-epoch-size" since "8.3", max_epoch_size: u32 = count(1, 20_000, 2048),
            "Maximum number of writes between two barriers";
        "max-buffers" since "8.3", max_buffers: u32 = count(32, 131_072, 2048),
            "Number of 4 KiB buffers for data received from the peer";
        "unplug-watermark" since "8.3", unplug_watermark: u32 = count(1, 131_072, 128),
            "Number of requests that a secondary queues before it unplugs (starts) its disk's queue";
        "connect-int" since "8.3", connect_int_seconds: u32 = seconds(1, 120, 10),
            "Interval between connection attempts";
        "ping-int" since "8.3", ping_int_seconds: u32 = seconds(1, 120, 10),
            "How long a connection may be idle before the peer is pinged";
        "sndbuf-size" since "8.3", sndbuf_size_bytes: u32 = bytes(10 << 20),
            "Size of the socket's send buffer; 0 lets the kernel choose";
        "rcvbuf-size" since "8.3", rcvbuf_size_bytes: u32 = bytes(10 << 20),
            "Size of the socket's receive buffer; 0 lets the kernel choose";
        "ko-count" since "8.3", ko_count: u32 = count(0, 200, 7),
            "Drop the peer if a single write times out this many times. 0 disables this check";
        "allow-two-primaries" since "8.3", allow_two_primaries: bool = OFF,
            "Allow both nodes to be primary at the same time";
        "cram-hmac-alg" since "8.3", cram_hmac_alg: String = ALGORITHM,
            "Hash algorithm for authentication. Each node uses it to prove that it knows `shared-secret`";
        "shared-secret" since "8.3", shared_secret: String = OptionKind::Text(SECRET_BYTES_MAX),
            "Secret with which the nodes authenticate each other";
        "after-sb-0pri" since "8.3", after_sb_0pri: AfterSb0Pri = OptionKind::Choice(AfterSb0Pri::WORDS),
            "Split-brain recovery policy if neither node is primary";
        "after-sb-1pri" since "8.3", after_sb_1pri: AfterSb1Pri = OptionKind::Choice(AfterSb1Pri::WORDS),
            "Split-brain recovery policy if one node is primary";
        "after-sb-2pri" since "8.3", after_sb_2pri: AfterSb2Pri = OptionKind::Choice(AfterSb2Pri::WORDS),
            "Split-brain recovery policy if both nodes are primary";
        "always-asbp" since "8.3", always_asbp: bool = OFF,
            "Apply the split-brain policies (`after-sb-*`) even if the data generations are inconclusive";
        "rr-conflict" since "8.3", rr_conflict: RrConflict = OptionKind::Choice(RrConflict::WORDS),
            "What happens if a primary would become the resync target";
        "ping-timeout" since "8.3", ping_timeout_tenths: u32 = tenths(1, 300, 5),
            "How long to wait for the reply to a ping";
        "data-integrity-alg" since "8.3", data_integrity_alg: String = ALGORITHM,
            "Hash algorithm for the checksum that is sent with all data";
        "tcp-cork" since "8.3", tcp_cork: bool = ON, "Batch small packets before sending them";
        "on-congestion" since "8.3", on_congestion: OnCongestion = OptionKind::Choice(OnCongestion::WORDS),
            "What happens if writes arrive faster than the link can carry them";
        "congestion-fill" since "8.3", congestion_fill_sectors: u32 = sectors(20_971_520, 0),
            "The link counts as congested when this much data is in flight. 0 disables this check";
        "congestion-extents" since "8.3", congestion_extents: u32 = count(67, 65_534, 1237),
            "The link counts as congested when this many activity log extents are active";
        "csums-alg" since "8.3", csums_alg: String = ALGORITHM,
            "Hash algorithm for comparing blocks during a resync. The resync skips blocks that are identical";
        "csums-after-crash-only" since "8.4", csums_after_crash_only: bool = OFF,
            "Use `csums-alg` only for the resync after a primary has crashed";
        "verify-alg" since "8.3", verify_alg: String = ALGORITHM, "Hash algorithm for online verification";
        "use-rle" since "8.3", use_rle: bool = ON, "Compress bitmaps before sending them";
        "socket-check-timeout" since "8.4", socket_check_timeout_tenths: u32 = tenths(0, 300, 0),
            "How long to wait when checking that a new connection works. 0 uses the value of `ping-timeout`";
    }
    /// The section `disk` of a resource or a volume.
    DiskOptions in Disk {
        "size" since "8.3", size_sectors: u64 = sectors(DISK_SECTORS_MAX, 0),
            "How much of the disk to use; 0 means the largest size that both disks allow";
        "max-bio-bvecs" since "8.3", max_bio_bvecs: u32 = count(0, 128, 0),
            "Maximum number of segments in a disk request; 0 uses the disk's limit";
        "on-io-error" since "8.3", on_io_error: OnIoError = OptionKind::Choice(OnIoError::WORDS),
            "What happens after a disk error. `pass_on` acts like `detach`. So does `call-local-io-error`, but it also runs \
             the `local-io-error` handler";
        "fencing" since "8.3", fencing: Fencing = OptionKind::Choice(Fencing::WORDS),
            "How a primary fences its peer before it continues alone";
        "disk-barrier" since "8.3", disk_barrier: bool = OFF, "Use disk barriers to order writes";
        "disk-flushes" since "8.3", disk_flushes: bool = ON, "Use disk flushes to order writes";
        "disk-drain" since "8.3", disk_drain: bool = ON, "Order writes by waiting for earlier writes to complete";
        "md-flushes" since "8.3", md_flushes: bool = ON, "Flush the metadata disk";
        "resync-rate" since "8.4", resync_rate_kib_per_second: u32 = rate(1, 250),
            "Fixed resync rate. It applies only if `c-plan-ahead` is 0";
        "resync-after" since "8.4", resync_after: Option<u32> = OptionKind::Volume,
            "Resync this volume after the named volume";
        "al-extents" since "8.3", al_extents: u32 = count(67, 65_534, 1237),
            "Size of the activity log, in extents of 4 MiB. Writes to an extent that is already in the log need no log \
             update. A new size takes effect at the next attach";
        "al-updates" since "8.4", al_updates: bool = ON,
            "With `no`, random writes that overflow the activity log mark whole regions of 128 MiB instead, and then need no metadata write. \
             A crash resyncs the marked regions. A region's mark is removed after 10 to 20 s without writes";
        "discard-zeroes-if-aligned" since "8.4", discard_zeroes_if_aligned: bool = ON,
            "How to zero a range on a block device that does not support WRITE ZEROES. With `yes`, the node discards the \
             range, and reads it back to check that it is zero. With `no`, the node writes zeroes";
        "disable-write-same" since "8.4", disable_write_same: bool = OFF, "Do not offer WRITE SAME";
        "c-plan-ahead" since "8.3", c_plan_ahead_tenths: u32 = tenths(0, 300, 20),
            "How far ahead the node plans the resync rate. With 0, it uses the fixed `resync-rate` instead";
        "c-delay-target" since "8.3", c_delay_target_tenths: u32 = tenths(1, 100, 10),
            "How much delay a resync may cause. It applies only if `c-fill-target` is 0";
        "c-fill-target" since "8.3", c_fill_target_sectors: u32 = sectors(1_048_576, 100),
            "Amount of resync data to keep in flight";
        "c-max-rate" since "8.3", c_max_rate_kib_per_second: u32 = rate(250, 102_400),
            "Maximum resync rate. There is no limit unless you set this option";
        "c-min-rate" since "8.3", c_min_rate_kib_per_second: u32 = rate(0, 250),
            "Minimum resync rate while applications use the device. With 0, the resync does not slow down for application I/O";
        "disk-timeout" since "8.3", disk_timeout_tenths: u32 = tenths(0, 6000, 0),
            "How long a request may wait for the disk. After this time, the node detaches the disk if the peer is up to \
             date. 0 means 30 seconds";
        "read-balancing" since "8.4", read_balancing: ReadBalancing = OptionKind::Choice(ReadBalancing::WORDS),
            "Which node's disk serves reads";
        "rs-discard-granularity" since "8.4", rs_discard_granularity_bytes: u32
            = number(0, 1_048_576, 0, OptionUnit::Count("bytes")),
            "A resync discards ranges of zeroes in chunks of this size. With 0, it writes the zeroes instead";
    }
    /// The section `startup` of a resource.
    StartupOptions in Startup {
        "wfc-timeout" since "8.3", wfc_timeout_seconds: u32 = seconds(0, 300_000, 0),
            "How long to wait for the peer at startup; 0 means no limit";
        "degr-wfc-timeout" since "8.3", degr_wfc_timeout_seconds: u32 = seconds(0, 300_000, 0),
            "Replaces `wfc-timeout` if the peer was already disconnected before the restart";
        "outdated-wfc-timeout" since "8.3", outdated_wfc_timeout_seconds: u32 = seconds(0, 300_000, 0),
            "Replaces `wfc-timeout` if the peer's data is outdated";
        "wait-after-sb" since "8.3", wait_after_sb: bool = OFF,
            "Keep waiting for the peer even after a split brain";
    }
}

const fn handler(name: &'static str, since: &'static str, description: &'static str) -> OptionSpec {
    OptionSpec {
        name,
        section: OptionSection::Handlers,
        kind: OptionKind::Text(COMMAND_BYTES_MAX),
        since,
        description,
    }
}

const fn proxy(name: &'static str) -> OptionSpec {
    let description = "Option of DRBD Proxy, which is a separate product";
    OptionSpec {
        name,
        section: OptionSection::Proxy,
        kind: OptionKind::Text(SECRET_BYTES_MAX),
        since: "8.3",
        description,
    }
}

/// Handlers: programs that run when an event occurs.
pub const HANDLERS: &[OptionSpec] = &[
    handler(
        "pri-on-incon-degr",
        "8.3",
        "This node is primary and has no peer, and its disk has become inconsistent",
    ),
    handler(
        "pri-lost-after-sb",
        "8.3",
        "This node is primary, and split-brain recovery has chosen to discard its changes",
    ),
    handler("pri-lost", "8.3", "This node is primary, but would become the resync target"),
    handler("fence-peer", "8.3", "The peer is unreachable and must be fenced"),
    handler("unfence-peer", "8.4", "The peer is up to date again"),
    handler(
        "local-io-error",
        "8.3",
        "The local disk has failed. The handler runs only if `on-io-error` is `call-local-io-error`",
    ),
    handler(
        "initial-split-brain",
        "8.3",
        "A split brain was detected. Automatic recovery may still resolve it",
    ),
    handler("split-brain", "8.3", "A split brain was detected and cannot be resolved automatically"),
    handler("before-resync-target", "8.3", "A resync from the peer to this node is about to start"),
    handler("after-resync-target", "8.3", "A resync from the peer to this node has finished"),
    handler("before-resync-source", "8.3", "A resync from this node to the peer is about to start"),
    handler("out-of-sync", "8.3", "Online verification found out-of-sync blocks"),
];

/// Options of DRBD Proxy.
pub const PROXY: &[OptionSpec] = &[
    proxy("memlimit"),
    proxy("read-loops"),
    proxy("compression"),
    proxy("bwlimit"),
    proxy("sndbuf-size"),
    proxy("rcvbuf-size"),
    proxy("ping-timeout"),
];

/// Obsolete options, which are accepted and ignored.
pub(super) const OBSOLETE_OPTIONS: &[OptionSpec] = &[OptionSpec {
    name: "use-bmbv",
    section: OptionSection::Disk,
    kind: OFF,
    since: "8.3",
    description: "Has no effect since 8.4",
}];

/// Former option names.
pub(super) const OLD_NAMES: &[(OptionSection, &str, &str)] = &[
    (OptionSection::Disk, "rate", "resync-rate"),
    (OptionSection::Disk, "after", "resync-after"),
    (OptionSection::Handlers, "outdate-peer", "fence-peer"),
];

/// Boolean options that a `no-` prefix disables.
pub(super) const NEGATED: &[&str] = &["disk-barrier", "disk-flushes", "disk-drain", "md-flushes", "tcp-cork"];

/// The keywords of `syncer`, with their current sections and names.
pub(super) const SYNCER: &[(&str, OptionSection, &str)] = &[
    ("rate", OptionSection::Disk, "resync-rate"),
    ("after", OptionSection::Disk, "resync-after"),
    ("al-extents", OptionSection::Disk, "al-extents"),
    ("c-plan-ahead", OptionSection::Disk, "c-plan-ahead"),
    ("c-delay-target", OptionSection::Disk, "c-delay-target"),
    ("c-fill-target", OptionSection::Disk, "c-fill-target"),
    ("c-max-rate", OptionSection::Disk, "c-max-rate"),
    ("c-min-rate", OptionSection::Disk, "c-min-rate"),
    ("verify-alg", OptionSection::Net, "verify-alg"),
    ("csums-alg", OptionSection::Net, "csums-alg"),
    ("use-rle", OptionSection::Net, "use-rle"),
    ("cpu-mask", OptionSection::Options, "cpu-mask"),
    ("on-no-data-accessible", OptionSection::Options, "on-no-data-accessible"),
];
