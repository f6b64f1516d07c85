//! Finds the targets whose access rules were edited in targets.conf since the service last started.
//!
//! A service starts with `tgt-admin --execute`, which skips the targets that `tgtd --persist` has restored.
//! They would keep their old rules. Updating all of them would instead undo changes made with `tgtadm`,
//! which may include a CHAP account. So each start records the file's rules for the next one.
//!
//! Release 0.3 kept no such record, so a revoked host looks like one that was added with `tgtadm`, and the reverse. The first start
//! therefore admits only those that both the file and the target admit. The package's upgrade names the affected targets beforehand.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use base::Root;
use runtime::state::Stored;
use serde::{Deserialize, Serialize};
use target_config::config::{TargetConf, TargetsConf};
use target_config::{AccountBindings, SavedAcl, SavedState, SavedTarget, acl};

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

    /// Returns `target` without the access that the file excludes, if it has any.
    pub fn restricted(&self, target: &SavedTarget) -> Option<SavedTarget> {
        let rules = self.targets.get(&target.name)?;
        let restricted = SavedTarget {
            bindings: rules.restrict_accounts(&target.bindings),
            acl: rules.restrict_initiators(&target.acl),
            ..target.clone()
        };

        (restricted.bindings != target.bindings || restricted.acl != target.acl).then_some(restricted)
    }

    /// The targets of `running` that need an update.
    pub fn edited_since(&self, last_start: &ConfiguredAccess, running: &SavedState) -> Vec<String> {
        let is_edited = |target: &&SavedTarget| match last_start.targets.get(&target.name) {
            Some(last_rules) => self.targets.get(&target.name).is_some_and(|rules| rules != last_rules),
            None => self.restricted(target).is_some(),
        };

        running.targets.iter().filter(is_edited).map(|target| target.name.clone()).collect()
    }
}

/// Whether anyone can log in to a target.
pub fn is_open(SavedTarget { bindings, acl, .. }: &SavedTarget) -> bool {
    let has_chap = bindings.required || !bindings.incoming.is_empty();

    !has_chap && acl.names.is_empty() && acl.addresses.iter().any(|rule| rule == ANY_INITIATOR)
}

/// The rules of one kind that admit what both lists do. An empty list admits everyone, so `None` stands for no one.
fn intersection(
    running: &[String],
    listed: &BTreeSet<String>,
    covers: fn(&str, &str) -> bool,
) -> Option<Vec<String>> {
    if listed.is_empty() {
        return Some(running.to_vec());
    }
    if running.is_empty() {
        return Some(listed.iter().cloned().collect());
    }

    let mut common = running.to_vec();
    common.retain(|rule| listed.iter().any(|wide| covers(wide, rule)));
    for rule in listed {
        let is_covered = |rules: &[String]| rules.iter().any(|wide| covers(wide, rule));
        if is_covered(running) && !is_covered(&common) {
            common.push(rule.clone());
        }
    }

    (!common.is_empty()).then_some(common)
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

    fn restrict_accounts(&self, running: &AccountBindings) -> AccountBindings {
        if running.required && running.incoming.is_empty() {
            return running.clone();
        }

        match intersection(&running.incoming, &self.incoming, |one, other| one == other) {
            Some(incoming) => AccountBindings { incoming, ..running.clone() },
            None => AccountBindings { incoming: Vec::new(), required: true, ..running.clone() },
        }
    }

    fn restrict_initiators(&self, running: &SavedAcl) -> SavedAcl {
        let no_one = SavedAcl::default();
        if *running == no_one || self.is_closed && self.addresses.is_empty() && self.names.is_empty() {
            return no_one;
        }

        let addresses = match self.addresses.contains(ANY_INITIATOR) {
            true => Some(running.addresses.clone()),
            false => intersection(&running.addresses, &self.addresses, acl::covers),
        };
        let names = intersection(&running.names, &self.names, base::text::same_name);

        addresses.zip(names).map_or(no_one, |(addresses, names)| SavedAcl { addresses, names })
    }
}
