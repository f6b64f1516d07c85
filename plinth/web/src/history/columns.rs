//! The columns of each kind of graph, and how their values follow from counters.

pub const TARGET: &str = "target";
pub const REPLICA: &str = "replica";
pub const FILE_SYSTEM: &str = "file_system";
pub const BALANCER: &str = "balancer";
pub const POOL: &str = "pool";

/// The columns of a pool's stored graph. Targets and volumes have [`IO_COLUMNS`], which are the first six.
pub const POOL_COLUMNS: [&str; 8] = [
    "read_bytes",
    "write_bytes",
    "read_ops",
    "write_ops",
    "read_us",
    "write_us",
    "used_space",
    "total_space",
];
pub const IO_COLUMNS: &[&str] = POOL_COLUMNS.split_at(6).0;

/// The columns of the live samples of this `kind`, in the order of its counters.
pub fn columns(kind: &str) -> &'static [&'static str] {
    match kind {
        TARGET => IO_COLUMNS,
        REPLICA => &["read_bytes", "write_bytes", "sent_bytes", "received_bytes"],
        FILE_SYSTEM => &["request_ops", "lock_wait_ops"],
        BALANCER => &["connection_ops", "in_bytes", "out_bytes"],
        POOL => &["used_space", "total_space"],
        _ => &[],
    }
}

/// Returns the time and each column's value for the `elapsed_ms` that end at `at_ms`.
///
/// A `_space` column shows its `level`, and any other the `increase` of its counter per second. For a `_us` column, the counter is
/// the total latency in nanoseconds, and the number of operations is two columns to its left.
pub fn point(
    columns: &[&str],
    at_ms: u64,
    elapsed_ms: u64,
    increase: impl Fn(usize) -> Option<u64>,
    level: impl Fn(usize) -> Option<u64>,
) -> Vec<Option<f64>> {
    let ratio =
        |value: f64, divisor: u64| (divisor > 0).then(|| (value / divisor as f64 * 100.0).round() / 100.0);
    let value = |(index, column): (usize, &&str)| {
        if column.ends_with("_space") {
            Some(level(index)? as f64)
        } else if column.ends_with("_us") {
            ratio(increase(index)? as f64 / 1000.0, increase(index.checked_sub(2)?)?)
        } else {
            ratio(increase(index)? as f64 * 1000.0, elapsed_ms)
        }
    };

    std::iter::once(Some(at_ms as f64)).chain(columns.iter().enumerate().map(value)).collect()
}
