//! `plinth web`: shows the web UI's addresses and CA, and manages its users.

use std::ffi::OsString;
use std::io::{BufRead, IsTerminal, Read};
use std::process::{Command as Process, Stdio};

use clap::{Parser, Subcommand};
use runtime::control::{CallError, Failure};
use serde_json::json;
use tool::{ExitError, Table, Terminal, arguments};

use crate::api::Distribution;
use crate::users::{self, PASSWORD_BYTES_MAX, Role, UserLocation};
use crate::{GetAuthority, GetEndpoint, ReplaceAuthority, Synchronize, WebEndpoint};

const NOT_SERVING: &str = "the node daemon is not serving the web UI; enable it with `plinthd --web ADDRESS:PORT`, or run \
                           `plinth status` to see why it failed to start";
const NO_USER: &str = "No users exist, so nobody can log in. Create one with `plinth web passwd USER`.\n";

/// Show the address of this host's web UI (`plinthd --web`), and manage its users.
#[derive(Debug, Parser)]
#[command(name = "plinth web", version)]
struct Arguments {
    /// Print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a user, or change a user's password and end their sessions
    Passwd {
        /// Login name
        user: String,
        /// Let the user view everything but change nothing
        #[arg(long)]
        view_only: bool,
        /// Let the user run actions too (the default for a new user)
        #[arg(long, conflicts_with = "view_only")]
        admin: bool,
        /// Also let the user change users, pools, fence devices and services, which is equivalent to root on all nodes
        #[arg(long, conflicts_with_all = ["view_only", "admin"])]
        superuser: bool,
        /// Store the user in cluster.conf, so that changes need quorum. Other users are shared by all nodes too
        #[arg(long)]
        cluster: bool,
        /// Read the password as one line from standard input instead of prompting
        #[arg(long)]
        stdin: bool,
    },
    /// List the users
    Users,
    /// Remove a user, and end their sessions and API tokens
    Remove {
        /// Login name
        user: String,
    },
    /// Print the CA certificates that clients must trust, in PEM format
    Ca {
        /// First replace the CA on all nodes. Every client then needs the new certificates
        #[arg(long)]
        replace: bool,
    },
}

/// The entry point of `plinth web`.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth web", args, run)
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let Arguments { json, command } = match arguments(args, t) {
        Ok(arguments) => arguments,
        Err(code) => return code,
    };

    let result = match command {
        None => show(json, t),
        Some(Command::Passwd { user, view_only, admin, superuser, cluster, stdin }) => {
            let role = Role::ALL
                .into_iter()
                .zip([view_only, admin, superuser])
                .find_map(|(role, is_set)| is_set.then_some(role));
            passwd(&user, role, cluster, stdin, json, t)
        }
        Some(Command::Users) => list(json, t),
        Some(Command::Remove { user }) => remove(&user, json, t),
        Some(Command::Ca { replace }) => authority(replace, json, t),
    };

    t.finish("plinth web", result.map(|()| 0))
}

/// Returns `None` if the daemon has no web UI.
fn optional<T>(reply: Result<Option<T>, CallError>) -> Result<Option<T>, CallError> {
    match reply {
        Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => Ok(None),
        reply => reply,
    }
}

fn show(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let WebEndpoint { url, fingerprint, floating } =
        optional(tool::query::<GetEndpoint>(&t.root))?.ok_or(NOT_SERVING)?;
    let authority = optional(tool::query::<GetAuthority>(&t.root))?.filter(|authority| authority.in_use);
    let ca_fingerprint = authority.map(|authority| authority.fingerprint);
    let names: Vec<String> = users::read(&t.root)?.into_keys().collect();

    if as_json {
        return Ok(t.json(&json!({
            "url": url, "fingerprint": fingerprint, "floating": floating, "ca_fingerprint": ca_fingerprint, "users": names,
        }))?);
    }

    let floating =
        floating.into_iter().map(|endpoint| ("Floating address", endpoint.url, endpoint.fingerprint));
    for (label, url, fingerprint) in [("Web UI", url, fingerprint)].into_iter().chain(floating) {
        t.print(&format!("{label}: {url}\n"));
        if let Some(fingerprint) = fingerprint {
            t.print(&format!("Certificate SHA-256 fingerprint: {fingerprint}\n"));
        }
    }

    if let Some(fingerprint) = ca_fingerprint {
        t.print(&format!("CA SHA-256 fingerprint: {fingerprint}\n"));
    }

    t.print(&if names.is_empty() { NO_USER.into() } else { format!("Users: {}\n", names.join(", ")) });
    Ok(())
}

fn authority(replace: bool, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if replace {
        let replaced = tool::request::<ReplaceAuthority>(&t.root, &(), tool::LONG_REQUEST_TIMEOUT);
        warn_about_pending_nodes(&optional(replaced)?.ok_or(NOT_SERVING)?, t);
    }

    let authority = optional(tool::query::<GetAuthority>(&t.root))?.ok_or(NOT_SERVING)?;
    if !authority.in_use {
        t.print_stderr("warning: this node does not use the CA, because it has /etc/plinth/web.crt or listens only on loopback\n");
    }

    if authority.unrestricted {
        t.print_stderr("warning: this CA was created by release 0.4 and is valid for any site until all nodes run this release; fetch it again then\n");
    }

    if as_json {
        return Ok(t.json(&authority)?);
    }

    t.print(&authority.pem);
    Ok(())
}

fn warn_about_pending_nodes(Distribution { pending_nodes }: &Distribution, t: &mut Terminal<'_>) {
    for node in pending_nodes {
        t.print_stderr(&format!(
            "warning: {node} gets the change once its web UI runs this release and can be reached\n"
        ));
    }
}

/// Waits until the other nodes have a change to the user file.
fn distribute(user: &str, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if !ha_api::local::is_configured(&t.root) || users::cluster_wide::read(&t.root)?.contains_key(user) {
        return Ok(());
    }

    match optional(tool::request::<Synchronize>(&t.root, &(), tool::LONG_REQUEST_TIMEOUT)) {
        Ok(Some(distribution)) => warn_about_pending_nodes(&distribution, t),
        Ok(None) | Err(CallError::NoDaemon { .. }) => {
            t.print_stderr("warning: the other nodes get the change once this node's web UI is running\n");
        }
        Err(error) => {
            t.print_stderr(&format!("warning: the other nodes do not have the change yet: {error}\n"));
        }
    }
    Ok(())
}

fn list(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let users = users::read(&t.root)?;
    let shared = users::cluster_wide::read(&t.root)?;
    if as_json {
        let to_json = |(name, user): (&String, &users::User)| json!({ "user": name, "view_only": user.view_only, "superuser": user.superuser, "cluster": shared.contains_key(name) });
        return Ok(t.json(&users.iter().map(to_json).collect::<Vec<_>>())?);
    }

    let mut table = Table::new(["USER", "ACCESS"]);
    let scope = if ha_api::local::is_configured(&t.root) { ", on all nodes" } else { "" };
    table.extend(users.iter().map(|(name, user)| [name.clone(), user.role().name().to_owned() + scope]));
    t.print(&if users.is_empty() { NO_USER.into() } else { table.to_string() });
    Ok(())
}

fn remove(user: &str, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    if let Some(warning) = crate::user_tokens::remove_user(&t.root, user, None)? {
        t.print_stderr(&format!("warning: {warning}\n"));
    }
    distribute(user, t)?;

    if as_json {
        return Ok(t.json(&json!({ "removed": user }))?);
    }

    t.print(&format!("Removed user {user}.\n"));
    Ok(())
}

fn passwd(
    user: &str,
    role: Option<Role>,
    cluster: bool,
    stdin: bool,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    users::check_name(user)?;
    let password = if stdin { read_password_line(t)? } else { prompt_password(t)? };
    let shared = users::cluster_wide::read(&t.root)?.remove(user);
    if shared == Some(None) && !cluster {
        return Err(
            format!("{user} was removed from all nodes; use --cluster to create that user again").into()
        );
    }

    let location = if cluster { UserLocation::ClusterConf } else { UserLocation::Default };
    let role = users::set_at(&t.root, user, &password, role, location)?;
    let scope = if ha_api::local::is_configured(&t.root) { "all nodes" } else { "this host" };
    distribute(user, t)?;

    if as_json {
        return Ok(t.json(&json!({ "user": user, "view_only": role == Role::ViewOnly }))?);
    }

    t.print(&format!("{user} has {} access to the web UI on {scope}.\n", role.name()));
    Ok(())
}

/// Reads one line. Spaces are not trimmed, because they are part of the password.
fn read_password_line(t: &mut Terminal<'_>) -> Result<String, ExitError> {
    let mut line = String::new();
    let read = Read::take(&mut *t.input, PASSWORD_BYTES_MAX as u64 + 2).read_line(&mut line);
    read.map_err(|e| format!("cannot read the password: {e}"))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

fn prompt_password(t: &mut Terminal<'_>) -> Result<String, ExitError> {
    if !std::io::stdin().is_terminal() {
        return Err(
            "cannot prompt for the password: standard input is not a terminal; use --stdin to read the password from it".into()
        );
    }

    let stty = |setting: &str| match Process::new("stty").arg(setting).stdout(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("stty {setting} failed: {status}")),
        Err(e) => Err(format!("cannot run stty to hide the password: {e}")),
    };

    stty("-echo")?;
    let [first, second] = ["Password: ", "Retype password: "].map(|prompt| {
        t.print_stderr(prompt);
        let line = read_password_line(t);
        t.print_stderr("\n");
        line
    });

    stty("echo")?;
    let password = first?;
    if password == second? {
        Ok(password)
    } else {
        Err("the passwords do not match; nothing was changed".into())
    }
}
