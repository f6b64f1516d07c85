//! Keeps a hung disk from blocking an agent. A stop that times out gets the node fenced, which interrupts all of its other services. So
//! does any other call that never returns, because the stop waits for it.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use replicator_engine::daemon::ReplicaHost;
use replicator_formats::conf::request::ReplicatorRequest;
use runtime::task::{self, Worker};

use super::TargetHost;

/// How often a supervisor checks the disks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time before the first check. A step that is refused, as for a device in use, has ended by then.
const STEP_TIME_MIN: Duration = Duration::from_secs(4);

/// Takes away whatever one step of an agent's call is waiting for, until it is dropped.
pub struct StopSupervisor {
    _worker: Option<Worker>,
}

impl StopSupervisor {
    /// Supervises the resource that has the device or the name `object`, for a call that must run within `call`.
    ///
    /// Halfway through the call, it detaches the local disks that have stalled, as `drbdadm detach --force` does. If the step is still
    /// waiting after three quarters, the cause is the peer, so it forces the resource to stop.
    pub fn start(host: &Arc<dyn TargetHost>, object: &str, call: Range<Instant>) -> StopSupervisor {
        let (host, object) = (Arc::clone(host), object.to_owned());
        let [detach_at, force_at] =
            [2, 3].map(|quarters| call.start + (call.end - call.start) * quarters / 4);

        let worker = Worker::start("replica-stop", move |stop| {
            let mut is_forced = false;
            let mut delay = detach_at.saturating_duration_since(Instant::now()).max(STEP_TIME_MIN);

            while !stop.wait(delay) {
                delay = POLL_INTERVAL;
                let Some(resource) = detach_stalled_disks(&host, &object) else { continue };

                if !is_forced
                    && Instant::now() >= force_at
                    && !stop.is_stopped()
                    && let Some(replicator) = host.replicas().replicator()
                {
                    replicator.force_stop(&resource);
                    is_forced = true;
                }
            }
        });

        let worker =
            worker.inspect_err(|error| tracing::error!(%error, "cannot supervise a replica's role change"));
        StopSupervisor { _worker: worker.ok() }
    }
}

/// Returns the name of the resource, if it is up.
fn detach_stalled_disks(host: &Arc<dyn TargetHost>, object: &str) -> Option<String> {
    let replica_host: Arc<dyn ReplicaHost> = Arc::<dyn TargetHost>::clone(host);
    let resource = host.replicas().view()?.into_iter().find(|resource| {
        resource.name == object || resource.volumes.iter().any(|volume| volume.device == object)
    })?;

    for volume in resource.volumes.iter().filter(|volume| volume.disk_stalled_seconds.is_some()) {
        tracing::error!(resource = %resource.name, minor = volume.minor, "detaching a hung disk, because the cluster is waiting for it");

        let request = ReplicatorRequest::Detach { minor: volume.minor, force: true };
        let reply = replicator_engine::daemon::handle_request(&replica_host, &request, 0);
        if !reply.as_ref().is_ok_and(|reply| reply.code == 0) {
            tracing::error!(minor = volume.minor, ?reply, "cannot detach the hung disk");
        }

        // It may have the only current copy.
        reattach_later(&**host, &resource.name, [volume.number]);
    }

    Some(resource.name)
}

/// Makes the resource's monitor attach the disks of these volumes as soon as that is possible.
pub(super) fn reattach_later(host: &dyn TargetHost, resource: &str, volumes: impl IntoIterator<Item = u16>) {
    let state = host.agent_state();
    let mut all = base::lock(&state.missing_disks);
    let missing = all.entry(resource.to_owned()).or_default();

    missing.extend(volumes);
    missing.sort_unstable();
    missing.dedup();
}

/// Runs `open`, which reads a disk, on its own thread. If the disk has not answered by `deadline`, that thread continues alone.
pub(super) fn open_until(
    deadline: Instant,
    open: impl FnOnce() -> anyhow::Result<()> + Send + 'static,
) -> anyhow::Result<()> {
    let (sender, results) = task::reply_channel(1);
    task::detach("replica-open", move || sender.send(open()))?;

    let result = results.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    result.unwrap_or_else(|_| Err(anyhow::anyhow!("a disk does not respond; see `dmesg`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_that_hangs_fails_at_the_deadline() {
        let (release, released) = std::sync::mpsc::channel::<()>();
        let hung = open_until(Instant::now(), move || Ok(released.recv()?));
        assert_eq!(hung.unwrap_err().to_string(), "a disk does not respond; see `dmesg`");
        drop(release);

        assert!(open_until(Instant::now() + Duration::from_secs(600), || Ok(())).is_ok());
    }
}
