//! Prints the state of the node's resources.

use std::io::IsTerminal;

use replicator_engine::api::ResourceStatus;
use replicator_engine::show::{self, StatusStyle};
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use tool::{ExitError, Terminal};

use super::arguments::{DrbdsetupArguments, minor};
use super::usage;
use crate::daemon_client::{self, RequestFailure, find};

/// The named resource, or all resources.
fn selected_resources(
    parsed: &DrbdsetupArguments,
    t: &Terminal<'_>,
) -> Result<Vec<ResourceStatus>, RequestFailure> {
    let mut all = daemon_client::view(t)?;
    if let Some(name) = parsed.arguments.first().filter(|name| *name != "all") {
        all.retain(|resource| resource.name == *name);
        if all.is_empty() {
            return Err(unknown(name));
        }
    }

    Ok(all)
}

fn unknown(name: &str) -> RequestFailure {
    RequestFailure {
        from_daemon: true,
        ..ExitError::new(10, format!("{name}: {}", show::RESOURCE_UNKNOWN)).into()
    }
}

/// `status`
pub(super) fn status(parsed: &DrbdsetupArguments, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
    let style = StatusStyle { verbose: parsed.has("verbose"), statistics: parsed.has("statistics") };
    let is_colored = match parsed.option("color") {
        None | Some("auto") => std::io::stdout().is_terminal() && t.variable("TERM") != Some("dumb"),
        Some("always") => true,
        Some("never") => false,
        Some(_) => return Err(usage("unknown --color argument: expected always, auto or never")),
    };

    for resource in selected_resources(parsed, t)? {
        let text = show::status(&resource, style);
        t.print(&if is_colored { colored(&text) } else { text });
    }
    Ok(())
}

/// Colors healthy states green, bad states red and transitional states yellow.
fn colored(text: &str) -> String {
    let color = |word: &str| match word.split_once(':')? {
        ("role" | "disk" | "peer-disk" | "connection" | "replication", state) => match state {
            "Primary" | "UpToDate" | "Connected" | "Established" => Some(32),
            "Secondary" | "Unknown" | "Off" => None,
            "Inconsistent" | "Failed" | "Diskless" | "StandAlone" | "Outdated" | "DUnknown" => Some(31),
            _ => Some(33),
        },
        _ => None,
    };

    let paint = |word: &str| match (color(word.trim_end()), word.split_once(':')) {
        (Some(code), Some((key, state))) => {
            let end = state.trim_end();
            format!("{key}:\x1b[1;{code}m{end}\x1b[0m{}", &state[end.len()..])
        }
        _ => word.to_owned(),
    };

    text.split_inclusive([' ', '\n']).map(paint).collect()
}

/// `sh-status`
pub(super) fn print_sh_status(
    parsed: &DrbdsetupArguments,
    t: &mut Terminal<'_>,
) -> Result<(), RequestFailure> {
    let name = parsed.arguments.first().filter(|name| *name != "all");
    let all = daemon_client::view(t)?;
    if let Some(number) =
        name.and_then(|name| minor(name)).filter(|_| !all.iter().any(|r| Some(&r.name) == name))
    {
        return daemon_client::send_and_print(
            &ReplicatorRequest::Device { minor: number, action: DeviceAction::ShStatus },
            t,
        );
    }

    // A missing resource prints nothing, so the shell's variables keep their values.
    for resource in all.iter().filter(|resource| name.is_none_or(|name| resource.name == *name)) {
        for v in resource.volumes.iter() {
            t.print(&show::shell(&resource.name, v));
        }
    }
    Ok(())
}

/// `show`
pub(super) fn configuration(parsed: &DrbdsetupArguments, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
    let persisted = daemon_client::persisted_config(t)?;
    let mut name = parsed.arguments.first().filter(|name| *name != "all").cloned();
    if let Some(number) = name
        .as_deref()
        .and_then(minor)
        .filter(|_| persisted.resources().all(|(r, _)| Some(r) != name.as_deref()))
    {
        name = Some(find(&daemon_client::view(t)?, number)?.0.name.clone());
    }

    let defaults = parsed.has("show-defaults");
    let text = show::configuration(&persisted, name.as_deref(), defaults);
    t.print(&text.ok_or_else(|| unknown(name.as_deref().unwrap_or_default()))?);
    Ok(())
}

/// `udev`
pub(super) fn links(parsed: &DrbdsetupArguments, t: &mut Terminal<'_>) -> Result<(), RequestFailure> {
    let all = daemon_client::view(t)?;
    let (resource, v) = find(&all, parsed.minor(0).map_err(usage)?)?;
    t.print(&format!("DEVICE=drbd{}\nSYMLINK_BY_RES=drbd/by-res/{}/{}\n", v.minor, resource.name, v.number));

    if let Some(disk) = &v.disk {
        t.print(&format!("SYMLINK_BY_DISK=drbd/by-disk/{}\n", disk.trim_start_matches("/dev/")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coloring_does_not_change_the_text() {
        let text = "r0 role:Primary\n  disk:Inconsistent\n  peer role:Secondary\n    replication:SyncTarget done:1.00\n\n";
        let painted = colored(text);
        assert!(
            painted.contains("role:\x1b[1;32mPrimary\x1b[0m\n") && painted.contains("peer role:Secondary\n")
        );
        assert!(painted.contains("replication:\x1b[1;33mSyncTarget\x1b[0m done:1.00\n"));

        let mut plain = painted;
        for code in ["\x1b[1;31m", "\x1b[1;32m", "\x1b[1;33m", "\x1b[0m"] {
            plain = plain.replace(code, "");
        }

        assert_eq!(plain, text);
    }
}
