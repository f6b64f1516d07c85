//! Serves requests for this host's status, from its own web UI or from another host that has a cluster key.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, anyhow, bail};
use base::Root;
use ha_local::served_keys::{is_configured, read as read_keys};
use ha_witness::channel::ClusterKeys;
use replicator_api::{ResourceStatus, op};
use replicator_conf::request::{DeviceAction, ReplicatorRequest};
use replicator_wire::ConnectionState;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::cluster_sync::ClusterSync;
use crate::peer_channel::{PeerChannel, PeerRefusal, PeerRequest, ReportReply, SyncRequest};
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
/// The overlap between consecutive replies. Each reply includes the samples from this many milliseconds before the previous reply.
/// The overlap is needed because a sample may have been taken while the previous reply was being built.
const OVERLAP_MS: u64 = 1000;

/// The requester's relationship to this host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Requester<'a> {
    /// This host itself, or a node of its cluster.
    Member,
    /// The named cluster, which this host serves. It learns only about its own sessions and their targets.
    Client(&'a str),
}

/// The cluster keys, and the name of this host's own cluster.
#[derive(Default)]
struct Keyring(ClusterKeys, Option<String>);

impl Keyring {
    /// Ignores invalid keys, because the witness reports them.
    fn read(root: &Root) -> Keyring {
        let own_cluster =
            ha_local::is_configured(root).then(|| ha_local::configured(root).map(|conf| conf.name));
        Keyring(read_keys(root).0, own_cluster.map(Result::unwrap_or_default))
    }
}

/// A briefly cached copy of the keys.
#[derive(Default)]
struct KeyringCache(tokio::sync::Mutex<Option<(Instant, Arc<Keyring>)>>);

impl KeyringCache {
    async fn current(&self, cache: &StatusCache) -> Arc<Keyring> {
        let mut last = self.0.lock().await;
        if let Some((_, keyring)) = last.as_ref().filter(|(read_at, _)| read_at.elapsed() < RETRY_INTERVAL) {
            return Arc::clone(keyring);
        }

        let root = cache.options.root.clone();
        let keyring = Arc::new(run_blocking(move || Ok(Keyring::read(&root))).await.unwrap_or_default());
        *last = Some((Instant::now(), Arc::clone(&keyring)));
        keyring
    }
}

async fn listen(address: Option<SocketAddr>) -> std::io::Result<TcpListener> {
    match TcpListener::bind(address.unwrap_or((Ipv6Addr::UNSPECIFIED, PEERS_PORT).into())).await {
        Err(e) if address.is_none() && e.kind() != std::io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, PEERS_PORT)).await
        }
        bound => bound,
    }
}

/// Listens for other hosts as soon as this host has a key.
pub async fn serve(cache: Arc<StatusCache>, sync: Arc<ClusterSync>) {
    let listener = loop {
        let root = cache.options.root.clone();
        let address = cache.options.peers;

        if run_blocking(move || Ok(is_configured(&root))).await.is_ok_and(|has_key| has_key) {
            let bound = listen(address).await;
            let port = address.map_or(PEERS_PORT, |address| address.port());
            let problem = bound.as_ref().err().map(|e| {
                format!("cannot listen on TCP port {port}: {e}; the other nodes cannot show this node, or share their users and CA with it; choose another port \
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
    let keyring_cache = Arc::<KeyringCache>::default();

    loop {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(http::ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let Some(permit) = limiter.try_acquire(from.ip()) else { continue };
        let cache = Arc::clone(&cache);
        let sync = Arc::clone(&sync);
        let keyring_cache = Arc::clone(&keyring_cache);
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = serve_connection(&cache, &sync, stream, &keyring_cache).await {
                tracing::debug!(peer = %from, error = %format_args!("{error:#}"), "web UI peer connection ended");
            }
        });
    }
}

async fn serve_connection(
    cache: &Arc<StatusCache>,
    sync: &Arc<ClusterSync>,
    stream: TcpStream,
    keyring_cache: &KeyringCache,
) -> Result<()> {
    let timed_out = |_| anyhow!("timed out waiting for the peer");
    let initial_keyring = keyring_cache.current(cache).await;
    let (mut channel, cluster) =
        timeout(PEER_TIMEOUT, PeerChannel::accept(stream, &initial_keyring.0)).await.map_err(timed_out)??;

    loop {
        let request: Value = timeout(PEER_TIMEOUT, channel.receive()).await.map_err(timed_out)??;

        // Recheck on each request, because connections are long-lived: the key may have been removed, or this host may have
        // joined a cluster.
        let keyring = keyring_cache.current(cache).await;
        if !keyring.0.get(&cluster).is_some_and(|key| channel.cipher.is_accepted_by(key)) {
            bail!("the peer's key for cluster {cluster} is no longer valid");
        }

        let is_member = keyring.1.as_ref() == Some(&cluster);
        let requester = if is_member { Requester::Member } else { Requester::Client(&cluster) };

        let reply = match (SyncRequest::deserialize(&request), PeerRequest::deserialize(&request)) {
            (Ok(request), _) if requester == Requester::Member => {
                handle_sync_request(cache, sync, request).await
            }
            (_, Ok(request)) => handle_request(cache, requester, request).await,
            (_, Err(e)) => Err(anyhow!(
                "the peer's plinthd {} does not support this request: {e}",
                env!("CARGO_PKG_VERSION")
            )),
        };

        timeout(PEER_TIMEOUT, channel.send(&reply.map_err(PeerRefusal::from))).await.map_err(timed_out)??;
    }
}

fn value(content: impl Serialize) -> Result<Value> {
    Ok(serde_json::to_value(content)?)
}

async fn handle_sync_request(
    cache: &Arc<StatusCache>,
    sync: &Arc<ClusterSync>,
    request: SyncRequest,
) -> Result<Value> {
    let cache = Arc::clone(cache);
    let sync = Arc::clone(sync);

    run_blocking(move || match request {
        SyncRequest::Exchange(state) => value(sync.serve(*state)),
        SyncRequest::Frames(request) => value(cache.history.export(request)?),
    })
    .await
}

pub async fn handle_request(
    cache: &Arc<StatusCache>,
    requester: Requester<'_>,
    request: PeerRequest,
) -> Result<Value> {
    cache.register_viewer(ViewerPresence::Remote);
    cache.wait_for_fresh_status().await;

    let worker_cache = Arc::clone(cache);
    match request {
        PeerRequest::Report { host_name, clock_ms, mark } => {
            value(build_report(cache, requester, &host_name, clock_ms, mark))
        }
        PeerRequest::Explain(topic) if requester == Requester::Member => {
            value(explain::run(cache, topic).await?)
        }
        PeerRequest::Explain(topic) => value(explain::referral(&topic)),
        PeerRequest::Verify(resource) if requester == Requester::Member => {
            value(run_blocking(move || start_verify(&worker_cache, &resource)).await?)
        }
        PeerRequest::Verified(resource) if requester == Requester::Member => {
            value(run_blocking(move || verify_result(&worker_cache, &resource)).await?)
        }
        PeerRequest::Jobs if requester == Requester::Member => {
            value(run_blocking(move || Ok(worker_cache.jobs.list()?)).await?)
        }
        _ => Err(anyhow!("the selected server is not a node of your cluster; use its own web UI")),
    }
}

fn build_report(
    cache: &StatusCache,
    requester: Requester<'_>,
    host_name: &str,
    last_ms: Option<u64>,
    mark: Option<u64>,
) -> ReportReply {
    let clock_ms = now_ms();
    let from_ms = last_ms.filter(|last| *last <= clock_ms).unwrap_or(0).saturating_sub(OVERLAP_MS);
    let (mark, mut events) = cache.timeline.since(mark);
    let mut traces = lock(&cache.history.live).since(from_ms);
    let mut report = HostReport::of(cache, host_name);

    if let Requester::Client(cluster) = requester {
        report = report.for_client(cluster);
        let is_shown = |name: &str| report.targets.iter().any(|target| target.name == name);
        traces.retain(|series| series.kind == history::TARGET && is_shown(&series.name));

        for all in events.iter_mut() {
            all.retain(|event| event.kind == EventKind::Daemon.name());
        }
    }

    ReportReply { report, clock_ms, traces, mark, events }
}

fn resource(cache: &StatusCache, name: &str) -> Result<ResourceStatus> {
    let all: Vec<ResourceStatus> = tool::query::<op::View>(&cache.options.root).map_err(Error::msg)?;
    all.into_iter()
        .find(|resource| resource.name == name)
        .with_context(|| format!("resource {name} does not exist on this node"))
}

fn start_verify(cache: &StatusCache, name: &str) -> Result<()> {
    for volume in resource(cache, name)?.volumes {
        let action = DeviceAction::Verify { start_sector: 0, stop_sector: 0 };
        let request = ReplicatorRequest::Device { minor: volume.minor, action };
        let reply = tool::request::<op::Request>(&cache.options.root, &request, explain::COMMAND_TIMEOUT)?;

        if reply.code != 0 {
            bail!("{}", reply.stderr.trim());
        }
    }
    Ok(())
}

fn verify_result(cache: &StatusCache, name: &str) -> Result<Option<u64>> {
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
