//! Keeps several batches in transit, so that reading, sending and writing overlap.

use pool_catalog::PoolResult;
use pool_catalog::stream::{Batch, TransferReply, TransferRequest};

use crate::mirror::endpoint::{Endpoint, unexpected_reply};

/// Reads or writes the batches of a stream. [`Pipeline::finish`] must precede any other request, because replies arrive in order.
pub struct Pipeline<'a> {
    endpoint: &'a mut dyn Endpoint,
    unanswered: usize,
}

impl<'a> Pipeline<'a> {
    /// Starts at an endpoint that has answered all requests.
    pub fn new(endpoint: &'a mut dyn Endpoint) -> Pipeline<'a> {
        Pipeline { endpoint, unanswered: 0 }
    }

    fn send(&mut self, request: TransferRequest) -> PoolResult {
        self.endpoint.send(request)?;
        self.unanswered += 1;
        Ok(())
    }

    fn receive(&mut self) -> PoolResult<TransferReply> {
        self.unanswered -= 1;
        self.endpoint.receive()
    }

    /// Returns the next batch of a stream that has not ended.
    pub fn read(&mut self) -> PoolResult<Batch> {
        while self.unanswered < self.endpoint.window() {
            self.send(TransferRequest::Read)?;
        }

        let TransferReply::Batch(batch) = self.receive()? else { return Err(unexpected_reply()) };
        Ok(batch)
    }

    /// Sends the next batch. The error may concern an earlier one.
    pub fn write(&mut self, batch: Batch) -> PoolResult {
        self.send(TransferRequest::Write(batch))?;

        if self.unanswered == self.endpoint.window() {
            self.receive()?;
        }
        Ok(())
    }

    /// Waits for the outstanding replies, up to the first error.
    pub fn finish(&mut self) -> PoolResult {
        while self.unanswered > 0 {
            self.receive()?;
        }

        Ok(())
    }

    /// Discards the outstanding replies after an error. Only an endpoint on this host keeps answering then.
    pub fn abandon(mut self) {
        while self.finish().is_err() {}
    }
}

/// The connection on which a pool receives requests.
pub trait Requester {
    /// Whether a further request has begun to arrive.
    fn has_request(&self) -> bool;
    /// Waits for the next request.
    fn read_request(&mut self) -> PoolResult<TransferRequest>;
    /// Sends the reply to the oldest request.
    fn write_reply(&mut self, reply: PoolResult<TransferReply>) -> PoolResult;
}

/// Answers `first` and all later requests, until the connection ends. The pool works on one request while another is in transit.
pub fn serve(requester: &mut dyn Requester, pool: &mut dyn Endpoint, first: TransferRequest) -> PoolResult {
    let mut pool = Pipeline::new(pool);
    pool.send(first)?;

    loop {
        while pool.unanswered == 0 || (pool.unanswered < pool.endpoint.window() && requester.has_request()) {
            pool.send(requester.read_request()?)?;
        }

        requester.write_reply(pool.receive())?;
    }
}
