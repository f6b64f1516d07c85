//! `plinth explain`: shows what backs a device, and why its requests are waiting.

use std::ffi::OsString;

use anyhow::{Result, bail};
use clap::Parser;
use clvm_engine::api::{ActiveVolume, ListVolumes};
use clvm_engine::daemon::VolumeStatus;
use initiator_engine::api::{DiskView, SessionView};
use initiator_engine::local::operations::ListSessions;
use replicator_engine::api::{ResourceStatus, op};
use tool::size;

use super::common::{CommonArgs, command, print_json};
use super::status::evicted_text;
use crate::node::status::{DaemonStatus, GetStatus};

/// Show what backs a device and, if its requests are waiting, why
#[derive(Debug, Parser)]
#[command(name = "plinth explain", version)]
struct Arguments {
    /// A device listed by `plinth devices`, or the path of a block device
    device: String,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    command("explain", arguments, |a: Arguments| {
        let status = a.common.query::<GetStatus>()?;
        let sessions: Vec<SessionView> = match status.sessions.is_empty() {
            true => Vec::new(),
            false => a.common.query::<ListSessions>()?,
        };

        let path = std::fs::canonicalize(&a.device).unwrap_or_else(|_| a.device.clone().into());
        let replicas: Vec<ResourceStatus> = match status.sections.contains_key("Replicas") {
            true => a.common.query::<op::View>()?,
            false => Vec::new(),
        };

        let active_volumes = match status.sections.contains_key("Volumes") {
            true => a.common.query::<ListVolumes>()?,
            false => Vec::new(),
        };

        let lines = explain(&status, (&sessions, &replicas, &active_volumes), &a.device, &path)?;
        if a.common.json {
            return print_json(&lines);
        }

        for line in lines.iter() {
            println!("{line}");
        }
        Ok(())
    })
}

fn explain(
    status: &DaemonStatus,
    (sessions, replicas, active_volumes): (&[SessionView], &[ResourceStatus], &[ActiveVolume]),
    device: &str,
    path: &std::path::Path,
) -> Result<Vec<String>> {
    let attachment = status.attachments.iter().find(|a| a.name == device || a.path == path);
    let name = attachment.map_or(device, |a| a.name.as_str());
    let disk = status.disks.iter().find(|d| d.matches_name(name));
    let volume_lines = VolumeStatus::status_lines(active_volumes, name);
    let mut lines = Vec::new();

    if let Some(a) = attachment {
        lines.push(format!("{} is {}", a.path.display(), a.name));
        if a.waiting {
            lines.push("The backing device is missing, so requests wait until it returns. To stop waiting, run `plinth detach --force`.".into());
        }
    }

    for resource in replicas {
        if let Some(volume) = resource.volumes.iter().find(|volume| volume.device == name) {
            lines.push(format!(
                "{name} is volume {} of the replicated resource {}",
                volume.number, resource.name
            ));

            lines.extend(replicator_cli::explain_resource(resource));
            return Ok(lines);
        }
    }

    if let Some(disk) =
        status.remotes.iter().find(|r| r.names.iter().any(|alias| remote::is_same(alias, name)))
    {
        lines.push(format!("{name} ({}) is {}", size::text(disk.size_bytes), disk.description));
        lines.push(
            disk.problem.as_ref().map_or("The disk is available.".into(), |reason| {
                format!("The disk is unavailable: {reason}.")
            }),
        );

        return Ok(lines);
    }

    let problems = device_problems(status, name);
    let is_awaited = remote::is_name(name) && !problems.is_empty();

    match disk {
        None if is_awaited => {}
        Some(disk) => lines.extend(explain_disk(disk, sessions)),
        // Not an iSCSI disk. It may be a logical volume, or a device that the node had before an eviction.
        None if !volume_lines.is_empty() => lines.extend(volume_lines),
        None if attachment.is_none() && status.evicted.is_some() => {
            lines.push(format!("{device}: this node currently has no such device."));
            lines.extend(status.evicted.as_ref().map(evicted_text));
        }
        None if attachment.is_none() => {
            bail!("{device}: no device with this name on this node; run `plinth devices` to list them")
        }
        None => {}
    }

    // Add the device's other problems, such as a start that is still being retried or a failed attach.
    if disk.is_none() {
        lines.extend(problems);
    }
    Ok(lines)
}

/// The problems that are about the device `name`.
fn device_problems(status: &DaemonStatus, name: &str) -> Vec<String> {
    status
        .degraded
        .iter()
        .filter(|problem| status.problem_subjects.is_about(problem, name))
        .cloned()
        .collect()
}

fn explain_disk(disk: &DiskView, sessions: &[SessionView]) -> Vec<String> {
    let mut lines = vec![format!(
        "{} is a {} disk ({} {})",
        disk.device,
        size::text(disk.size_bytes),
        disk.vendor,
        disk.product
    )];

    let mut max_timeout: Option<i32> = Some(0);
    for p in &disk.paths {
        let session = sessions.iter().find(|s| s.sid == p.sid);
        let reason = session
            .and_then(|s| s.down_reason.as_deref())
            .map(|reason| format!(": {reason}"))
            .unwrap_or_default();

        lines.push(format!("  path {} (session {}, LUN {}): {}{reason}", p.portal, p.sid, p.lun, p.state));
        let timeout = session.map_or(0, |s| s.connect.limits.replacement_timeout);
        max_timeout = max_timeout.filter(|_| timeout >= 0).map(|longest| longest.max(timeout));
    }

    let usable_paths = disk.paths.iter().filter(|p| p.is_usable()).count();
    let in_flight: u32 = disk.paths.iter().map(|p| p.commands).sum();
    lines.push(match (usable_paths, max_timeout) {
        (0, Some(seconds)) => format!(
            "All paths are down. Requests wait for up to {seconds} s after the failure (replacement_timeout), and then fail until a \
             path recovers."
        ),
        (0, None) => "All paths are down. Requests wait until a path recovers (replacement_timeout is -1).".into(),
        _ => format!("The disk is available; {in_flight} commands are in flight."),
    });
    lines
}

#[cfg(test)]
mod tests {
    use initiator_engine::api::PathView;

    use super::*;
    use crate::node::status::{EvictionRecord, ProblemSubjects};

    fn disk(state: &str) -> DiskView {
        let path = PathView {
            sid: 1,
            lun: 1,
            portal: "10.0.0.1:3260".into(),
            state: state.into(),
            access: "active/optimized".into(),
            commands: 3,
            done: 0,
            failed: 0,
        };
        DiskView {
            device: "/dev/disk/by-id/scsi-3600".into(),
            aliases: Vec::new(),
            id: 0,
            wwid: "3600".into(),
            vendor: "IET".into(),
            product: "VIRTUAL-DISK".into(),
            size_bytes: 1 << 30,
            paths: vec![path],
        }
    }

    #[test]
    fn problems_are_selected_by_text_only_for_the_previous_release() {
        let mut subjects = ProblemSubjects::default();
        let matching = subjects.device("/dev/vg/lv1", "the volume is missing".into());
        let other = subjects.device("/dev/vg/lv10", "/dev/vg/lv10 is missing".into());
        let degraded = vec![matching.clone(), other.clone()];
        let status = DaemonStatus { degraded, problem_subjects: subjects, ..DaemonStatus::default() };
        let mut reply = serde_json::to_value(&status).unwrap();
        let select = |reply: &serde_json::Value| {
            device_problems(&serde_json::from_value(reply.clone()).unwrap(), "/dev/vg/lv1")
        };

        assert_eq!(select(&reply), [matching.as_str()]);
        reply["problem_subjects"][&other] = serde_json::json!({ "kind": "added_later", "id": 7 });
        assert_eq!(select(&reply), [matching.as_str()]);

        reply["problem_subjects"] = serde_json::json!({});
        assert!(select(&reply).is_empty());
    }

    #[test]
    fn probe_problems_are_selected_by_each_of_their_devices() {
        let probe = runtime::health::Probe::new(runtime::health::ProbeSubject {
            name: "the mirror of /dev/c".into(),
            scope: runtime::health::FailureScope::Report,
            stall_timeout: std::time::Duration::MAX,
            remedy: String::new(),
        });

        let device = |name: &str| runtime::health::StorageId::Device(name.into());
        let mut reading =
            probe.about(device("/dev/a")).about(device("/dev/b")).read(std::time::Instant::now());
        reading.failure = Some("it failed".into());

        let mut status = DaemonStatus::default();
        status.add_probe_problems(&runtime::health::Verdict { readings: vec![reading] });

        let counts = ["/dev/a", "/dev/b", "/dev/c"].map(|name| device_problems(&status, name).len());
        assert_eq!(counts, [1, 1, 0]);
    }

    #[test]
    fn explain_reports_why_a_device_is_waiting() {
        let status = |disk| DaemonStatus {
            disks: vec![disk],
            attachments: vec![attach::Attachment {
                name: "/dev/disk/by-id/scsi-3600".into(),
                path: "/dev/loop7".into(),
                backend: attach::Backend::Fuse,
                read_only: false,
                waiting: false,
            }],
            ..DaemonStatus::default()
        };

        let explain_device = |s: &DaemonStatus, device: &str| {
            explain(s, (&[], &[], &[]), device, std::path::Path::new(device))
        };
        let lines = explain_device(&status(disk("active")), "/dev/loop7").unwrap();

        assert_eq!(lines[0], "/dev/loop7 is /dev/disk/by-id/scsi-3600");
        assert_eq!(lines.last().unwrap(), "The disk is available; 3 commands are in flight.");

        let lines = explain_device(&status(disk("failed")), "3600").unwrap();
        assert!(lines.last().unwrap().starts_with("All paths are down. Requests wait"), "{lines:?}");
        assert!(
            explain_device(&status(disk("failed")), "/dev/sda")
                .unwrap_err()
                .to_string()
                .contains("plinth devices")
        );

        let reason = "the storage refuses this node".to_owned();
        let evicted =
            Some(EvictionRecord { incarnation: "c/1/3/7".into(), unix: 0, reason, has_rejoined: true });
        let lines =
            explain_device(&DaemonStatus { evicted, ..status(disk("active")) }, "/dev/loop8").unwrap();

        assert!(
            lines[1].contains("was evicted") && lines[1].contains("It has rejoined the cluster"),
            "{lines:?}"
        );
    }
}
