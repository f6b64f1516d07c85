//! Publishes which links of pools and highly available targets are down on this node.
//!
//! The address agent cannot do this by failing. It does not run on the standby, and a failure would stop the
//! service although its other links work, or although no other node could take over.

use ha_conf::rm::{ISOLATED_ATTRIBUTE_PREFIX, LINKS_DOWN_ATTRIBUTE_PREFIX, Operation, Resource};

use super::Manager;
use super::extensions::refusal;
use crate::manager::actions::RefusedRequest;
use crate::manager::agent::AgentCall;
use crate::manager::api::AttributeChange;
use crate::manager::catalog::ADDRESS_AGENT;
use crate::manager::instance_key::InstanceKey;

/// How long a change must last before it affects placement. By then, the other nodes have noticed a failed
/// switch too.
const DAMPENING_MS: u64 = 3000;

impl Manager {
    /// Returns each storage service with the monitor calls of its addresses.
    pub fn storage_addresses(&self) -> Vec<(String, Vec<AgentCall>)> {
        let monitor_call = |resource: &Resource| {
            let key = InstanceKey { resource: resource.name.clone(), number: 0 };
            let spec = self.catalog.agent_spec(&key, self.me)?;

            Some(spec.build_call(&key, Operation::Monitor, 0, &self.catalog))
        };

        let mut all = Vec::new();
        for service in &self.catalog.rm.services {
            let resources = &self.catalog.rm.resources[service.resources.clone()];

            if self.catalog.serves_storage(service) {
                let addresses = resources.iter().filter(|resource| resource.agent == ADDRESS_AGENT);
                all.push((service.name.clone(), addresses.filter_map(monitor_call).collect()));
            }
        }
        all
    }

    /// Publishes the state of a service's links, and returns whether it has changed. `links` has an entry for
    /// each address: the name of its interface if that has no carrier.
    pub fn report_storage_links(
        &mut self,
        service: &str,
        links: &[Option<String>],
    ) -> Result<bool, RefusedRequest> {
        let mut down: Vec<&str> = links.iter().flatten().map(String::as_str).collect();
        let is_isolated = !down.is_empty() && down.len() == links.len();
        down.dedup();

        let attributes = [
            (LINKS_DOWN_ATTRIBUTE_PREFIX, (!down.is_empty()).then(|| down.join(", "))),
            (ISOLATED_ATTRIBUTE_PREFIX, is_isolated.then(|| "1".to_owned())),
        ];

        let mut has_changed = false;
        for (prefix, value) in attributes {
            let name = format!("{prefix}{service}");
            if self.worker.attributes().value(&name) == value.as_deref() {
                continue;
            }

            let change = match value {
                Some(value) => {
                    AttributeChange::Set { value, delay_ms: Some(DAMPENING_MS), is_private: false }
                }
                None => AttributeChange::Delete,
            };
            self.worker
                .change_attribute(&name, &change, &mut self.outbox)
                .map_err(|error| refusal(&name, error))?;
            has_changed = true;
        }

        Ok(has_changed)
    }
}
