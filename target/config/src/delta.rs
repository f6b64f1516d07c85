//! The effect of one change on the saved state. Only this delta is written to disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::SharedSort;
use base::stored::Stored;
use serde::{Deserialize, Serialize};

use super::backend::{Account, Portal, Tid};
use super::saved_state::ReadySelector;
use super::{AccountBindings, ControlConfig, Lun, SavedState, SavedSystem, SavedTarget, Target};

/// The difference between two saved states. An absent field is unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StateDelta {
    #[serde(skip_serializing_if = "Option::is_none")]
    system: Option<SavedSystem>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "accounts_gone")]
    removed_accounts: Vec<String>,
    /// Newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accounts: Vec<Account>,
    #[serde(skip_serializing_if = "Option::is_none")]
    discovery: Option<AccountBindings>,
    #[serde(skip_serializing_if = "Option::is_none")]
    portals: Option<Vec<Portal>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "targets_gone")]
    removed_targets: Vec<Tid>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    targets: Vec<TargetDelta>,
}

impl Stored for StateDelta {
    const VERSION: u32 = 1;
}

/// A new or changed target. It lists only its new or changed LUNs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TargetDelta {
    target: SavedTarget,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "luns_gone")]
    removed_luns: Vec<u64>,
}

impl StateDelta {
    /// Computes the delta between two states, skipping the data that they share.
    pub(super) fn between(before: &ControlConfig, after: &ControlConfig) -> StateDelta {
        let system = after.system.saved();

        let portals = after.portals.saved();
        let (removed_accounts, accounts) = accounts(&before.accounts, &after.accounts);

        let mut delta = StateDelta {
            system: (system != before.system.saved()).then_some(system),
            removed_accounts,
            accounts,
            discovery: (after.discovery != before.discovery).then(|| after.discovery.clone()),
            portals: (portals != before.portals.saved()).then_some(portals),
            ..StateDelta::default()
        };

        // A target that was recreated with the same ID is a different target.
        let stays = |old: &Target| after.targets.get(&old.tid).is_some_and(|t| t.created == old.created);
        delta.removed_targets = before.targets.values().filter(|t| !stays(t)).map(|t| t.tid).collect();

        let mut changed: Vec<_> = after
            .targets
            .values()
            .filter(|t| !before.targets.get(&t.tid).is_some_and(|old| Arc::ptr_eq(old, t)))
            .collect();

        changed.shared_sort_by_key(|t| t.created);
        delta.targets = changed
            .into_iter()
            .map(|new| target(before.targets.get(&new.tid).filter(|old| old.created == new.created), new))
            .collect();
        delta
    }

    /// Applies the change to `state`.
    pub fn apply(self, state: &mut SavedState) {
        if let Some(system) = self.system {
            state.system = system;
        }

        state.accounts.retain(|a| !self.removed_accounts.contains(&a.user));
        state.accounts.splice(0..0, self.accounts);

        if let Some(discovery) = self.discovery {
            state.discovery = discovery;
        }

        if let Some(portals) = self.portals {
            state.portals = portals;
        }

        state.targets.retain(|t| !self.removed_targets.contains(&t.tid));
        for TargetDelta { mut target, removed_luns } in self.targets {
            match state.targets.iter_mut().find(|t| t.tid == target.tid) {
                None => state.targets.push(target),
                Some(old) => {
                    let mut luns: BTreeMap<u64, _> =
                        std::mem::take(&mut old.luns).into_iter().map(|l| (l.0.lun, l)).collect();

                    for lun in removed_luns.iter() {
                        drop(luns.remove(lun));
                    }

                    luns.extend(target.luns.drain(..).map(|l| (l.0.lun, l)));
                    target.luns = luns.into_values().collect();
                    *old = target;
                }
            }
        }
    }
}

fn accounts(before: &[Arc<Account>], after: &[Arc<Account>]) -> (Vec<String>, Vec<Account>) {
    // New accounts are inserted at the front, and the others keep their order.
    let same = before.iter().rev().zip(after.iter().rev()).take_while(|(a, b)| Arc::ptr_eq(a, b)).count();
    let rest = |all: &[Arc<Account>]| all.len() - same;
    let removed = before.iter().take(rest(before)).map(|a| a.user.clone()).collect();
    (removed, after.iter().take(rest(after)).map(|a| Account::clone(a)).collect())
}

fn target(before: Option<&Arc<Target>>, after: &Target) -> TargetDelta {
    let old = |lun: &u64| before.and_then(|t| t.luns.get(lun));
    let changed = |(number, lun): &(&u64, &Arc<Lun>)| !old(number).is_some_and(|old| Arc::ptr_eq(old, lun));
    let luns = after.luns.iter().filter(changed).map(|(_, lun)| lun);
    let removed = before.into_iter().flat_map(|t| t.luns.keys()).filter(|lun| !after.luns.contains_key(lun));

    TargetDelta {
        target: after.saved(ReadySelector::NextStart, luns),
        removed_luns: removed.copied().collect(),
    }
}
