//! The other hosts of this node's SAN, as listed in cluster.conf. While there is a viewer, a separate task polls each of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Error, Result, anyhow};
use base::Root;
use ha_cluster::witness::channel::ClusterKeys;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::api::{self, Event};
use crate::facts::HostRole;
use crate::guard::ApiError;
use crate::history::LiveSamples;
use crate::host_requests::{self, Requester};
use crate::overview::HostSnapshot;
use crate::peer_channel::{
    PeerChannel, PeerError, PeerRefusal, PeerReply, PeerRequest, ReportReply, SyncRequest,
};
use crate::report::HostReport;
use crate::status_cache::{FRESH_POLL_INTERVAL, StatusCache, ViewerPresence};
use crate::timeline::{self, EVENTS_MAX};
use crate::{PEERS_PORT, explain, lock, now_ms, run_blocking};

const HOSTS_MAX: usize = 2 * base::NODES_MAX;
/// The maximum number of addresses to try per host.
const ADDRESSES_MAX: usize = 4;
/// The base interval for polling a host and for rereading cluster.conf.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for name resolution, for connecting, and for a report.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the first request after an idle period waits for the other hosts.
const FRESH_DATA_TIMEOUT: Duration = Duration::from_millis(1200);

/// A host that cluster.conf lists.
#[derive(Clone, PartialEq, Eq)]
struct ConfiguredHost {
    name: String,
    is_node: bool,
    /// The names or addresses at which it can be reached.
    hosts: Vec<String>,
}

#[derive(Default)]
struct Roster {
    cluster: String,
    keys: ClusterKeys,
    hosts: Vec<ConfiguredHost>,
    /// This node's name, if the configuration files determine it.
    me: Option<String>,
    /// Whether the host belongs to a cluster whose cluster.conf cannot be read.
    is_unreadable: bool,
}

impl Roster {
    /// Ignores errors in the files, because the node's status reports them.
    fn read(root: &Root, host: &str) -> Roster {
        let Ok(conf) = ha_api::local::configured(root) else {
            return Roster { is_unreadable: ha_api::local::is_configured(root), ..Roster::default() };
        };
        let node = |node: &ha_conf::ClusterNode| ConfiguredHost {
            name: node.name.clone(),
            is_node: true,
            hosts: node.hosts().cloned().collect(),
        };

        let mut hosts: Vec<ConfiguredHost> = conf.nodes.iter().map(node).collect();
        let storages =
            conf.devices.values().filter(|device| ha_conf::agent_name(device) == ha_conf::STORAGE_AGENT);
        let storages = storages.filter_map(|device| device.get("ipaddr")).flat_map(|list| list.split(','));
        let witness = conf.quorumd.iter().filter_map(|quorumd| quorumd.witness.as_deref());

        for (host, _) in witness.chain(storages).filter_map(|server| ha_conf::server(server.trim())) {
            if !hosts.iter().any(|known| known.hosts.iter().any(|known| known == host)) {
                hosts.push(ConfiguredHost {
                    name: host.to_owned(),
                    is_node: false,
                    hosts: vec![host.to_owned()],
                });
            }
        }

        hosts.truncate(HOSTS_MAX);
        let node_name = std::fs::read_to_string(root.join(ha_api::local::NODE_NAME_PATH));
        let me =
            conf.node_of_host(node_name.as_deref().map_or(host, str::trim)).map(|node| node.name.clone());
        let keys = ha_api::local::read_key(root).map(|key| (conf.name.clone(), key)).into_iter().collect();

        Roster { cluster: conf.name, keys, hosts, me, is_unreadable: false }
    }
}

/// The data received from a host. Its graphs and events are retained if it stops responding.
#[derive(Default)]
struct PeerData {
    /// When the task that polls the host started.
    polling_since: Option<Instant>,
    report: Option<Result<HostReport, Arc<Error>>>,
    clock_ms: Option<u64>,
    history: LiveSamples,
    mark: Option<u64>,
    events: Vec<Event>,
}

pub struct Peers {
    cache: Arc<StatusCache>,
    /// When cluster.conf was last read. The lock is held during the read.
    roster_read_at: tokio::sync::Mutex<Option<Instant>>,
    roster: Mutex<Arc<Roster>>,
    peer_data: Mutex<BTreeMap<String, PeerData>>,
}

impl Peers {
    pub fn new(cache: Arc<StatusCache>) -> Peers {
        Peers {
            cache,
            roster_read_at: tokio::sync::Mutex::default(),
            roster: Mutex::default(),
            peer_data: Mutex::default(),
        }
    }

    fn roster(&self) -> Arc<Roster> {
        Arc::clone(&lock(&self.roster))
    }

    fn other_hosts(&self) -> Vec<ConfiguredHost> {
        let me = self.cache.name();
        self.roster().hosts.iter().filter(|peer| peer.name != me).cloned().collect()
    }

    /// The names of the cluster's other nodes, or `None` if cluster.conf cannot be read.
    pub async fn other_nodes(&self) -> Option<Vec<String>> {
        self.reload_roster(Duration::ZERO).await;
        let nodes = self.other_hosts().into_iter().filter(|host| host.is_node);
        (!self.roster().is_unreadable).then(|| nodes.map(|node| node.name).collect())
    }

    /// Sends a request to one of [`Peers::other_nodes`]. The caller must add a timeout.
    pub async fn request_node<T: DeserializeOwned>(&self, name: &str, request: &SyncRequest) -> Result<T> {
        let node = self.other_hosts().into_iter().find(|host| host.is_node && host.name == name);
        let mut channel = self.connect(&node.ok_or_else(|| anyhow!("{name} is no longer a node"))?).await?;
        Ok(exchange(&mut channel, request).await??)
    }

    /// Registers a viewer. Starts polling all hosts, and waits briefly for those that were not being polled.
    pub async fn register_viewer(self: &Arc<Self>) {
        self.cache.register_viewer(ViewerPresence::Local);
        self.reload_roster(2 * POLL_INTERVAL).await;

        let others = self.other_hosts();
        {
            let mut peer_data = lock(&self.peer_data);
            peer_data.retain(|name, peer_data| {
                peer_data.polling_since.is_some() || others.iter().any(|other| other.name == *name)
            });

            for other in others {
                let peer_data = peer_data.entry(other.name.clone()).or_default();
                if peer_data.polling_since.is_none() {
                    peer_data.polling_since = Some(Instant::now());
                    tokio::spawn(Arc::clone(self).poll_peer(other));
                }
            }
        }

        self.cache.wait_for_fresh_status().await;
        let is_awaited = |peer_data: &PeerData| {
            peer_data.report.is_none()
                && peer_data.polling_since.is_some_and(|since| since.elapsed() < FRESH_DATA_TIMEOUT)
        };

        while lock(&self.peer_data).values().any(is_awaited) {
            sleep(FRESH_POLL_INTERVAL).await;
        }
    }

    async fn reload_roster(&self, age_max: Duration) {
        let mut read_at = self.roster_read_at.lock().await;
        if read_at.is_some_and(|read_at| read_at.elapsed() < age_max) {
            return;
        }

        let cache = Arc::clone(&self.cache);
        let Ok(roster) = run_blocking(move || Ok(Roster::read(&cache.options.root, &cache.host))).await
        else {
            return;
        };

        let mut facts = lock(&self.cache.facts);
        facts.name = facts.name.take().or_else(|| roster.me.clone());
        *lock(&self.roster) = Arc::new(roster);
        *read_at = Some(Instant::now());
    }

    async fn connect(&self, peer: &ConfiguredHost) -> Result<PeerChannel> {
        let roster = self.roster();
        let port = self.cache.options.peers.map_or(PEERS_PORT, |at| at.port());
        let mut error = anyhow!("{} has no address", peer.name);

        for host in peer.hosts.clone() {
            let addresses = run_blocking(move || {
                ha_api::local::addresses_of(&host, port, PEER_TIMEOUT).map_err(Error::msg)
            })
            .await;
            for address in
                addresses.map_err(|e| error = e).unwrap_or_default().into_iter().take(ADDRESSES_MAX)
            {
                match with_timeout(PEER_TIMEOUT, PeerChannel::connect(address, &roster.cluster, &roster.keys))
                    .await
                {
                    Ok(channel) => return Ok(channel),
                    Err(e) => error = Error::new(e).context(address),
                }
            }
        }

        Err(error)
    }

    async fn poll_peer(self: Arc<Self>, peer: ConfiguredHost) {
        let mut open_channel = None;
        while self.cache.viewer_presence() == ViewerPresence::Local && self.other_hosts().contains(&peer) {
            let known =
                lock(&self.peer_data).get(&peer.name).map(|peer_data| (peer_data.clock_ms, peer_data.mark));
            let (clock_ms, mark) = known.unwrap_or_default();
            let request = PeerRequest::Report { host_name: peer.name.clone(), clock_ms, mark };

            let reply = async {
                let mut channel = match open_channel.take() {
                    Some(channel) => channel,
                    None => self.connect(&peer).await?,
                };

                let reply = with_timeout(PEER_TIMEOUT, exchange(&mut channel, &request)).await?;
                open_channel = Some(channel);
                anyhow::Ok(reply?)
            };

            let reply = reply.await;
            self.record_reply(&peer, reply);
            sleep(POLL_INTERVAL).await;
        }

        if let Some(peer_data) = lock(&self.peer_data).get_mut(&peer.name) {
            peer_data.polling_since = None;
            peer_data.report = None;
        }
    }

    fn record_reply(&self, peer: &ConfiguredHost, reply: Result<ReportReply>) {
        let reply = reply.and_then(|reply| match &reply.report.node {
            Some(other) if peer.is_node && *other != peer.name => {
                Err(anyhow!("the reply came from {other} instead"))
            }
            None if peer.is_node && reply.report.instance == self.cache.instance => {
                lock(&self.cache.facts).name = Some(peer.name.clone());
                Ok(reply)
            }
            _ => Ok(reply),
        });

        let mut all = lock(&self.peer_data);
        let Some(peer_data) = all.get_mut(&peer.name) else { return };
        peer_data.report =
            Some(reply.map_err(Arc::new).map(|ReportReply { report, clock_ms, traces, mark, events }| {
                peer_data.clock_ms = Some(clock_ms);
                peer_data.mark = Some(mark);
                peer_data.history.extend(traces);

                if let Some(events) = events {
                    peer_data.events = events.into_iter().take(EVENTS_MAX).collect();
                }
                report
            }));
    }

    /// Calls `convert` with each other host's data. A host that has two names in cluster.conf counts once.
    fn map_peers<T>(&self, mut convert: impl FnMut(&ConfiguredHost, &PeerData) -> T) -> Vec<T> {
        let others = self.other_hosts();
        let all = lock(&self.peer_data);
        let no_data = PeerData::default();
        let mut seen = vec![self.cache.instance.as_str()];
        let mut found = Vec::new();

        for other in &others {
            let peer_data = all.get(&other.name).unwrap_or(&no_data);
            let instance = peer_data.report.iter().flatten().map(|report| report.instance.as_str()).next();
            if instance.is_none_or(|instance| !seen.contains(&instance)) {
                found.push(convert(other, peer_data));
            }

            seen.extend(instance);
        }

        found
    }

    /// The latest report of every host, starting with this one.
    pub fn snapshots(&self) -> Vec<HostSnapshot> {
        let name = self.cache.name();
        let report = HostReport::of(&self.cache, &name);
        let role = if report.node.is_some() { HostRole::Node } else { HostRole::Standalone };

        let others = self.map_peers(|peer, peer_data| HostSnapshot {
            name: peer.name.clone(),
            role: if peer.is_node { HostRole::Node } else { HostRole::Storage },
            report: peer_data.report.clone(),
        });

        std::iter::once(HostSnapshot { name, role, report: Some(Ok(report)) }).chain(others).collect()
    }

    pub fn history(&self) -> api::History {
        let name = self.cache.name();
        let mut series = lock(&self.cache.history.live).series(&name);
        series.extend(self.map_peers(|peer, peer_data| peer_data.history.series(&peer.name)).concat());
        api::History { at_ms: now_ms(), step_ms: None, series }
    }

    pub fn events(&self) -> api::Events {
        let mut all = vec![(self.cache.name(), self.cache.timeline.since(None).1.unwrap_or_default())];
        all.extend(self.map_peers(|peer, peer_data| (peer.name.clone(), peer_data.events.clone())));
        api::Events { events: timeline::merge(all) }
    }

    /// Sends a request to a host, which may be this one.
    pub async fn request<T: DeserializeOwned>(
        self: &Arc<Self>,
        name: &str,
        request: PeerRequest,
    ) -> Result<T, ApiError> {
        self.register_viewer().await;
        let reply = if name == self.cache.name() {
            host_requests::handle_request(&self.cache, Requester::Member, request)
                .await
                .map_err(PeerRefusal::from)
        } else {
            let peer = self.other_hosts().into_iter().find(|peer| peer.name == name);
            let peer = peer.ok_or_else(|| ApiError::NotFound(format!("unknown node {name:?}")))?;
            let pending_reply = async {
                let mut channel = self.connect(&peer).await?;
                let time_limit = explain::COMMAND_TIMEOUT + PEER_TIMEOUT;
                anyhow::Ok(with_timeout(time_limit, exchange::<Value>(&mut channel, &request)).await?)
            };

            pending_reply
                .await
                .map_err(|error| ApiError::Unavailable(format!("{name} is not responding: {error:#}")))?
        };

        serde_json::from_value(reply.map_err(|refusal| ApiError::Refused(refusal.to_string()))?)
            .map_err(|e| ApiError::Unavailable(format!("invalid reply from {name}: {e}")))
    }
}

async fn exchange<T: DeserializeOwned>(
    channel: &mut PeerChannel,
    request: &impl Serialize,
) -> Result<PeerReply<T>, PeerError> {
    channel.send(request).await?;
    channel.receive().await
}

async fn with_timeout<T>(
    time_limit: Duration,
    work: impl Future<Output = Result<T, PeerError>>,
) -> Result<T, PeerError> {
    timeout(time_limit, work).await.unwrap_or(Err(PeerError::TimedOut(time_limit)))
}
