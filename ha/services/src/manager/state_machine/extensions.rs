//! Handles [`Extension`] messages, and the requests for transient node attributes.

use std::collections::BTreeMap;

use base::{Mono, NodeId};
use ha_conf::rm::{Operation, PROMOTION_ATTRIBUTE_PREFIX, Score};

use super::requests::PENDING_REQUESTS_MAX;
use super::{JoinState, Manager, TimeAndLease};
use crate::manager::actions::{RefusedRequest, Ticket};
use crate::manager::api::{AdminRefusal, AttributeChange, AttributeRequest};
use crate::manager::attributes::{AttributeError, validate};
use crate::manager::extension::Extension;
use crate::manager::instance_key::InstanceKey;
use crate::manager::planner_input::after;
use crate::manager::worker::{PendingOrder, decline_migration};

/// This node's unfinished work on attributes.
#[derive(Default)]
pub(super) struct AttributeWork {
    /// When the dampening delay of each changed attribute expires.
    delays: BTreeMap<String, Mono>,
    /// The changes that other nodes were asked to make: the attribute's name, and the result once it has arrived.
    requests: BTreeMap<Ticket, (String, Option<Result<(), AttributeError>>)>,
}

pub(super) fn refusal(name: &str, error: AttributeError) -> RefusedRequest {
    RefusedRequest {
        refusal: AdminRefusal::Impossible,
        message: format!("cannot change attribute {name:?}: {error}"),
    }
}

impl Manager {
    pub(super) fn on_extension_delivered(&mut self, from: NodeId, extension: &Extension, is_applied: bool) {
        if from == self.me && matches!(extension, Extension::Notify(_) | Extension::Migrate { .. }) {
            self.coordinator.own_message_delivered(is_applied);
        }
        match extension {
            _ if !is_applied => {}
            Extension::Attributes(_) => self.coordinator.invalidate_plan(),
            Extension::Notified(_) => self.coordinator.review_plan(),
            Extension::ApplyAttribute(name) => {
                self.attribute_work.delays.remove(name);
                self.coordinator.invalidate_plan();
            }
            Extension::ChangeAttribute { ticket, node, name, change } if *node == self.me => {
                let result = self.change_own_attribute(name, change);
                self.outbox.broadcast_extension(Extension::AttributeChanged {
                    ticket: *ticket,
                    requester: from,
                    result,
                });
            }
            Extension::AttributeChanged { ticket, requester, result } if *requester == self.me => {
                self.attribute_work
                    .requests
                    .entry(Ticket(*ticket))
                    .and_modify(|(_, reply)| *reply = Some(*result));
            }
            Extension::ChangeAttribute { .. } | Extension::AttributeChanged { .. } => {}
            Extension::Notify(notification) => {
                for instance in notification.targets().filter(|instance| instance.node == self.me) {
                    self.worker.notify(
                        InstanceKey::of(&instance),
                        notification.variables(&self.catalog),
                        &mut self.outbox,
                    );
                }
            }
            Extension::Migrate { version, source, target, .. } => {
                let halves =
                    [(source.node, Operation::Stop, *target), (*target, Operation::Start, source.node)];
                for (_, operation, peer) in halves.into_iter().filter(|(node, ..)| *node == self.me) {
                    let key = InstanceKey::of(source);
                    let order = PendingOrder { operation, version: Some(*version) };

                    match self.probed {
                        Some(_) => self.worker.order_migration(key, order, peer, &mut self.outbox),
                        None => decline_migration(&key, &mut self.outbox),
                    }
                }
            }
            Extension::Migration(key, signal) => {
                self.worker.on_migration_signal(from, key, *signal, &mut self.outbox);
            }
        }
    }

    /// Applies this node's dampened attributes once their delays have expired.
    pub(super) fn expire_attribute_delays(&mut self, now: TimeAndLease) {
        let mut earlier = std::mem::take(&mut self.attribute_work.delays);
        let JoinState::Joined(replicated) = &self.join_state else { return };
        for (name, delay_ms) in
            replicated.extended.attributes.get(&self.me).into_iter().flat_map(|own| own.pending())
        {
            let mut due = earlier.remove(name).unwrap_or_else(|| after(now.mono, delay_ms));
            if due <= now.mono {
                self.outbox.broadcast_extension(Extension::ApplyAttribute(name.clone()));
                due = Mono::NEVER;
            }

            self.deadline = self.deadline.min(due);
            self.attribute_work.delays.insert(name.clone(), due);
        }
    }

    /// Returns the service whose promotion score the attribute `name` holds, if it holds one.
    fn promoted_service(&self, name: &str) -> Result<Option<String>, RefusedRequest> {
        name.strip_prefix(PROMOTION_ATTRIBUTE_PREFIX)
            .map(|resource| self.service_of_resource(resource))
            .transpose()
    }

    fn change_own_attribute(&mut self, name: &str, change: &AttributeChange) -> Result<(), AttributeError> {
        let Ok(Some(service)) = self.promoted_service(name) else {
            return self.worker.change_attribute(name, change, &mut self.outbox);
        };

        let score = match change {
            AttributeChange::Set { value, .. } => Score::parse(value).ok_or(AttributeError::InvalidScore)?,
            AttributeChange::Delete => Score::NEVER,
            AttributeChange::Delay { .. } => return Err(AttributeError::NotSet),
        };

        // Scores have their own table, in which -INFINITY means that there is none. Agents tell the two apart, so -INFINITY is stored
        // as an ordinary attribute.
        self.worker.change_attribute(
            name,
            if score == Score::NEVER { change } else { &AttributeChange::Delete },
            &mut self.outbox,
        )?;

        self.worker.set_score(&service, score, &mut self.outbox);
        Ok(())
    }

    fn attribute_node(&self, request: &AttributeRequest) -> Result<NodeId, RefusedRequest> {
        request.node.as_ref().map_or(Ok(self.me), |name| self.catalog.node_by_name(name))
    }

    /// Changes a transient attribute. If it belongs to another node, returns a ticket for [`Manager::attribute_change_result`]. The
    /// caller must then call [`Manager::abandon_attribute_change`] when it stops waiting.
    pub fn change_attribute(
        &mut self,
        request: &AttributeRequest,
        change: &AttributeChange,
    ) -> Result<Option<Ticket>, RefusedRequest> {
        let node = self.attribute_node(request)?;
        let name = &request.name;
        validate(name, change).map_err(|error| refusal(name, error))?;
        self.promoted_service(name)?;

        if node == self.me {
            return self
                .change_own_attribute(name, change)
                .map(|()| None)
                .map_err(|error| refusal(name, error));
        }

        let replicated = self.replicated_state()?;
        let node_name = self.catalog.node_name(node);
        let (refusal, problem) = match replicated.member(node) {
            None if *change == AttributeChange::Delete => return Ok(None),
            None => (AdminRefusal::UnknownNode, "is not a cluster member"),
            Some(_) if !replicated.extended.has_published(node) => {
                (AdminRefusal::Pending, "is still joining")
            }
            Some(_) if self.attribute_work.requests.len() >= PENDING_REQUESTS_MAX => (
                AdminRefusal::Pending,
                "cannot be asked now, because too many changes are waiting to complete",
            ),
            Some(_) => {
                self.last_request_ticket = self.last_request_ticket.wrapping_add(1);
                let ticket = self.last_request_ticket;
                self.attribute_work.requests.insert(Ticket(ticket), (name.clone(), None));

                let name = name.clone();
                let change = change.clone();
                self.outbox.broadcast_extension(Extension::ChangeAttribute { ticket, node, name, change });
                return Ok(Some(Ticket(ticket)));
            }
        };

        Err(RefusedRequest {
            refusal,
            message: format!("cannot change attribute {name:?}: {node_name} {problem}"),
        })
    }

    /// Returns the result of a change on another node, once that node has replied.
    pub fn attribute_change_result(&self, ticket: Ticket) -> Option<Result<(), RefusedRequest>> {
        let (name, reply) = self.attribute_work.requests.get(&ticket)?;
        Some((*reply)?.map_err(|error| refusal(name, error)))
    }

    /// Stops tracking a change that no caller waits for any more.
    pub fn abandon_attribute_change(&mut self, ticket: Ticket) {
        self.attribute_work.requests.remove(&ticket);
    }

    /// Returns the current values of a transient attribute by node name. Nodes on which it is not set are omitted.
    pub fn attribute_values(
        &self,
        request: &AttributeRequest,
    ) -> Result<BTreeMap<String, String>, RefusedRequest> {
        let named = self.attribute_node(request)?;
        let name = &request.name;
        let service = self.promoted_service(&request.name)?;
        let mut values = BTreeMap::new();

        for host in self.catalog.rm.hosts.iter().filter(|host| request.all_nodes || host.id == named) {
            let (score, table) = if host.id == self.me {
                (
                    service.as_ref().and_then(|service| self.worker.score(service)),
                    Some(self.worker.attributes()),
                )
            } else {
                let replicated = self.replicated_state()?;
                let score =
                    service.clone().and_then(|service| replicated.state.promotion.get(&(service, host.id)));
                (
                    score.copied(),
                    replicated.extended.attributes.get(&host.id).map(|published| &published.current),
                )
            };

            let value = score.map(|score| score.to_string()).or_else(|| Some(table?.value(name)?.to_owned()));
            values.extend(value.map(|value| (host.name.clone(), value)));
        }

        Ok(values)
    }
}
