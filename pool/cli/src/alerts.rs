//! Manages the alert destinations of all nodes. The list is in the replicated state, and each node sends its own alerts.

use anyhow::Result;
use base::Root;
use ha_admin::protocol::{HostRequest, Hosts};
use ha_admin::ssh::{Prompts, Ssh};
use pool_api::procedures::{AlertDestination, AlertDestinationKind, AlertDestinations, AlertTest};
use pool_catalog::{ErrorKind, Secret};
use pool_setup::cluster::hosts::SetupHosts;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tool::Terminal;

use crate::diagnostics;
use crate::diagnostics::destinations::{self, Destination};
use crate::diagnostics::shared_destinations;

/// A request about one host's alerts.
#[derive(Clone, Serialize, Deserialize)]
pub enum AlertRequest {
    /// Replies with an [`AlertTest`].
    SendTestAlert,
}

fn local_destinations(root: &Root) -> AlertDestinations {
    let mut list = AlertDestinations::default();

    for line in destinations::read(root) {
        match line {
            Ok(destination) => list.items.push(AlertDestination {
                id: destination.id(),
                name: destination.to_string(),
                kind: match destination {
                    Destination::Webhook(_) => AlertDestinationKind::Webhook,
                    Destination::Email(_) => AlertDestinationKind::Email,
                    Destination::Script(_) => AlertDestinationKind::Script,
                },
                nodes: Vec::new(),
            }),
            Err(error) => list.problems.push(error.to_string()),
        }
    }
    list
}

impl HostRequest for AlertRequest {
    fn perform(self, root: &Root) -> ha_admin::error::Result<Value> {
        let AlertRequest::SendTestAlert = self;
        let (sent, failures) = diagnostics::alerts::test(root);
        Ok(json!(AlertTest { sent, failures }))
    }
}

/// The nodes of this host's cluster.
pub struct AlertNodes {
    hosts: Hosts,
    names: Vec<String>,
}

impl AlertNodes {
    pub fn new(t: &Terminal<'_>) -> Result<AlertNodes> {
        let nodes = SetupHosts::new(t, None, Prompts::Forbidden).cluster_nodes()?;

        Ok(AlertNodes {
            hosts: Hosts { root: t.root.clone(), ssh: Ssh::new(t, None, Prompts::Forbidden) },
            names: nodes.into_iter().map(|node| node.name).collect(),
        })
    }

    pub fn list(&self) -> AlertDestinations {
        let mut list = local_destinations(&self.hosts.root);
        list.items.iter_mut().for_each(|item| item.nodes.clone_from(&self.names));
        list
    }

    pub fn add_webhook(&self, url: &Secret) -> Result<AlertDestinations> {
        destinations::check_webhook(&url.0).map_err(|error| ErrorKind::Invalid.error(error))?;
        shared_destinations::add(&self.hosts.root, &url.0)?;
        Ok(self.list())
    }

    pub fn remove(&self, id: &str) -> Result<AlertDestinations> {
        shared_destinations::remove(&self.hosts.root, id)?;
        Ok(self.list())
    }

    pub fn test(&self) -> AlertTest {
        let mut all = AlertTest::default();
        let replies = self.hosts.call_all(&self.names, &AlertRequest::SendTestAlert);

        for (node, reply) in self.names.iter().zip(replies) {
            match reply {
                Ok(AlertTest { sent, failures }) if sent.is_empty() && failures.is_empty() => {
                    all.failures.push(format!("{node}: there is no destination"));
                }
                Ok(AlertTest { sent, failures }) => {
                    all.sent.extend(sent.iter().map(|name| format!("{node}: {name}")));
                    all.failures.extend(failures.iter().map(|failure| format!("{node}: {failure}")));
                }
                Err(error) => all.failures.push(error.to_string()),
            }
        }
        all
    }
}
