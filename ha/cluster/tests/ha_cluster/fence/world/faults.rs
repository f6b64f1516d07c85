//! Random failures and operator actions.

use base::{Entropy, NodeId};
use world::RandomExt;

use super::World;
use super::devices::DeviceBehavior;

impl World {
    pub fn inject_fault(&mut self) {
        let ids = self.ids();
        let target = self.random.pick(&ids);
        let running = self.running();
        let operator_node = running.get(self.random.below(5) as usize).copied();

        match self.random.below(12) {
            0..=2 if self.nodes[&target].state_machine.is_some() => self.crash(target),
            0..=2 => self.boot(target),
            3 | 4 => {
                for id in ids {
                    self.node(id).partition = self.random.below(2) as u32;
                }
                self.schedule_view_change();
            }
            5 => self.heal(),
            6 => {
                let behaviors = [
                    DeviceBehavior::Succeeds,
                    DeviceBehavior::Fails,
                    DeviceBehavior::Hangs,
                    DeviceBehavior::Late,
                ];
                for device in ["san", "apc-a", "apc-b", "ipmi"] {
                    let behavior = self.random.pick(&behaviors);
                    self.behaviors.insert(device.into(), behavior);
                }
            }
            7 | 8 => self.behaviors.clear(),
            _ => self.operator_action(operator_node, target),
        }
    }

    /// Runs a random operator action on node `at` that concerns `node`.
    fn operator_action(&mut self, at: Option<NodeId>, node: NodeId) {
        let cx = self.cx();
        let is_off = self.nodes[&node].state_machine.is_none();
        let choice = self.random.below(4);
        let Some(at) = at else { return };
        let fence = self.node(at).state_machine.as_mut().unwrap();

        let _refusal = match choice {
            0 if is_off => fence.acknowledge(cx, node),
            1 => fence.drill(cx),
            2 => {
                fence.leave(cx);
                Ok(())
            }
            3 => fence.request(cx, node),
            _ => Ok(()),
        };

        if choice == 3 {
            self.operator_requests.insert(node);
        }

        if choice == 0 && is_off {
            self.stuck_off.insert(node);
        }

        if choice == 2 {
            // The node has released everything, whether or not it survives to see the others' acknowledgement.
            self.record_clean_exit(at);
        }

        self.process_outputs(at);
    }

    pub fn heal(&mut self) {
        for id in self.ids() {
            self.node(id).partition = 0;
        }
        self.schedule_view_change();
    }
}
