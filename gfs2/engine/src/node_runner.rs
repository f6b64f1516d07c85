//! Runs a node on its reactor thread, and delivers its messages.

use std::rc::Rc;

use base::Mono;
use gfs2_core::node::{GuardEvent, Node, NodeEvent};
use reactor::{Event, Handler};

use crate::helper_protocol::{FAILED_BIT, GROW_BIT, INVALIDATE_ENTRY_BIT, RELOAD_BIT, SENTINEL_BIT};
use crate::host::{NodeMessage, ReactorHost};

/// Runs a node on its reactor.
pub struct NodeRunner {
    pub node: Rc<Node>,
    pub host: Rc<ReactorHost>,
    pub dispatcher: Rc<crate::dispatch::Dispatcher>,
}

impl Handler for NodeRunner {
    fn event(&mut self, _: Mono, _: Event) {}

    fn poll(&mut self, now: Mono) -> bool {
        let messages = self.host.inbox.take_all();
        let mut made_progress = !messages.is_empty();

        for message in messages {
            let event = match message {
                NodeMessage::FromLockManager(lock_event) => {
                    self.host.locks.borrow_mut().handle_event(now, lock_event)
                }
                NodeMessage::Event(NodeEvent::PagesInvalidated(number))
                    if number & INVALIDATE_ENTRY_BIT != 0 =>
                {
                    self.host.dentries.borrow_mut().finish_invalidation(number);
                    None
                }
                NodeMessage::Event(NodeEvent::PagesInvalidated(number))
                    if number & (GROW_BIT | RELOAD_BIT) != 0 =>
                {
                    Some(NodeEvent::Resized(
                        number & !(GROW_BIT | RELOAD_BIT | FAILED_BIT),
                        number & FAILED_BIT == 0,
                    ))
                }
                NodeMessage::Event(NodeEvent::PagesInvalidated(word)) if word & SENTINEL_BIT != 0 => {
                    self.dispatcher.sentinel.handle_reply(word);
                    None
                }
                NodeMessage::Event(event @ NodeEvent::Guard(file, GuardEvent::Failed(_))) => {
                    self.host.with_guards(|guards| guards.discard(file));
                    Some(event)
                }
                NodeMessage::Event(event) => Some(event),
                NodeMessage::Withdraw(reason) => {
                    self.node.withdraw(&reason);
                    None
                }
            };
            if let Some(event) = event {
                self.node.handle_event(event);
            }
        }

        for event in self.host.local_events.take() {
            self.node.handle_event(event);
        }

        if self.host.has_lease_expired(now) {
            self.node.cache.lease_expired();
        }

        self.host.writeback.borrow_mut().expire(now);
        made_progress |= self.node.run();
        self.host.submit(now);

        made_progress || !self.host.local_events.borrow().is_empty()
    }

    fn deadline(&self) -> Mono {
        let host_deadline =
            self.host.lease_expiry.get().unwrap_or(Mono::NEVER).min(self.host.writeback.borrow().deadline());
        self.node.deadline().min(self.host.locks.borrow().deadline()).min(host_deadline)
    }
}

impl Drop for NodeRunner {
    fn drop(&mut self) {
        self.node.abandon();
        self.host.kernel.take();
    }
}
