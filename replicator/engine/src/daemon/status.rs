//! Describes resources for the daemon's status.

use base::shell_command;
use replicator_formats::wire::{ConnectionState, DiskState};

use crate::api::{self, ResourceStatus};

/// A one-line summary of a resource.
pub fn summary(resource: &ResourceStatus) -> String {
    let states = resource.volumes.iter().map(|v| format!("{} {}", v.device, v.state.disk));
    let states: Vec<String> = states.collect();
    let connection = resource.volumes.first().map_or(resource.connection_state(), |v| v.state.connection);
    format!("{}: {}, {connection}, {}", resource.name, resource.role(), states.join(", "))
}

/// What is wrong with a resource, and the command that repairs it.
pub fn problem(resource: &ResourceStatus) -> String {
    let name = &resource.name;
    let any = |is: fn(&api::VolumeStatus) -> bool| resource.volumes.iter().any(is);
    let advice =
        if let Some(violation) = resource.volumes.iter().find_map(|volume| volume.stopped_by.as_ref()) {
            format!(
                "has stopped because of a bug in Plinth ({violation}): report it, and run `{}` and `{}`",
                shell_command!("drbdadm down {}", name),
                shell_command!("drbdadm up {}", name)
            )
        } else if any(|volume| volume.is_resuming_primary) {
            "has suspended I/O until it knows whether its peer has taken over".to_owned()
        } else if any(|volume| volume.disk_stalled_seconds.is_some()) {
            format!(
                "has an unresponsive disk: check the disk, or run `{}`",
                shell_command!("drbdadm detach --force {}", name)
            )
        } else if let Some(volume) =
            resource.volumes.iter().find(|volume| volume.state.disk == DiskState::Diskless)
        {
            let operand =
                if resource.volumes.len() > 1 { format!("{name}/{}", volume.number) } else { name.clone() };
            format!(
                "is diskless on this node: once the disk works, run `{}`",
                shell_command!("drbdadm attach {}", operand)
            )
        } else if resource.has_split_brain() {
            "has a split brain, and cannot fail over until you discard one node's data".to_owned()
        } else if resource.connection_state() == ConnectionState::StandAlone {
            format!(
                "is not connected: unless it has a split brain, run `{}`",
                shell_command!("drbdadm connect {}", name)
            )
        } else if let Some(connection) =
            resource.connection.as_ref().filter(|connection| connection.state != ConnectionState::Connected)
        {
            format!("is not connected to its peer at {}: check that node and the network", connection.peer)
        } else {
            return format!(
                "{name} is out of sync or not connected; run `{}` for details",
                shell_command!("plinth replica explain {}", name)
            );
        };

    format!("{name} {advice}; run `{}` for details", shell_command!("plinth replica explain {}", name))
}
