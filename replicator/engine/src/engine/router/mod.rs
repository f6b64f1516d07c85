//! A resource with its parts, and the router that carries one event through them.
//!
//! Each part keeps its state private, and works with the [`Context`]. The router decides which parts an event reaches, and in what order.

mod cluster;
mod disks;
mod events;
mod handlers;
mod packets;
mod requests;
mod status;

use std::sync::Arc;

use base::Mono;
use base::invariant::{Checked, ensure};
use replicator_core::peer::EngineAction;
use replicator_formats::conf::options::ResourceOptions;

use super::ResourceRef;
use crate::admin::Administration;
use crate::auto_promote::{AutoPromotion, HELD_POLL_INTERVAL, PromotingRequest};
use crate::connection::Connection;
use crate::divergence::SnapshotCatalog;
use crate::environment::Environment;
use crate::fencing::PeerFencing;
use crate::integrity::VolumeChecksums;
use crate::resource::{Context, SharedState};
use crate::violations;

/// An entry of the engine's table.
pub(super) struct Resource {
    me: ResourceRef,
    pub shared: SharedState,
    connection: Connection,
    fencing: PeerFencing,
    admin: Administration,
    auto_promotion: AutoPromotion,
}

impl Resource {
    pub fn new(me: ResourceRef, name: &str, options: &ResourceOptions, now: Mono) -> Resource {
        let resource = me.clone();
        let on_resolved = move |resolution| {
            resource.resume(|router| {
                violations::report(
                    router.with_connection(|connection, cx| connection.on_peer_resolved(cx, resolution)),
                );
            });
        };

        Resource {
            shared: SharedState::new(me.key, name.to_owned(), options.clone()),
            me,
            connection: Connection::new(Arc::new(on_resolved)),
            fencing: PeerFencing::new(now),
            admin: Administration::default(),
            auto_promotion: AutoPromotion::default(),
        }
    }

    pub fn router<'a>(
        &'a mut self,
        env: &'a mut Environment,
        catalog: Option<&'a Arc<SnapshotCatalog>>,
    ) -> Router<'a> {
        let Resource { me, shared, connection, fencing, admin, auto_promotion } = self;
        Router {
            cx: Context { env, resource: shared },
            me,
            catalog,
            connection,
            fencing,
            admin,
            auto_promotion,
        }
    }
}

/// A resource during one event.
pub(crate) struct Router<'a> {
    pub cx: Context<'a>,
    me: &'a ResourceRef,
    catalog: Option<&'a Arc<SnapshotCatalog>>,
    connection: &'a mut Connection,
    fencing: &'a mut PeerFencing,
    pub admin: &'a mut Administration,
    pub auto_promotion: &'a mut AutoPromotion,
}

impl Router<'_> {
    /// The checksums of a volume that the current event has found. `None` means that a violation has been reported.
    #[track_caller]
    pub fn checksums(&mut self, number: u16) -> Option<VolumeChecksums<'_>> {
        violations::report(self.cx.checksums(number))
    }

    /// Executes the state machine's outputs until none is left.
    pub fn drain_outputs(&mut self) {
        while let Some(output) = self.cx.resource.machine.poll_output() {
            self.execute(output);
        }

        if let Some(due) = self.cx.resource.machine.next_deadline() {
            self.cx.env.wake_at(due);
        }
    }

    /// An output may name a volume that does not exist: one that was deleted while the output was queued, or volume 0 for something
    /// that concerns the whole connection.
    fn execute(&mut self, output: EngineAction) {
        match output {
            EngineAction::Disk { volume, token, request } => {
                self.submit_data_request(volume, token, None, request);
            }
            EngineAction::CheckedDisk { volume, token, access, request } => {
                self.submit_data_request(volume, token, Some(access), request);
            }
            EngineAction::Metadata { volume, io } => {
                if let Some(mut volume) = self.cx.find_volume(volume) {
                    volume.submit_metadata_request(io);
                }
            }
            EngineAction::Superblock { volume, number, superblock } => {
                if let Some(mut volume) = self.cx.find_volume(volume) {
                    volume.write_superblock(number, &superblock);
                }
            }
            EngineAction::Data { volume, packet, payload } => {
                if let Some(found) = self.cx.find_volume(volume) {
                    found.volume.counters.sent_bytes += payload_bytes(&payload);
                }
                self.connection.send_data(&mut self.cx, volume, &packet, payload);
            }
            EngineAction::Meta { volume, packet } => self.connection.send_meta(&mut self.cx, volume, &packet),
            EngineAction::Finish { volume, request, result } => {
                if let Some(found) = self.cx.find_volume(volume) {
                    found.volume.read_path.on_request_end(&request);
                }
                self.cx.complete_user_request(request, result);
            }
            EngineAction::Disconnect(reason) => self.connection.close_for_reason(&mut self.cx, &reason),
            EngineAction::Event { volume, event } => {
                if let Some(minor) = self.cx.find_volume(volume).map(|found| found.volume.minor) {
                    violations::report(self.on_volume_event(volume, minor, event));
                }
            }
        }
    }

    /// Runs the due timers of all parts, and returns the next deadline.
    pub(super) fn run_timers(&mut self) -> Mono {
        let deadlines = [
            self.cx.poll_guard(),
            self.with_connection(Connection::run_timers),
            self.admin.expire_suspensions(&mut self.cx),
            self.connection.poll_dual_primary_grant(&mut self.cx),
            self.poll_held_requests(),
            // This comes last, because the other timers may have called the state machine.
            self.cx.resource.machine.next_deadline().unwrap_or(Mono::NEVER),
        ];

        deadlines.into_iter().fold(Mono::NEVER, Mono::min)
    }

    /// Routes a request of a promoting device.
    pub(super) fn route_promoting(&mut self, request: PromotingRequest) {
        // A pending state change may fence the device.
        self.drain_outputs();
        self.auto_promotion.route(&mut self.cx, self.connection, request);
    }

    /// Routes the held requests of promoting devices again, and returns the next deadline.
    fn poll_held_requests(&mut self) -> Mono {
        let mut due = Mono::NEVER;
        for request in self.auto_promotion.take_held() {
            self.route_promoting(request);
            due = self.cx.env.now + HELD_POLL_INTERVAL;
        }

        due
    }

    /// Checks that the parts agree with each other. It holds between any two events.
    pub(super) fn check_invariants(&self) -> Checked {
        let resource = &*self.cx.resource;
        let numbers = resource.numbers();
        let is_known = |number: &u16| resource.machine.state(*number).is_some();
        ensure(numbers.iter().all(is_known), "the state machine has every volume")?;

        self.connection.check_invariants(resource)?;
        self.admin.check_invariants(&numbers)?;
        self.auto_promotion.check_invariants(&self.cx)
    }
}

/// The size of a packet's payload.
fn payload_bytes(payload: &block::Bufs) -> u64 {
    payload.iter().map(|buf| buf.len() as u64).sum()
}
