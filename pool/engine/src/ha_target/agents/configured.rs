//! The targets that cluster.conf defines, and the LUNs that each must have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use base::{Root, lock};
use ha_conf::rm::{Resource, Rm};
use ha_engine::agents::plinth_equivalent;
use target_engine::ServiceTargets;

use super::scripts::is_built_in_target;
use super::{LUN_AGENT, POOL_AGENT, TARGET_AGENT};

#[derive(Debug, PartialEq, Eq)]
struct ConfiguredTarget {
    /// False if the stock agent's script runs the target.
    is_built_in: bool,
    luns: BTreeSet<u64>,
}

/// The targets, by their lowercase names.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConfiguredTargets(BTreeMap<String, ConfiguredTarget>);

/// The last valid cluster.conf text, and the targets that it defines.
#[derive(Default)]
pub struct ConfigCache(Mutex<(String, Arc<ConfiguredTargets>)>);

impl ConfiguredTargets {
    fn of(root: &Root, rm: &Rm) -> ConfiguredTargets {
        let given = |resource: &Resource, name: &str| {
            let found = resource.parameters.iter().find(|(key, _)| key == name);
            found.map(|(_, value)| value.trim().to_lowercase())
        };

        let of = |agent: &'static str| {
            rm.resources.iter().filter(move |resource| plinth_equivalent(&resource.agent) == agent)
        };

        let target = |resource| ConfiguredTarget {
            is_built_in: is_built_in_target(root, resource),
            luns: BTreeSet::new(),
        };

        let mut all: BTreeMap<_, _> = of(TARGET_AGENT)
            .chain(of(POOL_AGENT))
            .filter_map(|r| Some((given(r, "iqn")?, target(r))))
            .collect();

        for lun_resource in of(LUN_AGENT).filter(|lun_resource| !lun_resource.meta.stopped) {
            let target = given(lun_resource, "target_iqn").and_then(|target| all.get_mut(&target));
            if let (Some(target), Some(lun)) =
                (target, given(lun_resource, "lun").and_then(|lun| lun.parse().ok()))
            {
                target.luns.insert(lun);
            }
        }

        ConfiguredTargets(all)
    }

    /// The LUNs that a target needs before it accepts logins, or `None` if there is no such target.
    pub fn luns(&self, target: &str) -> Option<&BTreeSet<u64>> {
        self.0.get(&target.to_lowercase()).map(|target| &target.luns)
    }

    /// Whether the built-in agent runs a target, or `None` if there is no such target.
    pub fn is_built_in(&self, target: &str) -> Option<bool> {
        self.0.get(&target.to_lowercase()).map(|target| target.is_built_in)
    }
}

impl ConfigCache {
    /// Returns the targets of the cluster.conf `text`, and passes their names to the target engine.
    pub fn refresh(
        &self,
        root: &Root,
        text: Option<String>,
        services: &ServiceTargets,
    ) -> Arc<ConfiguredTargets> {
        let mut last = lock(&self.0);

        // If the text is invalid, keep the targets of the last valid text. They may still be running, because the service manager stops no
        // services while the text is invalid.
        if let Some(text) = text.filter(|text| *text != last.0)
            && let Ok(parsed) = ha_conf::rm::read(&text)
        {
            let configured = ConfiguredTargets::of(root, &parsed.rm);
            services.set_names(configured.0.keys().map(String::as_str));
            *last = (text, Arc::new(configured));
        }

        Arc::clone(&last.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_requires_only_its_own_luns_that_are_not_stopped() {
        let lun_resource = |id: &str, target: &str, lun: u64, more: &str| {
            format!(
                r#"<primitive id="{id}" agent="{LUN_AGENT}" {more}><params target_iqn="{target}" lun="{lun}"/></primitive>"#
            )
        };

        let text = format!(
            r#"<cluster name="c" config_version="1"><clusternodes><clusternode name="a" nodeid="1"/></clusternodes><rm>
               <primitive id="t" agent="ocf:heartbeat:iSCSITarget"><params iqn="iqn.A"/></primitive>{}{}{}{}</rm></cluster>"#,
            lun_resource("one", "iqn.a", 1, ""),
            lun_resource("two", "iqn.a", 2, r#"target-role="Stopped""#),
            lun_resource("three", "iqn.A", 3, ""),
            lun_resource("other", "iqn.b", 4, "")
        );

        let configured =
            ConfiguredTargets::of(&Root::new("/nonexistent"), &ha_conf::rm::read(&text).unwrap().rm);
        assert_eq!((configured.luns("IQN.a"), configured.luns("iqn.b")), (Some(&[1, 3].into()), None));
        assert_eq!((configured.is_built_in("iqn.a"), configured.is_built_in("iqn.b")), (Some(true), None));
    }
}
