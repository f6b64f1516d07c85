//! The gRPC server, its routes, and the driver's capabilities.

use std::convert::Infallible;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use anyhow::Context as _;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use runtime::service::{ShutdownReason, ShutdownReceiver};
use rustix::fs::Mode;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};
use tonic_prost::ProstCodec;

use crate::CsiResult;
use crate::controller::Controller;
use crate::liveness;
use crate::messages::{Capabilities, Capability, CapabilityType, Empty, NodeInfo, PluginInfo, Topology};
use crate::node::NodeService;

const DRIVER_NAME: &str = "csi.plinth.dev";
/// `CREATE_DELETE_VOLUME`, `PUBLISH_UNPUBLISH_VOLUME`, `GET_CAPACITY`, `CREATE_DELETE_SNAPSHOT`, `LIST_SNAPSHOTS`, `CLONE_VOLUME`,
/// `PUBLISH_READONLY`, `EXPAND_VOLUME`, `VOLUME_CONDITION` and `GET_VOLUME`.
const CONTROLLER_CAPABILITIES: [i32; 10] = [1, 2, 4, 5, 6, 7, 8, 9, 11, 12];
/// `STAGE_UNSTAGE_VOLUME`, `GET_VOLUME_STATS`, `EXPAND_VOLUME` and `VOLUME_CONDITION`.
const NODE_CAPABILITIES: [i32; 4] = [1, 2, 3, 4];
const CONTROLLER_SERVICE: i32 = 1;
const ACCESSIBILITY_CONSTRAINTS: i32 = 2;
/// Every node reaches every pool, so there is one segment, and volumes are not bound to it.
const TOPOLOGY_SEGMENT: (&str, &str) = ("csi.plinth.dev/san", "connected");
const ONLINE_EXPANSION: i32 = 1;
/// Below the API's limit on connections from one client.
static CONCURRENT_CALLS: Semaphore = Semaphore::const_new(32);

pub struct Driver {
    pub controller: Option<Controller>,
    pub node: Option<NodeService>,
    pub has_topology: bool,
}

impl Driver {
    fn controller(&self) -> CsiResult<&Controller> {
        self.controller.as_ref().ok_or_else(|| Status::unimplemented("the controller service needs --api"))
    }

    fn node(&self) -> CsiResult<&NodeService> {
        self.node.as_ref().ok_or_else(|| Status::unimplemented("the node service needs --node"))
    }

    fn plugin_capabilities(&self) -> Capabilities {
        let mut services = vec![CONTROLLER_SERVICE];
        services.extend(self.has_topology.then_some(ACCESSIBILITY_CONSTRAINTS));
        capabilities(&services, Some(ONLINE_EXPANSION))
    }

    fn node_info(&self) -> CsiResult<NodeInfo> {
        let (key, value) = TOPOLOGY_SEGMENT;
        let topology = self.has_topology.then(|| Topology { segments: [(key.into(), value.into())].into() });
        Ok(NodeInfo { node_id: self.node()?.id(), topology })
    }
}

fn capabilities(services: &[i32], expansion: Option<i32>) -> Capabilities {
    let services = services
        .iter()
        .map(|&kind| Capability { service: Some(CapabilityType { kind }), volume_expansion: None });
    let expansion =
        expansion.map(|kind| Capability { service: None, volume_expansion: Some(CapabilityType { kind }) });

    Capabilities { capabilities: services.chain(expansion).collect() }
}

type Handler<Q, R> = fn(&Driver, Q) -> CsiResult<R>;
type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Runs a handler on a thread of its own. It finishes even if the client leaves.
struct BlockingMethod<Q, R>(Arc<Driver>, String, Handler<Q, R>);

impl<Q: Send + 'static, R: Send + 'static> UnaryService<Q> for BlockingMethod<Q, R> {
    type Response = R;
    type Future = BoxFuture<CsiResult<tonic::Response<R>>>;

    fn call(&mut self, request: tonic::Request<Q>) -> Self::Future {
        let driver = Arc::clone(&self.0);
        let method = self.1.clone();
        let handler = self.2;
        Box::pin(async move {
            let permit = CONCURRENT_CALLS.acquire().await;
            let work = move || {
                let _permit = permit;
                handler(&driver, request.into_inner()).inspect_err(
                    |status| tracing::warn!(%method, error = status.message(), "a request failed"),
                )
            };

            tokio::task::spawn_blocking(work)
                .await
                .map_err(|e| Status::internal(e.to_string()))?
                .map(tonic::Response::new)
        })
    }
}

struct GrpcCall(Arc<Driver>, Request<Incoming>);

impl GrpcCall {
    fn serve<Q: Message + Default + 'static, R: Message + 'static>(
        self,
        handler: Handler<Q, R>,
    ) -> BoxFuture<Result<Response<Body>, Infallible>> {
        let method = BlockingMethod(self.0, self.1.uri().path().to_owned(), handler);
        Box::pin(async move { Ok(Grpc::new(ProstCodec::default()).unary(method, self.1).await) })
    }

    fn route(self) -> BoxFuture<Result<Response<Body>, Infallible>> {
        match self.1.uri().path().strip_prefix("/csi.v1.").unwrap_or_default() {
            "Identity/GetPluginInfo" => self.serve(|_, Empty {}| {
                Ok(PluginInfo { name: DRIVER_NAME.into(), vendor_version: env!("CARGO_PKG_VERSION").into() })
            }),
            "Identity/GetPluginCapabilities" => self.serve(|d, Empty {}| Ok(d.plugin_capabilities())),
            "Identity/Probe" => self.serve(|_, Empty {}| Ok(Empty {})),
            "Controller/ControllerGetCapabilities" => {
                self.serve(|_, Empty {}| Ok(capabilities(&CONTROLLER_CAPABILITIES, None)))
            }
            "Controller/CreateVolume" => self.serve(|d, request| d.controller()?.create_volume(request)),
            "Controller/DeleteVolume" => self.serve(|d, request| d.controller()?.delete_volume(request)),
            "Controller/ControllerPublishVolume" => self.serve(|d, request| d.controller()?.publish(request)),
            "Controller/ControllerUnpublishVolume" => {
                self.serve(|d, request| d.controller()?.unpublish(request))
            }
            "Controller/ValidateVolumeCapabilities" => {
                self.serve(|d, request| d.controller()?.validate(request))
            }
            "Controller/ControllerExpandVolume" => self.serve(|d, request| d.controller()?.expand(request)),
            "Controller/GetCapacity" => self.serve(|d, request| d.controller()?.capacity(&request)),
            "Controller/ControllerGetVolume" => {
                self.serve(|d, request| d.controller()?.volume_state(&request))
            }
            "Controller/CreateSnapshot" => self.serve(|d, request| d.controller()?.create_snapshot(request)),
            "Controller/DeleteSnapshot" => self.serve(|d, request| d.controller()?.delete_snapshot(request)),
            "Controller/ListSnapshots" => self.serve(|d, request| d.controller()?.list_snapshots(request)),
            "Node/NodeGetCapabilities" => {
                self.serve(|_, Empty {}| Ok(capabilities(&NODE_CAPABILITIES, None)))
            }
            "Node/NodeGetInfo" => self.serve(|d, Empty {}| d.node_info()),
            "Node/NodeStageVolume" => self.serve(|d, request| d.node()?.stage(&request)),
            "Node/NodeUnstageVolume" => self.serve(|d, request| d.node()?.unstage(&request)),
            "Node/NodePublishVolume" => self.serve(|d, request| d.node()?.publish(&request)),
            "Node/NodeUnpublishVolume" => self.serve(|d, request| d.node()?.unpublish(&request)),
            "Node/NodeExpandVolume" => self.serve(|d, request| d.node()?.expand(&request)),
            "Node/NodeGetVolumeStats" => self.serve(|d, request| d.node()?.stats(&request)),
            _ => self.serve(|_, Empty {}| {
                Err::<Empty, _>(Status::unimplemented("the driver does not have this method"))
            }),
        }
    }
}

async fn accept(listener: UnixListener, driver: Arc<Driver>) -> std::io::Result<Infallible> {
    loop {
        let socket = listener.accept().await?.0;
        let driver = Arc::clone(&driver);
        let service =
            hyper::service::service_fn(move |request| GrpcCall(Arc::clone(&driver), request).route());

        tokio::spawn(
            http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), service),
        );
    }
}

fn spawn_server(
    runtime: &tokio::runtime::Runtime,
    shutdown: &ShutdownReceiver,
    server: impl Future<Output = std::io::Result<Infallible>> + Send + 'static,
) {
    let failures = shutdown.sender();
    runtime.spawn(async move {
        let Err(error) = server.await;
        failures.request_shutdown(ShutdownReason::Failed(format!("cannot accept a connection: {error}")));
    });
}

/// Serves the driver until SIGTERM or SIGINT, and then waits for the requests in progress.
pub fn run(path: &Path, health_port: Option<u16>, driver: Arc<Driver>) -> anyhow::Result<()> {
    if path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket())
        && std::os::unix::net::UnixStream::connect(path).is_err()
    {
        std::fs::remove_file(path)?;
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let shutdown = ShutdownReceiver::default();

    // Anyone who can connect can delete volumes.
    let umask = rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let listener = runtime
        .block_on(async { UnixListener::bind(path) })
        .with_context(|| format!("cannot listen on {}", path.display()))?;

    rustix::process::umask(umask);
    shutdown.serve_signals(|| ())?;

    spawn_server(&runtime, &shutdown, accept(listener, driver));
    if let Some(port) = health_port {
        let listener = runtime
            .block_on(liveness::listen(port))
            .with_context(|| format!("cannot listen on port {port}"))?;
        spawn_server(&runtime, &shutdown, liveness::serve(listener));
    }

    tracing::info!(socket = %path.display(), "serving CSI");
    runtime.block_on(runtime.spawn_blocking(move || shutdown.wait()))?
}
