//! Accepts browser connections, and limits their number and lifetime.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::guard::CLIENT_TIMEOUT;
use crate::routes::{self, AppState};
use crate::throttle::ConnectionLimiter;

const CONNECTIONS_MAX: usize = 128;
/// The limit per client address. A browser opens six connections.
const CONNECTIONS_PER_CLIENT_MAX: usize = 48;
const HEAD_BYTES_MAX: usize = 32 << 10;
/// A connection older than this is closed when its current request ends. At twice this age it is closed regardless, because the client
/// might never read the response.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(120);
/// The delay after accept(2) fails, for example for lack of file descriptors.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The current TLS configuration, or `None` for plain HTTP.
pub type SharedAcceptor = Arc<std::sync::Mutex<Option<TlsAcceptor>>>;

pub async fn serve(listener: TcpListener, tls: SharedAcceptor, app: Arc<AppState>) {
    let (limiter, router) =
        (ConnectionLimiter::new(CONNECTIONS_MAX, CONNECTIONS_PER_CLIENT_MAX), routes::router(app));
    loop {
        let Ok((socket, from)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let Some(permit) = limiter.try_acquire(from.ip()) else { continue };
        let _ = socket.set_nodelay(true);
        let (tls, router) = (base::lock(&tls).clone(), router.clone());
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
