//! The API's requests for the jobs of all nodes.

use base::SharedSort;
use pool_api::procedures::Job;
use pool_catalog::{ErrorKind, PoolResult};
use schemars::JsonSchema;
use serde::Serialize;

use super::endpoint::Call;
use crate::facts::HostRole;
use crate::jobs::JOBS_MAX;
use crate::peer_channel::PeerRequest;

/// The jobs of all nodes.
#[derive(Serialize, JsonSchema)]
pub struct JobList {
    /// The jobs, newest first. Each node retains its latest 50.
    items: Vec<Job>,
    /// The nodes whose jobs are missing, because they do not reply or run an earlier release.
    unreachable: Vec<String>,
}

/// The jobs of all nodes.
pub fn list(call: &Call) -> PoolResult<JobList> {
    let mut list = JobList { items: call.app.cache.jobs.list()?, unreachable: Vec::new() };
    let peers = &call.app.peers;
    let runtime = tokio::runtime::Handle::current();
    runtime.block_on(peers.register_viewer());

    for node in peers.snapshots().into_iter().skip(1).filter(|host| host.role == HostRole::Node) {
        let request = || runtime.block_on(peers.request::<Vec<Job>>(&node.name, PeerRequest::Jobs)).ok();

        match node.received_report().and_then(|_| request()) {
            Some(jobs) => list.items.extend(jobs.into_iter().take(JOBS_MAX)),
            None => list.unreachable.push(node.name),
        }
    }

    list.items.shared_sort_by(|a, b| b.id.cmp(&a.id));
    Ok(list)
}

/// The job in the path, from whichever node has it.
pub fn get(call: &Call) -> PoolResult<Job> {
    let id = call.get("job");
    if let Some(job) = call.app.cache.jobs.get(&id)? {
        return Ok(job);
    }

    let JobList { items, unreachable } = list(call)?;
    items.into_iter().find(|job| job.id == id).ok_or_else(|| match unreachable.is_empty() {
        true => ErrorKind::NotFound
            .error(format!("job {id} does not exist; each node retains its latest {JOBS_MAX}")),
        false => ErrorKind::Unavailable.error(format!(
            "the state of job {id} is unknown, because {} cannot be asked",
            unreachable.join(", ")
        )),
    })
}
