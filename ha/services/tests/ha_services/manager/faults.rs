//! The scenario for one seed: a clean start, a period of random faults, recovery, and one crash with a failover deadline.

use std::time::Duration;

use base::Entropy;
use ha_services::manager::RefusedRequest;
use ha_services::manager::api::{AdminRefusal, AdminRequest};

use crate::manager::agents::AGENT_MS;
use crate::manager::group::{DECLARED_DEAD_MS, FENCE_MS, MemberState};
use crate::manager::world::{SimEvent, World, ms};

const FAULTS_PER_SEED: usize = 16;
/// The timeout for settling. rgmanager agents can hang for five minutes, and several may hang in succession.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1800);

impl World {
    pub fn run_scenario(&mut self) {
        self.wait_until_settled(SETTLE_TIMEOUT);
        self.assert_status_matches();

        let changes_config = self.random_below(3) == 0;
        self.is_injecting_faults = true;

        for _ in 0..FAULTS_PER_SEED {
            self.inject_fault(changes_config);
            let bound = [20, 300, 2000, 20_000][self.random_below(4) as usize];
            let pause = self.random_below(bound);
            self.run_for(ms(pause));
        }

        self.clear_faults();
        self.assert_status_matches();
        self.assert_runnable_services_run();

        let victim = self.random_below(self.mix.nodes as u64) as usize;
        self.crash(victim);

        // In the worst case, each resource is demoted, stopped, started and promoted in sequence, on each node in turn.
        let is_ordered =
            self.rm().services.iter().any(|service| service.clone.is_some_and(|clone| clone.ordered));
        let steps = 4 * self.rm().resources.len() * if is_ordered { self.mix.nodes } else { 1 };

        // In an extended configuration, each step may also have two notifications.
        let is_extended = self.rm().hosts.iter().any(|host| !host.attributes.is_empty());
        let steps = steps * if is_extended { 3 } else { 1 };
        self.wait_until_settled(ms(DECLARED_DEAD_MS + FENCE_MS + 100 + steps as u64 * 2 * AGENT_MS));
        self.assert_status_matches();
        self.assert_runnable_services_run();
    }

    /// Ends the faults, boots all hosts, and cleans up as an administrator would.
    fn clear_faults(&mut self) {
        self.is_injecting_faults = false;
        self.log_event(0, "fault injection ends");

        for _ in 0..20 {
            self.run_for(Duration::from_secs(20));
            for node in 0..self.mix.nodes {
                self.schedule(node, (0, 1000), SimEvent::Boot);
            }
        }

        self.wait_until_settled(SETTLE_TIMEOUT);
        let names: Vec<String> = self.rm().services.iter().map(|service| service.name.clone()).collect();
        let mut requests = vec![AdminRequest::Unlock, AdminRequest::Resume];
        requests.extend(names.iter().map(|name| AdminRequest::Unfreeze { service: name.clone() }));
        requests.push(AdminRequest::Cleanup { resource: None, node: None });
        requests.extend(names.into_iter().map(|service| AdminRequest::Enable { service, node: None }));

        // The cleanup detects failures that went unnoticed, which may get a node fenced.
        for request in requests.iter().chain([&AdminRequest::Cleanup { resource: None, node: None }]) {
            let result = self.run_request(0, request);
            assert!(
                result.as_ref().err().is_none_or(|refusal| refusal.refusal == AdminRefusal::Running),
                "I14: {request:?}: {result:?}"
            );

            self.boot_all_hosts();
            self.wait_until_settled(SETTLE_TIMEOUT);

            // A power switch may act after the request has been answered.
            while self.boot_all_hosts() {
                self.wait_until_settled(SETTLE_TIMEOUT);
            }
        }
    }

    /// Boots all hosts and waits until they have joined. Returns whether any was absent.
    fn boot_all_hosts(&mut self) -> bool {
        let began = self.time.now();
        while self.hosts.iter().any(|host| host.member_state != MemberState::In) {
            self.run_for(Duration::from_secs(2));
            for node in 0..self.mix.nodes {
                self.schedule(node, (0, 1000), SimEvent::Boot);
            }

            assert!(self.time.now() < base::Mono::ZERO + 10 * SETTLE_TIMEOUT, "I14: a node did not rejoin");
        }

        self.time.now() > began
    }

    pub fn submit_request(
        &mut self,
        node: usize,
        request: &AdminRequest,
    ) -> Option<Result<ha_services::manager::Ticket, RefusedRequest>> {
        let now = self.now(node);
        let result = self.manager(node)?.submit_request(now, request);
        self.log_event(node, format_args!("{request:?}: {result:?}"));
        self.poll_node(node);
        Some(result)
    }

    /// Submits a request, and waits until it completes or the node's manager stops.
    pub fn run_request(&mut self, node: usize, request: &AdminRequest) -> Result<(), RefusedRequest> {
        let ticket = self.submit_request(node, request).unwrap()?;
        let until = self.time.now() + SETTLE_TIMEOUT;

        loop {
            self.run_for(ms(100));
            let now = self.now(node);
            if self.manager(node).is_none_or(|manager| manager.is_request_complete(now, ticket) != Ok(false))
            {
                return Ok(());
            }

            assert!(now.mono < until, "I14: {request:?} did not complete");
        }
    }

    pub fn crash(&mut self, node: usize) {
        self.log_event(node, "crashes");
        self.power_off(node);
        self.make_unreachable(node);
    }

    pub fn kill(&mut self, node: usize) {
        self.log_event(node, "kill -9");
        self.kill_daemon(node);
        self.make_unreachable(node);
    }

    pub fn begin_shutdown(&mut self, node: usize, detach: bool) {
        self.log_event(node, if detach { "detaches" } else { "shuts down" });
        let now = self.now(node);

        for daemon in self.hosts[node].daemon.iter_mut() {
            daemon.is_shutting_down = true;
        }

        if let Some(manager) = self.manager(node) {
            manager.begin_shutdown(now, detach);
        }

        self.poll_node(node);
    }

    fn inject_fault(&mut self, changes_config: bool) {
        let node = self.random_below(self.mix.nodes as u64) as usize;
        let kind = self.random_below(16);
        if self.hosts[node].daemon.is_none() || self.hosts[node].unreachable_since.is_some() {
            return;
        }

        if !self.rm().rules.is_empty() {
            let value = ["0", "1", "200"][self.random_below(3) as usize];
            let delay_ms = self.random_below(2) * 1000;
            self.set_attribute(node, None, ("link", value), delay_ms).ok();
        }

        match kind {
            0 => self.crash(node),
            1 | 2 => {
                self.kill(node);
                self.schedule(node, (1, 1500), SimEvent::Boot);
            }
            3..=5 => {
                self.log_event(node, if kind == 3 { "is paused" } else { "is isolated" });
                self.make_unreachable(node);

                for daemon in self.hosts[node].daemon.iter_mut() {
                    daemon.is_paused = kind == 3;
                }

                let bound = [600, 2000, 20_000][self.random_below(3) as usize];
                self.schedule(node, (1, bound), SimEvent::Heal);
            }
            6 | 7 => self.begin_shutdown(node, kind == 7),
            8 if changes_config => {
                self.log_event(node, "new configuration");
                let text = (self.generate)(self.random.next_u64(), self.mix);
                self.configure(&text);
            }
            8..=10 => {
                let which = self.random_below(self.hosts[node].actual.len().max(1) as u64) as usize;
                if let Some((name, actual)) = self.hosts[node].actual.iter_mut().nth(which) {
                    actual.is_failed = true;
                    let line = format!("{name:?} breaks");
                    self.log_event(node, line);
                }
            }
            _ => {
                let request = self.random_request();
                self.submit_request(node, &request);
            }
        }
    }

    fn random_request(&mut self) -> AdminRequest {
        let which = self.random_below(self.rm().services.len() as u64) as usize;
        let service = self.rm().services[which].name.clone();
        let node =
            (self.random_below(2) == 0).then(|| format!("n{}", 1 + self.random_below(self.mix.nodes as u64)));

        match self.random_below(12) {
            0 => AdminRequest::Disable { service },
            1 => AdminRequest::Stop { service },
            2 | 3 => AdminRequest::Enable { service, node },
            4 => AdminRequest::Restart { resource: service },
            5 => AdminRequest::Freeze { service },
            6 => AdminRequest::Unfreeze { service },
            7 => AdminRequest::Cleanup { resource: Some(service), node },
            8 if node.is_some() => AdminRequest::Lock,
            8 => AdminRequest::Unlock,
            9 if self.random_below(4) == 0 => {
                if node.is_some() {
                    AdminRequest::Resume
                } else {
                    AdminRequest::Halt
                }
            }
            _ => AdminRequest::Move { service, node },
        }
    }
}
