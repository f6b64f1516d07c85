//! `plinth status`: shows the node's activity and problems.

use std::ffi::OsString;
use std::io::{ErrorKind, IsTerminal, Write};
use std::time::Duration;

use base::text::escape_unprintable;
use clap::Parser;
use runtime::control::{CallError, Failure};
use tool::output::{self, CheckedStdout};
use tool::{WaitOptions, size};

use super::common::{CommonArgs, command, print_json};
use crate::node::status::{DaemonStatus, EvictionRecord, GetStatus};

/// Show the state of the node daemon. Exit code 3: the daemon is running, but has problems.
#[derive(Debug, Parser)]
#[command(name = "plinth status", version)]
struct Arguments {
    /// Refresh the status every second until you press Ctrl-C
    #[arg(long, conflicts_with_all = ["wait", "timeout"])]
    watch: bool,
    #[command(flatten)]
    wait: WaitOptions,
    #[command(flatten)]
    common: CommonArgs,
}

/// The exit code if something is degraded.
const EXIT_DEGRADED: i32 = 3;

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let mut degraded = false;
    let code = command("status", arguments, |a: Arguments| {
        loop {
            let (status, timeout) = a.wait.poll(|| a.common.query::<GetStatus>(), obstacle);
            let status = status?;
            degraded = !status.degraded.is_empty() || timeout.is_some();
            if let Some(timeout) = timeout {
                eprintln!("plinth status: {timeout}");
            }

            if a.watch && !a.common.json && std::io::stdout().is_terminal() {
                // Move the cursor to the top left and clear the screen.
                print!("\x1b[H\x1b[J");
            }
            if a.common.json {
                print_json(&status)?;
            } else {
                print!("{}", format_status(&status));
            }
            let _ = CheckedStdout.flush();
            if !a.watch || output::is_stdout_closed() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_secs(1));
        }
    });

    if code == 0 && degraded { EXIT_DEGRADED } else { code }
}

/// What `--wait` must still wait for. A daemon that does not respond may be starting or restarting.
fn obstacle(status: &Result<DaemonStatus, CallError>) -> Option<String> {
    match status {
        Ok(status) => status.degraded.first().or(status.pending.first()).cloned(),
        Err(CallError::NoDaemon { source, .. }) if source.kind() == ErrorKind::PermissionDenied => None,
        Err(CallError::Refused(failure)) if failure.kind != Failure::STOPPING => None,
        Err(error) => Some(error.to_string()),
    }
}

fn duration_text(seconds: u64) -> String {
    let days = seconds / 86400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, m) => format!("{m} min"),
        (0, h, m) => format!("{h} h {m} min"),
        (d, h, _) => format!("{d} d {h} h"),
    }
}

/// Describes the eviction that ended the node's previous incarnation.
pub(super) fn evicted_text(evicted: &EvictionRecord) -> String {
    let now = reactor::clock::unix_time().as_secs();
    let ago = duration_text(now.saturating_sub(evicted.unix));
    let state = if evicted.has_rejoined {
        "It has rejoined the cluster"
    } else {
        "It has not rejoined the cluster yet"
    };

    format!(
        "This node was evicted from its cluster {ago} ago: {}. Its previous sessions and disks were released. {state}.",
        evicted.reason
    )
}

fn format_status(s: &DaemonStatus) -> String {
    let up = duration_text(s.uptime_s);
    let mut text =
        format!("plinthd {}, pid {}, root {}, up {up}\n", s.version, s.pid, escape_unprintable(&s.root));

    if super::restart::is_outdated(s.pid) {
        text.push_str("The executable was replaced after the daemon started. Run `plinth restart` to use the new one.\n");
    }

    for e in s.engines.iter().filter(|engine| !engine.unused) {
        let state = match &e.down_reason {
            None => "running".to_owned(),
            Some(reason) => format!("not running ({})", escape_unprintable(reason)),
        };
        text.push_str(&format!("  {:<10} {state}\n", e.engine));
    }

    if let Some(evicted) = &s.evicted {
        text.push_str(&format!("\n{}\n", escape_unprintable(&evicted_text(evicted))));
    }

    if let Some(target) = &s.target {
        text.push_str(&format!("\nTarget at {}\n", target.portals.join(", ")));
        for t in &target.targets {
            text.push_str(&format!("  {} (sessions: {})\n", escape_unprintable(&t.name), t.sessions));
            for u in &t.units {
                let path = escape_unprintable(u.path.as_deref().unwrap_or("no medium"));
                text.push_str(&format!("    LUN {} {} {path}\n", u.lun, size::text(u.size_bytes)));
            }
        }
    }

    if let Some(w) = &s.witness {
        section(&mut text, &format!("Witness at {}", w.address), &w.clusters, |c| match c.vote {
            Some(node) => format!("{}: node {node} has the vote", c.name),
            None => format!("{}: no node has the vote", c.name),
        });
    }

    section(&mut text, "Sessions", &s.sessions, |x| {
        format!("[{}] {} at {}: {}, disks: {}", x.sid, x.target, x.portal, x.state, x.disks)
    });

    section(&mut text, "Disks", &s.disks, |d| {
        let usable = d.paths.iter().filter(|p| p.is_usable()).count();
        format!("{} {}, {usable} of {} paths", d.device, size::text(d.size_bytes), d.paths.len())
    });

    section(&mut text, "Remote disks", &s.remotes, |r| {
        format!("{} {}", r.names.join(" = "), size::text(r.size_bytes))
    });

    section(&mut text, "Attached", &s.attachments, |a| {
        let backend = serde_json::to_value(a.backend).ok();
        let backend = backend.as_ref().and_then(|h| h.as_str()).unwrap_or_default();
        let notes = [(a.read_only, ", read-only"), (a.waiting, ", WAITING for its device")];
        let notes: String = notes.iter().filter(|(on, _)| *on).map(|(_, note)| *note).collect();

        format!("{} is {} ({backend}{notes})", a.path.display(), a.name)
    });

    for (name, lines) in &s.sections {
        // The web UI's section has the key "Page", which cannot be renamed because it is part of the released JSON format.
        section(&mut text, if name == "Page" { "Web UI" } else { name }, lines, Clone::clone);
    }

    section(&mut text, "Problems", &s.degraded, Clone::clone);
    text
}

fn section<T>(text: &mut String, title: &str, rows: &[T], line: impl Fn(&T) -> String) {
    if !rows.is_empty() {
        text.push_str(&format!("\n{title}\n"));
        for r in rows.iter() {
            text.push_str(&format!("  {}\n", escape_unprintable(&line(r))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_forge_lines() {
        use target_config::summary::{TargetSummary, TargetView, UnitView};

        let forged = || "x\x1b[2J\nforged".to_owned();
        let units = vec![UnitView {
            lun: 1,
            path: Some(forged()),
            size_bytes: 0,
            missing: false,
            cluster_name: None,
            medium: None,
        }];

        let targets = vec![TargetView { tid: 1, name: forged(), sessions: 0, units }];
        let status = DaemonStatus {
            root: forged(),
            target: Some(TargetSummary { targets, ..TargetSummary::default() }),
            degraded: vec![forged()],
            sections: [("replicas".to_owned(), vec![forged()])].into(),
            ..DaemonStatus::default()
        };

        let text = format_status(&status);
        assert!(!text.contains('\x1b') && !text.contains("\nforged"), "{text}");
        assert_eq!(text.matches("forged").count(), 5);
    }

    #[test]
    fn subsystem_lines_are_shown_under_its_name() {
        let lines = vec!["r0: connected, up to date".to_owned()];
        let status =
            DaemonStatus { sections: [("replicas".to_owned(), lines)].into(), ..DaemonStatus::default() };
        assert!(
            format_status(&status).ends_with("\nreplicas\n  r0: connected, up to date\n"),
            "{}",
            format_status(&status)
        );
        assert!(!serde_json::to_string(&DaemonStatus::default()).unwrap().contains("more"));
    }
}
