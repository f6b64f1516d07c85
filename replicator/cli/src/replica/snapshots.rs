//! `plinth replica snapshots`: divergence snapshots, which retain data that was discarded after a split brain.

use attach::api::{Attach, AttachRequest};
use base::shell_command;
use clap::Subcommand;
use replicator_engine::api::{DivergenceSnapshot, DivergenceSnapshots, DropSnapshotRequest, op};
use runtime::control::{ControlClient, Operation};
use serde_json::Value;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Table, Terminal, size, time};

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Attach a snapshot as a read-only block device of this host, to copy data from, and print its path. Remove the device with
    /// `plinth detach`
    Attach {
        /// The snapshot's ID, as listed by `plinth replica snapshots`
        id: u32,
    },
    /// Delete a snapshot; its data cannot be recovered
    Drop {
        /// The snapshot's ID, as listed by `plinth replica snapshots`
        id: u32,
    },
}

/// This node's snapshots.
pub(super) fn all(t: &Terminal<'_>) -> Result<DivergenceSnapshots, ExitError> {
    Ok(tool::query::<op::ListSnapshots>(&t.root)?)
}

pub(super) fn run(
    command: Option<&SnapshotCommand>,
    json: bool,
    t: &mut Terminal<'_>,
) -> Result<i32, ExitError> {
    match command {
        Some(SnapshotCommand::Attach { id }) => attach(*id, json, t)?,
        Some(SnapshotCommand::Drop { id }) => {
            tool::request::<op::DropSnapshot>(
                &t.root,
                &DropSnapshotRequest { id: *id },
                LONG_REQUEST_TIMEOUT,
            )?;
        }
        None if json => t.json(&all(t)?)?,
        None => t.print(&table(&all(t)?)),
    }
    Ok(0)
}

/// Attaches a snapshot with the same request as `plinth attach`.
fn attach(id: u32, json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let snapshots = all(t)?;
    let Some(snapshot) = snapshots.snapshots.iter().find(|snapshot| snapshot.id == id) else {
        return Err(format!(
            "divergence snapshot {id} does not exist; run `plinth replica snapshots` to list the snapshots"
        )
        .into());
    };

    if snapshot.disk.is_none() && !snapshot.is_copy_stopped {
        let resource = &snapshot.resource;
        let reason = "its unchanged blocks are stored on the original disk";
        return Err(match &snapshot.other_disk {
            Some(other) => format!(
                "cannot read snapshot {id}: {reason}, but {resource} now has a different disk, or new metadata on the same disk: {other}"
            ),
            None => format!(
                "cannot read snapshot {id} yet: {reason}, which has not been attached since the daemon started; run `{}`", shell_command!("drbdadm up {}", resource)),
        }
        .into());
    }

    let body = AttachRequest { name: snapshot.device.clone(), backend: None, read_only: true };

    // Keep the reply as untyped JSON, because a daemon of another release may send different fields.
    let reply: Value = ControlClient::connect(&t.root)?.call(Attach::NAME, &body, LONG_REQUEST_TIMEOUT)?;
    if json {
        return Ok(t.json(&reply)?);
    }

    t.print(&format!("{}\n", reply["path"].as_str().unwrap_or_default()));
    if !snapshot.is_complete {
        let _ = writeln!(
            t.err,
            "snapshot {id} is incomplete: {}. Reads of missing data fail with an error",
            state(snapshot)
        );
    }

    Ok(())
}

/// Describes a snapshot's state, such as missing data.
fn state(snapshot: &DivergenceSnapshot) -> String {
    match snapshot {
        v if v.is_copy_stopped => "only copied blocks remain".to_owned(),
        v if v.missing_bytes > 0 => format!("{} missing", size::text(v.missing_bytes)),
        v if v.other_disk.is_some() => "its disk was replaced".to_owned(),
        v if v.disk.is_none() => "its disk is not attached".to_owned(),
        _ => "complete".to_owned(),
    }
}

fn table(snapshots: &DivergenceSnapshots) -> String {
    let problems: String = snapshots.problems.iter().map(|problem| format!("{problem}\n")).collect();
    if snapshots.snapshots.is_empty() {
        return format!("no divergence snapshots\n{problems}");
    }

    let heading = ["ID", "VOLUME", "DISCARDED", "SIZE", "LOCAL ONLY", "COPIED", "STATE", "DEVICE"];
    let mut table = Table::new(heading).align_right(0).align_right(3).align_right(4).align_right(5);
    table.extend(snapshots.snapshots.iter().map(|v| {
        [
            v.id.to_string(),
            format!("{}/{}", v.resource, v.volume),
            time::iso(v.taken_at),
            size::text(v.size_bytes),
            size::text(v.diverged_bytes),
            size::text(v.copied_bytes),
            state(v),
            v.device.clone(),
        ]
    }));

    format!("{table}{problems}")
}

/// Explains a resource's snapshots.
pub(super) fn explain(snapshots: &DivergenceSnapshots, resource: &str) -> Vec<String> {
    let of_resource = snapshots.snapshots.iter().filter(|snapshot| snapshot.resource == resource);
    let mut sentences: Vec<String> = of_resource
        .map(|v| {
            let missing = if v.is_complete { String::new() } else { format!(" It is incomplete: {}.", state(v)) };
            let id = v.id;
            let drop_hint = format!("`{}` to delete it", shell_command!("plinth replica snapshots drop {}", v.id));

            let advice = match v {
                v if v.other_disk.is_some() => format!("It cannot be read without its disk; run {drop_hint}."),
                v if v.is_copy_stopped => format!("Run `{}` to read what remains, or {drop_hint}.", shell_command!("plinth replica snapshots attach {}", id)),
                _ => format!(
                    "Run `{}` to read it, or {drop_hint}. Until you delete it, the first write to each part of \
                     the disk is slower.", shell_command!("plinth replica snapshots attach {}", id)),
            };

            format!(
                "{resource}/{}: The data that this node discarded at {} is retained as divergence snapshot {id}; {} of it never \
                 reached the peer.{missing} {advice}",
                v.volume,
                time::iso(v.taken_at),
                size::text(v.diverged_bytes),
            )
        })
        .collect();

    let problems =
        snapshots.resource_problems.iter().flatten().filter(|problem| problem.resource == resource);
    sentences.extend(problems.map(|problem| problem.message.clone()));
    sentences
}

#[cfg(test)]
mod tests {
    use replicator_engine::api::ResourceProblem;

    use super::*;

    #[test]
    fn problems_are_selected_by_resource_and_not_by_text() {
        let message = "r1/0 is mentioned first".to_owned();
        let snapshots = DivergenceSnapshots {
            snapshots: Vec::new(),
            problems: vec![message.clone()],
            resource_problems: Some(vec![ResourceProblem {
                resource: "r0".into(),
                message: message.clone(),
            }]),
        };

        assert_eq!((explain(&snapshots, "r0"), explain(&snapshots, "r1")), (vec![message], Vec::new()));
    }

    #[test]
    fn snapshot_listing_shows_location_and_missing_data() {
        let snapshot = DivergenceSnapshot {
            id: 3,
            resource: "r0".into(),
            volume: 1,
            device: "/dev/drbd7-kept-3".into(),
            generation: "FE6A24C104CC8244".into(),
            taken_at: 1_800_000_000,
            diverged_bytes: 4 << 20,
            size_bytes: 8 << 30,
            copied_bytes: 3 << 20,
            missing_bytes: 0,
            is_copy_stopped: false,
            is_complete: true,
            disk: Some("/dev/vg0/r0".into()),
            other_disk: None,
            file: "/var/lib/plinth/kept/3".into(),
        };

        let short =
            DivergenceSnapshot { id: 4, missing_bytes: 65536, is_complete: false, ..snapshot.clone() };
        let problems = vec!["r0/1: this node's data is NOT retained: no space".to_owned()];
        let resource_problems =
            Some(vec![ResourceProblem { resource: "r0".into(), message: problems[0].clone() }]);
        let snapshots = DivergenceSnapshots { snapshots: vec![snapshot, short], problems, resource_problems };
        let text = table(&snapshots);

        for expected in ["r0/1", "complete", "64.0 KiB missing", "/dev/drbd7-kept-3", "NOT retained"] {
            assert!(text.contains(expected), "{expected}: {text}");
        }

        let sentences = explain(&snapshots, "r0").join("\n");
        assert!(
            sentences.contains("`plinth replica snapshots drop 3`")
                && sentences.contains("incomplete: 64.0 KiB missing"),
            "{sentences}"
        );

        let replaced = DivergenceSnapshot {
            id: 5,
            is_complete: false,
            disk: None,
            other_disk: Some("/dev/sdc".into()),
            ..snapshots.snapshots[0].clone()
        };

        let sentences =
            explain(&DivergenceSnapshots { snapshots: vec![replaced], ..Default::default() }, "r0").concat();
        assert!(
            sentences.contains("its disk was replaced") && !sentences.contains("snapshots attach"),
            "{sentences}"
        );
        assert_eq!((explain(&snapshots, "r1").len(), explain(&snapshots, "r0").len()), (0, 3));
    }
}
