//! The load balancer (lvs_engine). It runs on every node, but is idle until it has a service or a configuration file.

mod environment;
mod metrics;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ha_engine::agents::BuiltInAgent;
use lvs_engine::{Engine, LvsAgent};
use prometheus_client::encoding::DescriptorEncoder;
use runtime::control::{ControlRequest, Failure};
use serde_json::Value;

use super::context::NodeContext;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The maximum number of load balancer problems in the node's status.
const PROBLEMS_MAX: usize = 10;

/// The subsystem that runs the load balancer.
pub struct Lvs;

/// Exports some of the load balancer's metrics under the names of node_exporter's ip_vs collector.
pub struct IpvsCompatMetrics;

#[derive(Default)]
struct LvsState {
    engine: OnceLock<Arc<Engine>>,
    /// Set by the first call of `read_files`. That call does nothing, because the engine has read the files at startup. Later
    /// calls come from reloads.
    first_read_skipped: OnceLock<()>,
}

fn engine(context: &NodeContext) -> Option<Arc<Engine>> {
    context.state::<LvsState>().engine.get().cloned()
}

/// Creates the agent `ocf:plinth:LVS`.
pub fn agent(context: &Arc<NodeContext>) -> Arc<dyn BuiltInAgent> {
    let weak = Arc::downgrade(context);
    let engine = Box::new(move || engine(&*weak.upgrade()?));
    Arc::new(LvsAgent { root: context.root.clone(), engine })
}

impl Subsystem for Lvs {
    fn name(&self) -> &'static str {
        "load balancer"
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let start = || Engine::start(&context.root, Arc::new(environment::DirectorEnvironment::of(context)));
        context.state::<LvsState>().engine.get_or_init(start);
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        engine(context).is_some()
    }

    fn read_files(&self, context: &NodeContext) -> anyhow::Result<()> {
        if context.state::<LvsState>().first_read_skipped.set(()).is_err()
            && let Some(engine) = engine(context)
        {
            engine.reload()?;
        }

        Ok(())
    }

    fn operations(&self) -> &'static [&'static str] {
        &["lvs."]
    }

    fn views(&self) -> &'static [&'static str] {
        Engine::READ_ONLY_OPERATIONS
    }

    fn serve_request(
        &self,
        context: &Arc<NodeContext>,
        request: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        engine(context)
            .ok_or_else(|| Failure::new(Failure::OTHER, "the load balancer has not started yet"))?
            .serve(request)
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let Some(director) = engine(context).map(|engine| engine.quick_status()) else { return };
        problems
            .failures
            .extend(director.problems.iter().take(PROBLEMS_MAX).map(|problem| format!("lvs: {problem}")));

        let omitted = director.problems.len().saturating_sub(PROBLEMS_MAX);
        problems.failures.extend(
            (omitted > 0)
                .then(|| format!("lvs: and {omitted} more; run `plinth lvs status` to list all problems")),
        );

        let lines = lvs_cli::summary(&director);
        if !lines.is_empty() {
            status.sections.insert("Load balancer".into(), lines);
        }
    }

    fn metrics_prefix(&self) -> &'static str {
        "plinth_lvs"
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        engine(context)
            .map_or(Ok(()), |engine| metrics::encode_director_metrics(&engine.quick_status(), &mut encoder))
    }

    fn hand_over(&self, context: &NodeContext) {
        for engine in engine(context).iter() {
            engine.release_virtual_addresses();
        }
    }

    fn stop(&self, context: &NodeContext, limit: Duration) {
        for engine in engine(context).iter() {
            engine.stop(limit);
        }
    }
}

impl Subsystem for IpvsCompatMetrics {
    fn name(&self) -> &'static str {
        "load balancer metrics"
    }

    fn start(&self, _: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        Lvs.is_running(context)
    }

    fn metrics_prefix(&self) -> &'static str {
        "node_ipvs"
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        engine(context)
            .map_or(Ok(()), |engine| metrics::write_ipvs_metrics(&engine.quick_status(), &mut encoder))
    }

    fn stop(&self, _: &NodeContext, _: Duration) {}
}
