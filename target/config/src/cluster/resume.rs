//! Chooses the state file to resume from when no member has the ledger (invariant 3 of `crate::cluster`).

use std::collections::{BTreeMap, BTreeSet};

use base::NodeId;

use crate::cluster::wire::LedgerFileStatus;

/// The result of comparing the state files of all members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateFileComparison {
    /// The member with the latest file.
    pub latest: NodeId,
    /// Absent nodes that may have a later file.
    pub absent: BTreeSet<NodeId>,
    /// Members that may have had a later file, but whose file is unreadable.
    pub corrupt: BTreeSet<NodeId>,
}

impl StateFileComparison {
    /// Compares `files`. Returns `None` if there are no members.
    pub fn of(files: &BTreeMap<NodeId, LedgerFileStatus>) -> Option<StateFileComparison> {
        let rank = |status: &LedgerFileStatus| match status {
            LedgerFileStatus::Corrupt => None,
            LedgerFileStatus::Missing(_) => Some(None),
            LedgerFileStatus::Valid(stamp, _) => Some(Some(*stamp)),
        };

        let (&latest, status) = files.iter().rev().max_by_key(|(_, status)| rank(status))?;
        let mut needed: BTreeSet<NodeId> = match status {
            LedgerFileStatus::Valid(_, holders) => holders.clone(),
            LedgerFileStatus::Missing(_) | LedgerFileStatus::Corrupt => files.keys().copied().collect(),
        };

        // A listed node that has lost its file may have admitted any node.
        for id in needed.clone() {
            if let Some(LedgerFileStatus::Missing(all)) = files.get(&id) {
                needed.extend(all);
            }
        }

        Some(StateFileComparison {
            latest,
            absent: needed.iter().copied().filter(|id| !files.contains_key(id)).collect(),
            corrupt: needed
                .iter()
                .copied()
                .filter(|id| files.get(id) == Some(&LedgerFileStatus::Corrupt))
                .collect(),
        })
    }

    /// Whether no node can have a later file.
    pub fn is_certain(&self) -> bool {
        self.absent.is_empty() && self.corrupt.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::wire::LedgerVersion;

    fn ids(of: &[u32]) -> BTreeSet<NodeId> {
        of.iter().copied().map(NodeId).collect()
    }

    fn valid_file(count: u64, holders: &[u32]) -> LedgerFileStatus {
        LedgerFileStatus::Valid(LedgerVersion { era: 1, count }, ids(holders))
    }

    #[track_caller]
    fn assert_comparison(files: &[(u32, LedgerFileStatus)], latest: u32, absent: &[u32], corrupt: &[u32]) {
        let files = files.iter().map(|(id, status)| (NodeId(*id), status.clone())).collect();
        let expected =
            StateFileComparison { latest: NodeId(latest), absent: ids(absent), corrupt: ids(corrupt) };
        assert_eq!(StateFileComparison::of(&files), Some(expected));
    }

    #[test]
    fn resume_waits_for_members_listed_in_newest_ledger() {
        assert_comparison(&[(1, valid_file(4, &[1, 2]))], 1, &[2], &[]);
        assert_comparison(&[(2, valid_file(5, &[2]))], 2, &[], &[]);
        assert_comparison(&[(1, valid_file(4, &[1, 2])), (2, valid_file(6, &[2, 3]))], 2, &[3], &[]);
        assert_comparison(&[(1, valid_file(4, &[1, 2, 3])), (2, valid_file(6, &[2]))], 2, &[], &[]);
        assert_comparison(&[(1, valid_file(4, &[1, 2])), (2, valid_file(4, &[1, 2]))], 1, &[], &[]);
    }

    #[test]
    fn missing_or_corrupt_ledger_file_is_not_authoritative() {
        let missing = || LedgerFileStatus::Missing(ids(&[1, 2, 3]));
        assert_comparison(&[(1, missing()), (2, missing())], 1, &[3], &[]);
        assert_comparison(&[(1, valid_file(4, &[1, 2])), (2, missing())], 1, &[3], &[]);
        assert_comparison(&[(1, valid_file(4, &[1])), (2, missing())], 1, &[], &[]);
        assert_comparison(&[(1, LedgerFileStatus::Corrupt), (2, valid_file(4, &[1, 2]))], 2, &[], &[1]);
        assert_comparison(&[(1, LedgerFileStatus::Corrupt), (2, valid_file(4, &[2]))], 2, &[], &[]);
        assert_comparison(&[(1, LedgerFileStatus::Corrupt), (2, missing()), (3, missing())], 2, &[], &[1]);
        assert_comparison(&[(1, LedgerFileStatus::Corrupt)], 1, &[], &[1]);
    }
}
