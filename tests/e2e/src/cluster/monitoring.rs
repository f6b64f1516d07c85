//! What people watch a node by: packaging/grafana and packaging/prometheus.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use interop::command::until;

use super::World;
use super::rig::{PATIENCE, Plan};

const FILES: [&str; 2] = [
    include_str!("../../../../packaging/grafana/plinth.json"),
    include_str!("../../../../packaging/prometheus/plinth.rules.yml"),
];

/// Every metric that they name is one of a node with a target, in a cluster that has a service.
pub fn metrics(world: &World) -> Result<()> {
    let dir = world.scratch.at().join("watched");
    let tgt = dir.join("1/root/etc/tgt");
    std::fs::create_dir_all(&tgt)?;
    std::fs::write(tgt.join("targets.conf"), "<target iqn.2026-11.org.plinth.e2e:watched>\n</target>\n")?;
    let more = "<rm><service name=\"web\" autostart=\"0\"/></rm>".into();
    let cluster = world.cluster("watched", &Plan { more, ..Plan::nodes(2) })?;
    cluster.settles(&[1, 2])?;
    until(PATIENCE, "services run", || {
        Ok(cluster.member(1).metrics(cluster.star)?.contains("plinth_service_up").then_some(()))
    })?;
    let text = cluster.member(1).metrics(cluster.star)?;
    let served: BTreeSet<String> = text.lines().flat_map(samples).collect();
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let asked: BTreeSet<&str> =
        FILES.iter().flat_map(|f| f.split(|c| !word(c))).filter(|w| w.starts_with("plinth_")).collect();
    ensure!(asked.len() > 20, "these are not the files: {asked:?}");
    let missing: Vec<&&str> = asked.iter().filter(|name| !served.contains(**name)).collect();
    ensure!(missing.is_empty(), "no such metrics: {missing:?}; there are: {served:?}");
    Ok(())
}

/// The names of the samples that a line `# TYPE NAME KIND` announces.
fn samples(line: &str) -> Vec<String> {
    let words: Vec<&str> = line.split(' ').collect();
    let ["#", "TYPE", name, kind] = words[..] else { return Vec::new() };
    let endings: &[&str] = match kind {
        "counter" => &["_total"],
        "histogram" => &["_bucket", "_count", "_sum"],
        _ => &[""],
    };
    endings.iter().map(|e| format!("{name}{e}")).collect()
}
