//! `plinth web`: shows the web UI's addresses and CA, and manages its users.

use std::ffi::OsString;
use std::io::{BufRead, IsTerminal, Read};
use std::process::{Command as Process, Stdio};

use clap::{Parser, Subcommand};
use runtime::control::{CallError, Failure};
use serde_json::json;
use tool::{ExitError, Table, Terminal, arguments};

use crate::shared_state::{self, Standing};
use crate::users::{self, Directory, PASSWORD_BYTES_MAX, Role, User, UserEdit};
use crate::{GetAuthority, GetEndpoint, ReplaceAuthority, WebEndpoint};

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
        /// Fail unless the change reaches the whole cluster now. All users are valid on all nodes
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
    let names: Vec<String> = Directory::read(&t.root)?.users().into_keys().cloned().collect();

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
        let replaced = tool::request::<ReplaceAuthority>(
            &t.root,
            &Some(users::shell_caller()),
            tool::LONG_REQUEST_TIMEOUT,
        );
        optional(replaced)?.ok_or(NOT_SERVING)?;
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

fn list(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    shared_state::wait_until_settled(&t.root)?;
    let directory = Directory::read(&t.root)?;
    let users = directory.users();
    if let Standing::Stale(reason) = directory.standing() {
        t.print_stderr(&format!("warning: this list may be out of date: {reason}\n"));
    }

    if as_json {
        let to_json = |(name, user): (&String, &User)| json!({ "user": name, "view_only": user.view_only, "superuser": user.superuser, "cluster": directory.is_cluster_user(name) });
        return Ok(t.json(&users.into_iter().map(to_json).collect::<Vec<_>>())?);
    }

    let mut table = Table::new(["USER", "ACCESS"]);
    let scope = |name| match directory.is_in_cluster() {
        true if directory.is_provisional(name) => ", on this node",
        true => ", on all nodes",
        false => "",
    };
    table.extend(
        users.iter().map(|(&name, user)| [name.clone(), user.role().name().to_owned() + scope(name)]),
    );
    t.print(&if users.is_empty() { NO_USER.into() } else { table.to_string() });
    Ok(())
}

fn remove(user: &str, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let (_, warning) =
        crate::user_tokens::remove_user(&UserEdit::new(&t.root, &users::shell_caller(), user))?;
    if let Some(warning) = warning {
        t.print_stderr(&format!("warning: {warning}\n"));
    }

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

    let caller = users::shell_caller();
    let applied = UserEdit { cluster, ..UserEdit::new(&t.root, &caller, user) }.set(&password, role)?;
    let role = applied.new.as_ref().map_or(Role::Admin, User::role);

    let scope = match applied.standing {
        _ if !ha_api::local::is_configured(&t.root) => "this host",
        Standing::Current | Standing::Inactive => "all nodes",
        Standing::Stopped => {
            t.print_stderr(
                "warning: the change takes effect once this node runs `plinthd --web` and has quorum\n",
            );
            "all nodes"
        }
        Standing::Stale(reason) => {
            t.print_stderr(&format!(
                "warning: {reason}; until this node has caught up, {user} can log in only here, and can only look\n"
            ));
            "this node"
        }
    };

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
