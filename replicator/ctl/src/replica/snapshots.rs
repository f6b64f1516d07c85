//! `plinth replica kept`: divergence snapshots, which retain data that was discarded after a split brain.

use attach::api::{Attach, AttachRequest};
use clap::Subcommand;
use control::{ControlClient, Operation};
use replicator_engine::api::{DivergenceSnapshot, DivergenceSnapshots, DropSnapshotRequest, op};
use serde_json::Value;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Table, Terminal, size, time};

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// make a block device of this machine that has a version's data, to copy from, and print its path. It cannot be written to;
    /// `plinth detach` takes it away
    Attach {
        /// its number, as `plinth replica kept` lists it
        id: u32,
    },
    /// delete a version; its blocks cannot be brought back
    Drop {
        /// its number, as `plinth replica kept` lists it
        id: u32,
    },
}

/// This node's snapshots.
pub(super) fn all(t: &Terminal<'_>) -> Result<DivergenceSnapshots, ExitError> {
    Ok(tool::query::<op::ListSnapshots>(&t.root)?)
}

/// Runs the command.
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
    let kept = all(t)?;
    let Some(version) = kept.versions.iter().find(|version| version.id == id) else {
        return Err(format!("there is no kept version {id}; `plinth replica kept` lists them").into());
    };
    if version.disk.is_none() && !version.is_cut_off {
        let (resource, begin) = (&version.resource, "what was not overwritten is read from its disk");
        return Err(match &version.other_disk {
            Some(other) => format!(
                "version {id} cannot be read: {begin}, and {resource} has another one now, or new metadata on the same: {other}"
            ),
            None => format!(
                "version {id} cannot be read yet: {begin}, which nobody attached since the daemon started: `drbdadm up {resource}`"
            ),
        }
        .into());
    }
    let body = AttachRequest { name: version.device.clone(), backend: None, read_only: true };
    // Pass the reply through, because the daemon may be another release with other fields.
    let made: Value = ControlClient::connect(&t.root)?.call(Attach::NAME, &body, LONG_REQUEST_TIMEOUT)?;
    if json {
        return Ok(t.json(&made)?);
    }
    t.print(&format!("{}\n", made["path"].as_str().unwrap_or_default()));
    if !version.is_whole {
        let _ = writeln!(t.err, "version {id} is not whole: {}. That reads as an error", state(version));
    }
    Ok(())
}

/// Describes a snapshot's state, such as missing data.
fn state(version: &DivergenceSnapshot) -> String {
    match version {
        v if v.is_cut_off => "only what was copied".to_owned(),
        v if v.missing_bytes > 0 => format!("{} missing", size::text(v.missing_bytes)),
        v if v.other_disk.is_some() => "its disk was replaced".to_owned(),
        v if v.disk.is_none() => "its disk is not attached".to_owned(),
        _ => "whole".to_owned(),
    }
}

fn table(kept: &DivergenceSnapshots) -> String {
    let problems: String = kept.problems.iter().map(|problem| format!("{problem}\n")).collect();
    if kept.versions.is_empty() {
        return format!("no data are kept that were given up\n{problems}");
    }
    let heading = ["ID", "VOLUME", "GIVEN UP", "SIZE", "ONLY HERE", "COPIED", "STATE", "DEVICE"];
    let mut table = Table::new(heading).right(0).right(3).right(4).right(5);
    table.extend(kept.versions.iter().map(|v| {
        [
            v.id.to_string(),
            format!("{}/{}", v.resource, v.volume),
            time::iso(v.taken_at),
            size::text(v.size_bytes),
            size::text(v.own_bytes),
            size::text(v.copied_bytes),
            state(v),
            v.device.clone(),
        ]
    }));
    format!("{table}{problems}")
}

/// Explains a resource's snapshots.
pub(super) fn explain(kept: &DivergenceSnapshots, resource: &str) -> Vec<String> {
    let of_it = kept.versions.iter().filter(|version| version.resource == resource);
    let mut said: Vec<String> = of_it
        .map(|v| {
            let missing = if v.is_whole { String::new() } else { format!(" It is not whole: {}.", state(v)) };
            let (id, drop) = (v.id, format!("`plinth replica kept drop {}` deletes them", v.id));
            let advice = match v {
                v if v.other_disk.is_some() => format!("They cannot be read without their disk; {drop}."),
                v if v.is_cut_off => format!("`plinth replica kept attach {id}` makes the rest readable, {drop}."),
                _ => format!(
                    "`plinth replica kept attach {id}` makes them readable, {drop}; until then, what is written first to each part of the disk takes longer."
                ),
            };
            format!(
                "{resource}/{}: the data that this node gave up at {} are kept as version {id}; the peer never had {} of them.{missing} {advice}",
                v.volume,
                time::iso(v.taken_at),
                size::text(v.own_bytes),
            )
        })
        .collect();
    said.extend(problems_of(kept, resource));
    said
}

/// The messages of the problems that concern `resource`.
fn problems_of(snapshots: &DivergenceSnapshots, resource: &str) -> Vec<String> {
    let Some(problems) = &snapshots.resource_problems else {
        return problems_from_previous_release(&snapshots.problems, resource);
    };
    problems
        .iter()
        .filter(|problem| problem.resource == resource)
        .map(|problem| problem.message.clone())
        .collect()
}

/// The previous release's daemon names the resource only at the start of the message.
fn problems_from_previous_release(messages: &[String], resource: &str) -> Vec<String> {
    let prefix = format!("{resource}/");
    messages.iter().filter(|message| message.starts_with(&prefix)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use replicator_engine::api::ResourceProblem;

    use super::*;

    #[test]
    fn problems_are_selected_by_resource_and_not_by_text() {
        let message = "r1/0 is mentioned first".to_owned();
        let snapshots = DivergenceSnapshots {
            versions: Vec::new(),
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
        let version = DivergenceSnapshot {
            id: 3,
            resource: "r0".into(),
            volume: 1,
            device: "/dev/drbd7-kept-3".into(),
            generation: "FE6A24C104CC8244".into(),
            taken_at: 1_800_000_000,
            own_bytes: 4 << 20,
            size_bytes: 8 << 30,
            copied_bytes: 3 << 20,
            missing_bytes: 0,
            is_cut_off: false,
            is_whole: true,
            disk: Some("/dev/vg0/r0".into()),
            other_disk: None,
            file: "/var/lib/plinth/kept/3".into(),
        };
        let short = DivergenceSnapshot { id: 4, missing_bytes: 65536, is_whole: false, ..version.clone() };
        let problems = vec!["r0/1: this node's data are NOT kept: no space".to_owned()];
        let kept = DivergenceSnapshots { versions: vec![version, short], problems, resource_problems: None };
        let text = table(&kept);
        for said in ["r0/1", "whole", "64.0 KiB missing", "/dev/drbd7-kept-3", "NOT kept"] {
            assert!(text.contains(said), "{said}: {text}");
        }
        let said = explain(&kept, "r0").join("\n");
        assert!(
            said.contains("`plinth replica kept drop 3`") && said.contains("not whole: 64.0 KiB missing"),
            "{said}"
        );
        let replaced = DivergenceSnapshot {
            id: 5,
            is_whole: false,
            disk: None,
            other_disk: Some("/dev/sdc".into()),
            ..kept.versions[0].clone()
        };
        let said =
            explain(&DivergenceSnapshots { versions: vec![replaced], ..Default::default() }, "r0").concat();
        assert!(said.contains("its disk was replaced") && !said.contains("kept attach"), "{said}");
        assert_eq!((explain(&kept, "r1").len(), explain(&kept, "r0").len()), (0, 3));
    }
}
