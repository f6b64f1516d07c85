//! The resources that an operation owns while it is in flight in the kernel.

use std::rc::Rc;

use block::{RxBatch, TxBatch};

use super::file_io::FileOp;
use crate::Handle;
use crate::message::{Message, SocketAddress};

/// What a slot of the ring's table holds. The fields that are never read keep memory and files alive.
pub(crate) enum Slot {
    Accept {
        token: u64,
        handle: Rc<Handle>,
    },
    Receive {
        token: u64,
        batch: RxBatch,
        message: Option<Box<Message>>,
        handle: Rc<Handle>,
    },
    Send {
        token: u64,
        batch: TxBatch,
        message: Box<Message>,
        handle: Rc<Handle>,
    },
    /// A zero-copy batch that is waiting for space in the socket's buffer.
    Writable {
        token: u64,
        batch: TxBatch,
        handle: Rc<Handle>,
    },
    Connect {
        token: u64,
        _address: Box<SocketAddress>,
        handle: Rc<Handle>,
    },
    Poll {
        token: u64,
        handle: Rc<Handle>,
    },
    File(Box<FileOp>),
    /// The read of the wake-up counter.
    Wake {
        _counter: Box<[u8; 8]>,
    },
    /// The cancellation of another operation.
    Cancel,
}

impl Slot {
    /// Whether this is an operation on `wanted` that ends with an event.
    pub fn uses(&self, wanted: &Rc<Handle>) -> bool {
        match self {
            Slot::Accept { handle, .. }
            | Slot::Receive { handle, .. }
            | Slot::Send { handle, .. }
            | Slot::Writable { handle, .. }
            | Slot::Connect { handle, .. }
            | Slot::Poll { handle, .. } => Rc::ptr_eq(handle, wanted),
            Slot::File(_) | Slot::Wake { .. } | Slot::Cancel => false,
        }
    }
}
