//! Answers requests for this host's status, from its own web UI or from another host that has a cluster key.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, anyhow, bail};
use base::Root;
use ha_engine::witness::{is_configured, read_keys};
use ha_witness::channel::ClusterKeys;
use replicator_engine::api::{ResourceStatus, op};
use replicator_wire::ConnectionState;
use serde::Serialize;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::api::TopicKind;
use crate::peer_channel::{PeerChannel, PeerRefusal, PeerRequest, ReportReply};
use crate::report::HostReport;
use crate::status_cache::{StatusCache, ViewerPresence};
use crate::storage_view::is_verifying;
use crate::throttle::ConnectionLimiter;
use crate::timeline::EventKind;
use crate::{PEERS_PORT, explain, history, http, lock, now_ms, run_blocking};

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
    Member,
    /// A cluster that this host serves, while the host is not in a cluster itself.
    Client,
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
    async fn now(&self, cache: &StatusCache) -> Arc<Keyring> {
        let mut last = self.0.lock().await;
        if let Some((_, ring)) = last.as_ref().filter(|(read, _)| read.elapsed() < RETRY_INTERVAL) {
            return Arc::clone(ring);
        }
        let root = cache.options.root.clone();
        let ring = Arc::new(run_blocking(move || Ok(Keyring::read(&root))).await.unwrap_or_default());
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
pub async fn serve(cache: Arc<StatusCache>) {
    let listener = loop {
        let (root, at) = (cache.options.root.clone(), cache.options.peers);
        if run_blocking(move || Ok(is_configured(&root))).await.is_ok_and(|has_key| has_key) {
            let bound = listen(at).await;
            let port = at.map_or(PEERS_PORT, |at| at.port());
            let problem = bound.as_ref().err().map(|e| {
                format!("cannot listen on TCP port {port}: {e}; the web UIs of other hosts cannot show this host; choose another port \
                         with `plinthd --web-peers`")
            });
            cache.set_problem("peers", problem);
            if let Ok(listener) = bound {
                break listener;
            }
        }
        sleep(RETRY_INTERVAL).await;
    };
    let limiter = ConnectionLimiter::new(CONNECTIONS_MAX, CONNECTIONS_PER_CLIENT_MAX);
    let rings = Arc::<KeyringCache>::default();
    loop {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(http::ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Some(permit) = limiter.try_acquire(from.ip()) else { continue };
        let (cache, rings) = (Arc::clone(&cache), Arc::clone(&rings));
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = serve_connection(&cache, stream, &rings).await {
                tracing::debug!(peer = %from, error = %format_args!("{error:#}"), "web UI peer connection ended");
            }
        });
    }
}

async fn serve_connection(cache: &Arc<StatusCache>, stream: TcpStream, rings: &KeyringCache) -> Result<()> {
    let timed_out = |_| anyhow!("timed out waiting for the peer");
    let first = rings.now(cache).await;
    let (mut channel, cluster) =
        timeout(PEER_TIMEOUT, PeerChannel::accept(stream, &first.0)).await.map_err(timed_out)??;
    let key = |ring: &Keyring| ring.0.get(&cluster).map(|key| key.0);
    loop {
        let request: Value = timeout(PEER_TIMEOUT, channel.receive()).await.map_err(timed_out)??;
        // Recheck on each request, because connections are long-lived: the key may have been removed, or this host may have
        // joined a cluster.
        let ring = rings.now(cache).await;
        if key(&ring) != key(&first) {
            bail!("the peer's key for cluster {cluster} is no longer valid");
        }
        let requester = match &ring.1 {
            Some(own) if *own == cluster => Requester::Member,
            Some(_) => Requester::Guest,
            None => Requester::Client,
        };
        let answer = match serde_json::from_value(request) {
            Ok(request) => handle_request(cache, requester, request).await,
            Err(e) => Err(anyhow!(
                "the peer's plinthd {} does not support this request: {e}",
                env!("CARGO_PKG_VERSION")
            )),
        };
        timeout(PEER_TIMEOUT, channel.send(&answer.map_err(PeerRefusal::from)))
            .await
            .map_err(timed_out)??;
    }
}

fn value(content: impl Serialize) -> Result<Value> {
    Ok(serde_json::to_value(content)?)
}

pub async fn handle_request(
    cache: &Arc<StatusCache>,
    requester: Requester,
    request: PeerRequest,
) -> Result<Value> {
    cache.register_viewer(ViewerPresence::Remote);
    cache.wait_for_fresh_status().await;
    let own = Arc::clone(cache);
    match request {
        PeerRequest::Report { host_name: called, clock_ms, mark } => {
            value(build_report(cache, requester, &called, clock_ms, mark))
        }
        PeerRequest::Explain(topic) if requester != Requester::Guest || topic.kind == TopicKind::Target => {
            value(explain::run(cache, topic).await?)
        }
        PeerRequest::Verify(resource) if requester == Requester::Member => {
            value(run_blocking(move || verify(&own, &resource)).await?)
        }
        PeerRequest::Verified(resource) if requester == Requester::Member => {
            value(run_blocking(move || verified(&own, &resource)).await?)
        }
        _ => Err(anyhow!("this host is not a node of that cluster; use its own web UI instead")),
    }
}

fn build_report(
    cache: &StatusCache,
    requester: Requester,
    called: &str,
    last_ms: Option<u64>,
    mark: Option<u64>,
) -> ReportReply {
    let clock_ms = now_ms();
    let from_ms = last_ms.filter(|last| *last <= clock_ms).unwrap_or(0).saturating_sub(OVERLAP_MS);
    let (mark, mut events) = cache.timeline.since(mark);
    let mut traces = lock(&cache.history).since(from_ms);
    let mut report = HostReport::of(cache, called);
    if requester == Requester::Guest {
        report = report.redact_for_guests();
        traces.retain(|trace| trace.kind == history::TARGET);
        events.iter_mut().for_each(|all| all.retain(|event| event.kind == EventKind::Daemon.name()));
    }
    ReportReply { report, clock_ms, traces, mark, events }
}

fn resource(cache: &StatusCache, name: &str) -> Result<ResourceStatus> {
    let all: Vec<ResourceStatus> = tool::query::<op::View>(&cache.options.root).map_err(Error::msg)?;
    all.into_iter()
        .find(|resource| resource.name == name)
        .with_context(|| format!("resource {name} does not exist on this host"))
}

fn verify(cache: &StatusCache, name: &str) -> Result<()> {
    for volume in resource(cache, name)?.volumes {
        let (succeeded, output) =
            cache.run(&["drbdsetup", "verify", &volume.minor.to_string()], explain::COMMAND_TIMEOUT)?;
        if !succeeded {
            bail!("{}", output.trim());
        }
    }
    Ok(())
}

fn verified(cache: &StatusCache, name: &str) -> Result<Option<u64>> {
    let volumes = resource(cache, name)?.volumes;
    if volumes.iter().any(is_verifying) {
        return Ok(None);
    }
    match volumes.iter().find(|volume| volume.state.connection != ConnectionState::Connected) {
        Some(interrupted) => Err(anyhow!(
            "the verify was interrupted: {} is {}",
            interrupted.device,
            interrupted.state.connection
        )),
        None => Ok(volumes.iter().map(|volume| volume.out_of_sync_bytes).sum()),
    }
}
