//! The Prometheus endpoint, which serves a registry as OpenMetrics text at `/metrics`.
//!
//! Only the commands that start a daemon use this module, so that the engines compile without an HTTP server.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use runtime::service::sandbox::{self, Sandboxed};
use runtime::{service, task};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

/// The maximum number of connections. At the limit, a new connection replaces the oldest. Idle clients therefore can neither use up
/// the descriptors that initiators need nor lock out Prometheus.
const CONNECTIONS_MAX: usize = 64;
const HEAD_BYTES_MAX: usize = 32 << 10;
/// How long a connection may be idle. Longer than Prometheus's default interval, so that it can reuse its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The delay after accept(2) has failed, for example because no descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The process that speaks HTTP. It requests the metrics with one byte, and receives their length and their text.
pub const SERVER: Sandboxed = Sandboxed { command: "metrics-server", serve: serve_http };

/// A bound metrics port. Clients that connect before [`MetricsEndpoint::serve`] wait in its backlog.
pub struct MetricsEndpoint {
    listener: std::net::TcpListener,
}

impl MetricsEndpoint {
    /// Listens on `address`.
    pub fn bind(address: SocketAddr) -> Result<MetricsEndpoint> {
        let listener =
            sandbox::listen(address).with_context(|| format!("cannot serve metrics on {address}"))?;

        Ok(MetricsEndpoint { listener })
    }

    /// Serves `registry` in the background.
    pub fn serve(self, registry: Registry) -> Result<()> {
        let body = move || {
            service::panics::isolate_thread();

            while let Err(error) =
                SERVER.start(&self.listener).and_then(|(_process, socket)| gather(socket, &registry))
            {
                tracing::error!(%error, "the metrics server has failed; restarting it");
                std::thread::sleep(sandbox::RESTART_DELAY);
            }
        };

        task::detach("metrics", body).context("cannot start the metrics thread")
    }
}

/// Answers the server's requests. An empty text reports a failure.
fn gather(mut server: UnixStream, registry: &Registry) -> io::Result<()> {
    loop {
        server.read_exact(&mut [0])?;
        let mut text = String::new();
        if !matches!(catch_unwind(AssertUnwindSafe(|| encode(&mut text, registry))), Ok(Ok(()))) {
            text.clear();
        }

        server.write_all(&text.len().to_ne_bytes())?;
        server.write_all(text.as_bytes())?;
    }
}

fn serve_http(listener: std::net::TcpListener, daemon: UnixStream) -> io::Result<()> {
    let daemon = Arc::new(Mutex::new(daemon));
    let app = Router::new().route("/metrics", get(move || scrape(Arc::clone(&daemon))));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        accept(listener.try_into()?, app).await;
        Ok(())
    })
}

async fn accept(listener: TcpListener, app: Router) {
    let mut connections = VecDeque::<JoinHandle<hyper::Result<()>>>::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        connections.retain(|connection| !connection.is_finished());
        if connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            // Wait until the old descriptor is closed before opening the next one. The result only reports the abort.
            drop(oldest.await);
        }

        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);

        let connection = http.serve_connection(TokioIo::new(socket), TowerToHyperService::new(app.clone()));
        connections.push_back(tokio::spawn(connection));
    }
}

async fn scrape(daemon: Arc<Mutex<UnixStream>>) -> Response {
    let mut daemon = daemon.lock_owned().await;

    // The exchange must finish even if the client leaves.
    let text = tokio::task::spawn_blocking(move || {
        let mut len = [0; size_of::<usize>()];
        daemon.write_all(&[0]).and_then(|()| daemon.read_exact(&mut len))?;
        let mut text = vec![0; usize::from_ne_bytes(len)];
        daemon.read_exact(&mut text).map(|()| text)
    });

    match text.await {
        Ok(Ok(text)) if !text.is_empty() => {
            let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
            ([(header::CONTENT_TYPE, kind)], text).into_response()
        }
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "could not gather the metrics\n").into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn idle_connections_are_closed_in_favor_of_new_ones() {
        let endpoint = MetricsEndpoint::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = endpoint.listener.local_addr().unwrap();
        endpoint.serve(Registry::default()).unwrap();

        let connect = || {
            let socket = TcpStream::connect(address).unwrap();
            socket.set_read_timeout(Some(IDLE_TIMEOUT / 2)).unwrap();
            socket
        };
        let mut idle: Vec<TcpStream> = (0..CONNECTIONS_MAX + 10).map(|_| connect()).collect();
        let mut scraper = connect();
        let mut reply = String::new();
        scraper.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        scraper.read_to_string(&mut reply).unwrap();
        assert!(reply.contains("200 OK") && reply.ends_with("# EOF\n"), "{reply}");
        for socket in &mut idle[..10] {
            assert_eq!(socket.read(&mut [0]).unwrap(), 0);
        }
    }
}
