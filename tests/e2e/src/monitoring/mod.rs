//! Tests of the monitoring files in packaging/grafana and packaging/prometheus.

mod prometheus;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use prometheus::Prometheus;
use serde_json::Value;
use testkit::command::TestCommand;
use testkit::wait::until;

use crate::tour::Demo;
use crate::{CaseRegistry, LONG_TIMEOUT};

const DASHBOARD: &str = include_str!("../../../../packaging/grafana/plinth.json");
const RULES: &str = include_str!("../../../../packaging/prometheus/plinth.rules.yml");
/// The timeout for anything that must eventually happen. It is not a performance limit.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Panels that are empty in a healthy demo, because it has nothing for them to show.
const EMPTY_PANELS: [&str; 6] = [
    "Offline LUNs",
    "Last failover",
    "Disconnected replicas",
    "Pool and snapshot usage",
    "RAID sync and move progress",
    "Resource failures",
];
/// The alerts that must fire when web2 is dead.
const NODE_DOWN_ALERTS: [&str; 4] =
    ["PlinthDown", "PlinthNodeMissing", "PlinthReplicaAlone", "PlinthLvsServerDown"];
/// Alerts that may fire in a healthy demo, because they depend on past events or on the host's speed.
const TOLERATED_ALERTS: [&str; 2] = ["PlinthSlowFailover", "PlinthSlowDisk"];

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry.add("e2e::monitoring::promtool_accepts_alert_rules", prometheus::check_rules);
    registry
        .add("e2e::monitoring::prometheus_fills_dashboard_and_alerts", prometheus_fills_dashboard)
        .timeout(LONG_TIMEOUT);

    if registry.options.grafana {
        registry.add("e2e::monitoring::dashboard_matches_grafana_schema", schema);
    }
}

fn schema(dir: &Path) -> Result<()> {
    interop::apt::require(&[("npm", "npm")])?;
    std::fs::write(dir.join("plinth.json"), DASHBOARD)?;
    std::fs::write(dir.join("grafana.mjs"), include_str!("grafana.mjs"))?;

    let packages = ["@grafana/schema@13", "ts-json-schema-generator@2", "ajv@8"];
    let install =
        TestCommand::online("npm").args(["install", "--prefix", ".", "--ignore-scripts"]).args(packages);
    install.dir(dir).limit(WAIT_TIMEOUT).success()?;

    TestCommand::new("node")
        .args(["grafana.mjs", "plinth.json"])
        .dir(dir)
        .limit(WAIT_TIMEOUT)
        .success()
        .map(drop)
}

fn prometheus_fills_dashboard(scratch: &Path) -> Result<()> {
    let demo = Demo::start(scratch, 3)?;
    let hosts: Vec<_> = demo.status()?.hosts.iter().map(|host| host.metrics).collect();
    let texts = hosts.iter().map(|at| demo.user_host.get(&format!("http://{at}/metrics")));
    assert_metrics_declared(&texts.collect::<Result<String>>()?)?;

    let prometheus = Prometheus::start(&demo.user_host, &hosts)?;
    assert_dashboard_has_data(&prometheus)?;

    let is_quiet =
        |alerts: &BTreeSet<String>| alerts.iter().all(|alert| TOLERATED_ALERTS.contains(&alert.as_str()));
    alerts(&prometheus, "no alert is active", is_quiet)?;
    demo.verb("kill web2").success()?;
    alerts(&prometheus, "the alerts for web2 fire", |alerts| {
        NODE_DOWN_ALERTS.iter().all(|alert| alerts.contains(*alert))
    })?;
    demo.verb("start web2").success()?;
    demo.wait_until_healthy()?;

    alerts(&prometheus, "the alerts clear", is_quiet)
}

fn alerts(prometheus: &Prometheus<'_>, what: &str, fit: impl Fn(&BTreeSet<String>) -> bool) -> Result<()> {
    let mut last = BTreeSet::new();
    let seen = until(WAIT_TIMEOUT, what, || {
        last = prometheus.alerts()?;
        Ok(fit(&last).then_some(()))
    });

    seen.with_context(|| format!("the alerts are {last:?}"))
}

/// Asserts that each query of the dashboard is valid and returns data.
fn assert_dashboard_has_data(prometheus: &Prometheus<'_>) -> Result<()> {
    let dashboard: Value = serde_json::from_str(DASHBOARD)?;
    for panel in dashboard["panels"].as_array().context("no panels")? {
        let title = panel["title"].as_str().context("a panel without a title")?;
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().context("a target without an expression")?;
            let query =
                query.replace("$instance", ".*").replace("$target", ".*").replace("$__rate_interval", "1m");
            until(WAIT_TIMEOUT, &format!("{title:?} has data for {query}"), || {
                Ok((!prometheus.query(&query)?.is_empty() || EMPTY_PANELS.contains(&title)).then_some(()))
            })?;
        }
    }

    Ok(())
}

/// Asserts that the daemons declare every metric that the dashboard and rules use, including those that have no samples now.
fn assert_metrics_declared(text: &str) -> Result<()> {
    let served: BTreeSet<String> = text.lines().flat_map(samples).collect();
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let words = [DASHBOARD, RULES].into_iter().flat_map(|file| file.split(|c| !word(c)));
    let referenced: BTreeSet<&str> = words.filter(|word| word.starts_with("plinth_")).collect();

    ensure!(referenced.len() > 20, "too few metrics in the dashboard and rules: {referenced:?}");
    let missing: Vec<&&str> = referenced.iter().filter(|name| !served.contains(**name)).collect();
    ensure!(missing.is_empty(), "unknown metrics: {missing:?}; served: {served:?}");
    Ok(())
}

/// Returns the sample names that a `# TYPE NAME KIND` line declares.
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
