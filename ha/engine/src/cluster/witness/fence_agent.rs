//! The `fence_plinth` agent, which makes storage servers refuse a node.

use std::time::{Duration, Instant};

use ha_cluster::link::ClusterKey;
use ha_cluster::node::{DeviceAction, FenceRun};
use ha_cluster::witness::{INITIATOR_BYTES_MAX, INITIATORS_MAX, IncarnationId, WitnessReply, WitnessRequest};

use super::client::{WitnessClient, WitnessClientError};
use super::paths::VerifiedPaths;
use crate::cluster::FenceAgentError;

/// The maximum number of storage servers in one fence device.
const SERVERS_MAX: usize = 16;
/// The time that is deducted from the server's timeout, so that its reply can arrive.
const REPLY_MARGIN: Duration = Duration::from_millis(500);
/// The timeout for connecting and authenticating.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a device's parameters are invalid.
#[derive(Debug, thiserror::Error)]
enum ParameterError {
    #[error("{name} has {count} entries; the maximum is {max}")]
    TooMany { name: &'static str, count: usize, max: usize },
    #[error(
        "fence_plinth requires ipaddr=\"HOST\": the storage server, or a comma-separated list of servers"
    )]
    NoServer,
    #[error("initiator {0:?} exceeds the maximum length of an iSCSI name")]
    InitiatorTooLong(String),
}

impl From<ParameterError> for FenceAgentError {
    fn from(error: ParameterError) -> Self {
        FenceAgentError::failed(error)
    }
}

/// The name of an internal parameter. cluster.conf cannot set it, because it contains a space.
fn alternatives_parameter(server: &str) -> String {
    format!("altname {server}")
}

/// Lets a `fence_plinth` device that names the witness reach it on all networks.
pub(crate) fn add_witness_addresses(run: &mut FenceRun, conf: &ha_conf::ClusterConf) {
    if ha_conf::agent_name(&run.parameters) == ha_conf::STORAGE_AGENT
        && let Some(quorumd) =
            conf.quorumd.as_ref().filter(|quorumd| !quorumd.witness_alternatives.is_empty())
        && let Some(witness) = &quorumd.witness
    {
        run.parameters.insert(alternatives_parameter(witness), quorumd.witness_alternatives.join(","));
    }
}

/// Splits a comma-separated parameter.
fn list_parameter<'a>(
    run: &'a FenceRun,
    name: &'static str,
    max: usize,
) -> Result<Vec<&'a str>, ParameterError> {
    let text = run.parameters.get(name).map_or("", String::as_str);
    let parts: Vec<&str> = text.split(',').map(str::trim).filter(|p| !p.is_empty()).collect();
    if parts.len() > max {
        return Err(ParameterError::TooMany { name, count: parts.len(), max });
    }

    Ok(parts)
}

/// Sends the request to each of the device's storage servers. All of them must confirm.
///
/// The servers are contacted in the order of cluster.conf, each after the previous one has confirmed. If two nodes fence each other
/// concurrently, the first server picks the winner and refuses the loser. The loser never reaches the remaining servers, so they never
/// refuse both nodes.
pub fn fence_plinth(root: &base::Root, run: &FenceRun, key: &ClusterKey) -> Result<(), FenceAgentError> {
    let deadline = Instant::now() + run.limit;
    let servers = list_parameter(run, "ipaddr", SERVERS_MAX)?;
    if servers.is_empty() {
        return Err(ParameterError::NoServer.into());
    }

    let initiators = list_parameter(run, "initiator", INITIATORS_MAX)?;
    if let Some(name) = initiators.iter().find(|n| n.len() > INITIATOR_BYTES_MAX) {
        return Err(ParameterError::InitiatorTooLong((*name).to_owned()).into());
    }

    for server in servers {
        send_fence_request(root, run, key, server, &initiators, deadline)?;
    }
    Ok(())
}

fn send_fence_request(
    root: &base::Root,
    run: &FenceRun,
    key: &ClusterKey,
    server: &str,
    initiators: &[&str],
    deadline: Instant,
) -> Result<(), FenceAgentError> {
    let remaining = || deadline.saturating_duration_since(Instant::now());
    let failed = |e: WitnessClientError| FenceAgentError::Failed(e.to_string());
    let alternatives = run.parameters.get(&alternatives_parameter(server));
    let alternatives: Vec<String> = alternatives
        .iter()
        .flat_map(|list| list.split(','))
        .filter(|address| VerifiedPaths::load(root, server).contains(address))
        .map(str::to_owned)
        .collect();

    let mut client = WitnessClient::open_any(
        server,
        &alternatives,
        &run.by.cluster,
        key,
        remaining().min(CONNECT_TIMEOUT),
    )
    .map_err(|e| match e {
        WitnessClientError::Name(..)
        | WitnessClientError::Unreachable(..)
        | WitnessClientError::TimedOut(_) => FenceAgentError::Unreachable(e.to_string()),
        WitnessClientError::Key(_) | WitnessClientError::ConnectionLost(..) => failed(e),
    })?;

    let limit = remaining();
    let request = WitnessRequest::Fence {
        by: IncarnationId::from(&run.by),
        verb: run.verb,
        last: IncarnationId::from(&run.last()),
        initiators: initiators.iter().map(|&i| i.to_owned()).collect(),
        limit_ms: limit.saturating_sub(REPLY_MARGIN).as_millis().try_into().unwrap_or(u32::MAX),
    };

    match client.request(&request, limit).map_err(failed)? {
        WitnessReply::Done => Ok(()),
        WitnessReply::Refused(reason) if run.verb != DeviceAction::Status => {
            Err(FenceAgentError::Refused(format!("{server}: {reason}")))
        }
        WitnessReply::Refused(reason) | WitnessReply::Failed(reason) => {
            Err(FenceAgentError::Failed(format!("{server}: {reason}")))
        }
        WitnessReply::Granted { .. }
        | WitnessReply::HeldByOther { .. }
        | WitnessReply::Identity(_)
        | WitnessReply::Portal(_) => {
            Err(FenceAgentError::Failed(format!("{server} sent a reply that does not match the request")))
        }
    }
}
