//! Answers requests for this host's status, from its own web UI or from another host that has a cluster key.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Root;
use ha_engine::witness::{is_configured, read_keys};
use ha_witness::channel::ClusterKeys;
use replicator_engine::api::{ResourceStatus, VIEW};
use replicator_wire::ConnectionState;
use serde::Serialize;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::api::TopicKind;
use crate::peer_channel::{PeerChannel, PeerRequest, ReportReply};
use crate::report::HostReport;
use crate::status_cache::{StatusCache, ViewerPresence};
use crate::storage_view::is_verifying;
use crate::throttle::ConnectionLimiter;
use crate::timeline::EventKind;
use crate::{PEERS_PORT, aside, explain, history, http, lock, now_ms};

const CONNECTIONS_MAX: usize = 128;
const CONNECTIONS_PER_CLIENT_MAX: usize = 16;
/// The timeout for the handshake, for the next request, and for sending a reply.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between rereads of the keys, and between attempts to listen.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Samples are resent for this long, because one may have been taken while the last reply was being built.
const OVERLAP_MS: u64 = 1000;

/// The requester's relationship to this host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Requester {
    /// This host itself, or a node of its cluster.
    Own,
    /// A cluster that this host serves, while the host is not in a cluster itself.
    Served,
    /// A cluster that this host serves in addition to its own. It learns nothing about the host's own cluster.
    Guest,
}

/// The cluster keys, and the name of this host's own cluster.
#[derive(Default)]
struct Keyring(ClusterKeys, Option<String>);

impl Keyring {
    /// Ignores invalid keys, because the witness reports them.
    fn read(root: &Root) -> Keyring {
        let own = ha_engine::is_configured(root).then(|| ha_engine::configured(root).map(|conf| conf.name));
        Keyring(read_keys(root).0, own.map(Result::unwrap_or_default))
    }
}

/// A briefly cached copy of the keys.
#[derive(Default)]
struct KeyringCache(tokio::sync::Mutex<Option<(Instant, Arc<Keyring>)>>);

impl KeyringCache {
    async fn now(&self, station: &StatusCache) -> Arc<Keyring> {
        let mut last = self.0.lock().await;
        if let Some((_, ring)) = last.as_ref().filter(|(read, _)| read.elapsed() < RETRY_INTERVAL) {
            return Arc::clone(ring);
        }
        let root = station.options.root.clone();
        let ring = Arc::new(aside(move || Ok(Keyring::read(&root))).await.unwrap_or_default());
        *last = Some((Instant::now(), Arc::clone(&ring)));
        ring
    }
}

async fn listen(at: Option<SocketAddr>) -> std::io::Result<TcpListener> {
    match TcpListener::bind(at.unwrap_or((Ipv6Addr::UNSPECIFIED, PEERS_PORT).into())).await {
        Err(e) if at.is_none() && e.kind() != std::io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, PEERS_PORT)).await
        }
        bound => bound,
    }
}

/// Listens for other hosts as soon as this host has a key.
pub async fn serve(station: Arc<StatusCache>) {
    let listener = loop {
        let (root, at) = (station.options.root.clone(), station.options.peers);
        if aside(move || Ok(is_configured(&root))).await == Ok(true) {
            let bound = listen(at).await;
            let port = at.map_or(PEERS_PORT, |at| at.port());
            let problem = bound.as_ref().err().map(|e| {
                format!("pages of other machines lack this one: TCP port {port}: {e}; `plinthd --web-peers` takes another one")
            });
            station.set_problem("peers", problem);
            if let Ok(listener) = bound {
                break listener;
            }
        }
        sleep(RETRY_INTERVAL).await;
    };
    let seats = ConnectionLimiter::new(CONNECTIONS_MAX, CONNECTIONS_PER_CLIENT_MAX);
    let rings = Arc::<KeyringCache>::default();
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(http::ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Some(seat) = seats.take(from.ip()) else { continue };
        let (station, rings) = (Arc::clone(&station), Arc::clone(&rings));
        tokio::spawn(async move {
            let _seat = seat;
            if let Err(why) = talk(&station, stream, &rings).await {
                tracing::debug!("web: {from}: {why}");
            }
        });
    }
}

async fn talk(station: &Arc<StatusCache>, stream: TcpStream, rings: &KeyringCache) -> Result<(), String> {
    let late = |_| "it has said nothing in time".to_owned();
    let first = rings.now(station).await;
    let (mut channel, cluster) =
        timeout(PEER_TIMEOUT, PeerChannel::answer(stream, &first.0)).await.map_err(late)??;
    let key = |ring: &Keyring| ring.0.get(&cluster).map(|key| key.0);
    loop {
        let question: Value = timeout(PEER_TIMEOUT, channel.receive()).await.map_err(late)??;
        // Recheck on each request, because connections are long-lived: the key may have been removed, or this host may have
        // joined a cluster.
        let ring = rings.now(station).await;
        if key(&ring) != key(&first) {
            return Err(format!("its key of {cluster} counts no more"));
        }
        let asker = match &ring.1 {
            Some(own) if *own == cluster => Requester::Own,
            Some(_) => Requester::Guest,
            None => Requester::Served,
        };
        let answer = match serde_json::from_value(question) {
            Ok(question) => answer(station, asker, question).await,
            Err(e) => {
                Err(format!("its plinthd {} does not know the question: {e}", env!("CARGO_PKG_VERSION")))
            }
        };
        timeout(PEER_TIMEOUT, channel.send(&answer)).await.map_err(late)??;
    }
}

fn value(content: impl Serialize) -> Result<Value, String> {
    serde_json::to_value(content).map_err(|e| e.to_string())
}

pub async fn answer(
    station: &Arc<StatusCache>,
    asker: Requester,
    question: PeerRequest,
) -> Result<Value, String> {
    station.wake(ViewerPresence::Elsewhere);
    station.wait_for_fresh_status().await;
    let own = Arc::clone(station);
    match question {
        PeerRequest::Report { called, clock_ms, mark } => {
            value(tell(station, asker, &called, clock_ms, mark))
        }
        PeerRequest::Explain(topic) if asker != Requester::Guest || topic.kind == TopicKind::Target => {
            value(explain::run(station, topic).await?)
        }
        PeerRequest::Verify(resource) if asker == Requester::Own => {
            value(aside(move || verify(&own, &resource)).await?)
        }
        PeerRequest::Verified(resource) if asker == Requester::Own => {
            value(aside(move || verified(&own, &resource)).await?)
        }
        _ => Err("this machine is no node of that cluster: its own page can do that".into()),
    }
}

fn tell(
    station: &StatusCache,
    asker: Requester,
    called: &str,
    last_ms: Option<u64>,
    mark: Option<u64>,
) -> ReportReply {
    let clock_ms = now_ms();
    let from_ms = last_ms.filter(|last| *last <= clock_ms).unwrap_or(0).saturating_sub(OVERLAP_MS);
    let (mark, mut events) = station.timeline.since(mark);
    let mut traces = lock(&station.history).since(from_ms);
    let mut report = HostReport::of(station, called);
    if asker == Requester::Guest {
        report = report.redact_for_guests();
        traces.retain(|trace| trace.kind == history::TARGET);
        events.iter_mut().for_each(|all| all.retain(|event| event.kind == EventKind::Daemon.word()));
    }
    ReportReply { report, clock_ms, traces, mark, events }
}

fn resource(station: &StatusCache, name: &str) -> Result<ResourceStatus, String> {
    let all: Vec<ResourceStatus> = tool::view(&station.options.root, VIEW).map_err(|e| e.to_string())?;
    all.into_iter().find(|resource| resource.name == name).ok_or_else(|| format!("it has no resource {name}"))
}

fn verify(station: &StatusCache, name: &str) -> Result<(), String> {
    for volume in resource(station, name)?.volumes {
        let (is_done, said) =
            station.run(&["drbdsetup", "verify", &volume.minor.to_string()], explain::COMMAND_TIMEOUT)?;
        if !is_done {
            return Err(said.trim().to_owned());
        }
    }
    Ok(())
}

fn verified(station: &StatusCache, name: &str) -> Result<Option<u64>, String> {
    let volumes = resource(station, name)?.volumes;
    if volumes.iter().any(is_verifying) {
        return Ok(None);
    }
    match volumes.iter().find(|volume| volume.state.connection != ConnectionState::Connected) {
        Some(cut) => {
            Err(format!("the comparison was broken off: {} is {}", cut.device, cut.state.connection))
        }
        None => Ok(volumes.iter().map(|volume| volume.out_of_sync_bytes).sum()),
    }
}
