//! Why a program is not attached to a hook of an interface.

use std::io;
use std::sync::Arc;

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum AttachError {
    #[error("cannot attach the tc program: {0}")]
    TcRejected(Arc<io::Error>),
    #[error("Plinth's tc filter slot is in use by program {0}")]
    TcOccupied(String),
    #[error("tc was requested")]
    TcRequested,
    #[error(
        "veth device: XDP would disable segmentation offload, and needs a peer that is configured for it"
    )]
    Veth,
    #[error("{0} device: XDP is selected automatically only for physical NICs")]
    VirtualDevice(String),
    #[error("non-PCI NIC ({}): XDP may lose its offloads", .0.as_deref().unwrap_or("no bus"))]
    NotPci(Option<String>),
    #[error("the XDP hook is in use by program {0}")]
    XdpOccupied(String),
    #[error("the driver does not support XDP")]
    XdpUnsupported,
    #[error("the driver rejected the XDP program at MTU {mtu}: {error}")]
    XdpRejected { mtu: u32, error: Arc<io::Error> },
    #[error("{reason}; cannot detach the previous XDP program: {error}")]
    StaleXdpProgram { reason: Box<AttachError>, error: Arc<io::Error> },
}
