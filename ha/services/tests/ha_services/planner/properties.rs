//! Property tests with random configurations and successive faults. Each plan is carried out in a random valid order, and some
//! steps fail.

use base::random::SeededRandom;
use base::{Entropy, NodeId};
use ha_conf::rm::{Operation, Rm, Role};
use ha_kit::services::{ServiceMix, random, random_extended};
use ha_services::planner::{Action, Instance, NodePresence, Plan, PlannerState, Severity, explain, plan};

use crate::planner::oracle::Oracle;

/// The number of rounds of faults per seed.
const FAULT_ROUNDS: usize = 12;

struct World {
    random: SeededRandom,
    mix: ServiceMix,
    generate: fn(u64, ServiceMix) -> String,
    text: String,
    rm: Rm,
    state: PlannerState,
    /// The event log, which is printed if the test fails.
    log: Vec<String>,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}{}", self.text, self.log.join("\n"));
        }
    }
}

impl World {
    fn new(seed: u64, generate: fn(u64, ServiceMix) -> String) -> World {
        let mut rng = SeededRandom::new(!seed);
        let nodes = if rng.below(8) == 0 { 16 } else { 2 + rng.below(4) as usize };
        let mix = ServiceMix {
            nodes,
            services: 1 + rng.below(8) as usize,
            trees: true,
            unmanaged_settings: seed.is_multiple_of(3),
        };

        let text = generate(seed, mix);
        let rm = ha_conf::rm::read(&text).unwrap().rm;
        World {
            random: rng,
            mix,
            generate,
            text,
            state: PlannerState { skip_rebalancing: seed.is_multiple_of(2), ..PlannerState::empty(&rm) },
            rm,
            log: Vec::new(),
        }
    }

    fn random_below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }

    fn inject_fault(&mut self) {
        let node = NodeId(1 + self.random_below(self.mix.nodes) as u32);
        let service = self.random_below(self.rm.services.len());
        let name = self.rm.services[service].name.clone();
        let is_member = self.state.nodes.contains_key(&node);
        let kind = self.random_below(13);

        self.log.push(format!("fault {kind}: n{node}, {name}"));
        self.state.now_ms += self.random_below(6000) as u64;

        if !self.rm.rules.is_empty() {
            let link = ["0", "1", "200"].get(self.random_below(4));
            self.log.push(format!("link is {link:?} on n{node}"));
            self.state
                .attributes
                .insert(node, link.iter().map(|value| ("link".into(), value.to_string())).collect());
        }

        match kind {
            0..=3 if !is_member => self.join(node),
            0 | 1 => self.state.mark_awaiting_fence(node),
            2 if self.state.nodes[&node] == NodePresence::Online => {
                self.state.nodes.insert(node, NodePresence::Leaving);
            }
            4 if !self.state.quorate || self.random_below(2) == 0 => self.state.quorate ^= true,
            5 => {
                let is_enabled = self.random_below(2) == 0;
                self.state.enabled.insert(name, is_enabled);
            }
            6 if self.mix.unmanaged_settings && !self.state.frozen.remove(&name) => {
                self.state.frozen.insert(name);
            }
            7 if self.random_below(2) == 0 => {
                // Switch to a new configuration, in which the same names refer to different resources.
                self.text = (self.generate)(self.random.next_u64(), self.mix);
                self.rm = ha_conf::rm::read(&self.text).unwrap().rm;
                self.state.promotion = PlannerState::empty(&self.rm).promotion;
            }
            _ => {
                let which = self.random_below(self.state.running.len().max(1));
                if let Some(instance) = self.state.running.keys().nth(which).cloned() {
                    self.log.push(format!("{instance:?} fails"));
                    self.state.failed(&instance, Operation::Monitor, Severity::Soft);
                }
            }
        }
    }

    fn join(&mut self, node: NodeId) {
        self.state.joined(node);
        self.state.promotion = PlannerState::empty(&self.rm).promotion;

        if self.random_below(2) == 0 {
            let resource = self.random_below(self.rm.resources.len());
            self.log.push(format!("the probe finds {}", self.rm.resources[resource].name));
            self.state.probed(node, &[(self.rm.resources[resource].name.clone(), 0, Role::Started)]);
        }
    }

    /// Carries out the plan, and returns whether all steps succeeded.
    fn execute_plan(&mut self, plan: &Plan) -> bool {
        let mut is_done = vec![false; plan.steps.len()];
        for _ in 0..plan.steps.len() {
            let is_ready = |&step: &usize| {
                !is_done[step] && plan.steps[step].after.iter().all(|&before| is_done[before])
            };
            let ready: Vec<usize> = (0..plan.steps.len()).filter(is_ready).collect();

            assert!(!ready.is_empty(), "the steps form a dependency cycle");
            let step = ready[self.random_below(ready.len())];
            let action = &plan.steps[step].action;
            self.log.push(format!("  {}", action.text(&self.rm)));

            if let Action::Agent(operation, instance) = action {
                let oracle = Oracle { rm: &self.rm, state: &self.state };
                oracle.assert_may_begin(*operation, instance);

                let unfinished = (0..plan.steps.len()).filter(|&other| !is_done[other]);
                oracle.assert_stop_orders(
                    *operation,
                    instance,
                    &Vec::from_iter(unfinished.map(|other| &plan.steps[other].action)),
                );

                if self.random_below(60) == 0 {
                    self.log.push("  which fails".into());
                    self.state.failed(instance, *operation, Severity::Soft);
                    return false;
                }
            }

            if let Action::Migrate(source, target) = action
                && !self.migrate(source, *target)
            {
                return false;
            }

            self.state.done(action);
            is_done[step] = true;
        }

        true
    }

    /// Checks both halves of a migration, and returns whether it succeeds.
    fn migrate(&mut self, source: &Instance, target: NodeId) -> bool {
        let arrival = Instance { node: target, ..source.clone() };
        let mut stopped = self.state.clone();
        Oracle { rm: &self.rm, state: &self.state }.assert_may_begin(Operation::Stop, source);
        stopped.done(&Action::Agent(Operation::Stop, source.clone()));
        Oracle { rm: &self.rm, state: &stopped }.assert_may_begin(Operation::Start, &arrival);

        if self.random_below(10) != 0 {
            return true;
        }

        self.log.push("  which fails".into());
        self.state.done(&Action::Migrate(source.clone(), target));
        self.state.failed(&arrival, Operation::Monitor, Severity::Soft);
        false
    }

    fn run_until_settled(&mut self) {
        loop {
            let plan = plan(&self.rm, &self.state);
            if self.execute_plan(&plan) {
                break;
            }
        }

        let second_plan: Vec<String> =
            plan(&self.rm, &self.state).steps.iter().map(|step| step.action.text(&self.rm)).collect();
        assert!(second_plan.is_empty(), "the second plan is not empty: {second_plan:?}");

        if self.state.quorate && !self.mix.unmanaged_settings {
            Oracle { rm: &self.rm, state: &self.state }.assert_settled();
        }
    }
}

#[test]
fn plans_satisfy_constraints_at_every_step_and_converge_long_running() {
    run_fault_rounds(300, random);
}

#[test]
fn plans_with_rules_stop_orders_and_migrations_satisfy_constraints_and_converge() {
    run_fault_rounds(150, random_extended);
}

fn run_fault_rounds(seeds: u64, generate: fn(u64, ServiceMix) -> String) {
    world::each_seed(seeds, |seed| {
        let mut world = World::new(seed, generate);
        world.run_until_settled();

        for _ in 0..FAULT_ROUNDS {
            for _ in 0..=world.random_below(2) {
                world.inject_fault();
            }
            world.run_until_settled();
        }
    });
}

#[test]
fn explanation_matches_the_plan_and_its_scores_add_up() {
    world::each_seed(100, |seed| {
        let mut world = World::new(seed, if seed.is_multiple_of(2) { random } else { random_extended });
        world.run_until_settled();

        for _ in 0..3 {
            world.inject_fault();
        }

        let rm = &world.rm;
        let mut after = world.state.clone();
        after.apply_plan(&plan(rm, &world.state));
        after.running.retain(|instance, _| after.nodes[&instance.node] != NodePresence::AwaitingFence);

        for (index, service) in rm.services.iter().enumerate() {
            let explanation = explain(rm, &world.state, index);
            for role in [Role::Started, Role::Promoted] {
                let mut planned: Vec<&str> = explanation
                    .planned
                    .iter()
                    .filter(|location| location.promoted || role == Role::Started)
                    .map(|location| &location.node[1..])
                    .collect();

                let nodes = Oracle { rm, state: &after }.nodes_of(service.resources.start, role);
                let mut nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
                planned.sort_unstable();
                nodes.sort_unstable();
                assert_eq!(planned, nodes, "{}", service.name);
            }

            for candidate in explanation.nodes.iter().chain(&explanation.promotion) {
                let counted = candidate.terms.iter().filter(|term| term.counted).map(|term| term.score);
                assert_eq!(
                    counted.fold(ha_conf::rm::Score::ZERO, |sum, term| sum + term),
                    candidate.score,
                    "{explanation}"
                );
            }
        }
    });
}
