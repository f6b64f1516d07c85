//! Finds the mistakes that an edit adds to cluster.conf. Those that the file already has must not block other edits.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, bail};
use ha_conf::Diagnostic;
use ha_conf::draft::Draft;
use serde::Deserialize;

use crate::status_cache::StatusCache;

/// A part of what `plinth cluster check --json` prints.
#[derive(Deserialize)]
struct Report {
    warnings: Vec<Warning>,
}

#[derive(Deserialize)]
struct Warning {
    message: String,
}

fn messages(diagnostics: Vec<Diagnostic>) -> BTreeSet<String> {
    diagnostics.into_iter().map(|diagnostic| diagnostic.message).collect()
}

/// A form has no lines and columns, so they are omitted.
pub fn invalid(problems: Vec<Diagnostic>) -> anyhow::Error {
    anyhow!(Vec::from_iter(messages(problems)).join("; "))
}

/// What the fence agents on this node reject, or which of them are missing. The agents run in a separate process.
pub fn agent_problems(cache: &StatusCache, text: &str) -> Result<BTreeSet<String>> {
    let command = ["cluster", "check", "--json", "/dev/stdin"];
    let (_, output) = cache.run_with_input(&command, text, tool::LONG_REQUEST_TIMEOUT)?;
    let report: Report = serde_json::from_str(&output).context("cannot check the fence agents")?;

    let all = BTreeSet::from_iter(report.warnings.into_iter().map(|warning| warning.message));
    Ok(&all - &messages(ha_conf::read(text).map_err(invalid)?.warnings))
}

/// The settings of services and failover domains that are probably mistakes.
pub fn service_warnings(text: &str) -> Result<BTreeSet<String>> {
    Ok(messages(ha_conf::rm::read(text).map_err(invalid)?.warnings))
}

/// Each service whose failover domain does not exist, with the name of that domain.
fn missing_domains(draft: &Draft) -> BTreeSet<(&str, &str)> {
    let sections = || draft.cluster().children_named("rm");
    let lists = sections().flat_map(|rm| rm.children_named("failoverdomains"));
    let domains = lists.flat_map(|list| list.children_named("failoverdomain"));
    let known = BTreeSet::from_iter(domains.map(|domain| domain.text("name")));

    let services =
        sections().flat_map(|rm| rm.children()).filter(|child| matches!(child.tag(), "service" | "vm"));
    services
        .map(|service| (service.text("name"), service.text("domain")))
        .filter(|(_, domain)| !domain.is_empty() && !known.contains(domain))
        .collect()
}

/// Fails if a service would lose its failover domain, because it could then run on any node.
pub fn check_domains(old: &Draft, new: &Draft) -> Result<()> {
    if let Some((service, domain)) = missing_domains(new).difference(&missing_domains(old)).next() {
        bail!(
            "service {service} needs the failover domain {domain}, which would not exist; choose another domain for the service, or none"
        );
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(domain: &str, services_domain: &str) -> Draft {
        Draft::open(&format!(
            r#"<cluster name="c" config_version="1"><clusternodes><clusternode name="a" nodeid="1"/></clusternodes><rm>
            <failoverdomains><failoverdomain name="{domain}"/></failoverdomains><service name="app" domain="{services_domain}"/></rm></cluster>"#
        ))
        .unwrap()
    }

    #[test]
    fn edit_cannot_leave_a_service_without_its_failover_domain() {
        let valid = conf("east", "east");

        for edited in [conf("east", "eats"), conf("west", "east")] {
            assert!(check_domains(&valid, &edited).is_err());
            assert!(check_domains(&edited, &edited).is_ok(), "an older mistake");
            assert!(check_domains(&edited, &valid).is_ok());
        }
    }
}
