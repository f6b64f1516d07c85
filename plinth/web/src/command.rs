//! `plinth web`: shows the web UI's address and manages its users.

use std::ffi::OsString;
use std::io::{BufRead, IsTerminal, Read};
use std::process::{Command as Process, Stdio};

use clap::{Parser, Subcommand};
use control::{CallError, Failure};
use serde_json::json;
use tool::{ExitError, Table, Terminal, arguments};

use crate::users::{self, PASSWORD_BYTES_MAX};
use crate::{GetEndpoint, WebEndpoint};

const NO_USER: &str = "Nobody can log in: `plinth web passwd USER` makes a user.\n";

/// Says where the page of this machine is (`plinthd --web`), and keeps its users.
#[derive(Debug, Parser)]
#[command(name = "plinth web", version)]
struct Arguments {
    /// print JSON
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// makes a user, or changes the password of one, whose sessions end
    Passwd {
        /// the name to log in with
        user: String,
        /// the user sees everything, and can change nothing
        #[arg(long)]
        view_only: bool,
        /// the user can act, too; a new one can, unless --view-only is given
        #[arg(long, conflicts_with = "view_only")]
        admin: bool,
        /// read the password as one line of standard input, and ask nothing
        #[arg(long)]
        stdin: bool,
    },
    /// lists the users
    Users,
    /// takes a user away, whose sessions end
    Remove {
        /// its name
        user: String,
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
    let done = match command {
        None => show(json, t),
        Some(Command::Passwd { user, view_only, admin, stdin }) => {
            passwd(&user, (view_only || admin).then_some(view_only), stdin, json, t)
        }
        Some(Command::Users) => list(json, t),
        Some(Command::Remove { user }) => remove(&user, json, t),
    };
    t.end("plinth web", done.map(|()| 0))
}

fn show(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let listening = match tool::query::<GetEndpoint>(&t.root) {
        Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => None,
        answer => answer?,
    };
    let WebEndpoint { url, fingerprint } =
        listening.ok_or("the node daemon serves no page; `plinthd --web ADDRESS:PORT` does, and `plinth status` says why where that has failed")?;
    let names: Vec<String> = users::read(&t.root)?.into_keys().collect();
    if as_json {
        return Ok(t.json(&json!({ "url": url, "fingerprint": fingerprint, "users": names }))?);
    }
    t.print(&format!("The page is at {url}\n"));
    if let Some(fingerprint) = fingerprint {
        t.print(&format!("Its certificate has the SHA-256 fingerprint {fingerprint}\n"));
    }
    t.print(&if names.is_empty() { NO_USER.into() } else { format!("Users: {}\n", names.join(", ")) });
    Ok(())
}

fn rights(view_only: bool) -> &'static str {
    if view_only { "look" } else { "look and act" }
}

fn list(as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    let users = users::read(&t.root)?;
    if as_json {
        let one =
            |(name, user): (&String, &users::User)| json!({ "user": name, "view_only": user.view_only });
        return Ok(t.json(&users.iter().map(one).collect::<Vec<_>>())?);
    }
    let mut table = Table::new(["USER", "MAY"]);
    table.extend(users.iter().map(|(name, user)| [name.clone(), rights(user.view_only).to_owned()]));
    t.print(&if users.is_empty() { NO_USER.into() } else { table.to_string() });
    Ok(())
}

fn remove(user: &str, as_json: bool, t: &mut Terminal<'_>) -> Result<(), ExitError> {
    users::remove(&t.root, user)?;
    if as_json {
        return Ok(t.json(&json!({ "removed": user }))?);
    }
    t.print(&format!("{user} is removed.\n"));
    Ok(())
}

fn passwd(
    user: &str,
    view_only: Option<bool>,
    stdin: bool,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result<(), ExitError> {
    users::check_name(user)?;
    let password = if stdin { line(t)? } else { ask(t)? };
    let view_only = users::set(&t.root, user, &password, view_only)?;
    if as_json {
        return Ok(t.json(&json!({ "user": user, "view_only": view_only }))?);
    }
    t.print(&format!("{user} may {} on the page of this machine.\n", rights(view_only)));
    Ok(())
}

/// Reads one line. Spaces are not trimmed, because they are part of the password.
fn line(t: &mut Terminal<'_>) -> Result<String, ExitError> {
    let mut line = String::new();
    let read = Read::take(&mut *t.input, PASSWORD_BYTES_MAX as u64 + 2).read_line(&mut line);
    read.map_err(|e| format!("the password: {e}"))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

fn ask(t: &mut Terminal<'_>) -> Result<String, ExitError> {
    if !std::io::stdin().is_terminal() {
        return Err(
            "there is no terminal to ask at; with --stdin the password is a line of standard input".into()
        );
    }
    let stty = |word: &str| match Process::new("stty").arg(word).stdout(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("stty {word}: {status}")),
        Err(e) => Err(format!("stty, which hides what is typed: {e}")),
    };
    stty("-echo")?;
    let [first, second] = ["Password: ", "Once more: "].map(|question| {
        t.complain(question);
        let typed = line(t);
        t.complain("\n");
        typed
    });
    stty("echo")?;
    let password = first?;
    if password == second? {
        Ok(password)
    } else {
        Err("the two passwords differ; nothing is changed".into())
    }
}
