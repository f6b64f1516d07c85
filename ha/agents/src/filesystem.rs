//! File systems: rgmanager's three types are `ocf:plinth:Filesystem` with other names for its parameters.

use std::time::Instant;

use ha_conf::rm::Operation;
use ha_manager::agent::{Call, Code};

use crate::parameters::{Done, given};
use crate::scripts::{remembering, service};
use crate::started::Started;
use crate::surroundings::{Surroundings, exit_of};

pub const COMMAND: &str = "ocf-filesystem";

fn is_on(call: &Call, name: &str) -> Option<bool> {
    given(call, name).and_then(base::switch)
}

fn translated(call: &Call) -> Vec<(String, String)> {
    let text = |name| given(call, name).unwrap_or_default().to_owned();
    let kind = given(call, "fstype").unwrap_or(if call.agent == "netfs" { "nfs" } else { "auto" });
    let (host, export) = (text("host"), text("export"));
    let device = match (call.agent.as_str(), kind) {
        ("netfs", "cifs" | "smb3") => format!("//{host}/{}", export.trim_start_matches('/')),
        ("netfs", _) if host.contains(':') && !host.starts_with('[') => format!("[{host}]:{export}"),
        ("netfs", _) => format!("{host}:{export}"),
        _ => text("device"),
    };
    let all = [
        ("device", device),
        ("directory", text("mountpoint")),
        ("fstype", kind.to_owned()),
        ("options", text("options")),
        // Users that stay would have the node fenced.
        ("force_unmount", is_on(call, "force_unmount").unwrap_or(true).to_string()),
        ("run_fsck", if is_on(call, "force_fsck") == Some(true) { "force" } else { "auto" }.to_owned()),
    ];
    all.map(|(name, value)| (name.to_owned(), value)).into()
}

pub fn run(around: &Surroundings, call: &Call, until: Instant) -> Done {
    let mut told = call.clone();
    if !call.agent.contains(':') {
        told.parameters = translated(call);
    }
    // As rgmanager leaves it: other services, or fstab, may have it on all nodes.
    let is_everywhere = call.agent == "clusterfs" && is_on(call, "force_unmount") != Some(true);
    if is_everywhere {
        // So that one without cluster locks is refused.
        told.meta.push(("clone_max".into(), "2".into()));
    }
    let mut command = around.own(COMMAND);
    around.tell(command.arg(call.operation.word()), &told);
    let mut work = || exit_of(&mut command, call, until).map(|exit| exit.outcome(call, Code::of(exit.code)));
    if !is_everywhere && (call.agent != "netfs" || is_on(call, "no_unmount") != Some(true)) {
        return work();
    }
    // It stays mounted, so the mount does not tell where the service is.
    match call.operation {
        Operation::Stop => service(around, call),
        Operation::Monitor if !Started::of(&around.root, call).is() => service(around, call),
        _ => remembering(around, call, work),
    }
}
