//! A node's status report on the cluster's LUNs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::NodeId;
use serde::{Deserialize, Serialize};

use crate::cluster::LedgerMachine;
use crate::cluster::ledger::{Ledger, LedgerUnit};
use crate::cluster::local_luns::{LocalLun, LocalLunState};

/// A barrier poll that has had no reply for this long is reported in the status.
const POLL_OVERDUE: Duration = Duration::from_secs(5);

/// The status of all clustered LUNs, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerReport {
    /// Why this node does not have the cluster's LUN state. `None` if it does.
    pub unknown: Option<String>,
    /// Whether `plinth unit accept` would let this node continue without the missing state.
    pub can_accept: bool,
    /// Why this node cannot persist the state. The driver fills this in.
    #[serde(rename = "trouble")]
    pub persist_error: Option<String>,
    /// The members that have not yet confirmed a fence that this node's target set.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fence_unconfirmed: Vec<u32>,
    /// The nodes that persist the state.
    #[serde(rename = "keepers")]
    pub ledger_holders: Vec<u32>,
    /// The LUNs that have persisted state, are being served, or are configured on this node.
    pub units: Vec<UnitReport>,
}

/// The status of one LUN.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitReport {
    /// The LUN's name in the cluster.
    pub name: String,
    /// The nodes that serve the LUN.
    pub nodes: Vec<NodeReport>,
    /// PRGENERATION.
    pub generation: u32,
    /// Registered keys, hexadecimal.
    pub keys: Vec<String>,
    /// The type of the persistent reservation, if there is one.
    pub reservation: Option<u8>,
    /// The nodes that have not persisted this state yet. No initiator sees the state until these nodes have persisted it.
    #[serde(rename = "unstored")]
    pub unpersisted_nodes: Vec<u32>,
    /// Why this node does not serve the LUN although it is configured here.
    #[serde(rename = "waits")]
    pub wait_reason: Option<String>,
    /// The nodes whose overdue reply delays this node's reads and writes of a shared LUN.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unresponsive: Vec<u32>,
}

impl UnitReport {
    /// Describes the delay that [`UnitReport::unresponsive`] causes, and how to end it.
    pub fn delay(&self) -> Option<String> {
        let ids: Vec<NodeId> = self.unresponsive.iter().copied().map(NodeId).collect();
        (!ids.is_empty()).then(|| {
            format!(
                "reads and writes on {} are waiting for a reply from {}; if a node does not reply, run `fence_node` with its name",
                self.name,
                nodes(&ids)
            )
        })
    }
}

/// A node that serves a LUN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node ID.
    pub node: u32,
    /// `alone`, `shared`, `unavailable` (its device is unavailable) or `lost` (failed and not fenced yet).
    pub state: String,
}

fn nodes<'a>(ids: impl IntoIterator<Item = &'a NodeId>) -> String {
    let ids: Vec<String> = ids.into_iter().map(NodeId::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

fn unit_report(name: &str, unit: &LedgerUnit) -> UnitReport {
    let node = |(id, server): (&NodeId, &crate::cluster::ledger::ServingNode)| {
        let state = match server {
            _ if server.awaits_fence => "lost",
            _ if !server.is_shared => "alone",
            _ if server.is_usable => "shared",
            _ => "unavailable",
        };
        NodeReport { node: id.0, state: state.into() }
    };

    let registry = &unit.record.registry;
    UnitReport {
        name: name.to_owned(),
        nodes: unit.servers.iter().map(node).collect(),
        generation: registry.generation(),
        keys: registry.keys().map(|key| format!("{key:#x}")).collect(),
        reservation: registry.reservation(),
        unpersisted_nodes: Vec::new(),
        wait_reason: None,
        unresponsive: Vec::new(),
    }
}

impl LedgerMachine {
    /// Returns the current status.
    pub fn report(&self) -> LedgerReport {
        let ledger = self.membership.ledger.as_ref();
        let mut by_name = BTreeMap::<&String, Vec<&LocalLun>>::new();

        for local in self.servers.locals.values() {
            by_name.entry(&local.name).or_default().push(local);
        }

        let known = ledger.into_iter().flat_map(|ledger| ledger.units.keys());
        let names: BTreeSet<&String> = known.chain(by_name.keys().copied()).collect();
        let unknown = ledger.is_none().then(|| self.no_ledger_reason());

        let unit = |name: &String| {
            let known = ledger.and_then(|ledger| ledger.units.get(name));
            let locals = || by_name.get(name).into_iter().flatten();
            let local = locals().find(|local| local.stage != LocalLunState::Served);
            let wait_reason = local
                .and_then(|local| ledger.map(|l| self.lun_wait_reason(l, local)).or_else(|| unknown.clone()));
            let lagging =
                ledger.zip(known).map(|(ledger, unit)| ledger.lagging_holders(unit)).unwrap_or_default();
            let unpersisted_nodes = lagging.iter().map(|id| id.0).collect();

            let is_overdue = locals().any(|l| l.unit.poll_delay() >= Some(POLL_OVERDUE));
            let unresponsive =
                known.filter(|_| is_overdue).map(|unit| self.unresponsive(unit)).unwrap_or_default();
            UnitReport {
                unpersisted_nodes,
                wait_reason,
                unresponsive,
                ..unit_report(name, known.unwrap_or(&LedgerUnit::default()))
            }
        };

        LedgerReport {
            units: names.into_iter().map(unit).collect(),
            can_accept: self
                .membership
                .compare_state_files()
                .is_some_and(|comparison| !comparison.is_certain()),
            ledger_holders: ledger
                .into_iter()
                .flat_map(|ledger| ledger.ledger_holders.keys().map(|id| id.0))
                .collect(),
            fence_unconfirmed: self.fences.unconfirmed().iter().map(|id| id.0).collect(),
            unknown,
            persist_error: None,
        }
    }

    /// The servers that have not replied to this node's poll.
    fn unresponsive(&self, unit: &LedgerUnit) -> Vec<u32> {
        let polls = unit.locks.iter().filter(|lock| lock.by == self.me && lock.is_poll());
        polls
            .filter_map(|lock| unit.rounds.get(&lock.round))
            .flat_map(|round| &round.awaiting_ack)
            .map(|id| id.0)
            .collect()
    }

    fn no_ledger_reason(&self) -> String {
        let advice = "to continue anyway, run `plinth unit accept`, which discards any reservations and fence records that are stored only there";
        match self.membership.compare_state_files() {
            _ if self.membership.members.is_none() => "this node is not a cluster member".into(),
            Some(comparison) if !comparison.absent.is_empty() => {
                format!(
                    "waiting for {}, which may have newer reservations; {advice}",
                    nodes(&comparison.absent)
                )
            }
            Some(comparison) if !comparison.corrupt.is_empty() => {
                format!(
                    "the state file on {} is corrupt and may have held newer reservations; {advice}",
                    nodes(&comparison.corrupt)
                )
            }
            Some(_) if !self.membership.awaiting_fence.is_empty() => {
                format!("waiting for {} to be fenced", nodes(&self.membership.awaiting_fence))
            }
            _ => "the other nodes have not sent the state to this node yet".into(),
        }
    }

    fn lun_wait_reason(&self, ledger: &Ledger, local: &LocalLun) -> String {
        let servers = ledger.units.get(&local.name).into_iter().flat_map(|unit| &unit.servers);
        let failed: Vec<&NodeId> =
            servers.filter(|(_, server)| server.awaits_fence).map(|(id, _)| id).collect();

        match (local.stage, ledger.admits(&local.name, self.me, local.is_shared)) {
            (LocalLunState::Requested, Err(refusal)) => refusal.to_string(),
            _ if !self.fences.is_enforced() => {
                "this node has not persisted the list of fenced nodes yet".into()
            }
            _ if !failed.is_empty() => format!("waiting for {} to be fenced", nodes(failed)),
            _ => "the other nodes have not acknowledged or persisted the change yet".into(),
        }
    }
}
