//! Probes for block channels.

use std::rc::Rc;

use block::{Channel, CompletionHandler, Request};

use crate::health::{InFlight, Probe};

/// A channel whose requests count as unanswered in a probe until they complete.
pub struct ProbedChannel(pub Rc<dyn Channel>, pub Probe);

struct Pending {
    _in_flight: InFlight,
}

impl CompletionHandler for Pending {
    fn complete(&self, _: u64, request: Request) {
        let result = request.result;
        request.complete(result);
    }
}

impl Channel for ProbedChannel {
    fn submit(&self, mut request: Request) {
        request.push_frame(Rc::new(Pending { _in_flight: self.1.track_request() }), 0);
        self.0.submit(request);
    }
}
