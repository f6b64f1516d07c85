//! Accepts the connections of other hosts that have a cluster key, and checks their key for each request.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use base::Root;
use ha_api::local::served_keys::{is_configured, read as read_keys};
use ha_api::state::{CheckClientKeys, NotCurrent};
use ha_cluster::witness::channel::ClusterKeys;
use serde::Deserialize;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::app_state::AppState;
use crate::host_requests::{Requester, handle_request};
use crate::peer_channel::{PeerChannel, PeerRefusal, PeerRequest, SyncRequest};
use crate::status_cache::StatusCache;
use crate::throttle::ConnectionLimiter;
use crate::{PEERS_PORT, http, previous_release, run_blocking};

const CONNECTIONS_MAX: usize = 128;
const CONNECTIONS_PER_CLIENT_MAX: usize = 16;
/// The timeout for the handshake, for the next request, and for sending a reply.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between rereads of the keys, and between attempts to listen.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The cluster keys, and the name of this host's own cluster.
#[derive(Default)]
struct Keyring(ClusterKeys, Option<String>);

impl Keyring {
    /// Ignores invalid keys, because the witness reports them.
    fn read(root: &Root) -> Keyring {
        let own_cluster =
            ha_api::local::is_configured(root).then(|| ha_api::local::configured(root).map(|conf| conf.name));
        Keyring(read_keys(root).0, own_cluster.map(Result::unwrap_or_default))
    }
}

/// Returns whether this node may use its client clusters' keys, and then the keys, which are at least as recent. This blocks.
fn read_for_client(root: &Root) -> Result<(Result<(), NotCurrent>, Arc<Keyring>)> {
    let admission = tool::request::<CheckClientKeys>(root, &(), tool::SHORT_REQUEST_TIMEOUT)?;
    Ok((admission, Arc::new(Keyring::read(root))))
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
pub async fn serve(app: Arc<AppState>) {
    let cache = &app.cache;
    let listener = loop {
        let root = cache.options.root.clone();
        let address = cache.options.peers;

        if run_blocking(move || Ok(is_configured(&root))).await.is_ok_and(|has_key| has_key) {
            let bound = listen(address).await;
            let port = address.map_or(PEERS_PORT, |address| address.port());
            let problem = bound.as_ref().err().map(|e| {
                format!("cannot listen on TCP port {port}: {e}; the other nodes cannot show this node; choose another port \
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
        let app = Arc::clone(&app);
        let keyring_cache = Arc::clone(&keyring_cache);
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = serve_connection(&app, stream, &keyring_cache).await {
                tracing::debug!(peer = %from, error = %format_args!("{error:#}"), "web UI peer connection ended");
            }
        });
    }
}

async fn serve_connection(
    app: &Arc<AppState>,
    stream: TcpStream,
    keyring_cache: &KeyringCache,
) -> Result<()> {
    let cache = &app.cache;
    let timed_out = |_| anyhow!("timed out waiting for the peer");
    let initial_keyring = keyring_cache.current(cache).await;
    let (mut channel, cluster) =
        timeout(PEER_TIMEOUT, PeerChannel::accept(stream, &initial_keyring.0)).await.map_err(timed_out)??;

    loop {
        let request: Value = timeout(PEER_TIMEOUT, channel.receive()).await.map_err(timed_out)??;

        // Recheck on each request, because connections are long-lived: the key may have been removed, or this host may have
        // joined a cluster.
        let (mut admission, mut keyring) = (Ok(()), keyring_cache.current(cache).await);
        if keyring.1.as_ref() != Some(&cluster) {
            let root = cache.options.root.clone();
            (admission, keyring) = run_blocking(move || read_for_client(&root)).await?;
        }

        if !keyring.0.get(&cluster).is_some_and(|key| channel.cipher.is_accepted_by(key)) {
            bail!("the peer's key for cluster {cluster} is no longer valid");
        }

        if let Err(cause) = admission {
            let refusal =
                PeerRefusal::from(anyhow!("it may have missed a change of keys, and reports: {cause}"));
            timeout(PEER_TIMEOUT, channel.send(&Err::<(), _>(refusal))).await.map_err(timed_out)??;
            continue;
        }

        let is_member = keyring.1.as_ref() == Some(&cluster);
        let requester = if is_member { Requester::Member } else { Requester::Client(&cluster) };

        let reply = match (SyncRequest::deserialize(&request), PeerRequest::deserialize(&request)) {
            (Ok(SyncRequest::Frames(request)), _) if requester == Requester::Member => {
                let cache = Arc::clone(cache);
                run_blocking(move || Ok(serde_json::to_value(cache.history.export(request)?)?)).await
            }
            (Ok(SyncRequest::Exchange(state)), _) if requester == Requester::Member => {
                let app = Arc::clone(app);

                // After a refusal, release 0.4 does not wait for this node's state, which it could not use.
                let merged = run_blocking(move || previous_release::merge(&app, state)).await;
                merged.and_then(|()| Err(anyhow!("this node runs a later release")))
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
