//! `drbd-overview`: one line for each device, in the layout of drbd-utils 8.4.

use std::fmt::Write;
use std::path::Path;

use replicator_engine::api::{ResourceStatus, op};
use runtime::service;
use runtime::service::mounts::MountEntry;
use tool::{ExitError, Terminal};

const USAGE: &str = "Usage: drbd-overview

Show the connection state, roles, disk states and mount point of each replicated device that is up.
";

fn format_devices(resources: &[ResourceStatus], mounts: &[MountEntry]) -> String {
    let mut volumes = Vec::from_iter(
        resources.iter().flat_map(|resource| resource.volumes.iter().map(move |volume| (resource, volume))),
    );
    volumes.sort_by_key(|(_, volume)| volume.minor);

    let mut text = String::new();
    for (resource, volume) in volumes {
        let state = volume.state;
        let node = Path::new(&volume.device).canonicalize().ok();
        let mount = mounts.iter().find(|mount| {
            mount.source == Path::new(&volume.device)
                || node.is_some() && mount.source.canonicalize().ok() == node
        });

        let _ = writeln!(
            text,
            "{:>3}:{}/{}  {} {}/{} {}/{} {}",
            volume.minor,
            resource.name,
            volume.number,
            state.connection,
            state.role,
            state.peer,
            state.disk,
            state.peer_disk,
            mount.map(|mount| format!("{} {}", mount.at.display(), mount.kind)).unwrap_or_default()
        );
    }

    text
}

fn show(t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let resources = tool::query::<op::View>(&t.root).map_err(|error| error.to_string())?;
    let mounts = service::mounts::all().map_err(|error| format!("/proc/self/mountinfo: {error}"))?;

    t.print(&format_devices(&resources, &mounts));
    Ok(0)
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    match args.get(1).map(String::as_str) {
        None => {
            let result = show(t);
            t.finish("drbd-overview", result)
        }
        Some("-h" | "--help") => {
            t.print(USAGE);
            0
        }
        Some(_) => {
            t.print_stderr(USAGE);
            1
        }
    }
}
