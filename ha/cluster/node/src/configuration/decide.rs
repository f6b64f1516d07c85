//! Chooses the configuration if no member has followed the previous views, because all have just started.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base::NodeId;

use super::wire::VersionReport;
use super::{Ballot, ConfVersion};

/// Returns the version to use, and the member that supplies its text.
///
/// A prepared text may have been committed on a node that is absent, and is then chosen. All members of its view had stored it,
/// and some of them are present, because both that view and this one are quorate. The text was not committed anywhere if a
/// present member continued with the cluster in or after the view in which it was offered, and has neither that text nor a newer
/// cluster.conf.
pub(super) fn decide(all: &BTreeMap<NodeId, VersionReport>) -> Option<(ConfVersion, NodeId)> {
    let holders = |v: ConfVersion| all.values().filter(|h| h.file == v).count();
    // Among texts with the same number, prefer the one that most members have.
    let (_, file) = all
        .iter()
        .map(|(id, h)| ((h.file.number, holders(h.file), Reverse(*id)), h.file))
        .max_by_key(|(rank, _)| *rank)?;
    let latest = all.values().filter_map(|h| h.prepared).max();
    let in_doubt = latest.filter(|p| p.1.number > file.number && !is_void(all, *p));
    let version = in_doubt.map_or(file, |p| p.1);
    let has = |h: &VersionReport| h.file == version || h.prepared.is_some_and(|p| p.1 == version);
    let holder = all.iter().find(|(_, h)| has(h))?;
    Some((version, *holder.0))
}

fn is_void(all: &BTreeMap<NodeId, VersionReport>, (ballot, _): (Ballot, ConfVersion)) -> bool {
    all.values().any(|h| h.last_used_epoch >= ballot.epoch && h.prepared.is_none_or(|p| p.0 < ballot))
}

#[cfg(test)]
mod tests {
    use base::Epoch;

    use super::*;

    fn version(number: u64, text: u8) -> ConfVersion {
        ConfVersion { number, digest: [text; 16] }
    }

    fn have(file: ConfVersion, settled: u64, prepared: Option<(u64, ConfVersion)>) -> VersionReport {
        let ballot = |epoch| Ballot { epoch: Epoch(epoch), number: 1 };
        VersionReport {
            file,
            last_used_epoch: Epoch(settled),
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
        let (one, two, other) = (version(1, 1), version(2, 2), version(2, 9));
        let all =
            |files: &[ConfVersion]| decided(&files.iter().map(|f| have(*f, 0, None)).collect::<Vec<_>>());
        assert_eq!(all(&[one, two, one]), (two, 2));
        assert_eq!(all(&[other, two, two]), (two, 2));
        assert_eq!(all(&[other, two, one]), (other, 1));
    }

    #[test]
    fn prepared_config_is_committed_unless_superseded() {
        let (one, two, three) = (version(1, 1), version(2, 2), version(3, 3));
        let ready = have(one, 5, Some((5, two)));
        assert_eq!(
            decided(&[ready.clone(), ready.clone()]),
            (two, 1),
            "an absent node may have committed it"
        );
        assert_eq!(
            decided(&[have(one, 4, None), ready.clone()]),
            (two, 2),
            "a node that joined later proves nothing"
        );
        assert_eq!(decided(&[have(one, 5, None), ready.clone()]), (one, 1), "one member had not stored it");
        assert_eq!(
            decided(&[have(one, 9, None), ready.clone()]),
            (one, 1),
            "the other nodes continued without it"
        );
        let again = have(one, 5, Some((7, two)));
        assert_eq!(decided(&[again, ready.clone(), have(one, 6, None)]), (two, 1), "offered again later");
        assert_eq!(decided(&[have(three, 6, None), ready]), (three, 1));
    }
}
