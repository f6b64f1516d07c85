//! Applies the shared settings ([`Setting`]) while the daemon runs, and migrates the options that all nodes have in common.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::ValueEnum;
use ha_engine::state::{ConsumerError, Enforcer, Key, State, StateHandle, Transaction};
use plinth_http::metrics::MetricsEndpoint;
use runtime::task::Worker;
use serde_json::{Value, json};

use super::context::NodeContext;
use super::running::settings::{SECTION, Setting};
use super::running::{cluster, state};
use super::subsystems::Subsystems;
use super::web::Web;

/// The section with each node's command-line options, by node ID. It is not exported.
const OPTIONS_SECTION: &str = "node-options";
const WEB_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Follows the settings until it is dropped.
pub struct SettingFollowers {
    _enforcers: [Enforcer; 2],
    _migration: Worker,
}

impl SettingFollowers {
    /// Starts to follow the settings. Fails if the metrics cannot be served on the command line's address.
    pub fn start(subsystems: &Arc<Subsystems>) -> Result<SettingFollowers> {
        let context = Arc::downgrade(subsystems.context());
        let handle = state::handle(subsystems.context());
        let migration = handle.when_current("state-options", move |handle| {
            context.upgrade().map_or(Ok(()), |context| migrate_options(&context, handle))
        })?;

        let enforcers = [follow_web(subsystems, &handle)?, follow_metrics(subsystems, &handle)?];
        Ok(SettingFollowers { _enforcers: enforcers, _migration: migration })
    }
}

fn follow_web(subsystems: &Arc<Subsystems>, handle: &StateHandle) -> Result<Enforcer> {
    let weak = Arc::downgrade(subsystems);
    Ok(handle.enforce("the web UI", &[SECTION], move |_| {
        match weak.upgrade().filter(|subsystems| Web.has_other_settings(subsystems.context())) {
            Some(subsystems) => Ok(subsystems.restart(&Web, WEB_STOP_TIMEOUT)?),
            None => Ok(()),
        }
    })?)
}

fn follow_metrics(subsystems: &Arc<Subsystems>, handle: &StateHandle) -> Result<Enforcer> {
    let mut served = None;
    let mut follow = move |subsystems: &Arc<Subsystems>| {
        match (served, Setting::Metrics.address(subsystems.context())) {
            (None, Some(address)) => {
                MetricsEndpoint::bind(address)?.serve(subsystems.metrics())?;
                served = Some(address);
            }
            (Some(old), new) if new != served => {
                anyhow::bail!("it still listens on {old}; run `plinth restart`")
            }
            _ => {}
        }
        Ok(())
    };

    // A node without quorum serves metrics too. If the shared address fails, the enforcer reports that and tries again.
    let started: Result<()> = follow(subsystems);
    if subsystems.context().settings.metrics.is_some() {
        started?;
    }

    let weak = Arc::downgrade(subsystems);
    Ok(handle.enforce("the metrics server", &[SECTION], move |_| match weak.upgrade() {
        Some(subsystems) => follow(&subsystems).map_err(|error| format!("{error:#}").into()),
        None => Ok(()),
    })?)
}

/// Records this node's options. One that all nodes have becomes a setting, so that a node that is replaced gets it too.
fn migrate_options(context: &NodeContext, handle: &StateHandle) -> Result<(), ConsumerError> {
    let Ok(engine) = cluster::engine(context) else { return Ok(()) };
    let (me, nodes) = engine.call(tool::SHORT_REQUEST_TIMEOUT, |node, _, _| {
        (node.me().0, node.conf().nodes.iter().map(|node| node.id.0).collect::<Vec<_>>())
    })?;

    let options = Setting::value_variants()
        .iter()
        .filter_map(|setting| Some((setting.name(), setting.option(&context.settings)?)));
    let options: BTreeMap<_, _> = options.collect();
    handle.update::<ConsumerError>(|state| Ok(common_options(state, me, &nodes, &options))).map(drop)
}

fn common_options(
    state: &State,
    me: u32,
    nodes: &[u32],
    options: &BTreeMap<&str, SocketAddr>,
) -> Transaction {
    let recorded = |node: &u32| state.get(OPTIONS_SECTION, &node.to_string()).map(|entry| &entry.value);
    let own = json!({ "version": 1, "options": options });
    let mut transaction = Transaction::default()
        .require_section(OPTIONS_SECTION, state.section_version(OPTIONS_SECTION))
        .require_section(SECTION, state.section_version(SECTION));

    for setting in
        Setting::value_variants().iter().filter(|setting| !state.has_or_had(SECTION, setting.name()))
    {
        let Some(&address) = options.get(setting.name()) else { continue };
        let has_same = |record: &Value| record["options"][setting.name()] == json!(address);
        let is_common =
            nodes.len() > 1 && nodes.iter().all(|node| *node == me || recorded(node).is_some_and(has_same));

        if let Some(value) = setting.encode(address).ok().filter(|_| is_common) {
            transaction = transaction.put(setting.key(), value);
        }
    }

    if recorded(&me).map_or(!options.is_empty(), |record| *record != own) {
        transaction = transaction.put(Key::new(OPTIONS_SECTION, me.to_string()), own);
    }
    transaction
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_option_that_all_nodes_have_becomes_a_setting() {
        let start = |state: &State, node, metrics: &str| {
            let options = [("web", "0.0.0.0:8443".parse().unwrap()), ("metrics", metrics.parse().unwrap())];
            state.with(&common_options(state, node, &[1, 2], &options.into())).unwrap()
        };

        let state = start(&State::default(), 1, "0.0.0.0:9260");
        assert_eq!(state.section(SECTION).count(), 0);

        let state = start(&state, 2, "10.0.0.2:9260");
        assert_eq!(state.section(SECTION).map(|(name, _)| name).collect::<Vec<_>>(), ["web"]);

        let state = state.with(&Transaction::default().delete(Setting::Web.key())).unwrap();
        assert_eq!(
            Setting::Web.shared(&start(&state, 1, "0.0.0.0:9260")),
            None,
            "an unset setting stays unset"
        );
    }
}
