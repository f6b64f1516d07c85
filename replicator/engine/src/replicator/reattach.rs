//! Gives restored devices their disks. The daemon's start waits neither for a disk that is missing nor for one that hangs.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::request::{FailureCause, ReplicatorReply, ReplicatorRequest};
use runtime::{own_devices, task};

use super::Replicator;
use crate::disk::backing;
use crate::error_code;
use crate::reply::{RequestRefusal, ok};

/// How long the start waits for a disk once the previous daemon's files have been released.
const ATTACH_WAIT: Duration = Duration::from_secs(5);

/// Whether the disk may come from a subsystem that starts after the replicator.
fn may_appear_later(disk: &str) -> bool {
    remote::is_name(disk)
        || own_devices::check(disk).is_err()
        || backing::is_volume(disk)
        || disk.starts_with("/dev/disk/") && !Path::new(disk).exists()
}

impl Replicator {
    /// Replays attach requests concurrently, so that all hung disks share one timeout. Other failures than a missing disk are retried
    /// until `until`. If a disk does not respond, its device stays diskless until it does.
    pub(super) fn reattach_all<'r>(
        self: &Arc<Self>,
        requests: &'r [ReplicatorRequest],
        until: Instant,
    ) -> Vec<(&'r ReplicatorRequest, ReplicatorReply)> {
        let mut started = Vec::new();
        for request in requests {
            if let ReplicatorRequest::Attach { minor, disk, meta_disk, .. } = request {
                started.push((
                    request,
                    minor,
                    disk,
                    self.start_reattach(*minor, (disk, meta_disk), request, until),
                ));
            }
        }

        let deadline = until.max(Instant::now()) + ATTACH_WAIT;
        let mut replies = Vec::new();
        for (request, minor, disk, pending) in started {
            let reply = match pending
                .map(|reply| reply.recv_timeout(deadline.saturating_duration_since(Instant::now())))
            {
                Ok(Ok(reply)) => reply,
                Ok(Err(_)) => {
                    tracing::warn!(minor, %disk, "the disk does not respond; continuing without it until it does");
                    self.persisted_config_mut().record_request(request);
                    ok(String::new())
                }
                Err(error) => {
                    RequestRefusal::new(error_code::NOMEM, format!("cannot start a thread: {error}"))
                        .to_reply()
                }
            };

            replies.push((request, reply));
        }
        replies
    }

    fn start_reattach(
        self: &Arc<Self>,
        minor: u32,
        (disk, meta_disk): (&str, &MetaDisk),
        request: &ReplicatorRequest,
        until: Instant,
    ) -> io::Result<task::ReplyReceiver<ReplicatorReply>> {
        let is_late = match meta_disk {
            MetaDisk::Internal => may_appear_later(disk),
            MetaDisk::Dedicated(meta) | MetaDisk::Indexed(meta, _) => {
                may_appear_later(disk) || may_appear_later(meta)
            }
        };

        let (sender, replies) = task::reply_channel(1);
        let (me, queued) = (Arc::clone(self), request.clone());
        let body = move || {
            let reply = match is_late {
                true => me.attach_when_available(minor, &queued),
                false => me.retry_call_until(&queued, until),
            };

            if reply.code != 0 {
                tracing::warn!(minor, error = %reply.stderr.trim(), "cannot reattach the disk");
            }
            sender.send(reply);
        };

        task::detach("replica-attach", body).map(|()| replies)
    }

    fn attach_when_available(self: &Arc<Self>, minor: u32, request: &ReplicatorRequest) -> ReplicatorReply {
        let reply = self.call(request);
        if !matches!(reply.cause, Some(FailureCause::DiskUnavailable | FailureCause::Timeout)) {
            return reply;
        }

        tracing::warn!(minor, error = %reply.stderr.trim(), "cannot reattach the disk; retrying");
        self.persisted_config_mut().record_request(request);
        self.retry_in_background(
            format!("disk of minor {minor}"),
            request.clone(),
            FailureCause::DiskUnavailable,
        );

        ok(String::new())
    }
}
