//! The shell commands that have the effect of a step. Operators see them in a dry run and while a plan is applied.

use anyhow::{Result, bail};
use base::{ShellCommand, shell_command};
use pool_api::operations::{DiskAction, DiskRequest};
use replicator_cli::admin::ReplicaChange;

use crate::cluster::facts::EMPTY_CHECK_BYTES;
use crate::cluster::steps::{DaemonState, Step};

/// Holds a new cluster.conf until the cluster has adopted it.
const PENDING_CLUSTER_CONF: &str = "/etc/cluster/cluster.conf.next";

/// Quotes the words of a line, which are separated by spaces.
fn run(line: &str) -> String {
    ShellCommand::from_words(line.split(' ')).into()
}

fn write_file(path: &str, text: &str) -> String {
    format!("{}\n{}END", shell_command!("cat > {} <<'END'", path), tool::secret::hidden(text))
}

fn install_key(path: &str) -> String {
    shell_command!("install -D -m 600 KEY {}    # the same 32 random bytes on every host", path).into()
}

fn replica_command(change: ReplicaChange) -> &'static str {
    match change {
        ReplicaChange::CreateMetadata => "drbdadm -- --force create-md",
        ReplicaChange::Adjust | ReplicaChange::DropVolumes => "drbdadm adjust",
        ReplicaChange::Attach => "drbdadm attach",
        ReplicaChange::Detach | ReplicaChange::ReleaseVolumes => "drbdadm detach",
        ReplicaChange::SkipInitialSync => "drbdadm new-current-uuid --clear-bitmap",
        ReplicaChange::StartInitialSync => "drbdadm primary --force",
        ReplicaChange::Promote => "drbdadm primary",
        ReplicaChange::Demote => "drbdadm secondary",
        ReplicaChange::Grow => "drbdadm -- --assume-clean resize",
        ReplicaChange::EnableChecksums => "plinth replica integrity enable",
    }
}

fn pool_command(DiskRequest { pool, action, encryption, .. }: &DiskRequest) -> Result<String> {
    let options = match encryption.as_ref().map(|source| &source.credential) {
        Some(Some(name)) => format!(" --encrypt --key-credential {name}"),
        Some(None) => " --encrypt".to_owned(),
        None => String::new(),
    };

    Ok(run(&match action {
        DiskAction::Release => format!("plinth pool release {pool}"),
        DiskAction::FormatReplica(device) => format!("plinth pool format {pool} {device}{options}"),
        DiskAction::EraseReplica(disk) => format!("plinth pool erase {pool} {disk}"),
        other => bail!("{other:?} is not a setup step"),
    }))
}

/// The commands for `step`, with passwords masked.
pub fn commands(step: &Step) -> Result<Vec<String>> {
    Ok(match step {
        Step::WriteFile { path, text, .. } => vec![write_file(path, text)],
        Step::RemoveFile(path) => vec![run(&format!("rm {path}"))],
        Step::InstallCluster(files) => {
            let key = files.key.as_ref().map(|_| install_key(ha_engine::cluster::KEY_PATH));
            key.into_iter().chain([write_file(ha_engine::cluster::CONF_PATH, &files.conf)]).collect()
        }
        Step::AddWitnessKey { cluster, .. } => {
            vec![install_key(&format!("{}/{cluster}", ha_engine::cluster::witness::KEYS_DIR))]
        }
        Step::EnableDaemon => vec![run("systemctl enable plinthd.socket plinthd")],
        Step::StartDaemon { state, .. } => vec![match state {
            DaemonState::Running(pid) => run(&format!("kill -HUP {pid}")),
            DaemonState::StoppedUnit => run("systemctl enable --now plinthd"),
            DaemonState::Stopped => run("plinthd"),
        }],
        Step::FormatQuorumDisk { path, label } => {
            vec![shell_command!("echo y | mkqdisk -c {} -l {}", path, label).into()]
        }
        Step::WipeDisk { path, has_metadata, .. } => {
            let metadata = has_metadata.then(|| format!("drbdmeta --force - v08 {path} internal wipe-md"));
            let start =
                format!("dd if=/dev/zero of={path} bs={EMPTY_CHECK_BYTES} count=1 conv=notrunc,fsync");
            metadata.into_iter().chain([start]).map(|line| run(&line)).collect()
        }
        // No single command erases any disk without allocating a thin one.
        Step::Erase(_) => vec![format!("({})", step.description())],
        Step::InvalidateDisk(path) => vec![run(&format!("drbdmeta - v08 {path} internal invalidate"))],
        Step::CreateBlankVolume { path, .. } => {
            vec![run(&format!("drbdmeta --force - v08 {path} internal create-md"))]
        }
        Step::RetireDisk(path) => vec![run(&format!("drbdmeta - v08 {path} internal outdate"))],
        Step::Replica(replica, change) => {
            let volume = replica
                .volume
                .filter(|_| *change != ReplicaChange::Adjust)
                .map(|volume| format!("/{volume}"));
            vec![run(&format!("{} {}{}", replica_command(*change), replica.name, volume.unwrap_or_default()))]
        }
        Step::PoolDisk(request) => vec![pool_command(request)?],
        Step::UpdateCluster(text) => vec![
            write_file(PENDING_CLUSTER_CONF, text),
            run(&format!("ccs_tool update {PENDING_CLUSTER_CONF}")),
            run(&format!("rm {PENDING_CLUSTER_CONF}")),
        ],
        Step::CleanUp(resource) => vec![run(&format!("pcs resource cleanup {resource}"))],
        Step::WaitForQuorum => vec![run("cman_tool wait -q -t 120")],
        Step::WaitForPeer(replica) => vec![run(&format!(
            "drbdsetup wait-connect {} --wfc-timeout=120 --degr-wfc-timeout=120 --outdated-wfc-timeout=120",
            replica.minor
        ))],
        Step::ForgetDisks(_) | Step::WaitForService(_) => Vec::new(),
    })
}
