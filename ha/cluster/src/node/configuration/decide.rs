//! Chooses the cluster's configuration when all members have just started, so that none knows which version was in use.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base::NodeId;

use super::wire::VersionReport;
use super::{Ballot, ConfVersion};

/// Returns the version to use, and the member that supplies its text.
///
/// A prepared text is chosen if an absent node may have committed it. A commit means that all members of the view in which the text
/// was offered have stored it. At least one of those members is present now, because both that view and the current view are quorate.
/// Conversely, no node has committed the text if a present member was active in that view or a later view, but has neither the text
/// nor a newer cluster.conf.
pub(super) fn decide(reports: &BTreeMap<NodeId, VersionReport>) -> Option<(ConfVersion, NodeId)> {
    let holders = |v: ConfVersion| reports.values().filter(|r| r.file == v).count();

    // Among texts with the same number, prefer the one that most members have.
    let (_, file) = reports
        .iter()
        .map(|(id, r)| ((r.file.number, holders(r.file), Reverse(*id)), r.file))
        .max_by_key(|(rank, _)| *rank)?;

    let latest = reports.values().filter_map(|r| r.prepared).max();
    let in_doubt = latest.filter(|p| p.1.number > file.number && !is_void(reports, *p));
    let version = in_doubt.map_or(file, |p| p.1);
    let has_version = |r: &VersionReport| r.file == version || r.prepared.is_some_and(|p| p.1 == version);
    let holder = reports.iter().find(|(_, r)| has_version(r))?;

    Some((version, *holder.0))
}

fn is_void(reports: &BTreeMap<NodeId, VersionReport>, (ballot, _): (Ballot, ConfVersion)) -> bool {
    reports.values().any(|r| r.last_used_epoch >= ballot.epoch && r.prepared.is_none_or(|p| p.0 < ballot))
}

#[cfg(test)]
mod tests {
    use base::Epoch;

    use super::*;

    fn version(number: u64, text: u8) -> ConfVersion {
        ConfVersion { number, digest: [text; 16] }
    }

    fn report(
        file: ConfVersion,
        last_used_epoch: u64,
        prepared: Option<(u64, ConfVersion)>,
    ) -> VersionReport {
        let ballot = |epoch| Ballot { epoch: Epoch(epoch), number: 1 };
        VersionReport {
            file,
            last_used_epoch: Epoch(last_used_epoch),
            prepared: prepared.map(|(e, v)| (ballot(e), v)),
            current: None,
        }
    }

    fn decided(all: &[VersionReport]) -> (ConfVersion, u32) {
        let all = (1..).map(NodeId).zip(all.iter().cloned()).collect();
        decide(&all).map(|(v, id)| (v, id.0)).unwrap()
    }

    #[test]
    fn highest_version_wins_and_majority_breaks_ties() {
        let one = version(1, 1);
        let two = version(2, 2);
        let other = version(2, 9);
        let all =
            |files: &[ConfVersion]| decided(&files.iter().map(|f| report(*f, 0, None)).collect::<Vec<_>>());

        assert_eq!(all(&[one, two, one]), (two, 2));
        assert_eq!(all(&[other, two, two]), (two, 2));
        assert_eq!(all(&[other, two, one]), (other, 1));
    }

    #[test]
    fn prepared_config_is_committed_unless_superseded() {
        let one = version(1, 1);
        let two = version(2, 2);
        let three = version(3, 3);
        let prepared = report(one, 5, Some((5, two)));

        assert_eq!(
            decided(&[prepared.clone(), prepared.clone()]),
            (two, 1),
            "an absent node may have committed it"
        );
        assert_eq!(
            decided(&[report(one, 4, None), prepared.clone()]),
            (two, 2),
            "a node that joined later proves nothing"
        );
        assert_eq!(
            decided(&[report(one, 5, None), prepared.clone()]),
            (one, 1),
            "one member had not stored it"
        );
        assert_eq!(
            decided(&[report(one, 9, None), prepared.clone()]),
            (one, 1),
            "the other nodes continued without it"
        );

        let reoffered = report(one, 5, Some((7, two)));
        assert_eq!(
            decided(&[reoffered, prepared.clone(), report(one, 6, None)]),
            (two, 1),
            "offered again later"
        );
        assert_eq!(decided(&[report(three, 6, None), prepared]), (three, 1));
    }
}
