//! Random failures and operator actions.

use base::{Entropy, NodeId};
use world::RandomExt;

use super::World;
use super::devices::DeviceBehavior;

impl World {
    pub fn inject_fault(&mut self) {
        let ids = self.ids();
        let one = self.random.pick(&ids);
        let running = self.running();
        let other = running.get(self.random.below(5) as usize).copied();
        match self.random.below(12) {
            0..=2 if self.nodes[&one].state_machine.is_some() => self.crash(one),
            0..=2 => self.boot(one),
            3 | 4 => {
                for id in ids {
                    self.node(id).partition = self.random.below(2) as u32;
                }
                self.changed();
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
            _ => self.operator_action(other, one),
        }
    }

    /// Runs a random operator action on node `at` that concerns `node`.
    fn operator_action(&mut self, at: Option<NodeId>, node: NodeId) {
        let (cx, off) = (self.cx(), self.nodes[&node].state_machine.is_none());
        let choice = self.random.below(4);
        let Some(at) = at else { return };
        let machine = self.node(at).state_machine.as_mut().unwrap();
        let _refusal = match choice {
            0 if off => machine.acknowledge(cx, node),
            1 => machine.drill(cx),
            2 => {
                machine.leave(cx);
                Ok(())
            }
            3 => machine.request(cx, node),
            _ => Ok(()),
        };
        if choice == 3 {
            self.outstanding.insert(node);
        }
        if choice == 0 && off {
            self.stuck_off.insert(node);
        }
        if choice == 2 {
            // The node has released everything, whether or not it survives to see the others' acknowledgement.
            self.record_clean_exit(at);
        }
        self.outputs(at);
    }

    pub fn heal(&mut self) {
        for id in self.ids() {
            self.node(id).partition = 0;
        }
        self.changed();
    }
}
