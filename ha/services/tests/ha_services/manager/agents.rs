//! Simulated resource agents, and the actual state of the resources that they manage.

use ha_conf::rm::{Operation, Role, Score};
use ha_services::manager::Ticket;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};

use crate::manager::world::{Mutation, SimEvent, World};

/// The upper bound on the run time of a working agent.
pub const AGENT_MS: u64 = 200;

/// A resource name and its instance number.
pub type InstanceName = (String, usize);

#[derive(Clone, Debug)]
pub struct ActualResource {
    /// The highest role that the instance may be in.
    pub role: Role,
    pub is_failed: bool,
    pub current_operation: Option<Operation>,
    /// A stop has failed.
    pub has_failed_stop: bool,
}

pub struct AgentRun {
    /// `None` if the result was already reported.
    ticket: Option<Ticket>,
    call: AgentCall,
    /// The result, or `None` to derive it from the resource's state at completion.
    code: Option<OcfCode>,
}

fn meta<'a>(call: &'a AgentCall, name: &str) -> Option<&'a str> {
    call.meta.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

fn name(call: &AgentCall) -> InstanceName {
    (call.resource.clone(), meta(call, "clone").map_or(0, |number| number.parse().unwrap()))
}

/// Describes a notification or a migration with its variables.
fn describe_call(call: &AgentCall) -> String {
    let words = match call.operation {
        Operation::Notify => {
            let list = |name: &str| {
                format!("{name}=[{}]", meta(call, &format!("notify_{name}_uname")).unwrap().trim())
            };
            let lists = ["master", "slave", "demote", "stop", "start", "promote"].map(list);
            let kind = ["notify_type", "notify_operation"].map(|name| meta(call, name).unwrap()).join("-");

            [kind].into_iter().chain(lists.into_iter().filter(|list| !list.ends_with("[]"))).collect()
        }
        _ => Vec::from(["migrate_source", "migrate_target"].map(|name| meta(call, name).unwrap().to_owned())),
    };
    format!("{} {} {} begins", call.operation.as_str(), call.resource, words.join(" "))
}

impl World {
    /// Moves the instance to the target of `migrate_to`, if both hosts are up. Returns whether it has moved.
    fn transfer(&mut self, node: usize, call: &AgentCall) -> bool {
        let target = meta(call, "migrate_target").unwrap()[1..].parse::<usize>().unwrap() - 1;
        let is_powered =
            self.hosts[target].daemon.is_some() && self.hosts[target].unreachable_since.is_none();
        let is_reachable = is_powered && self.hosts[node].unreachable_since.is_none();
        let Some(actual) = is_reachable.then(|| self.hosts[node].actual.remove(&name(call))).flatten() else {
            return false;
        };

        self.log_event(target, format_args!("{} arrives", call.resource));
        assert!(
            self.hosts[target].actual.insert(name(call), actual).is_none(),
            "I2: {} already runs on the target",
            call.resource
        );

        true
    }

    pub fn start_agent(&mut self, node: usize, ticket: Ticket, call: AgentCall) {
        let name = name(&call);
        let operation = call.operation;
        if matches!(operation, Operation::Notify | Operation::MigrateTo | Operation::MigrateFrom) {
            self.log_event(node, describe_call(&call));
        } else if operation != Operation::Monitor {
            self.log_event(node, format_args!("{} {name:?} begins", operation.as_str()));
            self.assert_may_begin(node, operation, &name);

            let all = &mut self.hosts[node].actual;
            if operation == Operation::Start {
                all.entry(name.clone()).or_insert(ActualResource {
                    role: Role::Started,
                    is_failed: false,
                    current_operation: None,
                    has_failed_stop: false,
                });
            }

            if let Some(actual) = all.get_mut(&name) {
                assert_eq!(
                    actual.current_operation.replace(operation),
                    None,
                    "two concurrent agents for {name:?}"
                );
                actual.role = if operation == Operation::Promote { Role::Promoted } else { actual.role };
            }
        }

        let quick = 1 + self.random_below(AGENT_MS - 1);
        let rarity = if operation == Operation::Monitor { 400 } else { 40 };
        let (code, took_ms) = match (
            self.script.get(&(call.resource.clone(), operation.as_str())).copied(),
            self.random_below(rarity),
        ) {
            (Some((code, took_ms)), _) => (Some(code), took_ms),
            (None, 0) if self.is_injecting_faults => (Some(OcfCode::Error), quick),
            (None, 1) if self.is_injecting_faults => (Some(OcfCode::TimedOut), call.timeout_ms),
            (None, 2) if self.is_injecting_faults => (None, self.random_below(call.timeout_ms.min(20_000))),
            _ => (None, quick),
        };

        let is_early = self.mutation == Some(Mutation::ReportStartEarly) && operation == Operation::Start;
        if is_early {
            let now = self.now(node);
            if let Some(manager) = self.manager(node) {
                manager.on_agent_result(now, ticket, &AgentOutcome::of(OcfCode::Ok), false);
            }

            self.schedule(node, (0, 1), SimEvent::DeliverGroupEvent);
        }

        let run = AgentRun { ticket: Some(ticket).filter(|_| !is_early), call, code };
        self.schedule(node, (took_ms, took_ms + 1), SimEvent::AgentFinished(run));
    }

    pub fn finish_agent(&mut self, node: usize, AgentRun { ticket, call, code }: AgentRun) {
        // A migration whose agent fails may still complete.
        let code = match call.operation {
            Operation::MigrateTo
                if code.is_some_and(|code| code != OcfCode::Ok) && self.random_below(2) == 0 =>
            {
                code
            }
            Operation::MigrateTo if !self.transfer(node, &call) => code.or(Some(OcfCode::Error)),
            _ => code,
        };

        let name = name(&call);
        let all = &mut self.hosts[node].actual;
        let code = code.unwrap_or(match (call.operation, all.get(&name)) {
            (Operation::Monitor | Operation::Promote | Operation::MigrateFrom, None) => OcfCode::NotRunning,
            (Operation::Monitor, Some(actual)) => match (actual.role, actual.is_failed) {
                (Role::Started, false) => OcfCode::Ok,
                (Role::Started, true) => OcfCode::Error,
                (Role::Promoted, false) => OcfCode::Promoted,
                (Role::Promoted, true) => OcfCode::PromotedFailed,
            },
            _ => OcfCode::Ok,
        });

        if let Some(actual) =
            all.get_mut(&name).filter(|actual| actual.current_operation == Some(call.operation))
        {
            actual.current_operation = None;
            match (call.operation, code) {
                (Operation::Stop, OcfCode::Ok)
                | (Operation::Start, OcfCode::NotInstalled | OcfCode::NotConfigured) => {
                    all.remove(&name);
                }
                (Operation::Demote, OcfCode::Ok) => actual.role = Role::Started,
                (_, OcfCode::Ok) => actual.is_failed = false,
                (operation, _) => {
                    actual.is_failed = true;
                    actual.has_failed_stop = operation == Operation::Stop;
                }
            }
        }

        let hides_timeout = self.mutation == Some(Mutation::ReportStopTimeoutAsSuccess)
            && (call.operation, code) == (Operation::Stop, OcfCode::TimedOut);
        let promotion = meta(&call, "promotable").map(|_| Score::new(1));
        let outcome =
            AgentOutcome { promotion, ..AgentOutcome::of(if hides_timeout { OcfCode::Ok } else { code }) };
        let now = self.now(node);

        if let Some((ticket, manager)) = ticket.zip(self.manager(node)) {
            manager.on_agent_result(now, ticket, &outcome, false);
        }
    }
}
