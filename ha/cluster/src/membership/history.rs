//! Remembers quorate views for longer than the agreement needs them. From them, a user with its own stable storage can tell who may
//! have continued without this node, and whether this node's disk was restored from a backup.

use base::{Epoch, Incarnation, NodeId};
use serde::{Deserialize, Serialize};

use crate::membership::wire::AcceptedView;

/// The maximum number of inherited views, and of accepted ones.
const VIEWS_MAX: usize = 128;

/// A quorate view that was installed, or may have been.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastView {
    /// The view's epoch.
    pub epoch: Epoch,
    /// The view's active members.
    pub members: Vec<(NodeId, Incarnation)>,
}

/// What this incarnation knows about quorate views.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewHistory {
    /// The highest epoch that this node had promised when it started, according to its disk.
    pub promised_at_start: Epoch,
    /// The views that this node has read from its disk or from the quorum device.
    pub inherited: Vec<PastView>,
    /// The latest view that this incarnation has accepted, for each set of nodes.
    pub accepted: Vec<PastView>,
    /// The epoch of the first view that this incarnation has accepted.
    pub first_accepted: Option<Epoch>,
    /// Whether this node has read any view from the quorum device.
    pub has_device_record: bool,
}

impl ViewHistory {
    pub(super) fn inherit(&mut self, views: &[AcceptedView]) {
        for view in views {
            insert(&mut self.inherited, view, |other| other.members == view.members);
        }
    }

    pub(super) fn accept(&mut self, views: &[AcceptedView]) {
        for view in views {
            let nodes = || view.members.iter().map(|member| member.0);
            self.first_accepted.get_or_insert(view.view.epoch);
            insert(&mut self.accepted, view, |other| other.members.iter().map(|member| member.0).eq(nodes()));
        }
    }
}

/// Adds `view` unless a similar one is later, and removes the similar ones that are earlier.
fn insert(views: &mut Vec<PastView>, view: &AcceptedView, is_similar: impl Fn(&PastView) -> bool) {
    views.retain(|other| !is_similar(other) || other.epoch >= view.view.epoch);
    if !views.iter().any(is_similar) {
        views.push(PastView { epoch: view.view.epoch, members: view.members.clone() });
        views.drain(..views.len().saturating_sub(VIEWS_MAX));
    }
}
