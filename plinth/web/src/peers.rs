//! The other hosts of this node's SAN, as listed in cluster.conf. While there is a viewer, a separate task polls each of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::Root;
use ha_witness::channel::ClusterKeys;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::api::{self, Event};
use crate::guard::ApiError;
use crate::history::History;
use crate::overview::HostSnapshot;
use crate::peer_channel::{PeerChannel, PeerRequest, ReportReply};
use crate::peer_server::{self, Requester};
use crate::report::HostReport;
use crate::status_cache::{FRESH_POLL_INTERVAL, StatusCache, ViewerPresence};
use crate::timeline::{self, EVENTS_MAX};
use crate::{PEERS_PORT, aside, explain, lock, now_ms};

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
    machines: Vec<ConfiguredHost>,
    /// This node's name, as far as the files determine it.
    me: Option<String>,
}

impl Roster {
    /// Ignores errors in the files, because the node's status reports them.
    fn read(root: &Root, host: &str) -> Roster {
        let Ok(conf) = ha_engine::configured(root) else { return Roster::default() };
        let node = |node: &ha_conf::ClusterNode| ConfiguredHost {
            name: node.name.clone(),
            is_node: true,
            hosts: std::iter::once(&node.name).chain(&node.alternatives).cloned().collect(),
        };
        let mut machines: Vec<ConfiguredHost> = conf.nodes.iter().map(node).collect();
        let storages =
            conf.devices.values().filter(|device| ha_conf::agent_name(device) == ha_conf::STORAGE_AGENT);
        let storages = storages.filter_map(|device| device.get("ipaddr")).flat_map(|list| list.split(','));
        let witness = conf.quorumd.iter().filter_map(|quorumd| quorumd.witness.as_deref());
        for (host, _) in witness.chain(storages).filter_map(|server| ha_conf::server(server.trim())) {
            if !machines.iter().any(|known| known.hosts.iter().any(|known| known == host)) {
                machines.push(ConfiguredHost {
                    name: host.to_owned(),
                    is_node: false,
                    hosts: vec![host.to_owned()],
                });
            }
        }
        machines.truncate(HOSTS_MAX);
        let named = std::fs::read_to_string(root.join(ha_engine::NODE_NAME_PATH));
        let me = conf.node_of_host(named.as_deref().map_or(host, str::trim)).map(|node| node.name.clone());
        let keys = ha_engine::read_key(root).map(|key| (conf.name.clone(), key)).into_iter().collect();
        Roster { cluster: conf.name, keys, machines, me }
    }
}

/// The data received from a host. Its graphs and events are retained if it stops responding.
#[derive(Default)]
struct PeerData {
    /// When the task that polls the host started.
    followed: Option<Instant>,
    report: Option<Result<HostReport, String>>,
    clock_ms: Option<u64>,
    history: History,
    mark: Option<u64>,
    events: Vec<Event>,
}

pub struct Peers {
    station: Arc<StatusCache>,
    /// When cluster.conf was last read. The lock is held during the read.
    read: tokio::sync::Mutex<Option<Instant>>,
    roster: Mutex<Arc<Roster>>,
    heard: Mutex<BTreeMap<String, PeerData>>,
}

impl Peers {
    pub fn new(station: Arc<StatusCache>) -> Peers {
        Peers {
            station,
            read: tokio::sync::Mutex::default(),
            roster: Mutex::default(),
            heard: Mutex::default(),
        }
    }

    fn roster(&self) -> Arc<Roster> {
        Arc::clone(&lock(&self.roster))
    }

    fn others(&self) -> Vec<ConfiguredHost> {
        let me = self.station.name();
        self.roster().machines.iter().filter(|machine| machine.name != me).cloned().collect()
    }

    /// Registers a viewer. Starts polling all hosts, and waits briefly for those that were not being polled.
    pub async fn watch(self: &Arc<Self>) {
        self.station.wake(ViewerPresence::Here);
        self.reread().await;
        let others = self.others();
        {
            let mut heard = lock(&self.heard);
            heard.retain(|name, heard| {
                heard.followed.is_some() || others.iter().any(|other| other.name == *name)
            });
            for other in others {
                let heard = heard.entry(other.name.clone()).or_default();
                if heard.followed.is_none() {
                    heard.followed = Some(Instant::now());
                    tokio::spawn(Arc::clone(self).follow(other));
                }
            }
        }
        self.station.wait_for_fresh_status().await;
        let is_due = |heard: &PeerData| {
            heard.report.is_none() && heard.followed.is_some_and(|since| since.elapsed() < FRESH_DATA_TIMEOUT)
        };
        while lock(&self.heard).values().any(is_due) {
            sleep(FRESH_POLL_INTERVAL).await;
        }
    }

    async fn reread(&self) {
        let mut read = self.read.lock().await;
        if read.is_some_and(|read| read.elapsed() < 2 * POLL_INTERVAL) {
            return;
        }
        let station = Arc::clone(&self.station);
        let Ok(roster) = aside(move || Ok(Roster::read(&station.options.root, &station.host))).await else {
            return;
        };
        let mut facts = lock(&self.station.facts);
        facts.name = facts.name.take().or_else(|| roster.me.clone());
        *lock(&self.roster) = Arc::new(roster);
        *read = Some(Instant::now());
    }

    async fn call(&self, machine: &ConfiguredHost) -> Result<PeerChannel, String> {
        let (roster, port) = (self.roster(), self.station.options.peers.map_or(PEERS_PORT, |at| at.port()));
        let mut why = String::new();
        for host in machine.hosts.clone() {
            let addresses =
                aside(move || ha_engine::addresses_of(&host, port, PEER_TIMEOUT).map_err(|e| e.to_string()))
                    .await;
            for address in addresses.map_err(|e| why = e).unwrap_or_default().into_iter().take(ADDRESSES_MAX)
            {
                match within(PEER_TIMEOUT, PeerChannel::call(address, &roster.cluster, &roster.keys)).await {
                    Ok(channel) => return Ok(channel),
                    Err(e) => why = format!("{address}: {e}"),
                }
            }
        }
        Err(why)
    }

    async fn follow(self: Arc<Self>, machine: ConfiguredHost) {
        let mut open = None;
        while self.station.interest() == ViewerPresence::Here && self.others().contains(&machine) {
            let known = lock(&self.heard).get(&machine.name).map(|heard| (heard.clock_ms, heard.mark));
            let (clock_ms, mark) = known.unwrap_or_default();
            let question = PeerRequest::Report { called: machine.name.clone(), clock_ms, mark };
            let told = async {
                let mut channel = match open.take() {
                    Some(channel) => channel,
                    None => self.call(&machine).await?,
                };
                let told = within(PEER_TIMEOUT, exchange(&mut channel, &question)).await?;
                open = Some(channel);
                told
            };
            let told = told.await;
            self.take(&machine, told);
            sleep(POLL_INTERVAL).await;
        }
        if let Some(heard) = lock(&self.heard).get_mut(&machine.name) {
            (heard.followed, heard.report) = (None, None);
        }
    }

    fn take(&self, machine: &ConfiguredHost, told: Result<ReportReply, String>) {
        let told = told.and_then(|told| match &told.report.node {
            Some(other) if machine.is_node && *other != machine.name => {
                Err(format!("{other} answers in its place"))
            }
            None if machine.is_node && told.report.instance == self.station.instance => {
                lock(&self.station.facts).name = Some(machine.name.clone());
                Ok(told)
            }
            _ => Ok(told),
        });
        let mut all = lock(&self.heard);
        let Some(heard) = all.get_mut(&machine.name) else { return };
        heard.report = Some(told.map(|ReportReply { report, clock_ms, traces, mark, events }| {
            (heard.clock_ms, heard.mark) = (Some(clock_ms), Some(mark));
            heard.history.extend(traces);
            if let Some(events) = events {
                heard.events = events.into_iter().take(EVENTS_MAX).collect();
            }
            report
        }));
    }

    /// Calls `what` with each other host's data. A host that has two names in cluster.conf counts once.
    fn each<T>(&self, mut what: impl FnMut(&ConfiguredHost, &PeerData) -> T) -> Vec<T> {
        let (others, all, unasked) = (self.others(), lock(&self.heard), PeerData::default());
        let mut seen = vec![self.station.instance.as_str()];
        let mut found = Vec::new();
        for other in &others {
            let heard = all.get(&other.name).unwrap_or(&unasked);
            let instance = heard.report.iter().flatten().map(|report| report.instance.as_str()).next();
            if instance.is_none_or(|instance| !seen.contains(&instance)) {
                found.push(what(other, heard));
            }
            seen.extend(instance);
        }
        found
    }

    /// The latest report of every host, starting with this one.
    pub fn sights(&self) -> Vec<HostSnapshot> {
        let name = self.station.name();
        let report = HostReport::of(&self.station, &name);
        let role = if report.node.is_some() { "node" } else { "alone" }.to_owned();
        let others = self.each(|machine, heard| HostSnapshot {
            name: machine.name.clone(),
            role: if machine.is_node { "node" } else { "storage" }.into(),
            report: heard.report.clone(),
        });
        std::iter::once(HostSnapshot { name, role, report: Some(Ok(report)) }).chain(others).collect()
    }

    pub fn history(&self) -> api::History {
        let name = self.station.name();
        let mut series = lock(&self.station.history).series(&name);
        series.extend(self.each(|machine, heard| heard.history.series(&machine.name)).concat());
        api::History { at_ms: now_ms(), series }
    }

    pub fn events(&self) -> api::Events {
        let mut all = vec![(self.station.name(), self.station.timeline.since(None).1.unwrap_or_default())];
        all.extend(self.each(|machine, heard| (machine.name.clone(), heard.events.clone())));
        api::Events { events: timeline::merge(all) }
    }

    /// Sends a request to a host, which may be this one.
    pub async fn ask<T: DeserializeOwned>(
        self: &Arc<Self>,
        name: &str,
        question: PeerRequest,
    ) -> Result<T, ApiError> {
        self.watch().await;
        let answer = if name == self.station.name() {
            peer_server::answer(&self.station, Requester::Own, question).await
        } else {
            let machine = self.others().into_iter().find(|machine| machine.name == name);
            let machine =
                machine.ok_or_else(|| ApiError::NotFound(format!("there is no machine {name:?}")))?;
            let asked = async {
                let mut channel = self.call(&machine).await?;
                within(explain::COMMAND_TIMEOUT + PEER_TIMEOUT, exchange::<Value>(&mut channel, &question))
                    .await
            };
            asked.await.map_err(|why| ApiError::Unavailable(format!("{name} does not answer: {why}")))?
        };
        serde_json::from_value(answer.map_err(ApiError::Refused)?)
            .map_err(|e| ApiError::Unavailable(format!("what {name} says makes no sense: {e}")))
    }
}

async fn exchange<T: DeserializeOwned>(
    channel: &mut PeerChannel,
    question: &PeerRequest,
) -> Result<Result<T, String>, String> {
    channel.send(question).await?;
    channel.receive().await
}

async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(format!("no answer within {} s", limit.as_secs())))
}
