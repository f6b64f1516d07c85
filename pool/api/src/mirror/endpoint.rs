//! One end of a transfer.

use pool_catalog::stream::{TransferReply, TransferRequest};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

/// A pool that answers requests in order.
pub trait Endpoint {
    /// How many requests may be unanswered.
    fn window(&self) -> usize;
    /// Sends a request.
    fn send(&mut self, request: TransferRequest) -> PoolResult;
    /// Waits for the next reply.
    fn receive(&mut self) -> PoolResult<TransferReply>;

    /// Sends a request while none is unanswered, and waits for its reply.
    fn call(&mut self, request: TransferRequest) -> PoolResult<TransferReply> {
        self.send(request).and_then(|()| self.receive())
    }
}

/// A pool that answers each request immediately.
pub struct LocalEndpoint<F>(F, Option<TransferReply>);

impl<F: FnMut(TransferRequest) -> PoolResult<TransferReply>> LocalEndpoint<F> {
    /// Wraps the function that performs a request.
    pub fn new(perform: F) -> Self {
        LocalEndpoint(perform, None)
    }
}

impl<F: FnMut(TransferRequest) -> PoolResult<TransferReply>> Endpoint for LocalEndpoint<F> {
    fn window(&self) -> usize {
        1
    }

    fn send(&mut self, request: TransferRequest) -> PoolResult {
        self.1 = Some((self.0)(request)?);
        Ok(())
    }

    fn receive(&mut self) -> PoolResult<TransferReply> {
        self.1.take().ok_or_else(unexpected_reply)
    }
}

/// The error for a reply that does not fit its request.
pub fn unexpected_reply() -> PoolError {
    ErrorKind::Refused.error("received a reply that does not fit its request")
}
