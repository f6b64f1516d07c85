//! The targets that cluster.conf defines, and the LUNs that each must have.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use base::lock;
use ha_conf::rm::{Resource, Rm};

use super::{LUN_AGENT, TARGET_AGENT, TargetHost};

/// Maps each target's lowercase name to its LUN numbers.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ConfiguredTargets(BTreeMap<String, BTreeSet<u64>>);

/// The last valid cluster.conf text, and the targets that it defines.
#[derive(Default)]
pub struct ConfigCache(Mutex<(String, Arc<ConfiguredTargets>)>);

impl ConfiguredTargets {
    fn of(rm: &Rm) -> ConfiguredTargets {
        let given = |resource: &Resource, name: &str| {
            let found = resource.parameters.iter().find(|(key, _)| key == name);
            found.map(|(_, value)| value.trim().to_lowercase())
        };
        let of = |agent: &'static str| rm.resources.iter().filter(move |resource| resource.agent == agent);
        let mut all: BTreeMap<_, _> =
            of(TARGET_AGENT).filter_map(|r| Some((given(r, "iqn")?, BTreeSet::new()))).collect();
        for lun_resource in of(LUN_AGENT).filter(|lun_resource| !lun_resource.meta.stopped) {
            let luns = given(lun_resource, "target_iqn").and_then(|target| all.get_mut(&target));
            if let (Some(luns), Some(lun)) =
                (luns, given(lun_resource, "lun").and_then(|lun| lun.parse().ok()))
            {
                luns.insert(lun);
            }
        }
        ConfiguredTargets(all)
    }

    /// The LUNs that a target needs before it accepts logins, or `None` if there is no such target.
    pub fn luns(&self, target: &str) -> Option<&BTreeSet<u64>> {
        self.0.get(&target.to_lowercase())
    }
}

/// Returns the current configuration, and passes the target names to the target engine.
pub fn refresh(host: &dyn TargetHost) -> Arc<ConfiguredTargets> {
    let text = host.cluster_conf();
    let state = host.agent_state();
    let mut last = lock(&state.config.0);
    // If the text is invalid, keep the targets of the last valid text. They may still be running, because the service manager stops no
    // services while the text is invalid.
    if let Some(text) = text.filter(|text| *text != last.0)
        && let Ok(parsed) = ha_conf::rm::read(&text)
    {
        let configured = ConfiguredTargets::of(&parsed.rm);
        host.service_targets().set_names(configured.0.keys().map(String::as_str));
        *last = (text, Arc::new(configured));
    }
    Arc::clone(&last.1)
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
               <primitive id="t" agent="{TARGET_AGENT}"><params iqn="iqn.A"/></primitive>{}{}{}{}</rm></cluster>"#,
            lun_resource("one", "iqn.a", 1, ""),
            lun_resource("two", "iqn.a", 2, r#"target-role="Stopped""#),
            lun_resource("three", "iqn.A", 3, ""),
            lun_resource("other", "iqn.b", 4, "")
        );
        let configured = ConfiguredTargets::of(&ha_conf::rm::read(&text).unwrap().rm);
        assert_eq!((configured.luns("IQN.a"), configured.luns("iqn.b")), (Some(&[1, 3].into()), None));
    }
}
