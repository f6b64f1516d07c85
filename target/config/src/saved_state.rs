//! The serialized configuration, which `--persist` writes, `tgt-admin` reads, and a restart restores.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::SharedSort;
use base::stored::{Stored, UpgradeError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::backend::{Account, Backend, LunSpec, Portal, Redirect};
use super::error::MgmtError;
use super::{AccountBindings, ControlConfig, ControlState, Lun, SystemParams, Target, Tid, identity};

/// The whole configuration, including secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedState {
    /// The daemon's own parameters.
    pub system: SavedSystem,
    /// Accounts, newest first.
    pub accounts: Vec<Account>,
    /// Discovery accounts.
    pub discovery: AccountBindings,
    /// Portals, newest first.
    pub portals: Vec<Portal>,
    /// Targets, oldest first.
    pub targets: Vec<SavedTarget>,
}

/// Parameters of the daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedSystem {
    /// Whether the system state is `ready`.
    pub online: bool,
    /// iSNSServerIP
    pub isns_server: String,
    /// iSNSServerPort
    pub isns_port: i32,
    /// iSNSAccessControl
    pub isns_access_control: bool,
}

/// Access rules as they were given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedAcl {
    /// Address rules.
    pub addresses: Vec<String>,
    /// Name rules.
    pub names: Vec<String>,
}

/// A saved LUN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SavedLun(pub LunSpec);

/// A saved target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SavedTarget {
    /// The target ID.
    pub tid: Tid,
    /// The target's name.
    pub name: String,
    /// Whether the target is or was in targets.conf.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_file: bool,
    /// Whether the target's state is `ready`.
    pub ready: bool,
    /// The iSCSI keys that were set.
    pub params: BTreeMap<String, String>,
    /// Seconds between NOP-Ins.
    pub nop_interval: i32,
    /// The number of unanswered NOP-Ins after which a connection is dropped.
    pub nop_count: i32,
    /// Accounts.
    pub bindings: AccountBindings,
    /// The access rules.
    pub acl: SavedAcl,
    /// The login redirect. An empty address means none.
    pub redirect: Redirect,
    /// The LUNs, including LUN 0.
    pub luns: Vec<SavedLun>,
}

/// Why a saved state could not be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The state is inconsistent.
    #[error("{0}")]
    Inconsistent(String),
    /// The engine refused an operation that needs no device.
    #[error("{object}: {refusal}")]
    Engine {
        /// The object that was being restored.
        object: String,
        /// The engine's error.
        refusal: MgmtError,
    },
}

/// Version 1 is from release 0.1. Version 2 also records whether each target came from targets.conf, and whether it requires
/// authentication although no account is left.
impl Stored for SavedState {
    const VERSION: u32 = 2;

    fn next(version: u32, fields: Map<String, Value>) -> Result<Map<String, Value>, UpgradeError> {
        migrate_saved_state(version, fields)
    }
}

/// The fields that version 2 adds have defaults.
fn migrate_saved_state(version: u32, fields: Map<String, Value>) -> Result<Map<String, Value>, UpgradeError> {
    if version == 1 { Ok(fields) } else { Err(UpgradeError::UnknownVersion(version)) }
}

impl SavedState {
    /// The state of an unconfigured daemon.
    pub fn empty() -> Self {
        SavedState {
            system: SavedSystem {
                online: true,
                isns_server: String::new(),
                isns_port: 3205,
                isns_access_control: false,
            },
            accounts: Vec::new(),
            discovery: AccountBindings::default(),
            portals: Vec::new(),
            targets: Vec::new(),
        }
    }

    /// Looks up a target by name.
    pub fn target(&self, name: &str) -> Option<&SavedTarget> {
        self.targets.iter().find(|t| t.name == name)
    }
}

impl ControlState {
    /// The current configuration.
    pub fn saved(&self) -> SavedState {
        self.conf.saved(ReadySelector::Now)
    }

    /// The configuration that the next start must restore.
    pub fn saved_for_next_start(&self) -> SavedState {
        self.conf.saved(ReadySelector::NextStart)
    }
}

/// Selects which value of `ready` a saved target has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadySelector {
    /// The current value.
    Now,
    /// The value after a restart.
    NextStart,
}

impl ControlConfig {
    pub(super) fn saved(&self, selector: ReadySelector) -> SavedState {
        self.saved_state_with_luns(selector, |_| true)
    }

    /// The saved state, with LUNs only for the targets that `include_luns` selects.
    pub(super) fn saved_state_with_luns(
        &self,
        selector: ReadySelector,
        include_luns: impl Fn(&Target) -> bool,
    ) -> SavedState {
        let mut targets: Vec<_> = self.targets.values().filter(|t| t.service.is_none()).collect();
        targets.shared_sort_by_key(|t| t.created);

        let all = |t: &&Arc<Target>| t.saved(selector, t.luns.values().filter(|_| include_luns(t)));
        SavedState {
            system: self.system.saved(),
            accounts: self.accounts.iter().map(|a| Account::clone(a)).collect(),
            discovery: self.discovery.clone(),
            portals: self.portals.saved(),
            targets: targets.iter().map(all).collect(),
        }
    }
}

impl SystemParams {
    pub(super) fn saved(&self) -> SavedSystem {
        SavedSystem {
            online: self.online,
            isns_server: self.isns_server.clone(),
            isns_port: self.isns_port,
            isns_access_control: self.isns_access_control,
        }
    }
}

impl Target {
    /// The saved target, with only the given LUNs.
    pub(super) fn saved<'a>(
        &self,
        selector: ReadySelector,
        luns: impl Iterator<Item = &'a Arc<Lun>>,
    ) -> SavedTarget {
        SavedTarget {
            tid: self.tid,
            name: self.name.clone(),
            from_file: self.from_file,
            ready: if selector == ReadySelector::Now { self.ready } else { self.ready_after_restart },
            params: self.params.explicit_settings().map(|(k, v)| (k.to_owned(), v)).collect(),
            nop_interval: self.params.nop_interval,
            nop_count: self.params.nop_count,
            bindings: self.bindings.clone(),
            acl: SavedAcl {
                addresses: self.acl.addresses().map(str::to_owned).collect(),
                names: self.acl.names().map(str::to_owned).collect(),
            },
            redirect: self.redirect.clone(),
            luns: luns.map(|l| SavedLun(l.spec.clone())).collect(),
        }
    }
}

impl Lun {
    /// Opens a saved LUN. If its backing store cannot be opened, the LUN is offline.
    pub(super) fn restore(
        instance: &[u8; 16],
        target: &str,
        tid: Tid,
        saved: &LunSpec,
        backend: &mut dyn Backend,
        warnings: &mut Vec<String>,
    ) -> Result<Lun, RestoreError> {
        let mut spec = saved.clone();
        identity::complete(&mut spec, instance, target);

        let refusal = match backend.open_lun(tid, target, &spec) {
            Ok(handle) => return Ok(Lun::new(spec, handle, false)),
            Err(refusal) => refusal,
        };

        let path = spec.path.as_deref().unwrap_or("no path");
        warnings.push(format!(
            "cannot open {target} LUN {} ({path}): {refusal}; the LUN stays offline",
            spec.lun
        ));

        let offline_spec = LunSpec { path: None, online: false, ..spec.clone() };
        let handle = backend.open_lun(tid, target, &offline_spec).map_err(|refusal| {
            RestoreError::Engine { object: format!("{target} LUN {}", spec.lun), refusal }
        })?;

        Ok(Lun::new(spec, handle, true))
    }
}
