//! Explains a state by running the corresponding command and returning its output.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};

use crate::api::{ExplainTopic, Explanation, TopicKind};
use crate::report::HostReport;
use crate::status_cache::StatusCache;
use crate::{lock, pollers, run_blocking};

/// The timeout for a command that is read-only or only starts an operation.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
const TEXT_CHARS_MAX: usize = 100_000;

/// The command for a topic, and the subsystem that it queries.
fn command(ExplainTopic { kind, name, .. }: &ExplainTopic) -> (Vec<&str>, &'static str) {
    match kind {
        TopicKind::Host => (vec!["plinth", "status"], pollers::STATUS),
        TopicKind::Cluster => (vec!["plinth", "cluster", "explain"], pollers::CLUSTER),
        TopicKind::Node => (vec!["plinth", "cluster", "explain", name], pollers::CLUSTER),
        TopicKind::Service => (vec!["plinth", "service", "explain", name], pollers::SERVICES),
        TopicKind::Replica => (vec!["plinth", "replica", "explain", name], pollers::REPLICAS),
        TopicKind::VolumeGroup => (vec!["vgdisplay", "--readonly", "-v", name], pollers::VOLUMES),
        TopicKind::FileSystem => (vec!["plinth", "gfs2", "status"], pollers::MOUNTS),
        TopicKind::Locks => (vec!["plinth", "dlm", "explain"], pollers::LOCKS),
        TopicKind::Device => (vec!["plinth", "explain", name], pollers::STATUS),
        TopicKind::Target => (vec!["tgtadm", "--mode", "target", "--op", "show"], pollers::TARGETS),
        TopicKind::Balancer => (vec!["plinth", "lvs", "status"], pollers::BALANCERS),
    }
}

/// Extracts one target's section from tgtadm's output, without the CHAP user names.
fn filter_by_target(output: &str, name: &str) -> String {
    let is_heading = |line: &str| line.starts_with("Target ");
    let mut lines =
        output.lines().skip_while(|line| !(is_heading(line) && line.ends_with(&format!(": {name}"))));
    let Some(heading) = lines.next() else { return format!("Target {name} no longer exists.\n") };
    let mut is_account = false;

    let is_shown = |line: &&str| {
        if !line.starts_with("        ") {
            is_account = line.trim() == "Account information:";
        }
        !is_account
    };

    let section = lines.take_while(|line| !is_heading(line)).filter(is_shown);
    std::iter::once(heading).chain(section).flat_map(|line| [line, "\n"]).collect()
}

/// The reply to a cluster that this host only serves. A command's output could name other clusters.
pub fn referral(topic: &ExplainTopic) -> Explanation {
    Explanation {
        machine: topic.host.clone(),
        command: base::ShellCommand::from_words(command(topic).0).into(),
        text: "This server is not a node of your cluster. Run the command on it, or use its own web UI."
            .into(),
    }
}

pub async fn run(cache: &Arc<StatusCache>, topic: ExplainTopic) -> Result<Explanation> {
    if topic.name.starts_with('-') || !HostReport::of(cache, &topic.host).has(&topic) {
        bail!("{} has no object of this kind named {:?}", topic.host, topic.name);
    }

    // If the poller's request is already blocked, another request would block too.
    let block_reason =
        lock(&cache.facts).disk_read_block_reason().filter(|_| topic.kind == TopicKind::VolumeGroup);
    if let Some(reason) = block_reason.or_else(|| cache.unresponsive_subsystems().remove(command(&topic).1)) {
        bail!(reason);
    }

    let permit = Arc::clone(&cache.explain_permits).try_acquire_owned();
    let permit =
        permit.map_err(|_| anyhow!("too many explain commands are running; try again in a moment"))?;
    let cache = Arc::clone(cache);

    run_blocking(move || {
        let _permit = permit;
        let (argv, _) = command(&topic);

        // A non-zero exit code only reflects the state, which the text also describes.
        let (succeeded, output) = cache.run(&argv, COMMAND_TIMEOUT)?;
        let output = if topic.kind == TopicKind::Target && succeeded {
            filter_by_target(&output, &topic.name)
        } else {
            output
        };

        let text = output.chars().take(TEXT_CHARS_MAX).collect();
        Ok(Explanation {
            machine: topic.host.clone(),
            command: base::ShellCommand::from_words(&argv).into(),
            text,
        })
    })
    .await
}
