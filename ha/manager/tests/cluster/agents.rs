//! Simulated resource agents, and the actual state of the resources that they manage.

use ha_conf::rm::{Operation, Role, Score};
use plinth_ha_manager::Ticket;
use plinth_ha_manager::agent::{Call, Code, Outcome};

use crate::world::{Happening, Lie, World};

/// The upper bound on the run time of a working agent.
pub const AGENT_MS: u64 = 200;

/// A resource name and its instance number.
pub type Name = (String, usize);

#[derive(Clone, Debug)]
pub struct Real {
    /// The highest role that the instance may be in.
    pub role: Role,
    pub is_broken: bool,
    pub doing: Option<Operation>,
    /// A stop has failed.
    pub is_stuck: bool,
}

pub struct Run {
    /// `None` if the result was already reported.
    ticket: Option<Ticket>,
    call: Call,
    /// The result, or `None` to derive it from the resource's state at completion.
    code: Option<Code>,
}

fn meta<'a>(call: &'a Call, name: &str) -> Option<&'a str> {
    call.meta.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

fn name(call: &Call) -> Name {
    (call.resource.clone(), meta(call, "clone").map_or(0, |number| number.parse().unwrap()))
}

impl World {
    pub fn begin(&mut self, node: usize, ticket: Ticket, call: Call) {
        let (name, operation) = (name(&call), call.operation);
        if operation != Operation::Monitor {
            self.note(node, format_args!("{} {name:?} begins", operation.word()));
            self.admit(node, operation, &name);
            let all = &mut self.machines[node].real;
            if operation == Operation::Start {
                all.entry(name.clone()).or_insert(Real {
                    role: Role::Started,
                    is_broken: false,
                    doing: None,
                    is_stuck: false,
                });
            }
            if let Some(real) = all.get_mut(&name) {
                assert_eq!(real.doing.replace(operation), None, "two agents at once for {name:?}");
                real.role = if operation == Operation::Promote { Role::Promoted } else { real.role };
            }
        }
        let quick = 1 + self.below(AGENT_MS - 1);
        let rarity = if operation == Operation::Monitor { 400 } else { 40 };
        let (code, took_ms) = match (
            self.script.get(&(call.resource.clone(), operation.word())).copied(),
            self.below(rarity),
        ) {
            (Some((code, took_ms)), _) => (Some(code), took_ms),
            (None, 0) if self.is_storm => (Some(Code::Error), quick),
            (None, 1) if self.is_storm => (Some(Code::Late), call.timeout_ms),
            (None, 2) if self.is_storm => (None, self.below(call.timeout_ms.min(20_000))),
            _ => (None, quick),
        };
        let is_early = self.lie == Some(Lie::StartedBeforeItIs) && operation == Operation::Start;
        if is_early {
            let now = self.now(node);
            self.manager(node)
                .into_iter()
                .for_each(|manager| manager.answered(now, ticket, &Outcome::of(Code::Ok), false));
            self.soon(node, (0, 1), Happening::News);
        }
        let run = Run { ticket: Some(ticket).filter(|_| !is_early), call, code };
        self.soon(node, (took_ms, took_ms + 1), Happening::Ended(run));
    }

    pub fn ended(&mut self, node: usize, Run { ticket, call, code }: Run) {
        let (name, all) = (name(&call), &mut self.machines[node].real);
        let code = code.unwrap_or(match (call.operation, all.get(&name)) {
            (Operation::Monitor | Operation::Promote, None) => Code::NotRunning,
            (Operation::Monitor, Some(real)) => match (real.role, real.is_broken) {
                (Role::Started, false) => Code::Ok,
                (Role::Started, true) => Code::Error,
                (Role::Promoted, false) => Code::Promoted,
                (Role::Promoted, true) => Code::PromotedFailed,
            },
            _ => Code::Ok,
        });
        if let Some(real) = all.get_mut(&name).filter(|_| call.operation != Operation::Monitor) {
            real.doing = None;
            match (call.operation, code) {
                (Operation::Stop, Code::Ok)
                | (Operation::Start, Code::NotInstalled | Code::NotConfigured) => drop(all.remove(&name)),
                (Operation::Demote, Code::Ok) => real.role = Role::Started,
                (_, Code::Ok) => real.is_broken = false,
                (operation, _) => (real.is_broken, real.is_stuck) = (true, operation == Operation::Stop),
            }
        }
        let is_lie =
            self.lie == Some(Lie::LateStopIsAStop) && (call.operation, code) == (Operation::Stop, Code::Late);
        let promotion = meta(&call, "promotable").map(|_| Score::new(1));
        let outcome = Outcome { promotion, ..Outcome::of(if is_lie { Code::Ok } else { code }) };
        let now = self.now(node);
        ticket
            .zip(self.manager(node))
            .into_iter()
            .for_each(|(ticket, manager)| manager.answered(now, ticket, &outcome, false));
    }
}
