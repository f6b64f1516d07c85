//! The incarnations that a witness refuses without consulting its storage.

use std::collections::BTreeMap;

use base::{NodeId, NodeIncarnation};

/// The incarnations that have been fenced, or are being fenced, through this witness.
#[derive(Debug, Default)]
pub struct FencedIncarnations {
    /// The incarnations that are being fenced. If two nodes fence each other concurrently, the first request succeeds and the
    /// second is refused.
    fencing: Vec<NodeIncarnation>,
    /// The last fenced incarnation of each node, by cluster name and node ID. A fenced node does not get the vote until it has
    /// discarded its state.
    fenced: BTreeMap<(String, NodeId), NodeIncarnation>,
}

impl FencedIncarnations {
    /// Returns the reason to refuse a node that was fenced, or is being fenced, and has not discarded its state yet. A node with
    /// epoch 0 has no state.
    pub fn refusal(&self, by: &NodeIncarnation) -> Option<String> {
        if by.epoch.0 > 0 && self.fencing.iter().any(|last| by.is_covered_by(last)) {
            return Some("it is being fenced".into());
        }

        let last = self.fenced.get(&(by.cluster.clone(), by.node))?;
        (by.epoch.0 > 0 && by.is_covered_by(last)).then(|| "it was fenced".into())
    }

    /// Records that the storage is starting to fence `last` and all earlier incarnations.
    pub fn closes(&mut self, last: &NodeIncarnation) {
        self.fencing.push(last.clone());
    }

    /// Records the end of an attempt to fence `last`.
    pub fn closed(&mut self, last: &NodeIncarnation, succeeded: bool) {
        let at = self.fencing.iter().position(|l| l == last);
        at.map(|at| self.fencing.swap_remove(at));

        let node = (last.cluster.clone(), last.node);

        // A delayed request must not replace the record of a later fence.
        if succeeded && !self.fenced.get(&node).is_some_and(|known| last.is_covered_by(known)) {
            self.fenced.insert(node, last.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incarnation_is_refused_once_fencing_starts_but_not_its_successor() {
        let incarnation = |text: &str| text.parse::<NodeIncarnation>().unwrap();
        let last = incarnation("c/1/3/7");
        let later = incarnation("c/1/3/8");
        let new = incarnation("c/1/3/0");
        let mut fenced = FencedIncarnations::default();

        fenced.closes(&last);
        assert_eq!(fenced.refusal(&last).as_deref(), Some("it is being fenced"));

        fenced.closed(&last, false);
        assert_eq!(fenced.refusal(&last), None, "the fence failed");

        fenced.closes(&last);
        fenced.closed(&last, true);
        assert_eq!(fenced.refusal(&last).as_deref(), Some("it was fenced"));
        assert_eq!((fenced.refusal(&later), fenced.refusal(&new)), (None, None));

        fenced.closed(&later, true);
        fenced.closed(&last, true);
        assert!(fenced.refusal(&later).is_some(), "the delayed earlier fence has no effect");
    }
}
