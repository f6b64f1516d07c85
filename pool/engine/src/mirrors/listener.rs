//! Accepts the connections of other sites. A port is open only while this node serves a mirror or a move that uses it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use base::lock;
use pool_api::mirror::{KeyId, Link, key_id};
use pool_api::mirror_socket::MirrorSocket;
use pool_catalog::mirrors::{Mirror, MirrorSettings};
use pool_catalog::stream::TransferScope;
use pool_catalog::{ErrorKind, PoolResult, Secret};
use reactor::SystemEntropy;
use runtime::task;

use crate::transfers::PoolEndpoint;
use crate::worker::PoolWorker;

/// The number of unauthenticated connections to one port.
const HANDSHAKES_MAX: usize = 128;
/// The number of connections to one mirror. Earlier ones may be left from a broken link.
const SESSIONS_MAX: usize = 4;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A bounded set of connections, each of which is a member until its handle is dropped.
#[derive(Default)]
struct Connections(VecDeque<Weak<TcpStream>>);

impl Connections {
    /// Closes the oldest connections, so that idle ones cannot keep a new one out.
    fn truncate(&mut self, len: usize) {
        self.0.retain(|socket| socket.strong_count() > 0);
        let excess = self.0.drain(..self.0.len().saturating_sub(len));
        for socket in excess.filter_map(|socket| socket.upgrade()) {
            drop(socket.shutdown(Shutdown::Both));
        }
    }

    fn add(&mut self, socket: &TcpStream, len_max: usize) -> io::Result<Arc<TcpStream>> {
        self.truncate(len_max - 1);
        socket.try_clone().map(Arc::new).inspect(|handle| self.0.push_back(Arc::downgrade(handle)))
    }
}

impl Drop for Connections {
    fn drop(&mut self) {
        self.truncate(0);
    }
}

struct Route {
    worker: Arc<PoolWorker>,
    scope: TransferScope,
    key: Secret,
    sessions: Connections,
}

#[derive(Default)]
struct Routes {
    by_key: BTreeMap<KeyId, Route>,
    last_logged: Option<Instant>,
}

struct Listener {
    socket: TcpListener,
    routes: Arc<Mutex<Routes>>,
}

impl Drop for Listener {
    /// Frees the port, and ends the thread.
    fn drop(&mut self) {
        rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both)
            .unwrap_or_else(|error| tracing::warn!(%error, "cannot close the mirror port"));
    }
}

/// The node's ports, which its pools share.
#[derive(Default)]
pub(crate) struct Listeners(Mutex<BTreeMap<SocketAddr, Weak<Listener>>>);

impl Listeners {
    fn open(&self, address: SocketAddr) -> io::Result<Arc<Listener>> {
        let mut all = lock(&self.0);
        all.retain(|_, listener| listener.strong_count() > 0);

        if let Some(listener) = all.get(&address).and_then(Weak::upgrade) {
            return Ok(listener);
        }

        let socket = match TcpListener::bind(address) {
            Err(error)
                if address.ip().is_unspecified()
                    && rustix::io::Errno::from_io_error(&error) == Some(rustix::io::Errno::AFNOSUPPORT) =>
            {
                TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))?
            }
            result => result?,
        };

        let listener = Arc::new(Listener { socket: socket.try_clone()?, routes: Arc::default() });
        let owner = Arc::downgrade(&listener);
        let routes = Arc::clone(&listener.routes);
        task::detach("mirror-listen", move || {
            let mut handshakes = Connections::default();
            while owner.strong_count() > 0 {
                if accept(&socket, Arc::clone(&routes), &mut handshakes).is_err() {
                    std::thread::sleep(ACCEPT_RETRY_DELAY);
                }
            }
        })?;

        all.insert(address, Arc::downgrade(&listener));
        Ok(listener)
    }
}

fn accept(
    listener: &TcpListener,
    routes: Arc<Mutex<Routes>>,
    handshakes: &mut Connections,
) -> io::Result<()> {
    let (socket, peer) = listener.accept()?;
    let handle = handshakes.add(&socket, HANDSHAKES_MAX)?;
    task::detach("mirror-receive", move || {
        // The connecting site reports lost connections.
        if let Err(error) = serve(socket, handle, &routes)
            && error.kind != ErrorKind::Unavailable
        {
            let last_logged = &mut lock(&routes).last_logged;
            if last_logged.is_none_or(|time| time.elapsed() >= REFUSAL_LOG_INTERVAL) {
                *last_logged = Some(Instant::now());
                tracing::warn!(peer = %peer.ip().to_canonical(), %error, "refused a mirror's connection or request");
            }
        }
    })
}

fn serve(socket: TcpStream, handshake: Arc<TcpStream>, routes: &Mutex<Routes>) -> PoolResult {
    let failed = |error: io::Error| ErrorKind::Unavailable.error(error);
    let find = |id: &KeyId| Some((*id, lock(routes).by_key.get(id)?.key.clone()));
    let (mut link, id) =
        Link::accept(MirrorSocket::new(socket, 0).map_err(failed)?, &mut SystemEntropy, find)?;
    let first = link.read_message()?;

    link.stream.set_authenticated().map_err(failed)?;
    let (worker, session, _handle) = match lock(routes).by_key.get_mut(&id) {
        Some(Route { worker, scope, sessions, .. }) => (
            Arc::clone(worker),
            scope.clone().into(),
            sessions.add(&handshake, SESSIONS_MAX).map_err(failed)?,
        ),
        None => return Ok(()),
    };

    drop(handshake);
    pool_api::mirror::serve(&mut link, &mut PoolEndpoint::new(worker, session), first)
}

/// Makes one mirror or move reachable until it is dropped.
pub(super) struct Registration {
    listener: Arc<Listener>,
    address: SocketAddr,
    id: KeyId,
    key: Secret,
}

impl Registration {
    pub fn new(
        listeners: &Arc<Listeners>,
        worker: &Arc<PoolWorker>,
        scope: TransferScope,
        key: &Secret,
        address: SocketAddr,
    ) -> PoolResult<Registration> {
        let listener = listeners.open(address).map_err(|error| {
            ErrorKind::Refused
                .error(format!("cannot listen on {address}: {error}; see `plinth mirror accept --listen`"))
        })?;

        let id = key_id(key, &worker.config().definition.name);
        let route =
            Route { worker: Arc::clone(worker), scope, key: key.clone(), sessions: Connections::default() };

        lock(&listener.routes).by_key.insert(id, route);
        Ok(Registration { listener, address, id, key: key.clone() })
    }

    pub fn serves(&self, mirror: &Mirror) -> bool {
        mirror.key == self.key
            && matches!(&mirror.settings, MirrorSettings::Incoming(settings) if settings.listen == self.address)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.listener.routes).by_key.remove(&self.id);
    }
}
