//! `drbdsetup status`

use std::fmt::Write as _;

use replicator_core::peer::state_rules::is_suspended;
use replicator_formats::wire::{ConnectionState as Conn, ReplicaState};

use super::{connection, events, format_local_time, replication, resync_suspended, suspended};
use crate::api::{ResourceStatus, VolumeStatus};

/// The level of detail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StatusStyle {
    /// Also print fields that have their usual values.
    pub verbose: bool,
    /// Print the counters.
    pub statistics: bool,
}

/// Prints a resource's paragraph, followed by an empty line.
pub fn status(resource: &ResourceStatus, style: StatusStyle) -> String {
    let StatusStyle { verbose, statistics } = style;
    let mut out = format!("{} role:{}", resource.name, resource.role());
    let suspended_volume =
        resource.volumes.iter().find(|v| is_suspended(&v.state)).or(resource.volumes.first());
    let reasons = suspended_volume.map_or_else(|| "no".to_owned(), |v| suspended(&v.state));

    if verbose || reasons != "no" {
        let _ = write!(out, " suspended:{reasons}");
    }

    if statistics {
        let _ = write!(out, "\n   {}", events::resource_statistics(resource));
    }

    out.push('\n');

    // Omit the volume number if the resource has only volume 0.
    let is_named = verbose || !matches!(resource.volumes.as_slice(), [only] if only.number == 0);
    let name = |v: &VolumeStatus| if is_named { format!("volume:{} ", v.number) } else { String::new() };

    for v in &resource.volumes {
        let minor = if verbose { format!("minor:{} ", v.minor) } else { String::new() };
        let _ = write!(out, "  {}{minor}disk:{}", name(v), v.state.disk);

        if statistics {
            let _ = write!(out, "\n     {}", events::device_statistics(v));
        }

        out.push('\n');
        for suspension in &v.suspensions {
            // DRBD has no such line. Each field must be one word, like the fields on the other lines.
            let [since, until] =
                [suspension.since, suspension.until].map(|at| format_local_time(at).replace(' ', "T"));
            let program = suspension.command.split(' ').next().unwrap_or_default();
            let (name, pid) =
                suspension.caller.as_ref().map_or((program, suspension.pid), |(name, pid)| (name, *pid));
            let name = name.replace(|c: char| c.is_whitespace() || c == ':', "_");
            let _ = writeln!(out, "    suspended-by:{name}[{pid}] since:{since} until:{until}");
        }
    }

    let state = resource.connection_state();
    if state > Conn::StandAlone {
        write_peer(&mut out, resource, style, &name);
    }

    out.push('\n');
    out
}

fn write_peer(
    out: &mut String,
    resource: &ResourceStatus,
    style: StatusStyle,
    name: &dyn Fn(&VolumeStatus) -> String,
) {
    let StatusStyle { verbose, statistics } = style;
    let state = resource.connection_state();
    let is_connected = state >= Conn::Connected;
    out.push_str("  peer");

    if verbose || !is_connected {
        let _ = write!(out, " connection:{}", connection(state));
    }

    if verbose || is_connected {
        let _ = write!(out, " role:{}", resource.peer_role());
    }

    if let Some(link) = resource.connection.as_ref().filter(|_| verbose) {
        out.push_str(&events::connection_statistics(link));
    }

    out.push('\n');
    for v in resource.volumes.iter().filter(|_| verbose || is_connected) {
        let ReplicaState { connection, peer_disk, .. } = v.state;
        let _ = write!(out, "    {}replication:{} peer-disk:{peer_disk}", name(v), replication(connection));

        if let Some(progress) = v.progress {
            // Never show 100% before the end.
            let _ = write!(out, " done:{:.2}", (progress.ratio() * 100.0).min(99.99));
        }

        let paused = resync_suspended(&v.state);
        if verbose || paused != "no" {
            let _ = write!(out, " resync-suspended:{paused}");
        }

        if statistics {
            let _ = write!(out, "\n       {}", events::peer_device_statistics(v));
        }

        out.push('\n');
    }
}
