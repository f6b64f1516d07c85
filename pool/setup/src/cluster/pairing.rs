//! Finds the space that is lost if the two disks of a replica differ in size.

use tool::size;

/// Disks of the same nominal size differ by less.
const WASTE_PERCENT_MIN: u64 = 5;

/// One of the two disks of a replica.
pub struct PairedDisk<'a> {
    /// The name of its node.
    pub node: &'a str,
    /// Its path on that node.
    pub path: &'a str,
    /// Its size.
    pub bytes: u64,
}

/// A warning if much of the larger disk would stay unused.
pub fn waste_warning([first, second]: [PairedDisk<'_>; 2]) -> Option<String> {
    let (small, large) = if first.bytes < second.bytes { (first, second) } else { (second, first) };
    let waste = large.bytes - small.bytes;

    (waste > large.bytes / 100 * WASTE_PERCENT_MIN).then(|| {
        format!(
            "{} on {} has {}, but is paired with {} on {}, which has {}; a pair holds only as much as its smaller disk, so {} stay unused",
            large.path,
            large.node,
            size::text(large.bytes),
            small.path,
            small.node,
            size::text(small.bytes),
            size::text(waste)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(a: u64, b: u64) -> Option<String> {
        waste_warning([("a", a), ("b", b)].map(|(node, gib)| PairedDisk {
            node,
            path: "/dev/sdb",
            bytes: gib << 30,
        }))
    }

    #[test]
    fn warning_names_the_larger_disk_unless_the_sizes_are_close() {
        assert_eq!([warning(100, 100), warning(96, 100), warning(100, 96)], [None, None, None]);
        assert!(warning(90, 100).unwrap().starts_with("/dev/sdb on b has 100"));
        assert!(warning(100, 90).unwrap().starts_with("/dev/sdb on a has 100"));
    }
}
