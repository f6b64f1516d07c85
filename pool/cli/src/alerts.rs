//! Manages the alert destinations of all nodes. Each node sends its own alerts, so each has its own list.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use base::Root;
use ha_cli::admin::protocol::{HostRequest, Hosts};
use ha_cli::admin::ssh::{Prompts, Ssh};
use pool_api::procedures::{AlertDestination, AlertDestinationKind, AlertDestinations, AlertTest};
use pool_catalog::{ErrorKind, Secret};
use pool_setup::cluster::hosts::SetupHosts;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tool::Terminal;

use crate::diagnostics;
use crate::diagnostics::destinations::{self, Destination};

/// A request about one host's alerts.
#[derive(Clone, Serialize, Deserialize)]
pub enum AlertRequest {
    /// Replies with [`AlertDestinations`].
    ListAlertDestinations,
    /// Adds a webhook, unless the host has it.
    AddAlertWebhook(Secret),
    /// Removes the destination with this ID, if the host has it.
    RemoveAlertDestination(String),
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
    fn perform(self, root: &Root) -> ha_cli::admin::error::Result<Value> {
        let reply = match self {
            AlertRequest::ListAlertDestinations => Ok(json!(local_destinations(root))),
            AlertRequest::AddAlertWebhook(url) => {
                destinations::add_webhook(root, &url.0).map(|()| Value::Null)
            }
            AlertRequest::RemoveAlertDestination(id) => destinations::remove(root, &id).map(|()| Value::Null),
            AlertRequest::SendTestAlert => {
                let (sent, failures) = diagnostics::alerts::test(root);
                Ok(json!(AlertTest { sent, failures }))
            }
        };

        Ok(reply.map_err(|error| format!("{error:#}"))?)
    }
}

/// Gives this node's webhooks to a new or reinstalled peer that has no destinations, so that it can report the loss of this node.
pub fn copy_webhooks(t: &Terminal<'_>, prompts: Prompts, peer: &str) -> Result<()> {
    let hosts = Hosts { root: t.root.clone(), ssh: Ssh::new(t, None, prompts) };
    let webhook = |destination| match destination {
        Ok(Destination::Webhook(url) | Destination::Email(url)) => Some(Secret(url)),
        _ => None,
    };
    let urls = Vec::from_iter(destinations::read(&t.root).into_iter().filter_map(webhook));

    if !urls.is_empty()
        && hosts.call::<AlertDestinations>(peer, &AlertRequest::ListAlertDestinations)?.items.is_empty()
    {
        for url in urls {
            hosts.call::<()>(peer, &AlertRequest::AddAlertWebhook(url))?;
        }
    }
    Ok(())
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

    fn call<R: DeserializeOwned>(
        &self,
        request: &AlertRequest,
    ) -> Vec<(&String, ha_cli::admin::error::Result<R>)> {
        self.names.iter().zip(self.hosts.call_all(&self.names, request)).collect()
    }

    pub fn list(&self) -> AlertDestinations {
        let mut merged = BTreeMap::new();
        let mut problems = Vec::new();

        for (node, reply) in self.call::<AlertDestinations>(&AlertRequest::ListAlertDestinations) {
            match reply {
                Ok(list) => {
                    problems.extend(list.problems.iter().map(|problem| format!("{node}: {problem}")));
                    for item in list.items {
                        merged.entry(item.id.clone()).or_insert(item).nodes.push(node.clone());
                    }
                }
                Err(error) => problems.push(error.to_string()),
            }
        }

        AlertDestinations { items: merged.into_values().collect(), problems }
    }

    /// Changes the list of every node that can be reached, and fails unless that is all of them.
    fn change(&self, request: &AlertRequest) -> Result<AlertDestinations> {
        let replies = self.call::<()>(request);
        let failures = Vec::from_iter(
            replies.iter().filter_map(|(_, reply)| reply.as_ref().err()).map(ToString::to_string),
        );

        let advice = if failures.len() < replies.len() {
            "; the other nodes have the change, so repeat it"
        } else {
            ""
        };
        ensure!(failures.is_empty(), "{}{advice}", failures.join("; "));
        Ok(self.list())
    }

    pub fn add_webhook(&self, url: Secret) -> Result<AlertDestinations> {
        destinations::check_webhook(&url.0).map_err(|error| ErrorKind::Invalid.error(error))?;
        self.change(&AlertRequest::AddAlertWebhook(url))
    }

    pub fn remove(&self, id: String) -> Result<AlertDestinations> {
        self.change(&AlertRequest::RemoveAlertDestination(id))
    }

    pub fn test(&self) -> AlertTest {
        let mut all = AlertTest::default();

        for (node, reply) in self.call::<AlertTest>(&AlertRequest::SendTestAlert) {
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
