//! Answers the requests about this host, from its own web UI or from another host.

use std::sync::Arc;

use anyhow::{Context as _, Error, Result, anyhow, bail};
use replicator_api::{ResourceStatus, op};
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use replicator_formats::wire::ConnectionState;
use serde::Serialize;
use serde_json::Value;

use crate::peer_channel::{PeerRequest, ReportReply};
use crate::report::HostReport;
use crate::status_cache::{StatusCache, ViewerPresence};
use crate::storage_view::is_verifying;
use crate::timeline::EventKind;
use crate::{explain, history, lock, now_ms, run_blocking};

/// The overlap between consecutive replies. Each reply includes the samples from this many milliseconds before the previous reply.
/// The overlap is needed because a sample may have been taken while the previous reply was being built.
const OVERLAP_MS: u64 = 1000;

/// The requester's relationship to this host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Requester<'a> {
    /// This host itself, or a node of its cluster.
    Member,
    /// The named cluster, which this host serves. It learns only about its own sessions and their targets.
    Client(&'a str),
}

fn value(content: impl Serialize) -> Result<Value> {
    Ok(serde_json::to_value(content)?)
}

pub async fn handle_request(
    cache: &Arc<StatusCache>,
    requester: Requester<'_>,
    request: PeerRequest,
) -> Result<Value> {
    cache.register_viewer(ViewerPresence::Remote);
    cache.wait_for_fresh_status().await;

    let worker_cache = Arc::clone(cache);
    match request {
        PeerRequest::Report { host_name, clock_ms, mark } => {
            value(build_report(cache, requester, &host_name, clock_ms, mark))
        }
        PeerRequest::Explain(topic) if requester == Requester::Member => {
            value(explain::run(cache, topic).await?)
        }
        PeerRequest::Explain(topic) => value(explain::referral(&topic)),
        PeerRequest::Verify(resource) if requester == Requester::Member => {
            value(run_blocking(move || start_verify(&worker_cache, &resource)).await?)
        }
        PeerRequest::Verified(resource) if requester == Requester::Member => {
            value(run_blocking(move || verify_result(&worker_cache, &resource)).await?)
        }
        PeerRequest::Jobs if requester == Requester::Member => {
            value(run_blocking(move || Ok(worker_cache.jobs.list()?)).await?)
        }
        _ => Err(anyhow!("the selected server is not a node of your cluster; use its own web UI")),
    }
}

fn build_report(
    cache: &StatusCache,
    requester: Requester<'_>,
    host_name: &str,
    last_ms: Option<u64>,
    mark: Option<u64>,
) -> ReportReply {
    let clock_ms = now_ms();
    let from_ms = last_ms.filter(|last| *last <= clock_ms).unwrap_or(0).saturating_sub(OVERLAP_MS);
    let (mark, mut events) = cache.timeline.since(mark);
    let mut traces = lock(&cache.history.live).since(from_ms);
    let mut report = HostReport::of(cache, host_name);

    if let Requester::Client(cluster) = requester {
        report = report.for_client(cluster);
        let is_shown = |name: &str| report.targets.iter().any(|target| target.name == name);
        traces.retain(|series| series.kind == history::TARGET && is_shown(&series.name));

        for all in events.iter_mut() {
            all.retain(|event| event.kind == EventKind::Daemon.name());
        }
    }

    ReportReply { report, clock_ms, traces, mark, events }
}

fn resource(cache: &StatusCache, name: &str) -> Result<ResourceStatus> {
    let all: Vec<ResourceStatus> = tool::query::<op::View>(&cache.options.root).map_err(Error::msg)?;
    all.into_iter()
        .find(|resource| resource.name == name)
        .with_context(|| format!("resource {name} does not exist on this node"))
}

fn start_verify(cache: &StatusCache, name: &str) -> Result<()> {
    for volume in resource(cache, name)?.volumes {
        let action = DeviceAction::Verify { start_sector: 0, stop_sector: 0 };
        let request = ReplicatorRequest::Device { minor: volume.minor, action };
        let reply = tool::request::<op::Request>(&cache.options.root, &request, explain::COMMAND_TIMEOUT)?;

        if reply.code != 0 {
            bail!("{}", reply.stderr.trim());
        }
    }
    Ok(())
}

fn verify_result(cache: &StatusCache, name: &str) -> Result<Option<u64>> {
    let volumes = resource(cache, name)?.volumes;
    if volumes.iter().any(is_verifying) {
        return Ok(None);
    }

    match volumes.iter().find(|volume| volume.state.connection != ConnectionState::Connected) {
        Some(interrupted) => Err(anyhow!(
            "the verify was interrupted: {} is {}",
            interrupted.device,
            interrupted.state.connection
        )),
        None => Ok(volumes.iter().map(|volume| volume.out_of_sync_bytes).sum()),
    }
}
