//! The Prometheus endpoint, which serves a registry as OpenMetrics text at `/metrics`.

use std::collections::VecDeque;
use std::net::SocketAddr;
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
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// The maximum number of connections. At the limit, a new connection replaces the oldest. Idle clients therefore can neither use up
/// the descriptors that initiators need nor lock out Prometheus.
const CONNECTIONS_MAX: usize = 64;
/// The maximum number of scrapes that gather metrics concurrently. Further scrapes wait.
const SCRAPES_MAX: usize = 2;
const HEAD_BYTES_MAX: usize = 32 << 10;
/// How long a connection may be idle. Longer than Prometheus's default interval, so that it can reuse its connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The delay after accept(2) has failed, for example because no descriptor is free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves `registry` at `address` on a thread of its own.
pub fn serve(address: SocketAddr, registry: Registry) -> Result<()> {
    serve_at(address, registry).map(drop)
}

/// Like [`serve`], but returns the address that the server listens on.
fn serve_at(address: SocketAddr, registry: Registry) -> Result<SocketAddr> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().on_thread_start(crate::panics::isolate_thread).build()?;
    let listener = runtime.block_on(TcpListener::bind(address)).context("cannot listen")?;
    let address = listener.local_addr()?;
    let (registry, scrapes) = (Arc::new(registry), Arc::new(Semaphore::new(SCRAPES_MAX)));
    let app =
        Router::new().route("/metrics", get(move || scrape(Arc::clone(&registry), Arc::clone(&scrapes))));
    let body = move || {
        crate::panics::isolate_thread();
        runtime.block_on(accept(listener, app));
    };
    task::detach("metrics", body)?;
    Ok(address)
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

async fn scrape(registry: Arc<Registry>, scrapes: Arc<Semaphore>) -> Response {
    let permit = scrapes.acquire_owned().await;
    // Gathering waits for the engines, so it must not run on the server's thread.
    let text = tokio::task::spawn_blocking(move || {
        let (_permit, mut text) = (permit, String::new());
        encode(&mut text, &registry).map(|()| text)
    });
    match text.await {
        Ok(Ok(text)) => {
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
        let address = serve_at("127.0.0.1:0".parse().unwrap(), Registry::default()).unwrap();
        let connect = || {
            let socket = TcpStream::connect(address).unwrap();
            socket.set_read_timeout(Some(IDLE_TIMEOUT / 2)).unwrap();
            socket
        };
        let mut idle: Vec<TcpStream> = (0..CONNECTIONS_MAX + 10).map(|_| connect()).collect();
        let (mut scraper, mut reply) = (connect(), String::new());
        scraper.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        scraper.read_to_string(&mut reply).unwrap();
        assert!(reply.contains("200 OK") && reply.ends_with("# EOF\n"), "{reply}");
        for socket in &mut idle[..10] {
            assert_eq!(socket.read(&mut [0]).unwrap(), 0);
        }
    }
}
