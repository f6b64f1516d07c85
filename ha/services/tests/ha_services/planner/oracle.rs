//! Invariants that are checked on the state alone, independently of how plans are computed.

use base::NodeId;
use ha_conf::rm::{Operation, Order, OrderKind, Rm, Role, Score};
use ha_services::planner::{Action, Instance, NodePresence, PlannerState};

pub struct Oracle<'a> {
    pub rm: &'a Rm,
    pub state: &'a PlannerState,
}

impl Oracle<'_> {
    /// The node of each instance of `resource` that has `role`.
    pub fn nodes_of(&self, resource: usize, role: Role) -> Vec<NodeId> {
        let name = &self.rm.resources[resource].name;
        let all = self
            .state
            .running
            .iter()
            .filter(|(instance, run)| instance.resource == *name && run.role >= role);

        all.map(|(instance, _)| instance.node).collect()
    }

    fn has(&self, resource: usize, role: Role, template: &Instance) -> bool {
        let instance = Instance { resource: self.rm.resources[resource].name.clone(), ..template.clone() };
        self.state.running.get(&instance).is_some_and(|run| run.role >= role)
    }

    fn is_order_satisfied(&self, order: &Order, node: NodeId) -> bool {
        let first = self.nodes_of(order.needed, order.first_role);
        if self.rm.is_interleaved(order) { first.contains(&node) } else { !first.is_empty() }
    }

    fn mandatory_orders(&self) -> impl Iterator<Item = &Order> {
        self.rm.orders.iter().filter(|order| order.kind == OrderKind::Mandatory)
    }

    /// Panics unless `operation` may begin now.
    pub fn assert_may_begin(&self, operation: Operation, instance: &Instance) {
        let rm = self.rm;
        let presence = self.state.nodes.get(&instance.node);
        assert!(
            matches!(presence, Some(NodePresence::Online | NodePresence::Leaving)),
            "the instance's node is {presence:?}"
        );

        let Some(resource) = rm.resources.iter().position(|resource| resource.name == instance.resource)
        else {
            return assert!(
                matches!(operation, Operation::Demote | Operation::Stop),
                "the resource is not configured"
            );
        };

        let host = rm.hosts.iter().find(|host| host.id == instance.node).unwrap();
        let is_frozen = self.state.frozen.contains(&rm.service_of(resource).name);
        let is_unmanaged =
            rm.policy.maintenance || host.maintenance || rm.resources[resource].meta.unmanaged || is_frozen;

        assert!(!is_unmanaged, "the resource is unmanaged, frozen or in maintenance");
        match operation {
            Operation::Start => self.check_start_or_promote(resource, Role::Started, instance),
            Operation::Promote => self.check_start_or_promote(resource, Role::Promoted, instance),
            Operation::Demote => self.check_stop_or_demote(resource, Role::Promoted, instance),
            Operation::Stop => self.check_stop_or_demote(resource, Role::Started, instance),
            _ => panic!("{operation:?} is not planned"),
        }
    }

    /// Panics if a stop order makes `operation` wait for one of the `unfinished` steps.
    pub fn assert_stop_orders(&self, operation: Operation, instance: &Instance, unfinished: &[&Action]) {
        let contains = |range: &std::ops::Range<usize>, one: &Instance| {
            self.rm.resources[range.clone()].iter().any(|resource| resource.name == one.resource)
        };
        for order in self.rm.stop_orders.iter().filter(|order| contains(&order.then, instance)) {
            let is_local = self.rm.are_interleaved(order.first.start, order.then.start);
            let is_awaited = |action: &&Action| {
                matches!(action, Action::Agent(Operation::Stop, one) | Action::Migrate(one, _)
                    if contains(&order.first, one) && (!is_local || one.node == instance.node))
            };

            let waits = operation == if order.is_then_upward { Operation::Start } else { Operation::Stop };
            assert!(
                !waits || !unfinished.iter().any(is_awaited),
                "violates the order on line {}",
                order.line
            );
        }
    }

    /// Whether a rule of the generated configurations bans `resource` from `host` in `role`.
    fn is_banned_by_rule(&self, resource: usize, role: Role, host: &ha_conf::rm::Host) -> bool {
        let link = self.state.attributes.get(&host.id).and_then(|all| all.get("link")).map(String::as_str);
        self.rm.rules.iter().filter(|rule| rule.resource == resource && rule.role <= role).any(|rule| {
            match rule.expression.text() {
                "link eq 0" => link == Some("0"),
                text if text.starts_with("site eq west") => {
                    host.attributes["site"] == "west" && matches!(link, None | Some("0"))
                }
                _ => false,
            }
        })
    }

    fn check_start_or_promote(&self, resource: usize, role: Role, instance: &Instance) {
        let rm = self.rm;
        let node = instance.node;
        let service = self.rm.service_of(resource);
        let is_known =
            |presence: &NodePresence| matches!(presence, NodePresence::Online | NodePresence::Leaving);

        assert!(self.state.nodes.values().all(is_known), "a node is not fenced or not probed");
        assert!(!self.has(resource, role, instance), "the instance already has this role");

        let others = self.nodes_of(resource, role);
        if role == Role::Started {
            let is_same =
                |other: &Instance| (&other.resource, other.number) == (&instance.resource, instance.number);
            let is_anonymous = service.clone.is_some_and(|clone| !clone.unique);
            assert!(is_anonymous || !self.state.running.keys().any(is_same), "the instance would run twice");
            assert!(others.len() < service.clone.map_or(1, |clone| clone.max), "too many instances");
        } else {
            assert!(self.has(resource, Role::Started, instance), "the instance is not running");
            assert!(
                others.len() < service.clone.unwrap().promoted_max.unwrap(),
                "too many promoted instances"
            );
        }

        assert!(
            rm.resources[resource]
                .needs
                .is_none_or(|needs| self.is_prerequisite_met(needs, resource, role, instance))
        );

        for order in
            self.mandatory_orders().filter(|order| (order.then.start, order.then_role) == (resource, role))
        {
            assert!(self.is_order_satisfied(order, node), "violates the order on line {}", order.line);
        }

        for c in &rm.colocations {
            let sides = [
                ((c.resource, c.role), (c.with, c.with_role)),
                ((c.with, c.with_role), (c.resource, c.role)),
            ];
            for (_, (other, other_role)) in sides.into_iter().filter(|(own, _)| *own == (resource, role)) {
                let shares_node = self.nodes_of(other, other_role).contains(&node);
                assert!(
                    c.score != Score::NEVER || !shares_node,
                    "violates the colocation on line {}",
                    c.line
                );
            }

            if c.score == Score::ALWAYS
                && (c.resource, c.role) == (resource, role)
                && rm.service_of(c.with).clone.is_none()
            {
                let with = self.nodes_of(c.with, c.with_role);
                assert!(
                    with.is_empty() || with.contains(&node),
                    "not colocated as required on line {}",
                    c.line
                );
            }
        }

        if resource == service.resources.start {
            self.assert_exclusive(resource, node);
        }
    }

    /// Returns whether the prerequisite is met. It also counts as met if both resources are addresses, because consecutive addresses
    /// in a group start concurrently, as do file systems.
    fn is_prerequisite_met(&self, needs: usize, resource: usize, role: Role, instance: &Instance) -> bool {
        let is_address = |r: usize| self.rm.resources[r].agent == "ocf:heartbeat:IPaddr2";
        self.has(needs, role, instance) || is_address(needs) && is_address(resource)
    }

    fn assert_exclusive(&self, resource: usize, node: NodeId) {
        let own = self.rm.service_of(resource);
        for other in self.rm.services.iter().filter(|other| other.name != own.name) {
            let excludes = [own, other].iter().any(|service| service.tree.is_some_and(|tree| tree.exclusive));
            let shares_node =
                other.resources.clone().any(|member| self.nodes_of(member, Role::Started).contains(&node));
            assert!(
                !(excludes && shares_node && own.clone.is_none() && other.clone.is_none()),
                "an exclusive service would share a node with {}",
                other.name
            );
        }
    }

    fn check_stop_or_demote(&self, resource: usize, role: Role, instance: &Instance) {
        assert!(self.has(resource, role, instance), "the instance does not have this role");
        for (follower, _) in
            self.rm.resources.iter().enumerate().filter(|(_, other)| other.needs == Some(resource))
        {
            let is_address = |r: usize| self.rm.resources[r].agent == "ocf:heartbeat:IPaddr2";
            let is_left = self.has(follower, role, instance) && !self.has_failed_demote(follower, role);
            assert!(
                !is_left || is_address(follower) && is_address(resource),
                "{} depends on the instance",
                self.rm.resources[follower].name
            );
        }

        let is_last = self.nodes_of(resource, role).len() == 1;
        for order in
            self.mandatory_orders().filter(|o| o.symmetrical && (o.needed, o.first_role) == (resource, role))
        {
            let mut then = self.nodes_of(order.then.start, order.then_role);

            // Without quorum, the resources of a failed node are the other partition's responsibility.
            then.retain(|node| self.state.quorate || self.state.nodes[node] != NodePresence::AwaitingFence);
            let is_last_here =
                self.nodes_of(resource, role).iter().filter(|node| **node == instance.node).count() == 1;

            let is_needed = if self.rm.is_interleaved(order) {
                is_last_here && then.contains(&instance.node)
            } else {
                is_last && !then.is_empty()
            };

            assert!(
                !is_needed || self.has_failed_demote(order.then.start, order.then_role),
                "violates the order on line {}",
                order.line
            );
        }
    }

    /// Whether a demotion of `resource` has failed. Such an instance stays promoted until it is stopped.
    fn has_failed_demote(&self, resource: usize, role: Role) -> bool {
        let mut runs = self
            .state
            .running
            .iter()
            .filter(|(instance, _)| instance.resource == self.rm.resources[resource].name);
        role == Role::Promoted && runs.any(|(_, run)| matches!(run.failed, Some((Operation::Demote, _))))
    }

    /// Panics unless the state matches the configuration. The cluster must be quorate and settled, and all resources must be
    /// managed.
    pub fn assert_settled(&self) {
        let rm = self.rm;
        for (instance, run) in &self.state.running {
            let index = rm.resources.iter().position(|resource| resource.name == instance.resource).unwrap();
            let resource = &rm.resources[index];
            let service = rm.service_of(index);
            let node = instance.node;
            let host = rm.hosts.iter().position(|host| host.id == node).unwrap();
            let all = self.nodes_of(index, Role::Started);

            let (max, node_max) = service.clone.map_or((1, 1), |clone| (clone.max, clone.node_max));
            assert!(
                all.len() <= max && all.iter().filter(|other| **other == node).count() <= node_max,
                "{instance:?}"
            );

            let promoted_max = service.clone.and_then(|clone| clone.promoted_max).unwrap_or_default();
            assert!(self.nodes_of(index, Role::Promoted).len() <= promoted_max, "{instance:?}");
            assert!(
                self.state.nodes[&node] == NodePresence::Online && !rm.hosts[host].standby,
                "{instance:?}"
            );
            assert!(
                !resource.meta.stopped && self.state.enabled.get(&service.name) != Some(&false),
                "{instance:?}"
            );
            assert!(resource.needs.is_none_or(|needs| self.has(needs, run.role, instance)), "{instance:?}");

            let domain = service.tree.and_then(|tree| tree.domain).map(|domain| &rm.domains[domain]);
            assert!(
                domain.is_none_or(|d| !d.restricted || d.members.iter().any(|(member, _)| *member == host))
            );
            assert!(
                !self.is_banned_by_rule(index, run.role, &rm.hosts[host]),
                "{instance:?} violates a rule"
            );

            for location in
                rm.locations.iter().filter(|l| (l.resource, l.host) == (index, host) && l.role <= run.role)
            {
                assert!(location.score != Score::NEVER, "{instance:?}, line {}", location.line);
            }

            for c in rm
                .colocations
                .iter()
                .filter(|c| c.resource == index && c.role <= run.role && c.score.is_infinite())
            {
                let count = |role| self.nodes_of(c.with, role).iter().filter(|other| **other == node).count();
                let shares_node =
                    count(c.with_role) > if c.with_unpromoted { count(Role::Promoted) } else { 0 };
                assert_eq!(shares_node, c.score == Score::ALWAYS, "{instance:?}, line {}", c.line);
            }

            for order in self
                .mandatory_orders()
                .filter(|o| o.symmetrical && o.then.start == index && o.then_role <= run.role)
            {
                assert!(self.is_order_satisfied(order, node), "{instance:?}, line {}", order.line);
            }

            self.assert_exclusive(index, node);
        }

        self.check_all_runnable_services_run();
    }

    /// Checks that every service runs unless something prevents it.
    fn check_all_runnable_services_run(&self) {
        let rm = self.rm;
        let state = self.state;
        let is_exclusive = rm.services.iter().any(|service| service.tree.is_some_and(|tree| tree.exclusive));
        for service in rm.services.iter().filter(|_| !rm.policy.opt_in && !is_exclusive) {
            let leader = service.resources.start;
            let is_constrained = rm.colocations.iter().any(|c| c.resource == leader && c.score.is_infinite())
                || self.mandatory_orders().any(|order| order.then.start == leader)
                || rm.resources[leader].meta.stopped
                || service.tree.is_some_and(|tree| {
                    !tree.autostart || tree.domain.is_some_and(|d| rm.domains[d].restricted)
                })
                || state.enabled.contains_key(&service.name)
                || rm.resources[service.resources.clone()]
                    .iter()
                    .any(|r| state.failures.keys().any(|(name, _)| *name == r.name));

            let is_available = |(index, host): (usize, &ha_conf::rm::Host)| {
                state.nodes.get(&host.id) == Some(&NodePresence::Online)
                    && !host.standby
                    && !self.is_banned_by_rule(leader, Role::Started, host)
                    && !state.failures.keys().any(|(_, node)| *node == host.id)
                    && !rm
                        .locations
                        .iter()
                        .any(|l| (l.resource, l.host) == (leader, index) && l.score < Score::ZERO)
            };

            let may_run = !is_constrained && rm.hosts.iter().enumerate().any(is_available);
            assert!(
                !may_run || !self.nodes_of(leader, Role::Started).is_empty(),
                "{} does not run",
                service.name
            );
        }
    }
}
