//! Distinguishes power switches from fabric fence agents by their metadata.
//!
//! Each agent is queried once, on its own thread, because the service manager's thread must not wait for a program.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use base::lock;

/// For each queried agent, whether it is known to be a power switch.
#[derive(Default)]
pub(crate) struct PowerSwitchCache(Arc<Mutex<BTreeMap<String, bool>>>);

impl PowerSwitchCache {
    /// Whether `agent` is a power switch. Returns false until the agent has replied, so the caller must poll.
    pub fn is_confirmed(&self, agent: &str) -> bool {
        let mut known = lock(&self.0);
        if let Some(is_switch) = known.get(agent) {
            return *is_switch;
        }

        let cache = Arc::clone(&self.0);
        let name = agent.to_owned();
        let query = move || match crate::cluster::check_power_switch(&name) {
            Ok(()) => drop(lock(&cache).insert(name, true)),
            Err(e) => {
                tracing::warn!(agent = %name, error = %e, "cannot confirm that the fence agent is a power switch; if a detached node is powered off, release its services with \
                 `plinth service release NODE`");
            }
        };

        match crate::services::spawn("services-switch", query) {
            Ok(_) => drop(known.insert(agent.to_owned(), false)),
            Err(e) => tracing::error!(agent, error = %e, "cannot read the fence agent's metadata"),
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_an_agent_that_can_reboot_is_confirmed() {
        let directory = world::TestDir::new();
        let agent = |name: &str, actions: &str| {
            let metadata =
                format!("<resource-agent name='{name}'><actions>{actions}</actions></resource-agent>");
            directory.program(name, &format!("echo \"{metadata}\" # metadata")).display().to_string()
        };

        let port = "<action name='off'/><action name='on'/>";
        let fabric = agent("fence_port", port);
        let power = agent("fence_pdu", &format!("{port}<action name='reboot'/>"));
        let switches = PowerSwitchCache::default();

        assert!(!switches.is_confirmed(&fabric) && !switches.is_confirmed(&power));
        let have_replied = || Ok((Arc::strong_count(&switches.0) == 1).then_some(()));
        testkit::wait::until(Duration::from_secs(60), "both agents have replied", have_replied).unwrap();
        assert!(!switches.is_confirmed(&fabric) && switches.is_confirmed(&power));
    }
}
