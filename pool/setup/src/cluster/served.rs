//! What a witness or storage server tells a cluster that it serves. That cluster is not trusted, so it learns
//! nothing about the host's files, disks and other clusters, and changes nothing.

use anyhow::Result;
use base::Root;
use ha_engine::cluster::witness::KEYS_DIR;
use pool_api::procedures::Node;

use crate::cluster::facts::{self, FactsRequest, HostFacts, TARGETS_CONF};
use crate::cluster::inventory;
use crate::cluster::survey::{self, HostSurvey, SurveyRequest};

/// The facts that show whether this host is ready as the witness of `cluster`.
pub fn facts(root: &Root, cluster: &str, request: FactsRequest) -> Result<HostFacts> {
    let all =
        facts::gather_facts(root, &FactsRequest { addresses: request.addresses, ..FactsRequest::default() })?;
    let key_path = format!("{KEYS_DIR}/{cluster}");

    Ok(HostFacts {
        host: all.host,
        assigned_addresses: all.assigned_addresses,
        files: all
            .files
            .into_keys()
            .filter(|path| path == TARGETS_CONF)
            .map(|path| (path, String::new()))
            .collect(),
        keys: all.keys.into_iter().filter(|(path, _)| *path == key_path).collect(),
        engines: all.engines,
        serves: all.serves.into_iter().filter(|name| name == cluster).collect(),
        has_systemd: all.has_systemd,
        is_unit_disabled: all.is_unit_disabled,
        interfaces: all.interfaces,
        ..HostFacts::default()
    })
}

/// The host's clock and networks, and what would keep it from voting.
pub fn survey(root: &Root, request: SurveyRequest) -> Result<HostSurvey> {
    let request = SurveyRequest {
        engines: request.engines,
        is_complete: request.is_complete,
        ..SurveyRequest::default()
    };
    let mut survey = survey::survey(root, &request)?;

    survey.findings.retain(|finding| ["units", "conflicts", "io_uring"].contains(&finding.check.as_str()));
    Ok(survey)
}

/// The host's release and networks.
pub fn inventory(root: &Root) -> Result<Node> {
    inventory::gather_without_disks(root)
}
