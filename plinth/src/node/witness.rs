//! The services that this host provides to the clusters whose keys it has: it fences their failed nodes from its target, and acts
//! as their witness (ha_engine::witness).

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{NodeIncarnation, lock};
use ha_engine::KEY_PATH;
use ha_engine::witness::{Admission, KEYS_DIR, PORT, STATE_DIR, Server, is_configured, read_keys};
use prometheus_client::encoding::DescriptorEncoder;

use super::context::NodeContext;
use super::metrics::gauge;
use super::status::{DaemonStatus, Problems, ServedCluster, WitnessView};
use super::subsystem::{EnablingConfig, Subsystem};
use super::target;

/// The subsystem that runs the witness and storage fencing service.
pub struct Witness;

#[derive(Default)]
struct RunningWitness {
    server: Option<Server>,
    /// Errors from keys that cannot be used.
    problems: Vec<String>,
}

type WitnessState = Mutex<RunningWitness>;

/// The node's target, as storage that can fence nodes.
struct FenceableTarget(Arc<target::RunningTarget>);

impl FenceableTarget {
    fn admission(&self) -> Result<target_daemon::Admission, String> {
        self.0.admission().ok_or_else(|| {
            "no target runs on this machine, and fence_plinth needs one even if it exports nothing: run \
             `mkdir -p /etc/tgt; touch /etc/tgt/targets.conf; systemctl reload plinthd` there"
                .to_owned()
        })
    }
}

impl Admission for FenceableTarget {
    fn close(&self, last: &NodeIncarnation, initiators: &[String], limit: Duration) -> Result<(), String> {
        self.admission()?.close(last, initiators, limit).map_err(|e| e.to_string())
    }

    fn open(&self, back: &NodeIncarnation) -> Result<(), String> {
        self.admission()?.open(back).map_err(|e| e.to_string())
    }

    fn is_closed(&self, life: &NodeIncarnation) -> Option<String> {
        self.admission().ok()?.is_closed(life)
    }

    fn check(&self) -> Result<(), String> {
        self.admission().map(drop)
    }
}

/// Listens on all of the host's addresses, falling back to IPv4 if IPv6 is unavailable.
fn anywhere(start: impl Fn(SocketAddr) -> std::io::Result<Server>) -> std::io::Result<Server> {
    start((Ipv6Addr::UNSPECIFIED, PORT).into()).or_else(|e| match e.kind() {
        std::io::ErrorKind::AddrInUse => Err(e),
        _ => start((Ipv4Addr::UNSPECIFIED, PORT).into()),
    })
}

impl RunningWitness {
    /// Replaces the problems, and logs each new one once.
    fn set_problems(&mut self, problems: Vec<String>) {
        for problem in problems.iter().filter(|p| !self.problems.contains(p)) {
            tracing::error!("witness: {problem}");
        }
        self.problems = problems;
    }

    fn view(&self) -> Option<WitnessView> {
        let server = self.server.as_ref()?;
        let status = server.status();
        let cluster = |(name, vote): (String, Option<base::NodeId>)| ServedCluster { name, vote };
        Some(WitnessView {
            address: server.address().to_string(),
            clusters: status.clusters.into_iter().map(cluster).collect(),
            requests: status.requests,
            refused: status.refused,
        })
    }
}

/// Describes the changes to the set of served clusters.
fn news(before: &[String], now: &[String]) -> Option<String> {
    let not_in = |all: &[String], other: &[String]| {
        let names: Vec<&str> = all.iter().filter(|name| !other.contains(name)).map(String::as_str).collect();
        (!names.is_empty()).then(|| names.join(", "))
    };
    let come = not_in(now, before).map(|names| format!("{names} served from now on"));
    let gone = not_in(before, now).map(|names| {
        format!("{names} not served any more, for lack of a key in {KEYS_DIR}: its nodes cannot fence by this machine, nor get its vote")
    });
    let news: Vec<String> = come.into_iter().chain(gone).collect();
    (!news.is_empty()).then(|| news.join("; "))
}

impl Subsystem for Witness {
    fn name(&self) -> &'static str {
        "witness"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        Some(EnablingConfig {
            about: "What this machine does for clusters, as their witness and storage",
            is_there: is_configured,
            advice: format!("copy the {KEY_PATH} of a cluster to {KEYS_DIR}/CLUSTER"),
        })
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let state = context.state::<WitnessState>();
        let mut serving = lock(&state);
        if serving.server.is_some() {
            return Ok(());
        }
        let (root, address) = (&context.root, context.settings.witness);
        let (keys, problems) = read_keys(root);
        serving.set_problems(problems);
        let admission: Arc<dyn Admission> = Arc::new(FenceableTarget(context.state()));
        let start =
            |at: SocketAddr| Server::start(at, keys.clone(), Arc::clone(&admission), root.join(STATE_DIR));
        let server = address.map_or_else(|| anywhere(start), start);
        let server = server.map_err(|e| {
            let at = address.map_or_else(|| format!("TCP port {PORT}"), |a| format!("TCP {a}"));
            anyhow::anyhow!("{at}: {e}; `plinthd --witness ADDRESS:PORT` takes another one")
        })?;
        let root = root.clone();
        server.set_key_source(move || read_keys(&root).0);
        let names = keys.keys().cloned().collect::<Vec<_>>().join(", ");
        tracing::info!("witness and fence service at {} for {names}", server.address());
        serving.server = Some(server);
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<WitnessState>()).server.is_some()
    }

    fn read_files(&self, context: &NodeContext) {
        let state = context.state::<WitnessState>();
        let mut serving = lock(&state);
        if serving.server.is_none() {
            return;
        }
        let (keys, problems) = read_keys(&context.root);
        serving.set_problems(problems);
        if let Some(server) = &serving.server {
            let before: Vec<String> = server.status().clusters.into_keys().collect();
            if let Some(news) = news(&before, &keys.keys().cloned().collect::<Vec<_>>()) {
                tracing::info!("witness: {news}");
            }
            server.set_keys(keys);
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        let state = context.state::<WitnessState>();
        let serving = lock(&state);
        status.witness = serving.view();
        problems.lost.extend(serving.problems.iter().map(|p| format!("a cluster is not served: {p}")));
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let view = lock(&context.state::<WitnessState>()).view();
        let votes = view.into_iter().flat_map(|w| w.clusters);
        let votes = votes.map(|c| (vec![("cluster", c.name)], c.vote.map_or(0, |node| i64::from(node.0))));
        gauge(&mut encoder, "witness_vote", "The node that has the witness's vote, 0 for none", votes)
    }

    fn stop(&self, context: &NodeContext, _limit: Duration) {
        let server = lock(&context.state::<WitnessState>()).server.take();
        drop(server);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::NodeSettings;

    #[test]
    fn cluster_is_served_only_while_its_key_exists() {
        let folder = world::TestDir::new();
        let put = |name: &str| folder.put(&format!("{KEYS_DIR}/{name}"), "a key of thirty-two bytes for it");
        put("one");
        let settings =
            NodeSettings { witness: Some("127.0.0.1:0".parse().unwrap()), ..NodeSettings::default() };
        let context = Arc::new(NodeContext::new(folder.root().clone(), settings).unwrap());
        Witness.start(&context).unwrap();
        let served = || {
            Witness.read_files(&context);
            let view = lock(&context.state::<WitnessState>()).view().unwrap();
            view.clusters.into_iter().map(|c| c.name).collect::<Vec<_>>()
        };
        assert_eq!(served(), ["one"]);
        std::fs::remove_file(folder.path(&format!("{KEYS_DIR}/one"))).unwrap();
        assert!(served().is_empty(), "the last key is like any other one");
        put("two");
        assert_eq!(served(), ["two"]);
        Witness.stop(&context, Duration::ZERO);
    }

    #[test]
    fn change_of_served_clusters_is_logged_in_one_line() {
        let names = |all: &[&str]| all.iter().map(|&name| name.to_owned()).collect::<Vec<_>>();
        let news = |before: &[&str], now: &[&str]| news(&names(before), &names(now));
        assert_eq!(news(&["a", "b"], &["a", "b"]), None);
        assert_eq!(news(&["a"], &["a", "b"]).unwrap(), "b served from now on");
        assert!(news(&["a"], &[]).unwrap().starts_with("a not served any more"));
        assert!(news(&["a"], &["b"]).unwrap().starts_with("b served from now on; a not served any more"));
    }
}
