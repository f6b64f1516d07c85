//! Options that are parsed, validated and shown, but have no effect.

use super::OptionSpec;

/// The option names, each group with the reason.
pub const IGNORED_OPTIONS: &[(&[&str], &str)] = &[
    (
        &["max-epoch-size", "max-buffers", "unplug-watermark", "max-bio-bvecs", "cpu-mask"],
        "they tune the kernel's module",
    ),
    (
        &["sndbuf-size", "rcvbuf-size", "tcp-cork"],
        "the kernel sizes the buffers as the link needs it, and packets are gathered anyway",
    ),
    (&["disk-barrier"], "flushes do the same"),
    (&["md-flushes"], "metadata are always flushed"),
    (&["al-updates"], "the activity log is always kept"),
    (
        &["rs-discard-granularity", "disable-write-same"],
        "discards leave zeroes on both disks, and blocks of zeroes take no room after a resync",
    ),
    (&["c-fill-target", "c-delay-target"], "a resync finds out by itself how much it may have under way"),
    (&["read-balancing"], "a node reads from its own disk"),
];

/// Why an option has no effect, or `None` if it has one.
pub fn idle(option: &OptionSpec) -> Option<&'static str> {
    IGNORED_OPTIONS.iter().find(|(names, _)| names.contains(&option.name)).map(|(_, why)| *why)
}
