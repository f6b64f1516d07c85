//! Measures how long a plan for 500 services on 16 nodes takes: `cargo run --release -p plinth-ha-services --example timing`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a measurement reads the clock")]

use std::time::{Duration, Instant};

use base::NodeId;
use ha_kit::services::{ServiceMix, random};
use ha_services::planner::{PlannerState, plan};

const CONFIGURATIONS: u64 = 20;
/// The number of runs per case. Only the fastest counts, because the host has other load.
const RUNS: usize = 3;

fn main() {
    let mut cases = ["all start", "nothing to do", "a node fails"].map(|name| (name, Vec::new()));
    let mut resources = 0;
    let mut constraints = 0;

    for seed in 0..CONFIGURATIONS {
        let text =
            random(seed, ServiceMix { nodes: 16, services: 500, trees: true, unmanaged_settings: false });
        let rm = ha_conf::rm::read(&text).expect("a random configuration is valid").rm;
        resources += rm.resources.len() as u64;
        constraints += (rm.locations.len() + rm.colocations.len() + rm.orders.len()) as u64;

        let mut state = PlannerState::empty(&rm);
        for (case, (_, times)) in cases.iter_mut().enumerate() {
            if case == 2 {
                state.mark_awaiting_fence(NodeId(1));
            }

            let timed = |_| {
                let began = Instant::now();
                std::hint::black_box(plan(&rm, &state));
                began.elapsed()
            };

            times.extend((0..RUNS).map(timed).min());
            state.apply_plan(&plan(&rm, &state));
        }
    }

    println!(
        "{} resources and {} constraints on average",
        resources / CONFIGURATIONS,
        constraints / CONFIGURATIONS
    );

    for (name, mut times) in cases {
        times.sort();
        let ms = |time: Duration| time.as_secs_f64() * 1000.0;
        println!(
            "{name}: median {:.1} ms, worst {:.1} ms",
            ms(times[times.len() / 2]),
            ms(times[times.len() - 1])
        );
    }
}
