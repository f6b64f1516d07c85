//! `plinth service explain`: where a service of a cluster.conf would run, and why.

use std::path::{Path, PathBuf};

use clap::{Parser, Subcommand};
use ha_conf::Problem;
use ha_conf::rm::{Reading, Rm};
use ha_services::{State, explain, plan};
use serde_json::{Value, json};
use tool::{Stop, Terminal, arguments};

use crate::ccs_tool::{CONFIG, read};

/// Services of the cluster. The node daemon does not run them yet.
#[derive(Debug, Parser)]
#[command(name = "plinth service", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// print JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// where a service would run in a cluster that has all of its nodes, why there, and why not elsewhere
    Explain {
        /// a service, group, clone or primitive
        name: String,
        /// the cluster.conf; without it, this machine's
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
        /// what would happen if this node died then, and the others kept quorum; may be given several times
        #[arg(long, value_name = "NODE")]
        without: Vec<String>,
    },
}

/// Runs the command; gives its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Arguments { command: Command::Explain { name, config, without }, json } = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };
    let path = config.unwrap_or_else(|| t.root.join(CONFIG));
    let done = tell(&path, &name, &without, json, t);
    t.end("plinth service", done.map(|()| 0))
}

fn tell(
    path: &Path,
    name: &str,
    without: &[String],
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), Stop> {
    let (rm, mut all) = services(path, as_json, t)?;
    let service = find(&rm, name)?;
    let mut state = State::empty(&rm);
    if !without.is_empty() {
        state = after_death(&rm, &state, without)?;
    }
    let explanation = explain(&rm, &state, service);
    let mut nodes: Vec<&String> = explanation.planned.iter().map(|spot| &spot.node).collect();
    nodes.dedup();
    let mut deaths = Vec::new();
    for node in nodes {
        deaths.push((node, explain(&rm, &after_death(&rm, &state, std::slice::from_ref(node))?, service)));
    }
    if as_json {
        all["explanation"] = json!(explanation);
        all["deaths"] =
            deaths.iter().map(|(node, then)| json!({ "node": node, "planned": then.planned })).collect();
        return Ok(t.json(&all)?);
    }
    t.print(&explanation.to_string());
    if !deaths.is_empty() {
        t.print("\nIf a node died then, and the others kept quorum:\n");
    }
    deaths
        .iter()
        .for_each(|(node, then)| t.print(&format!("  without {node} it would run {}\n", then.whereabouts())));
    Ok(())
}

/// All that `state` asks for is done, and then `nodes` are lost.
fn after_death(rm: &Rm, state: &State, nodes: &[String]) -> Result<State, Stop> {
    let mut after = state.clone();
    after.carry_out(&plan(rm, state));
    for name in nodes {
        let Some(host) = rm.host(name) else {
            let all: Vec<&str> = rm.hosts.iter().map(|host| host.name.as_str()).collect();
            return Err(format!("there is no node {name:?}; there are {}", all.join(", ")).into());
        };
        after.lost(rm.hosts[host].id);
    }
    Ok(after)
}

/// The services of the file at `path`, and what there is to say of it as JSON. Where no JSON is wanted, that was said.
pub fn services(path: &Path, as_json: bool, t: &mut Terminal<'_>) -> Result<(Rm, Value), Stop> {
    let (rm, problems, notes, warnings) = match ha_conf::rm::read(&read(path)?) {
        Ok(Reading { rm, notes, warnings }) => (Some(rm), Vec::new(), notes, warnings),
        Err(problems) => (None, problems, Vec::new(), Vec::new()),
    };
    let found = json!({ "problems": problems, "notes": notes, "warnings": warnings });
    if !as_json {
        let mut all: Vec<&Problem> = problems.iter().chain(&notes).chain(&warnings).collect();
        all.sort();
        all.iter().for_each(|problem| t.complain(&format!("{}: {problem}\n", path.display())));
    } else if rm.is_none() {
        t.json(&found)?;
    }
    Ok((rm.ok_or(Stop::said(1))?, found))
}

/// The service that `name` is, or is part of.
pub fn find(rm: &Rm, name: &str) -> Result<usize, Stop> {
    rm.named(name).map(|resources| rm.resources[resources.start].service).ok_or_else(|| {
        let known = rm.names.keys().map(|name| name.split_once(':').map_or(name.as_str(), |(_, own)| own));
        let hint = base::nearest(name, known).map_or(String::new(), |near| format!("; is it {near}?"));
        format!("there is no service {name:?}{hint}").into()
    })
}
