//! Rejects invalid target and LUN parameters at configuration time. Otherwise, a typo would take a running target down.

use ha_conf::rm::{self, Operation};
use ha_services::manager::agent::AgentCall;

use super::parameters::{self, ParameterError, value_in};
use super::scripts::{STOCK_LUN_AGENT, STOCK_TARGET_AGENT, script_can_run};
use super::{LUN_AGENT, TARGET_AGENT};

/// A target or LUN whose parameters are invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{resource} could not start with these parameters: {cause}")]
pub struct InvalidResource {
    resource: String,
    cause: ParameterError,
}

/// Returns the start calls of the targets and LUNs in a cluster.conf that no stock script can run. The calls contain only the values
/// that come from the file.
fn start_calls(text: &str) -> Vec<AgentCall> {
    let Ok(rm::ParsedRm { rm, .. }) = rm::read(text) else { return Vec::new() };
    let is_built_in = |resource: &rm::Resource| {
        resource.agent == TARGET_AGENT
            || resource.agent == STOCK_TARGET_AGENT && !script_can_run(&resource.parameters)
    };

    let targets: Vec<&str> = rm
        .resources
        .iter()
        .filter(|r| is_built_in(r))
        .filter_map(|r| value_in(&r.parameters, "iqn"))
        .collect();

    let targets_and_luns = rm.resources.iter().filter(|resource| match resource.agent.as_str() {
        LUN_AGENT => true,
        STOCK_LUN_AGENT => {
            value_in(&resource.parameters, "target_iqn").is_some_and(|name| targets.contains(&name))
        }
        _ => is_built_in(resource),
    });

    let start = |resource: &rm::Resource| AgentCall {
        operation: Operation::Start,
        resource: resource.name.clone(),
        agent: ha_engine::agents::plinth_equivalent(&resource.agent).to_owned(),
        parameters: resource.parameters.clone(),
        meta: rm.services[resource.service]
            .clone
            .iter()
            .map(|c| ("clone_max".into(), c.max.to_string()))
            .collect(),
        timeout_ms: 0,
        interval_ms: 0,
    };

    targets_and_luns.map(start).collect()
}

/// Validates only the resources that `new` changes, so that an existing mistake does not block other fixes.
pub fn check(old: &str, new: &str) -> Result<(), InvalidResource> {
    let before = start_calls(old);
    start_calls(new).iter().filter(|call| !before.contains(call)).try_for_each(|call| {
        let parsed = if call.agent == TARGET_AGENT {
            parameters::target(call).map(drop)
        } else {
            parameters::lun_spec(call).map(drop)
        };
        parsed.map_err(|cause| InvalidResource { resource: call.resource.clone(), cause })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newly_introduced_config_errors_are_rejected() {
        let with = |lun: u32, more: &str| {
            format!(
                r#"<cluster name="c" config_version="1"><clusternodes><clusternode name="a" nodeid="1"/></clusternodes><rm>
                <primitive id="t" agent="{TARGET_AGENT}"><params iqn="iqn.a" {more}/></primitive>
                <primitive id="u" agent="{LUN_AGENT}"><params target_iqn="iqn.a" lun="{lun}" path="/dev/drbd0"/></primitive></rm></cluster>"#
            )
        };

        let open = r#"additional_parameters="AuthMethod=None""#;
        assert_eq!(check("", &with(1, open)), Ok(()));
        assert!(
            check(&with(1, ""), &with(99999, ""))
                .unwrap_err()
                .to_string()
                .starts_with("u could not start with these parameters: ")
        );
        assert_eq!(check(&with(99999, ""), &with(99999, open)), Ok(()));

        let with_account = format!(r#"{open} incoming_username="a" incoming_password="b""#);
        assert!(check("", &with(1, &with_account)).unwrap_err().to_string().contains("AuthMethod"));
    }
}
