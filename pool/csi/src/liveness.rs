//! The HTTP endpoint for kubelet's liveness probe. It shares the gRPC server's thread, so a reply shows that this thread runs.

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
static CONNECTIONS: Semaphore = Semaphore::const_new(64);

/// Listens on all addresses. The IPv6 socket also accepts IPv4, but a node may have IPv6 turned off.
pub async fn listen(port: u16) -> std::io::Result<TcpListener> {
    let addresses = [SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)), (Ipv4Addr::UNSPECIFIED, port).into()];
    TcpListener::bind(&addresses[..]).await
}

fn respond(request: &Request<Incoming>) -> Response<String> {
    let mut response = Response::default();
    if request.uri().path() != "/healthz" {
        *response.status_mut() = StatusCode::NOT_FOUND;
    }
    response
}

pub async fn serve(listener: TcpListener) -> std::io::Result<Infallible> {
    loop {
        let permit = CONNECTIONS.acquire().await;
        let socket = listener.accept().await?.0;
        let service =
            hyper::service::service_fn(|request| std::future::ready(Ok::<_, Infallible>(respond(&request))));
        let connection =
            http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(socket), service);

        tokio::spawn(async move {
            let _permit = permit;
            tokio::time::timeout(CONNECTION_TIMEOUT, connection).await
        });
    }
}
