//! The fences of a Plinth cluster, as an object in a Ceph pool.
//!
//! Each fence appends a line, so Ceph orders them. A line counts only if no earlier one has fenced its author. Of two nodes that fence
//! each other, exactly one therefore succeeds.

use std::ffi::CString;
use std::io;
use std::time::Duration;

use base::NodeIncarnation;

use crate::rbd::ImageAddress;
use crate::rbd::queries::with_client;
use crate::rbd::sys::PoolClient;

const VERSION: &str = "1";
/// Enough for about 50,000 fences.
const LOG_BYTES_MAX: usize = 4 << 20;

/// The latest incarnations that the lines fence.
struct Fences(Vec<NodeIncarnation>);

impl Fences {
    fn line(by: &NodeIncarnation, victim: &NodeIncarnation) -> String {
        format!("{VERSION}\t{by}\t{victim}\n")
    }

    fn parse(log: &str) -> Option<Fences> {
        let mut fences = Fences(Vec::new());

        for line in log.lines() {
            let [VERSION, by, victim] = Vec::from_iter(line.split('\t'))[..] else { return None };
            if !fences.covers(&by.parse().ok()?) {
                fences.0.push(victim.parse().ok()?);
            }
        }

        Some(fences)
    }

    fn covers(&self, incarnation: &NodeIncarnation) -> bool {
        self.0.iter().any(|fenced| incarnation.is_covered_by(fenced))
    }

    fn read(client: &PoolClient, object: &CString) -> io::Result<Fences> {
        let log = client.read(object, LOG_BYTES_MAX)?;
        let text = std::str::from_utf8(&log).ok().filter(|_| log.len() < LOG_BYTES_MAX);

        text.and_then(Fences::parse).ok_or_else(|| {
            io::Error::other(format!(
                "the object {object:?} is full, corrupt or from a later release; name another one"
            ))
        })
    }
}

/// A cluster's log of fences.
pub struct FenceLog {
    /// Any image in the pool. It need not exist.
    pub address: ImageAddress,
    /// The object's name.
    pub object: String,
}

impl FenceLog {
    /// Whether an incarnation has been fenced.
    pub fn is_fenced(&self, incarnation: &NodeIncarnation, timeout: Duration) -> io::Result<bool> {
        let object = CString::new(&*self.object)?;

        Ok(with_client(&self.address, timeout, move |client| Fences::read(client, &object))?
            .covers(incarnation))
    }

    /// Fences a node up to the incarnation `victim`. Returns false if `by` has been fenced itself.
    pub fn fence(&self, by: NodeIncarnation, victim: NodeIncarnation, timeout: Duration) -> io::Result<bool> {
        let object = CString::new(&*self.object)?;

        with_client(&self.address, timeout, move |client| {
            let mut fences = Fences::read(client, &object)?;
            if !fences.covers(&by) && !fences.covers(&victim) {
                client.append(&object, Fences::line(&by, &victim).as_bytes())?;
                fences = Fences::read(client, &object)?;
            }

            Ok(!fences.covers(&by))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn incarnation(text: &str) -> NodeIncarnation {
        text.parse().unwrap()
    }

    #[test]
    fn only_the_first_of_two_mutual_fences_counts() {
        let [a, b, restarted_b] = ["san/1/5/2", "san/2/7/2", "san/2/8/4"].map(incarnation);
        let race = Fences::line(&a, &b) + &Fences::line(&b, &a);

        let fences = Fences::parse(&race).unwrap();
        assert_eq!([&a, &b, &restarted_b].map(|node| fences.covers(node)), [false, true, false]);

        assert!(Fences::parse(&(race + &Fences::line(&restarted_b, &a))).unwrap().covers(&a));
    }

    #[test]
    fn unknown_line_is_never_skipped() {
        assert!(Fences::parse("2\tsan/1/5/2\tsan/2/7/2\n").is_none());
        assert!(Fences::parse("1\tsan/1/5/2\tsan\n").is_none());
    }
}
