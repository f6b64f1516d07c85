//! Chooses among the members' stored states when no member is a holder, and decides whether a newer state can exist.
//!
//! The latest stored state is current if either of two proofs holds:
//!
//! * *No node is missing.* Every node that was in its last view, or in any later view that is known, is present with an intact disk.
//!   A node with a newer state would be one of them, or would have received the state from one of them, whose state would then be
//!   the later one.
//! * *No view is missing.* The intact members are a majority or have read the quorum device, so they know the last quorate view. If
//!   no known view is later than the stored state, nothing was committed since. A view that consists of present incarnations does
//!   not count, and neither does one that a holder took part in while it was leaving.
//!
//! A disk is not intact if it has no state of this cluster, or if a view lists its node with an epoch that the disk never promised.

use std::collections::{BTreeMap, BTreeSet};

use base::{Epoch, Incarnation, NodeId};
use ha_cluster::membership::{PastView, ViewHistory};
use serde::{Deserialize, Serialize};

use crate::stored::Header;

/// An operator's consent to continue with the best state that the members have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consent {
    /// There is none.
    #[default]
    None,
    /// The operator has declared the missing nodes lost, for example by forcing quorum.
    Stale,
    /// In addition, the state becomes active even if a missing node may run release 0.4.
    Activate,
}

/// The report of a member that is not a holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    pub incarnation: Incarnation,
    pub header: Header,
    pub serial: u64,
    pub history: ViewHistory,
    pub holds_device: bool,
    pub consent: Consent,
}

impl Offer {
    /// The views that this incarnation has inherited, and those that earlier ones have stored.
    pub fn inherited_views(&self) -> [&Vec<PastView>; 2] {
        [&self.history.inherited, &self.header.inherited]
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// This member's state becomes the current one, in at least this era.
    Elected(NodeId, u64),
    /// No node has activated the state, and it cannot be activated yet.
    Inactive,
    /// These nodes may have, or may have had, a newer state.
    MayBeStale(BTreeSet<NodeId>),
}

/// Whether `inherited` shows that node `me` once promised more than its disk remembers, and it has not been a holder since.
pub(crate) fn is_restored(
    me: (NodeId, Incarnation),
    header: &Header,
    history: &ViewHistory,
    inherited: &[PastView],
) -> bool {
    if header.claim.as_ref().is_some_and(|claim| claim.epoch > history.promised_at_start) {
        return false;
    }

    let is_skipped = |view: &&PastView| header.skipped.iter().any(|epochs| epochs.contains(&view.epoch));
    if inherited.iter().filter(is_skipped).flat_map(|view| &view.members).any(|member| member.0 == me.0) {
        return true;
    }

    inherited.iter().filter(|view| view.epoch > history.promised_at_start).any(|view| {
        // A restored node may use an incarnation number again.
        let is_before_start = history.first_accepted.is_none_or(|first| view.epoch < first);
        view.members.iter().any(|member| member.0 == me.0 && (*member != me || is_before_start))
    })
}

pub(crate) struct Election<'a> {
    pub offers: BTreeMap<NodeId, &'a Offer>,
    /// The nodes in cluster.conf.
    pub nodes: BTreeSet<NodeId>,
    /// Whether a member of the view runs a release without the state.
    pub has_old_member: bool,
}

impl Election<'_> {
    pub fn decide(&self) -> Outcome {
        let consent = self.offers.values().map(|offer| offer.consent).max().unwrap_or_default();
        let rank =
            |offer: &Offer| (offer.header.claim.as_ref().map(|claim| (claim.era, claim.epoch)), offer.serial);
        let Some((&winner, best)) = self.offers.iter().rev().max_by_key(|(_, offer)| rank(offer)) else {
            return Outcome::Inactive;
        };

        let Some(claim) = &best.header.claim else { return self.decide_first(winner, consent) };
        let missing = self.missing_nodes(claim.epoch);

        if missing.is_empty() || self.knows_every_view(claim.epoch) || consent > Consent::None {
            Outcome::Elected(winner, claim.era.saturating_add(1))
        } else {
            Outcome::MayBeStale(missing)
        }
    }

    /// Decides if no member has a state of this cluster.
    fn decide_first(&self, winner: NodeId, consent: Consent) -> Outcome {
        let is_upgraded =
            self.offers.iter().any(|(&id, offer)| offer.header.is_upgraded && !self.is_restored(id));
        let is_new_cluster = self.later_views(Epoch(0)).next().is_none();

        // The members may have lost their disks, so a node counts even if no known view lists it.
        let absent: BTreeSet<NodeId> =
            self.nodes.iter().copied().filter(|node| !self.offers.contains_key(node)).collect();

        if self.has_old_member || (is_upgraded && consent < Consent::Activate) {
            Outcome::Inactive
        } else if is_new_cluster || absent.is_empty() || consent > Consent::None {
            Outcome::Elected(winner, 1)
        } else {
            Outcome::MayBeStale(absent)
        }
    }

    fn is_restored(&self, node: NodeId) -> bool {
        self.offers.get(&node).is_some_and(|offer| {
            let me = (node, offer.incarnation);
            let mut known = self.offers.values().flat_map(|other| other.inherited_views());

            offer.header.is_restored
                || known.any(|views| is_restored(me, &offer.header, &offer.history, views))
        })
    }

    fn is_intact(&self, node: NodeId) -> bool {
        self.offers.get(&node).is_some_and(|offer| offer.header.claim.is_some()) && !self.is_restored(node)
    }

    /// Returns the known views after `epoch` in which something may have been committed without the members' knowledge.
    fn later_views(&self, epoch: Epoch) -> impl Iterator<Item = &PastView> {
        let offer = |node| self.offers.get(node);
        let is_present = move |(node, incarnation): &(NodeId, Incarnation)| {
            self.offers.get(node).is_some_and(|offer| offer.incarnation == *incarnation)
        };
        let left_in = move |node| offer(node)?.header.claim.as_ref()?.left_in;

        let views = self
            .offers
            .values()
            .flat_map(|offer| offer.history.inherited.iter().chain(&offer.history.accepted));
        views.filter(move |view| {
            view.epoch > epoch
                && !view.members.iter().all(is_present)
                && !view.members.iter().any(|(node, incarnation)| left_in(node) == Some(*incarnation))
        })
    }

    /// Returns the configured nodes that were in a quorate view at `epoch` or later.
    fn seen_since(&self, epoch: Epoch) -> impl Iterator<Item = NodeId> {
        let seen = self.offers.values().flat_map(|offer| &offer.header.seen);
        seen.filter(move |(node, last)| **last >= epoch && self.nodes.contains(node)).map(|(node, _)| *node)
    }

    fn missing_nodes(&self, epoch: Epoch) -> BTreeSet<NodeId> {
        // A member that was in no view before this incarnation cannot have lost anything.
        let is_newcomer = |node: &NodeId| {
            let was_holder_with = |offer: &Offer| {
                offer.header.claim.as_ref().is_some_and(|claim| claim.epoch == epoch)
                    && offer.header.seen.contains_key(node)
            };
            self.offers.contains_key(node) && !self.offers.values().any(|offer| was_holder_with(offer))
        };

        let in_later_views = self.later_views(epoch).flat_map(|view| &view.members).map(|member| member.0);
        let in_later_views = in_later_views.filter(|node| self.nodes.contains(node));
        let suspects = self.seen_since(epoch).filter(|node| !is_newcomer(node)).chain(in_later_views);
        suspects.filter(|node| !self.is_intact(*node)).collect()
    }

    fn knows_every_view(&self, epoch: Epoch) -> bool {
        let intact = self.nodes.iter().filter(|node| self.is_intact(**node)).count();
        let has_device =
            self.offers.values().any(|offer| offer.holds_device && offer.history.has_device_record);
        let is_trusted = !self.offers.keys().any(|node| self.is_restored(*node));

        (2 * intact > self.nodes.len() || (has_device && is_trusted))
            && self.later_views(epoch).next().is_none()
    }
}
