//! Fuzzes the services in cluster.conf. Any text must either be parsed or be rejected with a valid position. The planner must then be
//! able to plan and explain the services, and to plan them again after a resource failure and a node failure.

use ha_conf::rm::{Operation, Rm};
use ha_services::planner::{Action, PlannerState, Severity, explain, plan};

use super::cluster_conf::assert_position_valid;
use crate::FuzzTarget;

/// The input is one file.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "service-config",
    description: "the services in cluster.conf, and their placement plans",
    input_bytes_max: 8192,
    run,
};

fn run(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let rm = match ha_conf::rm::read(&text) {
        Ok(read) => {
            for note in read.notes.iter().chain(&read.warnings) {
                assert_position_valid(&text, note);
            }
            read.rm
        }
        Err(problems) => return problems.iter().for_each(|problem| assert_position_valid(&text, problem)),
    };

    let mut state = PlannerState::empty(&rm);
    plan_and_apply(&rm, &mut state);

    if let Some(instance) = state.running.keys().next_back().cloned() {
        state.failed(&instance, Operation::Monitor, Severity::Soft);
    }

    state.mark_awaiting_fence(rm.hosts[0].id);
    if let Some(last) = rm.services.len().checked_sub(1) {
        assert!(explain(&rm, &state, last).to_string().starts_with(&rm.services[last].name));
    }

    plan_and_apply(&rm, &mut state);
}

fn plan_and_apply(rm: &Rm, state: &mut PlannerState) {
    let plan = plan(rm, state);
    let actions = plan.steps.iter().filter(|step| step.action != Action::Barrier).count();
    assert_eq!(plan.waves().concat().len(), actions, "the plan's steps have a dependency cycle");
    state.apply_plan(&plan);
}
