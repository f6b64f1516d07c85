//! The persistent state of the cluster's LUNs (target_daemon::keeper). Every cluster node stores it.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base::{Mono, NodeId, Root};
use control::Failure;
use ha_engine::Group;
use ha_node::api::NOT_JOINED;
use ha_node::group::{News, SendError};
use serde_json::Value;
use target_daemon::keeper::{Cluster, Keeper, Member};

use super::cluster;
use super::context::Context;
use super::ha_target::TARGET;
use super::membership::Membership;
use super::part::Part;
use super::question::{Question, answer, done};
use super::status::{Problems, Status};
use crate::unit::{ACCEPT, FORGET, LIST};

/// The subsystem that stores the state of clustered LUNs.
pub struct Units;

struct Link(Weak<Context>, Root);

impl Link {
    fn context(&self) -> Result<Arc<Context>, String> {
        self.0.upgrade().ok_or_else(|| "the daemon ends".into())
    }
}

impl Cluster for Link {
    fn is_configured(&self) -> bool {
        cluster::is_configured(&self.1)
    }

    fn name(&self) -> Option<String> {
        ha_engine::configured(&self.1).ok().map(|conf| conf.name)
    }

    fn has_moving_target(&self) -> bool {
        let text = self.context().ok().and_then(|context| cluster::configuration(&context));
        let reading = text.and_then(|text| ha_conf::rm::read(&text).ok());
        reading.is_some_and(|reading| reading.rm.resources.iter().any(|resource| resource.agent == TARGET))
    }

    fn nodes(&self) -> Result<(NodeId, BTreeSet<NodeId>), String> {
        let life = self.context()?.state::<Membership>().for_session().map_err(|e| e.message)?;
        let me = life.ok_or("this node is not in its cluster")?.node;
        let conf = ha_engine::configured(&self.1).map_err(|e| e.to_string())?;
        Ok((me, conf.nodes.iter().map(|node| node.id).collect()))
    }

    fn join(&self, group: &str) -> Result<Arc<dyn Member>, String> {
        Ok(Arc::new(Joined(cluster::join(&*self.context()?, group)?)))
    }
}

struct Joined(Group);

impl Member for Joined {
    fn next(&self, patience: Duration) -> Option<News> {
        self.0.next(patience)
    }

    fn send(&self, message: &[u8], limit: Duration) -> Result<(), SendError> {
        self.0.send(message, limit)
    }

    fn released(&self) {
        self.0.released();
    }

    fn acts_until(&self) -> Mono {
        self.0.acts_until()
    }
}

type State = OnceLock<Arc<Keeper>>;

/// Returns the node's LUN state store, creating it on first use.
pub fn keeper(context: &Arc<Context>) -> Arc<Keeper> {
    let link = || Box::new(Link(Arc::downgrade(context), context.root.clone()));
    Arc::clone(context.state::<State>().get_or_init(|| Keeper::new(&context.root, link())))
}

impl Part for Units {
    fn name(&self) -> &'static str {
        "units"
    }

    fn prepare(&self, context: &Arc<Context>) {
        let keeper = keeper(context);
        context
            .state::<Membership>()
            .follow(move || keeper.came().unwrap_or_else(|why| tracing::error!("{why}")));
    }

    fn start(&self, _: &Arc<Context>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, _: &Context) -> bool {
        true
    }

    fn operations(&self) -> &'static [&'static str] {
        &[LIST, ACCEPT, FORGET]
    }

    fn views(&self) -> &'static [&'static str] {
        &[LIST]
    }

    fn answer(&self, context: &Arc<Context>, question: &mut Question<'_>) -> Result<Value, Failure> {
        let keeper = keeper(context);
        let result = match question.op {
            LIST => {
                return answer(
                    keeper.report().ok_or(Failure::new(NOT_JOINED, "this node is in no cluster"))?,
                );
            }
            ACCEPT => keeper.accept(),
            FORGET => keeper.forget(&question.body::<String>()?),
            _ => return Err(question.unknown()),
        };
        result.map(|()| done()).map_err(|why| Failure::new("unit", why))
    }

    fn status(&self, context: &Context, _: &mut Status, problems: &mut Problems) {
        let Some(report) = context.state::<State>().get().and_then(|keeper| keeper.report()) else { return };
        let waits = |unit: &target_cluster::UnitReport| {
            Some(format!("the cluster's unit {} is not served here: {}", unit.name, unit.waits.as_ref()?))
        };
        problems.missing.extend(report.units.iter().filter_map(waits).chain(report.trouble));
    }

    /// Does nothing. The store runs until the cluster subsystem stops and notifies it.
    fn stop(&self, _: &Context, _: Duration) {}
}
