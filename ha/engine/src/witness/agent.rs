//! The `fence_plinth` agent, which makes storage servers refuse a node.

use std::time::{Duration, Instant};

use ha_link::ClusterKey;
use ha_node::{Run, Verb};
use ha_witness::{Answer, INITIATOR_BYTES_MAX, INITIATORS_MAX, Request, Who};

use super::client::{AskError, Channel};
use crate::NotFenced;

/// The maximum number of storage servers in one fence device.
const SERVERS_MAX: usize = 16;
/// The time that is deducted from the server's timeout, so that its reply can arrive.
const WAY: Duration = Duration::from_millis(500);
/// The timeout for connecting and authenticating.
const GREETING: Duration = Duration::from_secs(5);

/// Splits a comma-separated parameter.
fn list<'a>(run: &'a Run, name: &str, most: usize) -> Result<Vec<&'a str>, String> {
    let text = run.parameters.get(name).map_or("", String::as_str);
    let parts: Vec<&str> = text.split(',').map(str::trim).filter(|p| !p.is_empty()).collect();
    if parts.len() > most {
        return Err(format!("{name} names {} of {most} that are possible at most", parts.len()));
    }
    Ok(parts)
}

/// Sends the request to each of the device's storage servers. All of them must confirm.
///
/// The servers are contacted in the order of cluster.conf, each after the previous one has confirmed. If two nodes fence each
/// other concurrently, the first server picks the winner and the loser gets no further, so the remaining servers never refuse
/// both.
pub fn fence_plinth(run: &Run, key: &ClusterKey) -> Result<(), NotFenced> {
    let until = Instant::now() + run.limit;
    let servers = list(run, "ipaddr", SERVERS_MAX)?;
    if servers.is_empty() {
        let why =
            "fence_plinth needs ipaddr=\"HOST\": the storage server, or several with commas between them";
        return Err(why.to_owned().into());
    }
    let initiators = list(run, "initiator", INITIATORS_MAX)?;
    if let Some(name) = initiators.iter().find(|n| n.len() > INITIATOR_BYTES_MAX) {
        return Err(format!("initiator {name:?} is longer than an iSCSI name may be").into());
    }
    for server in servers {
        ask(run, key, server, &initiators, until)?;
    }
    Ok(())
}

fn ask(
    run: &Run,
    key: &ClusterKey,
    server: &str,
    initiators: &[&str],
    until: Instant,
) -> Result<(), NotFenced> {
    let left = || until.saturating_duration_since(Instant::now());
    let failed = |e: AskError| NotFenced::Failed(e.to_string());
    let mut channel =
        Channel::open(server, &run.by.cluster, key, left().min(GREETING)).map_err(|e| match e {
            AskError::Name(..) | AskError::Unreachable(..) | AskError::Late(_) => {
                NotFenced::Unreachable(e.to_string())
            }
            AskError::Key(_) | AskError::Broken(..) => failed(e),
        })?;
    let limit = left();
    let request = Request::Fence {
        by: Who::from(&run.by),
        verb: run.verb,
        last: Who::from(&run.last()),
        initiators: initiators.iter().map(|&i| i.to_owned()).collect(),
        limit_ms: limit.saturating_sub(WAY).as_millis().try_into().unwrap_or(u32::MAX),
    };
    match channel.ask(&request, limit).map_err(failed)? {
        Answer::Done => Ok(()),
        Answer::Refused(why) if run.verb != Verb::Status => {
            Err(NotFenced::Refused(format!("{server}: {why}")))
        }
        Answer::Refused(why) | Answer::Failed(why) => Err(NotFenced::Failed(format!("{server}: {why}"))),
        Answer::Yours { .. } | Answer::Taken { .. } => {
            Err(NotFenced::Failed(format!("{server} gave an answer to another question")))
        }
    }
}
