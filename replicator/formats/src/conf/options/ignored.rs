//! Options that are parsed, validated and shown, but have no effect.

use super::OptionSpec;

/// Groups of option names, each with the reason why those options have no effect.
pub const IGNORED_OPTIONS: &[(&[&str], &str)] = &[
    (
        &["max-epoch-size", "max-buffers", "unplug-watermark", "max-bio-bvecs"],
        "they tune the DRBD kernel module",
    ),
    (
        &["sndbuf-size", "rcvbuf-size", "tcp-cork"],
        "the kernel sizes the socket buffers automatically, and packets are always batched",
    ),
    (&["disk-barrier"], "flushes have the same effect"),
    (&["md-flushes"], "metadata is always flushed"),
    (
        &["rs-discard-granularity", "disable-write-same"],
        "discards leave zeroes on both disks, and zeroed blocks take no space after a resync",
    ),
    (&["c-fill-target", "c-delay-target"], "a resync adjusts the amount of data in flight automatically"),
    (&["read-balancing"], "a node reads from its local disk"),
];

/// Why an option has no effect, or `None` if it has one.
pub fn ignored_reason(option: &OptionSpec) -> Option<&'static str> {
    IGNORED_OPTIONS.iter().find(|(names, _)| names.contains(&option.name)).map(|(_, reason)| *reason)
}
