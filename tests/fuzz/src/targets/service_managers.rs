//! Fuzzes two service managers by corrupting their messages and state transfers in transit. Neither may panic, and both must
//! still answer queries.

use std::collections::VecDeque;
use std::time::Duration;

use base::{Epoch, Incarnation, Mono, NodeId, NodeIncarnation, stored};
use ha_cluster::node::group::{GroupEvent, GroupMembers};
use ha_conf::rm::{Operation, Score};
use ha_services::manager::agent::{AgentOutcome, OcfCode};
use ha_services::manager::api::{AdminRequest, ExplainRequest};
use ha_services::manager::{Catalog, Manager, ManagerAction, ManagerSetup, TimeAndLease};

use crate::FuzzTarget;

/// Each corruption uses four input bytes: the message, the offset, the method and the value. The input is also tried as the
/// node's state files.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "service-managers",
    description: "messages between service managers, and their state files",
    input_bytes_max: 1024,
    run,
};

/// Limits the exchange, because a corrupt message may make the managers exchange messages forever.
const MESSAGES_MAX: u8 = 200;
const CONF: &str = r#"<cluster name="c" config_version="1"><clusternodes>
<clusternode name="n1" nodeid="1"/><clusternode name="n2" nodeid="2"/></clusternodes><rm>
<service name="s" max_restarts="1" restart_expire_time="9"><ip address="10.0.0.1"/></service>
<clone id="c" promotable="1"><primitive id="p" agent="ocf:a:b" failure-timeout="5s"/></clone>
<order first="c" first-action="promote" then="service:s"/></rm></cluster>"#;

thread_local! {
    static CATALOG: Catalog = Catalog::read(CONF).expect("the configuration is valid");
}

struct ManagerPair<'a> {
    input: &'a [u8],
    managers: Vec<Manager>,
    events: VecDeque<GroupEvent>,
    messages_sent: u8,
    now: TimeAndLease,
}

fn incarnation_of(node: u32) -> NodeIncarnation {
    NodeIncarnation { cluster: "c".into(), node: NodeId(node), incarnation: Incarnation(1), epoch: Epoch(1) }
}

fn run(input: &[u8]) {
    let now = TimeAndLease { mono: Mono::ZERO, unix_ms: 1 << 40, has_lease: true };
    let mut pair =
        ManagerPair { input, managers: Vec::new(), events: VecDeque::new(), messages_sent: 0, now };

    for node in 1..=2 {
        let settings = stored::from_bytes(input).unwrap_or_default();
        let ledger = stored::from_bytes(input).unwrap_or_default();
        let unguarded = stored::from_bytes(input).unwrap_or_default();
        pair.managers.push(Manager::new(
            now,
            ManagerSetup {
                me: NodeId(node),
                catalog: CATALOG.with(Clone::clone),
                settings,
                ledger,
                unguarded,
            },
        ));

        let members = GroupMembers {
            position: node.into(),
            all: (1..=node).map(NodeId).collect(),
            joined: vec![incarnation_of(node)],
            ..GroupMembers::default()
        };

        pair.events.extend([
            GroupEvent::Members(members),
            GroupEvent::Active { incarnation: incarnation_of(node), epoch: Epoch(1) },
        ]);

        pair.exchange_messages();
    }

    let service = || "s".to_owned();
    for request in [
        AdminRequest::Move { service: "c".into(), node: None },
        AdminRequest::Restart { resource: service() },
        AdminRequest::Cleanup { resource: None, node: None },
    ] {
        let _ = pair.managers[1].submit_request(pair.now, &request);
        pair.exchange_messages();
    }

    pair.managers[0].begin_shutdown(pair.now, false);
    pair.exchange_messages();

    for manager in &pair.managers {
        assert_eq!(manager.status(pair.now).services.len(), 2);
        let _ = manager.explain(pair.now, &ExplainRequest { service: service(), without: Vec::new() });
    }
}

impl ManagerPair<'_> {
    fn exchange_messages(&mut self) {
        for _ in 0..MESSAGES_MAX {
            self.now.mono = self.now.mono + Duration::from_millis(100);
            let event = self.events.pop_front();
            let mut is_quiet = event.is_none();

            for node in 0..self.managers.len() {
                for event in event.iter() {
                    self.managers[node].on_group_event(self.now, event);
                }
                for action in self.managers[node].poll(self.now) {
                    is_quiet = false;
                    self.execute_action(node, action);
                }
            }

            if is_quiet {
                return;
            }
        }
    }

    fn execute_action(&mut self, node: usize, action: ManagerAction) {
        match action {
            ManagerAction::Broadcast(mut bytes) if self.messages_sent < MESSAGES_MAX => {
                for change in self.input.chunks_exact(4).filter(|change| change[0] == self.messages_sent) {
                    let at = usize::from(change[1]) % (bytes.len() + 1);
                    match change[2] % 4 {
                        0 => bytes.truncate(at),
                        1 => bytes.insert(at, change[3]),
                        _ => {
                            for byte in bytes.iter_mut().skip(at).take(1) {
                                *byte = change[3];
                            }
                        }
                    }
                }

                self.messages_sent += 1;
                self.events
                    .push_back(GroupEvent::Message { from: NodeId(node as u32 + 1), bytes: bytes.into() });
            }
            ManagerAction::Run(ticket, call) => {
                let code =
                    if call.operation == Operation::Monitor { OcfCode::NotRunning } else { OcfCode::Ok };
                let outcome = AgentOutcome { promotion: Some(Score::new(1)), ..AgentOutcome::of(code) };
                self.managers[node].on_agent_result(self.now, ticket, &outcome, false);
            }
            _ => {}
        }
    }
}
