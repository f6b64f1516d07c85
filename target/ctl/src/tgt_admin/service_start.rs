//! Finds the targets whose access rules were edited in targets.conf since the service last started.
//!
//! A service starts with `tgt-admin --execute`, which skips the targets that `tgtd --persist` has restored.
//! They would keep their old rules. Updating all of them would instead undo changes made with `tgtadm`,
//! which may include a CHAP account. So each start records the file's rules for the next one.
//!
//! Release 0.3 kept no such record, so a revoked host looks like one that was added with `tgtadm`. The first start revokes both,
//! and the package's upgrade names the affected targets beforehand.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use base::Root;
use serde::{Deserialize, Serialize};
use state::Stored;
use target_control::config::{TargetConf, TargetsConf};
use target_control::{SavedState, SavedTarget};

const ANY_INITIATOR: &str = "ALL";

/// The access rules of each target in targets.conf. Passwords are omitted, because `--execute` updates them.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub struct ConfiguredAccess {
    targets: BTreeMap<String, AccessRules>,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct AccessRules {
    addresses: BTreeSet<String>,
    names: BTreeSet<String>,
    is_closed: bool,
    incoming: BTreeSet<String>,
    outgoing: Option<String>,
}

impl Stored for ConfiguredAccess {
    const VERSION: u32 = 1;
}

impl ConfiguredAccess {
    /// The file that has the rules of the last start.
    pub fn path(root: &Root, control_port: &str) -> PathBuf {
        root.join(format!("/var/lib/plinth/tgtd.{control_port}.access.json"))
    }

    pub fn of(conf: &TargetsConf) -> ConfiguredAccess {
        let targets = conf.targets.values().map(|target| (target.name.clone(), AccessRules::of(target)));

        ConfiguredAccess { targets: targets.collect() }
    }

    /// Whether the file has an incoming account for the target.
    pub fn requires_chap(&self, target: &str) -> bool {
        self.targets.get(target).is_some_and(|rules| !rules.incoming.is_empty())
    }

    /// The targets of `running` that have access rules, and admit an initiator or an account that the file excludes.
    pub fn too_permissive(&self, running: &SavedState) -> Vec<String> {
        let is_too_permissive = |target: &&SavedTarget| {
            let rules = self.targets.get(&target.name);
            rules.is_some_and(|rules| rules.revokes_access_to(target) && !rules.closes_open_target(target))
        };

        running.targets.iter().filter(is_too_permissive).map(|target| target.name.clone()).collect()
    }

    /// Whether the file limits the target to certain initiators.
    pub fn restricts_initiators(&self, target: &str) -> bool {
        self.targets.get(target).is_some_and(AccessRules::restricts_initiators)
    }

    /// The targets of `running` that need an update. There is no `last_start` after an upgrade from 0.3.
    pub fn edited_since(&self, last_start: Option<&ConfiguredAccess>, running: &SavedState) -> Vec<String> {
        let is_edited = |target: &&SavedTarget| {
            let Some(rules) = self.targets.get(&target.name) else { return false };
            let Some(last_start) = last_start else { return rules.closes_open_target(target) };

            match last_start.targets.get(&target.name) {
                Some(last_rules) => rules != last_rules,
                None => rules.closes_open_target(target) || rules.revokes_access_to(target),
            }
        };

        running.targets.iter().filter(is_edited).map(|target| target.name.clone()).collect()
    }
}

impl AccessRules {
    fn of(target: &TargetConf) -> AccessRules {
        AccessRules {
            addresses: target.addresses.iter().map(|rule| rule.text.clone()).collect(),
            names: target.names.iter().map(|rule| rule.text.clone()).collect(),
            is_closed: target.closed,
            incoming: target.incoming.iter().map(|account| account.user.clone()).collect(),
            outgoing: target.outgoing.as_ref().map(|account| account.user.clone()),
        }
    }

    fn restricts_initiators(&self) -> bool {
        let has_rules = self.is_closed || !self.addresses.is_empty() || !self.names.is_empty();

        has_rules && !self.addresses.contains(ANY_INITIATOR)
    }

    /// Whether these rules require CHAP or restrict initiators, while `target` does not.
    fn closes_open_target(&self, target: &SavedTarget) -> bool {
        let lacks_chap = !self.incoming.is_empty() && target.bindings.incoming.is_empty();
        let admits_all = target.acl.addresses.iter().any(|rule| rule == ANY_INITIATOR);

        lacks_chap || (admits_all && self.restricts_initiators())
    }

    /// Whether `target` lists an account or an initiator that these rules exclude.
    fn revokes_access_to(&self, target: &SavedTarget) -> bool {
        let has_other =
            |running: &[String], listed: &BTreeSet<String>| running.iter().any(|rule| !listed.contains(rule));

        let has_other_account = has_other(&target.bindings.incoming, &self.incoming);
        let has_other_initiator =
            has_other(&target.acl.addresses, &self.addresses) || has_other(&target.acl.names, &self.names);

        (has_other_account && !self.incoming.is_empty())
            || (has_other_initiator && self.restricts_initiators())
    }
}
