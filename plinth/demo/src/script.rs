//! Renders the plan as text: as progress output, and as a script for real hosts.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::network::Subnet;
use crate::plan::{self, ClusterParams, SiteSettings, Step, StepAction};

/// Formats a step as the commands that a user would type.
pub fn format_step(step: &Step, settings: &SiteSettings) -> String {
    let text = match &step.action {
        StepAction::Commands(text) => settings.fill(text),
        StepAction::Copy { from, file, to } => {
            format!("ssh {from} cat {file} | {}", plan::install_secret_command(to).join(" "))
        }
    };

    let lines: String = text.lines().map(|line| format!("    {line}\n")).collect();
    format!("    # on {}\n{lines}", step.on.join(", "))
}

fn script_header(params: ClusterParams, settings: &SiteSettings) -> String {
    let host_names: Vec<String> = params.hosts().into_iter().map(|(name, _)| name).collect();
    let values: String =
        settings.0.iter().map(|(name, value)| format!("{name}=${{{name}:-{value}}}\n")).collect();
    let names = settings.0.iter().map(|(name, _)| name).filter(|name| *name != "PASSWORD");
    let addresses: String = names.map(|name| format!("${name}")).collect();

    format!(
        r#"#!/bin/sh
# Sets up a SAN on the hosts {}, as plinth demo --cluster {} does.
#
# The hosts must have these names, resolve each other's names, and share one network. Plinth and nftables must be installed on each, and
# plinthd must not be running yet. The script overwrites their cluster.conf, targets.conf, drbd.conf and keepalived.conf.
set -eu

# Takes a host name and a command, and runs the command on that host as root.
SSH=${{SSH:-ssh -l root}}
# The hosts' addresses. SITE and SOURCE are two unused addresses in the same subnet: the web site's virtual address, and the load
# balancer's source address for connections to its real servers. PASSWORD is the password for the web UI.
{values}
# These values become part of commands that run as root on the hosts.
case {addresses} in *[!0-9A-Za-z.:-]*) echo "an address may contain only letters, digits and .:-" >&2; exit 2;; esac
[ "$(printf %s "$PASSWORD" | wc -l)" -eq 0 ] || {{ echo "PASSWORD must be a single line" >&2; exit 2; }}
QUOTED_PASSWORD=$(printf %s "$PASSWORD" | sed "s/'/'\\\\''/g")

# Runs the commands from standard input on each of the given hosts.
on() {{
    commands=$(cat)
    for host; do printf '%s\n' "$commands" | $SSH "$host" sh -e; done
}}
"#,
        host_names.join(", "),
        params.nodes
    )
}

fn script(params: ClusterParams) -> String {
    let settings = SiteSettings::of(params, Subnet::FIRST, "$(od -An -N8 -tx1 /dev/urandom | tr -d ' ')");

    // The password appears between single quotes in the hosts' commands.
    let variable = |name: &str| format!("${{{}}}", if name == "PASSWORD" { "QUOTED_PASSWORD" } else { name });
    let variables = SiteSettings(settings.0.iter().map(|(name, _)| (name.clone(), variable(name))).collect());
    let mut script = script_header(params, &settings);

    for Step { title, on, action } in plan::steps(params) {
        let on = on.join(" ");
        script += &format!("\n{}\n", base::shell_command!("echo {}", format!("== {title}")));
        script += &match action {
            StepAction::Commands(text) => {
                // The local shell expands only the settings. Everything else is escaped for the remote shell.
                let text = text.replace('\\', r"\\").replace('$', r"\$").replace('`', r"\`");
                format!("on {on} <<END\n{}\nEND\n", variables.fill(&text))
            }
            StepAction::Copy { from, file, to } => {
                let receiver = plan::install_secret_command(to).join(" ");
                format!(
                    "for host in {on}; do\n    $SSH {from} cat {file} | $SSH \"$host\" {receiver}\ndone\n"
                )
            }
        };
    }

    let port = plan::WEB_UI_PORT;
    let user = plan::USER;
    script
        + &format!(
            "\nprintf '%s\\n' \"Ready: http://$SITE/, web UI at https://$WEB1:{port}/ (user {user}, password $PASSWORD)\""
        )
}

/// Writes the script to `file`, or to standard output if `file` is `-`.
pub fn print(params: ClusterParams, file: &Path) -> Result<()> {
    if file == Path::new("-") {
        say!("{}", script(params));
        return Ok(());
    }

    let write = || {
        std::fs::write(file, script(params) + "\n")?;
        let metadata = file.metadata()?;

        // Make only a regular file executable, not a terminal or /dev/null.
        let mode = metadata.permissions().mode() | 0o100;
        if metadata.is_file() {
            std::fs::set_permissions(file, PermissionsExt::from_mode(mode))
        } else {
            Ok(())
        }
    };

    write().with_context(|| file.display().to_string())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn password_reaches_the_hosts_unchanged_and_bad_addresses_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("script");
        let ssh = dir.path().join("ssh");
        print(ClusterParams { nodes: 2, token_ms: 2000, is_pool: false }, &file).unwrap();

        // Runs only the part of the command that prints the password.
        std::fs::write(&ssh, r#"[ "$2" != sh ] || sed -n 's/| plinth web passwd.*//p' | sh"#).unwrap();
        let run = |name: &str, value: &str| {
            let mut sh = Command::new("/bin/sh");
            sh.env_clear().env(name, value).env("SSH", format!("/bin/sh {}", ssh.display()));
            sh.arg(&file).output().unwrap()
        };

        let password = r#"-n ann's \t "$HOME" `x` 'password'"#;
        let output = run("PASSWORD", password);
        assert!(String::from_utf8_lossy(&output.stdout).lines().any(|line| line == password), "{output:?}");
        assert_eq!(run("PASSWORD", "two\nlines").status.code(), Some(2));
        assert_eq!(run("SITE", "10.0.0.1; x").status.code(), Some(2));
    }

    #[test]
    fn script_runs_the_same_commands_on_each_host_as_the_demo() {
        let dir = tempfile::tempdir().unwrap();
        for nodes in [2, plan::NODES_MAX] {
            let params = ClusterParams { nodes, token_ms: 2000, is_pool: false };
            let file = dir.path().join("script");
            let ssh = dir.path().join("ssh");
            print(params, &file).unwrap();
            std::fs::write(&ssh, r#"[ "$2" != sh ] || { echo "on $1"; cat; }"#).unwrap();

            let mut sh = Command::new("/bin/sh");
            sh.env_clear().env("PASSWORD", "secret").env("SSH", format!("/bin/sh {}", ssh.display()));

            let output = sh.arg(&file).output().unwrap();
            assert!(output.status.success(), "{output:?}");

            let settings = SiteSettings::of(params, Subnet::FIRST, "secret");
            let mut expected = String::new();

            for step in plan::steps(params) {
                expected += &format!("== {}\n", step.title);
                if let StepAction::Commands(text) = &step.action {
                    expected
                        .extend(step.on.iter().map(|name| format!("on {name}\n{}\n", settings.fill(text))));
                }
            }

            assert!(!expected.contains('@'), "unknown setting in: {expected}");
            assert_eq!(String::from_utf8(output.stdout).unwrap().split("Ready: ").next(), Some(&*expected));
        }
    }
}
