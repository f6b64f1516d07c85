//! The daemon's end of the socket to the HTTP process. That process only parses requests; all authorization happens in the daemon.

use std::net::TcpListener;
use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use runtime::service::sandbox::RESTART_DELAY;
use tokio::sync::{Semaphore, watch};

use crate::guard::EXPORT_BYTES_MAX;
use crate::http::SERVER;
use crate::relay_protocol::{DaemonMessage, RelayedRequest, RelayedResponse, flatten, receive, split};
use crate::status_cache::StatusCache;
use crate::tls::TlsIdentity;

const REQUEST_BYTES_MAX: u32 = EXPORT_BYTES_MAX as u32 + (128 << 10);
/// A request keeps running after its client has left, so this exceeds the limit on connections.
const REQUESTS_MAX: usize = 1024;

async fn respond(router: Router, request: RelayedRequest) -> Result<RelayedResponse> {
    let head = Request::builder().method(request.method.as_str()).uri(request.uri).extension(request.from);
    let head = request.headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
    let (head, body) =
        TowerToHyperService::new(router).call(head.body(Body::from(request.body))?).await?.into_parts();

    Ok(RelayedResponse {
        status: head.status.as_u16(),
        headers: flatten(&head.headers),
        body: to_bytes(body, usize::MAX).await?.into(),
    })
}

/// Starts the HTTP process, and replaces it whenever it fails.
pub async fn supervise(
    listener: TcpListener,
    identity: watch::Receiver<Option<TlsIdentity>>,
    router: Router,
    cache: Arc<StatusCache>,
) {
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    while let Err(error) = serve(&listener, identity.clone(), &router, &permits, &cache).await {
        cache.set_problem(
            "http",
            Some(format!("the web UI's HTTP process has failed, and is being restarted: {error}")),
        );
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

async fn serve(
    listener: &TcpListener,
    mut identity: watch::Receiver<Option<TlsIdentity>>,
    router: &Router,
    permits: &Arc<Semaphore>,
    cache: &StatusCache,
) -> Result<()> {
    let (_process, socket) = SERVER.start(listener)?;
    let (mut input, output) = split(socket)?;
    cache.set_problem("http", None);

    let mut tasks = tokio::task::JoinSet::new();
    let updates = output.clone();
    tasks.spawn(async move {
        identity.mark_changed();
        while identity.changed().await.is_ok() {
            let message = DaemonMessage::Identity(identity.borrow_and_update().clone());
            updates.send(message).await.ok()?;
        }
        Some(())
    });

    loop {
        let permit = Arc::clone(permits).acquire_owned().await?;
        let request: RelayedRequest = receive(&mut input, REQUEST_BYTES_MAX).await?;
        let id = request.id;
        let output = output.clone();
        let handler = tokio::spawn(respond(router.clone(), request));

        tokio::spawn(async move {
            let _permit = permit;
            let response = handler.await.unwrap_or_else(|panic| Err(panic.into())).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot handle a web request");
                RelayedResponse {
                    status: StatusCode::INTERNAL_SERVER_ERROR.as_u16(),
                    headers: Vec::new(),
                    body: Vec::new(),
                }
            });

            output.send(DaemonMessage::Response(id, response)).await.ok()
        });
    }
}
