//! Connections between the lock managers of two nodes.
//!
//! The connecting node sends its ID, and both sides prove that they have the cluster key. After that, each message is prefixed
//! with its length, and is a frame of the state machine, a query or a reply.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use base::NodeId;
use block::TxBatch;
use ha_stream::{
    EstablishedStream, HandshakeParams, HandshakeStep, Sealer, SecureStreamError, SendableOpener,
    SendableSealer, StreamHandshake,
};
use reactor::SystemEntropy;
use runtime::task;
use rustix::net::sockopt;

use crate::locks::cluster::{Cluster, ClusterError};
use crate::locks::error::LockManagerStartError;

/// The port on which lock managers listen. The kernel's DLM uses the same one.
pub const PORT: u16 = 21064;

const MAGIC: [u8; 4] = *b"PLLK";
const VERSION: u8 = 1;
/// The maximum size of a message, whether it is a frame or a reply.
const MESSAGE_MAX: usize = ha_locks::wire::FRAME_BYTES_MAX + 1;
/// The maximum number of bytes queued for a writer. Recovery queues all of a node's locks and value blocks in one burst, at less than
/// 200 bytes each. With a lower limit, that burst would end the connection, and every reconnect would fail in the same way. A peer
/// that accepts no data is detected much earlier, by [`IO_TIMEOUT`].
const WAITING_BYTES_MAX: usize = 200 * (ha_locks::LOCAL_LOCKS_MAX + ha_locks::IDLE_RESOURCES_MAX);
/// The timeout for each step of the handshake, and for the peer to accept data.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection is closed after the peer has acknowledged nothing for this long, even if the connection is idle. If a firewall blocks
/// the traffic, the failed reconnects then reveal the problem. Without this timeout, the firewall would stall lock requests unnoticed.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The reason why a connection was not established, or has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Stream(#[from] SecureStreamError),
    #[error("the peer has this node's own ID ({0})")]
    OwnId(NodeId),
    #[error("cannot resolve an address for {0}")]
    NoAddress(String),
    #[error("{0}: {1}")]
    Connect(SocketAddr, Box<LinkError>),
    #[error("cannot get random bytes for the handshake")]
    NoEntropy,
    #[error("the peer is not a lock manager of this protocol version")]
    Preface,
    #[error("the peer closed the connection")]
    Closed,
    #[error("invalid message size of {0} bytes: expected 1 to {MESSAGE_MAX}")]
    MessageSize(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageKind {
    /// The connecting node's first message, which proves that it is live.
    Hello = 0,
    /// A frame of the state machine.
    Frame = 1,
    Query = 2,
    Reply = 3,
}

/// A connection whose handshake has completed.
pub(crate) struct EstablishedLink {
    pub peer: NodeId,
    pub socket: TcpStream,
    sealer: SendableSealer,
    opener: SendableOpener,
}

/// The driver's handle to a connection.
pub(crate) struct Link {
    pub number: u64,
    socket: TcpStream,
    outgoing: Sender<Vec<u8>>,
    waiting_bytes: Arc<AtomicUsize>,
}

impl Drop for Link {
    fn drop(&mut self) {
        // This fails only if the socket is already closed.
        let _ = self.socket.shutdown(std::net::Shutdown::Both);
    }
}

fn message(kind: MessageKind, body: &[u8]) -> Vec<u8> {
    let len = (body.len() as u32 + 1).to_be_bytes();
    [&len[..], &[kind as u8], body].concat()
}

fn handshake_params(cluster: &dyn Cluster, peer: NodeId) -> Result<HandshakeParams, LinkError> {
    let params = cluster.terms(peer)?;
    if params.local.incarnation.node == peer { Err(LinkError::OwnId(peer)) } else { Ok(params) }
}

/// Connects to a member.
pub(crate) fn connect(cluster: &dyn Cluster, peer: NodeId) -> Result<EstablishedLink, LinkError> {
    let params = handshake_params(cluster, peer)?;
    let mut error = LinkError::NoAddress(params.peer.1.clone());

    for ip in cluster.addresses(peer) {
        let address = SocketAddr::new(ip, PORT);
        match TcpStream::connect_timeout(&address, IO_TIMEOUT).map_err(LinkError::Io).and_then(|socket| {
            let preface = [&MAGIC[..], &[VERSION], &params.local.incarnation.node.0.to_be_bytes()].concat();
            let (handshake, first) =
                StreamHandshake::initiate(&params, &mut SystemEntropy).ok_or(LinkError::NoEntropy)?;
            complete_handshake(socket, &[preface, first].concat(), handshake, &params)
        }) {
            Ok(established) => return Ok(established),
            Err(e) => error = LinkError::Connect(address, Box::new(e)),
        }
    }

    Err(error)
}

/// Performs the handshake on an incoming connection.
pub(crate) fn admit(cluster: &dyn Cluster, mut socket: TcpStream) -> Result<EstablishedLink, LinkError> {
    let mut preface = [0; 9];
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.read_exact(&mut preface)?;

    let [magic @ .., version, a, b, c, d] = preface;
    if (magic, version) != (MAGIC, VERSION) {
        return Err(LinkError::Preface);
    }

    let peer = NodeId(u32::from_be_bytes([a, b, c, d]));
    complete_handshake(socket, &[], StreamHandshake::listen(), &handshake_params(cluster, peer)?)
}

fn complete_handshake(
    mut socket: TcpStream,
    first: &[u8],
    mut handshake: StreamHandshake,
    params: &HandshakeParams,
) -> Result<EstablishedLink, LinkError> {
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    socket.write_all(first)?;

    let mut bytes = [0; 4096];
    loop {
        let capacity = handshake.bytes_needed().min(bytes.len());
        let count = socket.read(&mut bytes[..capacity])?;
        if count == 0 {
            return Err(LinkError::Closed);
        }

        match handshake.received(params, &mut SystemEntropy, &bytes[..count]) {
            HandshakeStep::NeedInput => {}
            HandshakeStep::Send(reply) => socket.write_all(&reply)?,
            HandshakeStep::Established(established) => {
                let EstablishedStream { mut sealer, opener, .. } = *established;
                if !first.is_empty() {
                    write(&mut socket, &mut sealer, &[message(MessageKind::Hello, &[])])?;
                }

                let sealer = sealer.into_sendable();
                let opener = opener.into_sendable();
                return Ok(EstablishedLink { peer: params.peer.0, socket, sealer, opener });
            }
            HandshakeStep::Failed(fault, last) => {
                // The peer may have closed the connection already.
                let _ = socket.write_all(&last);
                return Err(fault.into());
            }
        }
    }
}

fn write(socket: &mut TcpStream, sealer: &mut Sealer, messages: &[Vec<u8>]) -> Result<(), LinkError> {
    let mut batch = TxBatch::default();
    for message in messages.iter() {
        batch.put(message);
    }

    sealer.seal(&mut batch)?;
    let parts: Vec<&[u8]> = batch.segments.iter().map(|&segment| batch.bytes(segment)).collect();
    Ok(socket.write_all(&parts.concat())?)
}

impl EstablishedLink {
    /// Starts the reader and writer threads. The reader passes each message to `on_message` in order, until that returns false or the
    /// connection ends, and then calls `on_close`.
    pub fn start(
        self,
        number: u64,
        on_message: impl Fn(MessageKind, Vec<u8>) -> bool + Send + 'static,
        on_close: impl FnOnce(String) + Send + 'static,
    ) -> io::Result<Link> {
        let EstablishedLink { socket, sealer, opener, .. } = self;
        socket.set_read_timeout(None)?;
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_user_timeout(&socket, DEAD_PEER_TIMEOUT.as_millis() as u32)?;

        let (outgoing, waiting) = channel();
        let waiting_bytes = Arc::default();
        let bytes = Arc::clone(&waiting_bytes);
        let read_socket = socket.try_clone()?;
        let write_socket = socket.try_clone()?;

        task::detach("lock-writer", move || send(write_socket, sealer, &waiting, &bytes))?;
        task::detach("lock-reader", move || {
            let error = receive(read_socket, opener, on_message).err();
            on_close(error.map_or_else(|| "closed by this node".into(), |error| error.to_string()));
        })?;

        Ok(Link { number, socket, outgoing, waiting_bytes })
    }
}

impl Link {
    /// Queues a message. Returns false if the peer is too slow or has gone.
    pub fn send(&self, kind: MessageKind, body: &[u8]) -> bool {
        let message = message(kind, body);
        self.waiting_bytes.fetch_add(message.len(), Ordering::Relaxed) < WAITING_BYTES_MAX
            && self.outgoing.send(message).is_ok()
    }
}

fn send(mut socket: TcpStream, sealer: SendableSealer, waiting: &Receiver<Vec<u8>>, bytes: &AtomicUsize) {
    let mut sealer = sealer.into_local();
    while let Ok(first) = waiting.recv() {
        // Send all queued messages in one batch.
        let messages: Vec<Vec<u8>> = std::iter::once(first).chain(waiting.try_iter().take(64)).collect();
        bytes.fetch_sub(messages.iter().map(Vec::len).sum(), Ordering::Relaxed);

        if write(&mut socket, &mut sealer, &messages).is_err() {
            // The reader reports the end of the connection.
            let _ = socket.shutdown(std::net::Shutdown::Both);
            return;
        }
    }
}

fn receive(
    mut socket: TcpStream,
    opener: SendableOpener,
    on_message: impl Fn(MessageKind, Vec<u8>) -> bool,
) -> Result<(), LinkError> {
    let mut received = Vec::new();
    let mut bytes = vec![0; 64 * 1024];
    let mut opener = opener.into_local();

    loop {
        match opener.read(&mut bytes)? {
            0 => {
                let Some(mut buffer) = opener.lend_buffer() else { continue };
                let count = socket.read(&mut buffer.staging)?;
                opener.return_buffer(buffer, count);

                if count == 0 {
                    return Err(LinkError::Closed);
                }
            }
            count => received.extend_from_slice(&bytes[..count]),
        }

        let mut rest = &received[..];
        while let Some((len, more)) = rest.split_first_chunk::<4>() {
            let len = u32::from_be_bytes(*len) as usize;
            if len == 0 || len > MESSAGE_MAX {
                return Err(LinkError::MessageSize(len));
            }

            let Some((message, more)) = more.split_at_checked(len) else { break };
            let kind = match message[0] {
                1 => MessageKind::Frame,
                2 => MessageKind::Query,
                3 => MessageKind::Reply,
                // Ignore message types that only a later version knows.
                _ => MessageKind::Hello,
            };

            if !on_message(kind, message[1..].to_vec()) {
                return Ok(());
            }

            rest = more;
        }

        let used = received.len() - rest.len();
        received.drain(..used);
    }
}

/// Accepts connections on this node's addresses, and passes them to `on_established`. The listening sockets are bound before this returns.
pub(crate) fn listen(
    cluster: &Arc<dyn Cluster>,
    on_established: impl Fn(EstablishedLink) -> bool + Clone + Send + 'static,
) -> Result<Vec<SocketAddr>, LockManagerStartError> {
    let me = cluster.me()?;
    let mut bound = Vec::new();
    let mut error = LockManagerStartError::NoAddress(me);

    for ip in cluster.addresses(me) {
        let address = SocketAddr::new(ip, PORT);
        match std::net::TcpListener::bind(address) {
            Ok(listener) => {
                bound.push(address);
                let cluster = Arc::clone(cluster);
                let on_established = on_established.clone();
                let body = move || accept(&listener, &cluster, &on_established);

                task::detach("lock-listener", body)?;
            }
            Err(e) => error = LockManagerStartError::Bind(address, e),
        }
    }

    if bound.is_empty() { Err(error) } else { Ok(bound) }
}

fn accept(
    listener: &std::net::TcpListener,
    cluster: &Arc<dyn Cluster>,
    on_established: &(impl Fn(EstablishedLink) -> bool + Clone + Send + 'static),
) {
    let handshakes = Arc::new(());
    for socket in listener.incoming() {
        let Ok(socket) = socket else {
            std::thread::sleep(Duration::from_millis(50));
            continue;
        };

        // Limit concurrent handshakes, because unauthenticated peers may connect and send nothing.
        if Arc::strong_count(&handshakes) > 2 * base::NODES_MAX {
            continue;
        }

        let cluster = Arc::clone(cluster);
        let on_established = on_established.clone();
        let permit = Arc::clone(&handshakes);

        let body = move || {
            match admit(&*cluster, socket) {
                Ok(established) => drop(on_established(established)),
                Err(error) => tracing::debug!(%error, "lock manager: refused a connection"),
            }
            drop(permit);
        };

        // If no thread can be started, the peer connects again.
        let _ = task::detach("lock-handshake", body);
    }
}
