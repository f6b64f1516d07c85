//! Compares how Pacemaker's `crm_mon` and Plinth's display the same state.
//!
//! The state is the result of running Pacemaker's scheduler on a random configuration.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use ha_cli::mon::{self, MonitorLayout, ServiceSnapshot};
use ha_conf::rm::Role;
use ha_kit::services::{ServiceMix, random};
use ha_services::manager::api::{InstanceStatus, ManagerStatus, NodeState, NodeStatus};
use roxmltree::Document;

use super::cib;
use super::crm_simulate::CrmSimulate;

/// Summary lines that depend on the implementation or the time.
const VARIABLE_LINES: [&str; 4] = ["Stack:", "Current DC:", "Last updated:", "Last change:"];

/// Returns whether there was a state to compare, or an error if the outputs differ.
pub fn compare(simulator: &CrmSimulate, seed: u64, directory: &Path) -> Result<bool> {
    let text = random(
        seed,
        ServiceMix {
            nodes: 2 + seed as usize % 4,
            services: 2 + seed as usize % 5,
            trees: false,
            unmanaged_settings: false,
        },
    );

    let before = directory.join("before.xml");
    let after = directory.join("after.xml");
    std::fs::write(&before, cib::of(&text)?)?;

    if !simulator.simulate_transition(&before, &after)? {
        return Ok(false);
    }

    let xml = simulator.monitor(&after, "--output-as=xml")?;
    let mut seen = ServiceSnapshot::of(
        &text,
        ManagerStatus { quorate: true, instances: instances(&xml)?, ..ManagerStatus::default() },
    );

    let online = |host: &ha_conf::rm::Host| NodeStatus {
        id: host.id,
        name: host.name.clone(),
        state: NodeState::Online,
    };

    seen.status.nodes = seen.rm.hosts.iter().map(online).collect();
    let inactive = MonitorLayout { inactive: true, ..MonitorLayout::default() };
    for (options, show) in [
        ("-1", MonitorLayout::default()),
        ("-1r", inactive),
        ("-1n", MonitorLayout { by_node: true, ..MonitorLayout::default() }),
    ] {
        let ours = mon::text(&seen, show);
        let theirs = simulator.monitor(&after, options)?;
        ensure!(lines(&ours) == lines(&theirs), "{text}crm_mon {options}, ours:\n{ours}theirs:\n{theirs}");
    }

    let ours = elements(&mon::xml(&seen, inactive))?;
    let theirs = elements(&xml)?;
    let lacking = |all: &[String], other: &[String]| {
        all.iter().filter(|e| !other.contains(e)).cloned().collect::<Vec<_>>()
    };

    ensure!(
        ours == theirs,
        "{text}XML, ours: {:#?}\ntheirs: {:#?}",
        lacking(&ours, &theirs),
        lacking(&theirs, &ours)
    );

    Ok(true)
}

fn instances(xml: &str) -> Result<Vec<InstanceStatus>> {
    let mut all = Vec::new();
    for resource in Document::parse(xml)?.descendants().filter(|node| node.has_tag_name("resource")) {
        let id = resource.attribute("id").context("a resource without an id")?;
        let (name, number) = id.split_once(':').unwrap_or((id, "0"));
        let role =
            Some(if resource.attribute("role") == Some("Promoted") { Role::Promoted } else { Role::Started });

        for node in resource.children().filter_map(|child| child.attribute("name")) {
            let resource = name.into();
            let number = number.parse()?;
            let node = node.into();
            all.push(InstanceStatus {
                resource,
                number,
                node,
                role,
                in_flight: None,
                failed: None,
                took_ms: 0,
            });
        }
    }

    Ok(all)
}

fn lines(text: &str) -> Vec<&str> {
    text.lines().filter(|line| !VARIABLE_LINES.iter().any(|own| line.contains(own))).collect()
}

/// Returns the XML elements for resources, nodes and counts, with their attributes except node IDs and feature sets.
fn elements(xml: &str) -> Result<Vec<String>> {
    let document = Document::parse(xml)?;

    // Pacemaker invents stopped instances for the probes on nodes beyond `clone-max`.
    let is_made_up =
        |node: &roxmltree::Node| node.attribute("orphaned") == Some("true") && !node.has_children();
    let is_compared = |node: &roxmltree::Node| {
        let inner = node.first_element_child().filter(|_| node.has_tag_name("group"));
        !is_made_up(&inner.unwrap_or(*node))
            && node.ancestors().any(|n| {
                ["resources", "nodes", "resources_configured"].iter().any(|name| n.has_tag_name(*name))
            })
    };

    let element = |node: roxmltree::Node| {
        let name = node.tag_name().name();
        let compared =
            node.attributes().filter(|a| !(name == "node" && ["id", "feature_set"].contains(&a.name())));
        compared.fold(name.to_owned(), |text, a| format!("{text} {}={}", a.name(), a.value()))
    };

    Ok(document.descendants().filter(|node| node.is_element() && is_compared(node)).map(element).collect())
}
