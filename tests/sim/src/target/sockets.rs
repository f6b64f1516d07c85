//! The target's sockets, which send and receive in random pieces.

use base::Entropy;
use world::Trace;
use world::streams::{LinkId, LinkSide, StreamNetwork};

use super::{Mutation, Target, machine};
use crate::partial_io;

impl Target {
    /// Receives and sends one piece on each socket, if possible.
    pub(super) fn sockets(&mut self, net: &mut StreamNetwork, trace: &mut Trace) -> bool {
        let mut any = false;
        let links: Vec<LinkId> = self.conns.keys().copied().collect();
        for link in links {
            any |= self.receive_some(link, trace);
            any |= self.send_some(link, net, trace);
        }
        any
    }

    fn receive_some(&mut self, link: LinkId, trace: &mut Trace) -> bool {
        let Some(c) = self.conns.get_mut(&link) else { return false };
        let id = c.id;

        if c.armed.is_none() {
            if !std::mem::take(&mut c.rearm) {
                return false;
            }

            let batch = machine!(self, take_rx, id);
            let Some(c) = self.conns.get_mut(&link) else { return true };
            c.armed = batch;
        }

        let Some(c) = self.conns.get_mut(&link) else { return true };
        if c.inbox.is_empty() && !c.ended {
            return false;
        }

        let Some(mut batch) = c.armed.take() else { return false };
        if c.inbox.is_empty() && c.failed {
            machine!(self, conn_failed, id);
            return true;
        }

        let n = partial_io::fill(&mut batch, &mut c.inbox, &mut self.random);
        c.rearm = true;
        trace.record(self.now, "rx", &[link.0, n as u64]);
        machine!(self, rx_store, id, batch, n);
        self.process_received(id);
        true
    }

    fn send_some(&mut self, link: LinkId, net: &mut StreamNetwork, trace: &mut Trace) -> bool {
        let Some(c) = self.conns.get_mut(&link) else { return false };
        let id = c.id;

        if c.sending.is_none() {
            if !std::mem::take(&mut c.transmit) {
                return false;
            }

            let batch = machine!(self, take_tx, id, 64, 64 * 1024);
            let Some(c) = self.conns.get_mut(&link) else { return true };
            c.sending = batch;
        }

        let Some(c) = self.conns.get_mut(&link) else { return true };
        let capacity = net.send_capacity(link, LinkSide::Callee);
        if capacity == 0 {
            return false;
        }

        let Some(batch) = c.sending.take() else { return false };
        let bytes = partial_io::gather(&batch, capacity, &mut self.random);
        let n = net.send(self.now, link, LinkSide::Callee, &bytes);
        if self.mutation == Some(Mutation::CompleteTwice) && n == batch.total && self.random.below(50) == 0 {
            net.send(self.now, link, LinkSide::Callee, &bytes);
        }

        c.transmit = true;
        trace.record(self.now, "tx", &[link.0, n as u64]);
        machine!(self, tx_done, id, batch, n);
        true
    }
}
