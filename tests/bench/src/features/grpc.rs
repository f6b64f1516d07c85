//! A minimal gRPC client on a Unix socket. Like Kubernetes' sidecars, it keeps its connection open.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use ureq::http::{HeaderMap, Request};

use super::cost::Sample;

const CALL_TIMEOUT: Duration = Duration::from_secs(90);
/// The flag in a message's prefix that says that it is not compressed.
const UNCOMPRESSED: u8 = 0;

pub struct GrpcClient {
    runtime: Runtime,
    sender: h2::client::SendRequest<Bytes>,
}

/// Fails if the headers or trailers have an error status.
fn check_status(headers: &HeaderMap) -> Result<()> {
    match headers.get("grpc-status") {
        Some(status) if status != "0" => bail!("gRPC status {status:?}: {:?}", headers.get("grpc-message")),
        _ => Ok(()),
    }
}

impl GrpcClient {
    pub fn connect(socket: &Path) -> Result<GrpcClient> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let stream = runtime.block_on(UnixStream::connect(socket))?;
        let (sender, connection) = runtime.block_on(h2::client::handshake(stream))?;

        runtime.spawn(connection);
        Ok(GrpcClient { runtime, sender })
    }

    /// Calls a method with an encoded message.
    pub fn call(&self, method: &str, message: &[u8]) -> Result<Sample> {
        let began = Instant::now();
        let exchange = async { tokio::time::timeout(CALL_TIMEOUT, self.exchange(method, message)).await? };
        let bytes = self.runtime.block_on(exchange).with_context(|| method.to_owned())?;

        Ok(Sample { time: began.elapsed(), bytes })
    }

    /// Returns the size of the reply.
    async fn exchange(&self, method: &str, message: &[u8]) -> Result<usize> {
        let head = Request::post(format!("http://localhost/{method}")).body(())?;
        let frame = [&[UNCOMPRESSED][..], &u32::try_from(message.len())?.to_be_bytes(), message].concat();
        let (response, mut stream) = self.sender.clone().ready().await?.send_request(head, false)?;
        stream.send_data(frame.into(), true)?;

        let (head, mut body) = response.await?.into_parts();
        check_status(&head.headers)?;

        let mut bytes = 0;
        while let Some(data) = body.data().await.transpose()? {
            bytes += data.len();
            body.flow_control().release_capacity(data.len())?;
        }

        check_status(&body.trailers().await?.context("the reply has no status")?)?;
        Ok(bytes)
    }
}
