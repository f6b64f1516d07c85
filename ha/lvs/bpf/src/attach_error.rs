//! Why a program is not attached to a hook of an interface.

use std::io;
use std::sync::Arc;

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum AttachError {
    #[error("tc does not take the program: {0}")]
    TcRejected(Arc<io::Error>),
    #[error("program {0} has our place at tc")]
    TcOccupied(String),
    #[error("tc was asked for")]
    TcRequested,
    #[error("a veth: XDP would cut large packets, and needs a peer that is set up for it")]
    Veth,
    #[error("a {0} device: XDP is for cards")]
    VirtualDevice(String),
    #[error("a card on {}: XDP may lose what it offloads", .0.as_deref().unwrap_or("no bus"))]
    NotPci(Option<String>),
    #[error("XDP is taken by program {0}")]
    XdpOccupied(String),
    #[error("its driver has no XDP")]
    XdpUnsupported,
    #[error("its driver refuses XDP, with an MTU of {mtu}: {error}")]
    XdpRejected { mtu: u32, error: Arc<io::Error> },
    #[error("{reason}; an earlier program stays at XDP: {error}")]
    StaleXdpProgram { reason: Box<AttachError>, error: Arc<io::Error> },
}
