//! Routes the requests of promoting devices.

use std::time::Duration;

use base::Mono;
use base::limits::GATE_WAITING_MAX;
use block::{BlockDevice as _, IoError, IoErrorKind, Op, Request};
use replicator_formats::wire::{ConnectionState, DiskState, Role};

use super::AutoPromotion;
use super::device::{PromotingDevice, Stage};
use crate::cluster::ReplicaEvent;
use crate::connection::Connection;
use crate::disk::{DiskIoPurpose, DiskRoute};
use crate::resource::Context;
use crate::violations;

/// The interval at which held requests are routed again.
pub(crate) const HELD_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After a read has failed, further reads that arrive within this time do not wait. A program that probes the device reads it many
/// times, and would otherwise wait for each read.
const PROBE_GAP: Duration = Duration::from_millis(200);

/// What to do with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    /// Submit it like a request to the device in the registry.
    Primary,
    /// Read from the secondary's disk.
    Disk,
    Hold,
    /// Hold it, and request a promotion.
    Promote,
    /// Hold a read until the data is readable, for at most `auto-promote-timeout`.
    AwaitData,
    Complete(Result<(), IoError>),
}

fn is_write(op: Op) -> bool {
    !matches!(op, Op::Read | Op::Flush | Op::Map)
}

/// A request of the promoting device `id`, which belongs to the volume `number`.
pub(crate) struct PromotingRequest {
    pub id: u32,
    pub number: u16,
    pub request: Request,
    pub arrived: Mono,
}

fn choose_route(cx: &Context<'_>, number: u16, device: &PromotingDevice, request: &Request) -> Route {
    let resource = &*cx.resource;
    let state = resource.state(number);

    // The peer of a guarded resource may continue alone until the cluster has decided otherwise.
    let is_peer_excluded = || {
        let is_peer_known =
            state.connection >= ConnectionState::Connected || state.peer_disk <= DiskState::Outdated;
        !resource.is_guarded() || is_peer_known && cx.env.has_lease()
    };
    let check = || block::check(request, &device.served.geometry(), device.served.features());

    match request.op {
        _ if device.stage != Stage::Serving => Route::Hold,
        op if is_write(op) && device.awaits_promotion => Route::Hold,
        _ if state.role == Role::Primary && device.gate.is_open() => Route::Primary,
        _ if state.role == Role::Primary => Route::Hold,
        // The demotion was preceded by a flush, and no write has completed since.
        Op::Flush => Route::Complete(Ok(())),
        Op::Map => Route::Complete(Err(IoErrorKind::Unsupported.into())),
        _ if check().is_err() || request.len == 0 => Route::Complete(check()),
        Op::Read if resource.machine.is_readable_as_secondary(number) && is_peer_excluded() => Route::Disk,
        Op::Read => Route::AwaitData,
        _ => Route::Promote,
    }
}

/// Returns the time at which a read stops waiting. A new read also pings the peer, which may have died as primary.
fn await_data(cx: &mut Context<'_>, connection: &mut Connection, arrived: Mono) -> Mono {
    if arrived == cx.env.now {
        connection.ping(cx);
    }

    let state = cx.env.persisted_config().auto_promote.get(&cx.resource.name).copied();
    state.map_or(arrived, |state| arrived + state.timeout())
}

fn read_as_secondary(cx: &mut Context<'_>, number: u16, id: u32, request: Request) {
    let Some(mut volume) = violations::report(cx.volume(number)) else {
        return cx.env.fail(request, IoErrorKind::Gone);
    };

    volume.volume.counters.read_bytes += request.len;
    volume.submit_disk_request(DiskIoPurpose::SecondaryRead(id), DiskRoute::Data, request);
}

impl AutoPromotion {
    /// Takes the held requests, to be routed again.
    pub fn take_held(&mut self) -> Vec<PromotingRequest> {
        let mut all = Vec::new();
        for (&number, device) in &mut self.devices {
            let id = device.id;
            all.extend(device.held.drain(..).map(|(request, arrived)| PromotingRequest {
                id,
                number,
                request,
                arrived,
            }));
        }

        all
    }

    /// Routes a request. Execute the state machine's outputs first, because a pending state change may fence the device.
    pub fn route(&mut self, cx: &mut Context<'_>, connection: &mut Connection, request: PromotingRequest) {
        let PromotingRequest { id, number, request, arrived } = request;
        let Some(device) = self.devices.get_mut(&number).filter(|device| device.id == id) else {
            return cx.env.fail(request, IoErrorKind::Fenced);
        };

        let now = cx.env.now;
        let mut route = choose_route(cx, number, device, &request);
        if route == Route::AwaitData
            && (now >= await_data(cx, connection, arrived) || now < device.fails_reads_until)
        {
            device.fails_reads_until = now + PROBE_GAP;
            route = Route::Complete(Err(IoErrorKind::Fenced.into()));
        }

        match route {
            Route::Primary => {
                device.has_served_data = true;
                device.writes += u64::from(is_write(request.op));
                cx.submit_user_request(number, request);
            }
            Route::Disk => {
                device.has_served_data = true;
                read_as_secondary(cx, number, id, request);
            }
            Route::Complete(result) => cx.env.complete(request, result),
            _ if device.held.len() >= GATE_WAITING_MAX => {
                cx.env.fail(request, IoErrorKind::Frozen);
                self.fence(cx, number, "too many requests are waiting");
            }
            Route::Hold | Route::AwaitData | Route::Promote => {
                device.awaits_promotion |= route == Route::Promote;
                device.held.push_back((request, arrived));
                cx.env.wake_at(now + HELD_POLL_INTERVAL);
                if route == Route::Promote {
                    cx.env.report_event(ReplicaEvent::AutoPromote { resource: cx.resource.name.clone() });
                }
            }
        }
    }
}
