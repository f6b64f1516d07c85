//! `plinth rotate-key`: takes every host of a running cluster through the stages of [`ha_engine::cluster::key_file`].

use std::io::Read;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base::Root;
use clap::Parser;
use ha_admin::channel::credentials::servers;
use ha_conf::ClusterConf;
use ha_engine::cluster::key_file::{KeyFile, KeyRequest, KeyRotation, RotationStage};
use ha_engine::cluster::operations::{GetClusterStatus, RotateKey};
use tool::{ExitError, Progress, Terminal};

use crate::host::{Hosts, NodeRequest};
use crate::ssh::{Prompts, Ssh};

/// The time between stages, in which handshakes finish and cached copies of the key expire.
const SETTLE_DELAY: Duration = Duration::from_secs(3);
const STEP_VERSION: &str = "1";
const REQUEST_BYTES_MAX: u64 = 4096;

/// Replace the cluster key on all nodes, the witness and the storage servers, without interrupting them. All must
/// be reachable. If the command is interrupted, run it again on any node.
#[derive(Debug, Parser)]
#[command(name = "plinth rotate-key", version)]
struct Arguments {
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Pass one request of this protocol version from standard input to the local daemon
    #[arg(long, hide = true, value_parser = [STEP_VERSION])]
    step: Option<String>,
}

/// The reply to one step. Through ssh, it comes from `--step`, which release 0.4 has too.
#[derive(serde::Deserialize)]
#[serde(untagged)]
enum StepReply {
    Channel(Result<KeyFile, Vec<String>>),
    Ssh(KeyFile),
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let result = match tool::arguments(args, t) {
        Ok(Arguments { step: Some(_), .. }) => serve(t),
        Ok(Arguments { json, .. }) => rotate(json, t),
        Err(code) => return code,
    };
    t.finish("plinth rotate-key", result.map(|()| 0).map_err(|e| ExitError::new(1, format!("{e:#}"))))
}

fn send_locally(root: &Root, request: &KeyRequest) -> Result<KeyFile> {
    tool::request::<RotateKey>(root, request, tool::LONG_REQUEST_TIMEOUT).map_err(|e| anyhow!("{e}"))
}

fn serve(t: &mut Terminal<'_>) -> Result<()> {
    let request = serde_json::from_reader(Read::take(&mut *t.input, REQUEST_BYTES_MAX))?;
    let reply = serde_json::to_string(&send_locally(&t.root, &request)?)?;
    t.print(&format!("{reply}\n"));
    Ok(())
}

/// The hosts that have the key. The order is the same on every node, so that of two concurrent rotations, one fails at its first step.
fn key_holders(conf: &ClusterConf) -> Vec<String> {
    conf.nodes.iter().map(|node| node.name.clone()).chain(servers(conf)).collect()
}

/// Returns the rotation that some host has started, or else one to the key `new`.
fn choose_rotation(files: &[(&String, KeyFile)], new: [u8; 32]) -> Result<KeyRotation> {
    let unfinished = files.iter().find(|(_, file)| !matches!(file, KeyFile::Single(_)));
    let (reference, file) = unfinished.or(files.first()).context("cluster.conf lists no node")?;
    let rotation = match *file {
        KeyFile::Single(old) => KeyRotation { old, new },
        KeyFile::Prepared(rotation) | KeyFile::Switched(rotation) => rotation,
    };
    if let Some((host, _)) = files.iter().find(|(_, file)| !rotation.states().contains(file)) {
        bail!(
            "{host} and {reference} have different keys, so nothing was changed; copy the key that the cluster uses to both"
        );
    }

    Ok(rotation)
}

fn rotate(json: bool, t: &mut Terminal<'_>) -> Result<()> {
    let read_conf = || ha_engine::cluster::configured(&t.root).map_err(|e| anyhow!("{e}"));
    let me = tool::query::<GetClusterStatus>(&t.root)
        .map_err(|e| anyhow!("this command must run on a member of the cluster: {e}"))?
        .me;
    let conf = read_conf()?;
    let remote = Hosts { root: t.root.clone(), ssh: Ssh::new(t, None, Prompts::Allowed) };
    let hosts = key_holders(&conf);
    let send = |host: &String, step| -> Result<KeyFile> {
        let request = KeyRequest { cluster: conf.name.clone(), step };
        if conf.nodes.iter().any(|node| node.id == me && node.name == *host) {
            return send_locally(&t.root, &request);
        }

        let input = serde_json::to_string(&request)?;
        let args = &["rotate-key", "--step", STEP_VERSION];
        match remote.send_or_run(host, &NodeRequest::RotateKey(request), args, input)?.reply()? {
            StepReply::Channel(reply) => reply.map_err(|problems| anyhow!(problems.join("; "))),
            StepReply::Ssh(file) => Ok(file),
        }
    };
    let read = |host| {
        let advice = "nothing was changed; every host must run the plinthd of this release, or be removed from cluster.conf";
        send(host, None).map(|file| (host, file)).map_err(|e| anyhow!("{host}: {e:#}\n{advice}"))
    };
    let mut new = [0; 32];
    getrandom::fill(&mut new).map_err(|e| anyhow!("cannot generate a random key: {e}"))?;
    let rotation = choose_rotation(&hosts.iter().map(read).collect::<Result<Vec<_>>>()?, new)?;

    let stages = [RotationStage::Prepare, RotationStage::Switch, RotationStage::Retire];
    let progress = Progress::steps("stages done", json);
    progress.of(stages.len() as u64);
    let result = stages.into_iter().try_for_each(|stage| {
        if stage != RotationStage::Prepare {
            std::thread::sleep(SETTLE_DELAY);
        }

        ensure!(key_holders(&read_conf()?) == hosts, "the cluster's hosts have changed");
        hosts
            .iter()
            .try_for_each(|host| send(host, Some((rotation, stage))).map(drop).context(host.clone()))?;
        progress.at(stage as u64);
        Ok(())
    });
    progress.done();
    result.map_err(|e| {
        anyhow!("{e:#}\nthe cluster keeps running, but may still accept the old key; run this command again")
    })?;
    if json {
        return Ok(t.json(&serde_json::json!({ "hosts": hosts }))?);
    }
    t.print(&format!("Replaced the cluster key on {}.\n", hosts.join(", ")));
    Ok(())
}
