//! Runs the steps of a tutorial, and writes each command and its output to `transcript.txt` among the case's logs.

use std::fs::File;
use std::io::Write;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use interop::star_network::Host;

use super::hosts::{GuideHosts, STEP_TIMEOUT};
use super::script::{self, Step};
use crate::cluster::ClusterEnv;
use crate::cluster::gfs2::run_concurrently;
use crate::cluster::tutorials::hosts::name;

/// The polling interval of `watch`.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the tutorial in `file` on new hosts, and stops at the first step that fails.
pub fn run(env: &ClusterEnv, file: &str, nodes: u8) -> Result<()> {
    let steps = script::read(file)?;
    let hosts = GuideHosts::start(env, nodes)?;
    let mut transcript = File::create(testkit::suite::logs()?.join("transcript.txt"))?;

    for step in &steps {
        writeln!(transcript, "{}# {}", step.hosts, step.command)?;
        let outputs = select(&hosts, &step.hosts)
            .and_then(|selected| run_concurrently(selected, |host| run_step(&hosts, host, step)))
            .with_context(|| format!("{}: {}# {}", step.location, step.hosts, step.command))?;

        write!(transcript, "{}", outputs.concat())?;
    }

    Ok(())
}

/// Returns the hosts that a prompt names.
fn select(hosts: &GuideHosts<'_>, prompt: &str) -> Result<Vec<Host>> {
    let mut selected = Vec::new();
    for word in prompt.split(',') {
        if word == "all" {
            selected.extend(&hosts.simulation.nodes);
        } else if word.parse::<Ipv4Addr>().is_ok() {
            let mut holders = Vec::new();
            for &node in &hosts.simulation.nodes {
                holders.extend(
                    hosts.run(node, "ip -o address")?.stdout.contains(&format!(" {word}/")).then_some(node),
                );
            }

            ensure!(holders.len() == 1, "{} nodes have the address {word}; expected one", holders.len());
            selected.extend(holders);
        } else {
            selected.push(hosts.simulation.host_by_name(word)?);
        }
    }

    Ok(selected)
}

/// Runs a step on one host, and returns its output.
fn run_step(hosts: &GuideHosts<'_>, host: Host, step: &Step) -> Result<String> {
    let Some(event) = step.command.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')) else {
        return run_command(hosts, host, step);
    };

    match (event, event.strip_prefix("install ")) {
        ("crash", _) => hosts.simulation.power_off(host)?,
        ("power on", _) => hosts.power_on(host)?,
        ("reboot", _) => hosts.simulation.shut_down(host).and_then(|()| hosts.power_on(host))?,
        ("earlier release", _) => hosts.use_earlier_release(host)?,
        (_, Some(what)) => {
            let (directory, packages) = what.split_once(" of ").unwrap_or(("/", what));
            hosts.install(host, directory, packages)?;
        }
        _ => bail!("unknown event"),
    }

    Ok(String::new())
}

fn run_command(hosts: &GuideHosts<'_>, host: Host, step: &Step) -> Result<String> {
    let watched = step.command.strip_prefix("watch ");
    let deadline = Instant::now() + STEP_TIMEOUT;

    loop {
        let output = hosts.run(host, watched.unwrap_or(&step.command))?;
        if output.ok() && step.accepts(&output.stdout) {
            return Ok(output.stdout);
        }

        ensure!(
            watched.is_some() && Instant::now() < deadline,
            "expected exit code 0 and the output {:?} on {}, but got exit code {:?} and:\n{}{}",
            step.expected,
            name(host),
            output.code,
            output.text(),
            hosts.simulation.log(host)
        );

        std::thread::sleep(WATCH_INTERVAL);
    }
}
