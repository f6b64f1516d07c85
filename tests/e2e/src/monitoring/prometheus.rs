//! Runs Debian's Prometheus, unpacked rather than installed, in the namespace from which a demo is operated.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use interop::apt;
use serde_json::{Value, json};
use testkit::command::{ChildGuard, TestCommand};
use testkit::wait::until;

use super::{RULES, WAIT_TIMEOUT};
use crate::tour::UserHost;

const ADDRESS: &str = "127.0.0.1:9090";
/// The file name under which alerts.yml refers to the rules.
const RULES_FILE: &str = "plinth.rules.yml";

fn program(name: &str) -> Result<PathBuf> {
    let root = apt::unpacked(&["prometheus"], |root| Ok(root.join("usr/bin/promtool").exists()))?;
    Ok(root.join("usr/bin").join(name))
}

/// Makes promtool lint the rules and test them against synthetic series.
pub fn check_rules(dir: &Path) -> Result<()> {
    std::fs::write(dir.join(RULES_FILE), RULES)?;
    std::fs::write(dir.join("alerts.yml"), include_str!("alerts.yml"))?;
    for words in [&["check", "rules", "--lint-fatal", RULES_FILE][..], &["test", "rules", "alerts.yml"]] {
        TestCommand::new(program("promtool")?).args(words).dir(dir).success()?;
    }
    Ok(())
}

/// A Prometheus server that is killed on drop.
pub struct Prometheus<'a> {
    desk: &'a UserHost,
    _process: ChildGuard,
}

impl<'a> Prometheus<'a> {
    /// Starts scraping `machines` and evaluating the rules every second. Returns once all hosts have been scraped.
    pub fn start(desk: &'a UserHost, machines: &[SocketAddr]) -> Result<Self> {
        let configuration = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": [RULES_FILE],
            "scrape_configs": [{ "job_name": "plinth", "static_configs": [{ "targets": machines }] }],
        });
        std::fs::write(desk.dir().join(RULES_FILE), RULES)?;
        std::fs::write(desk.dir().join("prometheus.yml"), configuration.to_string())?;
        let run = desk.command(program("prometheus")?.to_str().context("a path that is no UTF-8")?);
        let run = run.args(["--config.file=prometheus.yml", "--storage.tsdb.path=series"]);
        let log = desk.dir().join("prometheus.log");
        let this =
            Self { desk, _process: run.arg(format!("--web.listen-address={ADDRESS}")).background(&log)? };
        let scraped = until(WAIT_TIMEOUT, "Prometheus has scraped all machines", || {
            Ok(this.query("up == 1").ok().filter(|up| up.len() == machines.len()))
        });
        scraped
            .with_context(|| format!("{:?}\n{}", this.ask("targets", ""), interop::target::tail(&log, 10)))?;
        Ok(this)
    }

    fn ask(&self, what: &str, parameter: &str) -> Result<Value> {
        let curl = self.desk.command("curl").args(["-sS", "-m", "60", "-G", "--data-urlencode", parameter]);
        let said = curl.arg(format!("http://{ADDRESS}/api/v1/{what}")).success()?.stdout;
        let mut answer: Value = serde_json::from_str(&said).with_context(|| said.clone())?;
        ensure!(answer["status"] == "success", "{what} {parameter}: {}", answer["error"]);
        Ok(answer["data"].take())
    }

    /// Returns the current series of an expression.
    pub fn query(&self, expression: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(self.ask("query", &format!("query={expression}"))?["result"].take())?)
    }

    /// Returns the alerts whose conditions are true, or an error if a rule cannot be evaluated.
    pub fn alerts(&self) -> Result<BTreeSet<String>> {
        let groups = self.ask("rules", "type=alert")?;
        let rules = groups["groups"][0]["rules"].as_array().context("there are no rules")?;
        let broken = rules.iter().find(|rule| rule["health"] == "err");
        ensure!(broken.is_none(), "a rule fails: {broken:?}");
        let holding = rules.iter().filter(|rule| rule["state"] != "inactive");
        Ok(holding.filter_map(|rule| Some(rule["name"].as_str()?.to_owned())).collect())
    }
}
