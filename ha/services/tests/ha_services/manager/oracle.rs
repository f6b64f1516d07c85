//! The invariants, checked against what is actually running.

use std::collections::BTreeSet;
use std::time::Duration;

use ha_conf::rm::{Operation, OrderKind, Rm, Role, Score};
use ha_services::planner::{Action, Instance, NodePresence, PlannerState, RunningInstance, plan};

use crate::manager::agents::{ActualResource, InstanceName};
use crate::manager::group::MemberState;
use crate::manager::world::{World, id, ms};

/// How long an action can be queued behind a hung monitor. The action's prerequisites may be lost during that time.
const QUEUE_DELAY_MAX: Duration = Duration::from_secs(130);

/// Returns whether two adjacent resources are of a kind that starts and stops concurrently.
fn can_run_in_parallel(rm: &Rm, one: usize, other: usize) -> bool {
    [one, other].iter().all(|&resource| rm.resources[resource].agent == "ocf:heartbeat:IPaddr2")
}

impl World {
    fn instances_of<'a>(
        &'a self,
        resource: &'a str,
    ) -> impl Iterator<Item = (usize, usize, &'a ActualResource)> {
        self.hosts.iter().enumerate().flat_map(move |(node, host)| {
            host.actual
                .iter()
                .filter(move |((name, _), _)| name == resource)
                .map(move |((_, number), actual)| (node, *number, actual))
        })
    }

    /// Panics unless the operation is allowed to begin.
    pub fn assert_may_begin(&self, node: usize, operation: Operation, name: &InstanceName) {
        let rm = &self.confs[self.hosts[node].daemon.as_ref().unwrap().version].2;
        let Some(resource) = rm.resources.iter().position(|resource| resource.name == name.0) else { return };
        let role = if matches!(operation, Operation::Start | Operation::Stop) {
            Role::Started
        } else {
            Role::Promoted
        };

        if matches!(operation, Operation::Start | Operation::Promote) {
            self.assert_instance_limit(rm, (node, resource, role), name);
        }

        // After a configuration change, the same names may refer to different resources.
        if self.confs.len() == 1 {
            self.assert_constraints(rm, (node, resource, role), operation, name.1);
        }
    }

    fn assert_instance_limit(
        &self,
        rm: &Rm,
        (node, resource, role): (usize, usize, Role),
        name: &InstanceName,
    ) {
        let clone = rm.service_of(resource).clone;
        let max = if role == Role::Started {
            clone.map_or(1, |clone| clone.max)
        } else {
            clone.unwrap().promoted_max.unwrap()
        };

        let others: Vec<_> = self
            .instances_of(&name.0)
            .filter(|(on, number, actual)| (*on, *number) != (node, name.1) && actual.role >= role)
            .collect();

        let is_duplicate = role == Role::Started
            && clone.is_some_and(|clone| clone.unique)
            && others.iter().any(|other| other.1 == name.1);
        if others.len() < max && !is_duplicate {
            return;
        }

        let invariant = match () {
            () if others.iter().any(|(_, _, actual)| {
                actual.has_failed_stop || actual.current_operation == Some(Operation::Stop)
            }) =>
            {
                "I4"
            }
            () if others.iter().any(|(on, ..)| self.hosts[*on].member_state == MemberState::Victim) => "I3",
            () => "I2",
        };

        panic!(
            "{invariant}: {name:?} becomes {role:?} on n{}, but already has that role at {others:?}",
            node + 1
        );
    }

    fn assert_constraints(
        &self,
        rm: &Rm,
        (node, resource, role): (usize, usize, Role),
        operation: Operation,
        number: usize,
    ) {
        let here = |other: usize| self.hosts[node].actual.get(&(rm.resources[other].name.clone(), number));
        let name = &rm.resources[resource].name;
        let host = rm.hosts.iter().position(|host| host.id == id(node)).unwrap();

        if operation == Operation::Stop {
            let follows = |&other: &usize| {
                rm.resources[other].needs == Some(resource) && !can_run_in_parallel(rm, other, resource)
            };
            let left = (0..rm.resources.len()).filter(follows).find(|&other| here(other).is_some());

            // A failed probe makes the manager treat a stopped resource as running.
            return assert!(
                left.is_none() || here(resource).is_none(),
                "I11: {name} stops on n{} before its dependent {left:?}",
                node + 1
            );
        }

        if operation == Operation::Demote {
            return;
        }

        let is_up = |actual: &ActualResource| actual.current_operation != Some(Operation::Start);
        if let Some(needs) =
            rm.resources[resource].needs.filter(|&needs| !can_run_in_parallel(rm, needs, resource))
        {
            assert!(
                here(needs).is_none_or(is_up),
                "I11: {name} is started or promoted on n{} before its parent",
                node + 1
            );
        }

        let is_banned = |l: &ha_conf::rm::Location| {
            (l.resource, l.host, l.score) == (resource, host, Score::NEVER) && l.role <= role
        };
        assert!(
            !rm.locations.iter().filter(|l| l.expires_unix.is_none()).any(is_banned),
            "I11: {name} is started or promoted on n{} against a ban",
            node + 1
        );

        let domain =
            rm.service_of(resource).tree.and_then(|tree| tree.domain).map(|domain| &rm.domains[domain]);
        let is_member = |domain: &ha_conf::rm::FailoverDomain| {
            !domain.restricted || domain.members.iter().any(|(member, _)| *member == host)
        };

        assert!(domain.is_none_or(is_member), "I11: {name} is started or promoted outside its domain");
        let is_steady_state = self.last_disruption.is_none_or(|at| at + QUEUE_DELAY_MAX < self.time.now())
            && !self.is_injecting_faults;
        let orders = rm.orders.iter().filter(|order| {
            order.kind == OrderKind::Mandatory && (order.then.start, order.then_role) == (resource, role)
        });

        for order in orders.filter(|_| is_steady_state) {
            let mut first = self.instances_of(&rm.resources[order.needed].name);
            assert!(
                first.any(|(_, _, actual)| actual.role >= order.first_role && is_up(actual)),
                "I11: {name} violates the order on line {}",
                order.line
            );
        }

        if let Some(needs) = rm.resources[resource]
            .needs
            .filter(|&needs| is_steady_state && !can_run_in_parallel(rm, needs, resource))
        {
            assert!(
                here(needs).is_some(),
                "I11: {name} is started or promoted on n{} without its parent",
                node + 1
            );
        }
    }

    /// Waits at most `limit` until all members report that the cluster has settled.
    pub fn wait_until_settled(&mut self, limit: Duration) {
        let until = self.time.now() + limit;
        let is_settled = |world: &World| {
            let has_joined_or_exited = |node: usize| {
                (world.hosts[node].member_state == MemberState::In) == world.hosts[node].daemon.is_some()
            };
            let is_current = |node: usize| {
                world.status(node).settled && world.status(node).config_version == world.confs.len() as u64
            };

            (0..world.hosts.len()).all(has_joined_or_exited)
                && world.nodes_in_state(MemberState::Victim).is_empty()
                && world.nodes_in_state(MemberState::In).into_iter().all(is_current)
        };

        let mut step = ms(50);
        loop {
            self.run_for(step.min(until.since(self.time.now())));
            if is_settled(self) {
                break;
            }

            assert!(
                self.time.now() < until,
                "I14: the cluster did not settle: {:#?}",
                self.nodes_in_state(MemberState::In).first().map(|&node| {
                    let manager = self.hosts[node].daemon.as_ref().map(|daemon| &daemon.manager);
                    (manager.map(|manager| manager.preview(self.now(node), None, None)), self.status(node))
                })
            );

            step = step * 3 / 2;
        }
    }

    /// Checks each member's status against the actual state. The cluster must have settled, and all resources must have been
    /// monitored.
    pub fn assert_status_matches(&self) {
        let mut expected = BTreeSet::new();
        for (node, host) in self.hosts.iter().enumerate() {
            expected.extend(host.actual.iter().map(|((name, number), actual)| {
                (name.clone(), *number, format!("n{}", node + 1), Some(actual.role))
            }));

            let daemon = host.daemon.as_ref();
            assert!(
                daemon.is_none_or(|daemon| daemon.announced_at >= daemon.lease_regained_at),
                "I12: n{} has not announced",
                node + 1
            );
        }

        for node in self.nodes_in_state(MemberState::In) {
            let reported: BTreeSet<_> = self
                .status(node)
                .instances
                .into_iter()
                .map(|one| (one.resource, one.number, one.node, one.role))
                .collect();

            let wrong: Vec<_> = reported.symmetric_difference(&expected).collect();
            assert!(wrong.is_empty(), "I14: n{} reports the wrong state for {wrong:?}", node + 1);
        }
    }

    /// Checks that every service that can run is running. All services must be enabled, and all failures must be cleaned up.
    pub fn assert_runnable_services_run(&self) {
        let rm = self.rm();
        let members = self.nodes_in_state(MemberState::In);
        let mut state = PlannerState::empty(rm);
        state.nodes = members.iter().map(|&node| (id(node), NodePresence::Online)).collect();
        state.enabled = rm.services.iter().map(|service| (service.name.clone(), true)).collect();

        for &node in &members {
            for ((resource, number), actual) in &self.hosts[node].actual {
                let run = RunningInstance { role: actual.role, failed: None, serial: 0, flaw: None };
                state
                    .running
                    .insert(Instance { resource: resource.clone(), number: *number, node: id(node) }, run);
            }
        }

        // Skip constrained services. One service's placement decides whether others can run, and administrators have moved some
        // services.
        let is_unconstrained = |resource: &str| {
            let at = rm.resources.iter().position(|one| one.name == resource).unwrap();
            let service = rm.resources[at].service;
            !rm.colocations.iter().any(|c| rm.resources[c.resource].service == service)
                && !rm.rules.iter().any(|rule| rm.resources[rule.resource].service == service)
                && !rm.orders.iter().any(|order| rm.resources[order.then.start].service == service)
                && !rm.services.iter().any(|service| service.tree.is_some_and(|tree| tree.exclusive))
                && at == rm.services[service].resources.start
        };

        for step in plan(rm, &state).steps {
            if let Action::Agent(Operation::Start, instance) = step.action {
                let runs = self.instances_of(&instance.resource).next().is_some();
                assert!(
                    runs || !is_unconstrained(&instance.resource),
                    "I14: {} does not run",
                    instance.resource
                );
            }
        }
    }
}
