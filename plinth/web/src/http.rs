//! The unprivileged process that speaks TLS and HTTP. It limits the number and lifetime of connections, and relays each request to
//! the daemon.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use base::lock;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use runtime::service::sandbox::Sandboxed;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{sleep, timeout};

use crate::guard::{ApiError, BODY_BYTES_MAX, CLIENT_TIMEOUT, body_limit};
use crate::relay_protocol::{self, DaemonMessage, RelayedRequest, RelayedResponse};
use crate::throttle::ConnectionLimiter;
use crate::tls::TlsAcceptors;

const CONNECTIONS_MAX: usize = 512;
/// The limit per client address. A browser opens six connections, and a playbook one for each fork.
const CONNECTIONS_PER_CLIENT_MAX: usize = 128;
/// The limits on further connections, which get status 429. Only a connection beyond these is closed without a reply.
const EXCESS_CONNECTIONS_MAX: usize = 4096;
const EXCESS_CONNECTIONS_PER_CLIENT_MAX: usize = 2048;
const HEAD_BYTES_MAX: usize = 32 << 10;
/// A connection older than this is closed when its current request ends. At twice this age it is closed regardless, because the client
/// might never read the response.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(120);
/// The delay after accept(2) fails, for example for lack of file descriptors.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Bounds the memory for large bodies, which are read before their sender is authenticated.
static LARGE_BODIES: Semaphore = Semaphore::const_new(4);

/// The HTTP process of the web UI.
pub const SERVER: Sandboxed = Sandboxed { command: "web-server", serve };

struct HttpServer {
    /// `None` for plain HTTP.
    tls: Mutex<Option<TlsAcceptors>>,
    daemon: mpsc::Sender<RelayedRequest>,
    last_id: AtomicU64,
    pending: Mutex<HashMap<u64, oneshot::Sender<RelayedResponse>>>,
}

fn serve(listener: std::net::TcpListener, daemon: UnixStream) -> io::Result<()> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (mut input, daemon) = relay_protocol::split(daemon)?;
        let (tls, last_id, pending) = Default::default();
        let server = Arc::new(HttpServer { tls, daemon, last_id, pending });
        let mut listener = Some(listener.try_into()?);

        loop {
            match relay_protocol::receive(&mut input, u32::MAX).await {
                Ok(DaemonMessage::Identity(identity)) => {
                    *lock(&server.tls) =
                        identity.as_ref().map(TlsAcceptors::new).transpose().map_err(io::Error::other)?;
                    listener.take().map(|listener| tokio::spawn(accept(listener, Arc::clone(&server))));
                }
                // The client may have left.
                Ok(DaemonMessage::Response(id, response)) => {
                    drop(lock(&server.pending).remove(&id).map(|client| client.send(response)));
                }
                Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(e) => return Err(e),
            }
        }
    })
}

async fn forward(
    State(server): State<Arc<HttpServer>>,
    Extension(from): Extension<IpAddr>,
    request: Request,
) -> Result<Response, StatusCode> {
    let limit = body_limit(request.uri().path());
    let Ok(_permit) = (limit > BODY_BYTES_MAX).then(|| LARGE_BODIES.try_acquire()).transpose() else {
        return Ok(reject(request).await);
    };
    let (head, body) = request.into_parts();

    // The daemon rejects an oversized or missing body in its own order of checks.
    let body = match timeout(CLIENT_TIMEOUT, to_bytes(body, limit)).await {
        Ok(Ok(bytes)) => bytes.into(),
        Ok(Err(_)) => vec![0; limit + 1],
        Err(_) => Vec::new(),
    };

    let slot = server.daemon.reserve().await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    let id = server.last_id.fetch_add(1, Ordering::Relaxed);
    let (sender, response) = oneshot::channel();
    lock(&server.pending).insert(id, sender);

    let method = head.method.to_string();
    let uri = head.uri.to_string();
    let headers = relay_protocol::flatten(&head.headers);
    slot.send(RelayedRequest { id, from, method, uri, headers, body });

    let RelayedResponse { status, headers, body } =
        response.await.map_err(|_| StatusCode::SERVICE_UNAVAILABLE)?;
    let head = headers
        .into_iter()
        .fold(Response::builder().status(status), |head, (name, value)| head.header(name, value));

    head.body(Body::from(body)).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

async fn reject(request: Request) -> Response {
    // Closing a socket with unread input would reset the connection, and the client could lose the reply.
    drop(timeout(CLIENT_TIMEOUT, to_bytes(request.into_body(), BODY_BYTES_MAX)).await);
    ([(header::CONNECTION, "close")], ApiError::Overloaded).into_response()
}

async fn accept(listener: TcpListener, server: Arc<HttpServer>) {
    let limiter = ConnectionLimiter::new(CONNECTIONS_MAX, CONNECTIONS_PER_CLIENT_MAX);
    let router = Router::new().fallback(forward).with_state(Arc::clone(&server));
    let excess_limiter = ConnectionLimiter::new(EXCESS_CONNECTIONS_MAX, EXCESS_CONNECTIONS_PER_CLIENT_MAX);
    let excess_router = Router::new().fallback(reject);

    loop {
        let Ok((socket, from)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let admitted = limiter.try_acquire(from.ip()).map(|permit| (permit, router.clone()));
        let excess = || excess_limiter.try_acquire(from.ip()).map(|permit| (permit, excess_router.clone()));
        let Some((permit, router)) = admitted.or_else(excess) else { continue };
        let Ok(local) = socket.local_addr() else { continue };

        let _ = socket.set_nodelay(true);
        let tls = lock(&server.tls).as_ref().map(|acceptors| acceptors.for_address(local.ip()));

        tokio::spawn(async move {
            let _permit = permit;
            let Some(tls) = tls else { return serve_http_connection(socket, from, router).await };
            if let Ok(Ok(stream)) = timeout(CLIENT_TIMEOUT, tls.accept(socket)).await {
                serve_http_connection(stream, from, router).await;
            }
        });
    }
}

async fn serve_http_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    from: SocketAddr,
    router: Router,
) {
    let service = TowerToHyperService::new(router.layer(Extension(from.ip())));
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(CLIENT_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);

    let mut connection = pin!(connection);
    if timeout(CONNECTION_AGE_MAX, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        let _ = timeout(CONNECTION_AGE_MAX, connection).await;
    }
}
