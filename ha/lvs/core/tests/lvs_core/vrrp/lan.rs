//! Simulated routers on one link, which drops only what the test tells it to.

use std::net::IpAddr;
use std::time::Duration;

use base::Mono;
use lvs_core::model::vrrp::{Address, Instance, VrrpConfig, VrrpInstanceView, VrrpState};
use lvs_core::vrrp::{AddressClaim, TrackedLink, VrrpAction, VrrpStateMachine};

pub const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));

pub fn instance(priority: u8) -> Instance {
    let interface = "eth0".into();
    let addresses = vec![Address::new(VIP)];
    Instance { interface, id: 51, priority, addresses, ..Instance::new("V".into(), "file:1".into()) }
}

pub fn single_instance_config(instance: Instance) -> VrrpConfig {
    VrrpConfig { instances: vec![instance], ..VrrpConfig::default() }
}

#[derive(Default)]
pub struct Lan {
    pub now: Mono,
    pub routers: Vec<VrrpStateMachine>,
    /// Pairs of sender and receiver between which advertisements are dropped.
    pub blocked_pairs: Vec<(usize, usize)>,
    /// The link is partitioned, so announcements are dropped too.
    pub is_split: bool,
    pub actions: Vec<(usize, VrrpAction)>,
    /// The router that announced last.
    pub announcer: Option<usize>,
}

impl Lan {
    pub fn of(configs: impl IntoIterator<Item = VrrpConfig>) -> Lan {
        let mut lan = Lan::default();
        for (at, config) in configs.into_iter().enumerate() {
            lan.routers.push(VrrpStateMachine::default());
            lan.start(at, &config);
        }
        lan
    }

    pub fn start(&mut self, at: usize, config: &VrrpConfig) {
        assert_eq!(config.check(), Ok(()));
        self.routers[at] = VrrpStateMachine::default();
        self.routers[at].set(config, self.now);
        self.routers[at].set_may_become_master(true);
        self.link(at, true, 0);
    }

    pub fn link(&mut self, at: usize, is_up: bool, changes: u64) {
        let link = TrackedLink { is_up, changes, addresses: vec![VIP, [10, 0, 0, at as u8 + 1].into()] };
        self.routers[at].set_links([("eth0".to_owned(), link)].into());
    }

    pub fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now = self.now + Duration::from_millis(10);
            for at in 0..self.routers.len() {
                self.step_router(at);
            }
        }
    }

    fn step_router(&mut self, at: usize) {
        assert!(self.routers[at].tick(self.now) > self.now);
        for (_, action) in self.routers[at].actions() {
            let others = self.routers.iter_mut().enumerate().filter(|(to, _)| *to != at && !self.is_split);
            for (to, other) in others {
                match &action {
                    VrrpAction::Send(packet) if !self.blocked_pairs.contains(&(at, to)) => {
                        other.handle_packet(packet, self.now);
                    }
                    VrrpAction::Announce(_) => {
                        other.claimed("eth0", AddressClaim { ip: VIP, mac: [at as u8; 6] }, self.now);
                    }
                    _ => {}
                }
            }

            if matches!(action, VrrpAction::Announce(_)) {
                self.announcer = Some(at);
            }

            self.actions.push((at, action));
        }
    }

    pub fn view(&self, at: usize) -> VrrpInstanceView {
        self.routers[at].views(self.now).remove(0)
    }

    pub fn reasons(&self, at: usize) -> String {
        self.view(at).reasons.join("; ")
    }

    pub fn states(&self) -> Vec<VrrpState> {
        self.routers.iter().flat_map(|router| router.views(self.now)).map(|view| view.state).collect()
    }

    pub fn warnings(&self, of: usize, with: &str) -> usize {
        let is_match = |action: &VrrpAction| matches!(action, VrrpAction::Warn(text) if text.contains(with));
        self.actions.iter().filter(|(at, action)| *at == of && is_match(action)).count()
    }

    pub fn scripts(&self, of: usize) -> Vec<String> {
        let text = |action: &VrrpAction| {
            if let VrrpAction::Run(script) = action { Some(script.args.join(" ")) } else { None }
        };
        self.actions.iter().filter(|(at, _)| *at == of).filter_map(|(_, action)| text(action)).collect()
    }
}
