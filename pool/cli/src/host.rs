//! `plinth host`.

use std::ffi::OsString;
use std::io::{BufRead, Read};

use anyhow::{Context as _, Result};
use base::shell_command;
use clap::{ArgGroup, Args, Subcommand};
use pool_catalog::api::{Edit, HostUpdate, HostView, NewHost, Outcome, StaleLuns, typed};
use pool_catalog::{ErrorKind, Secret, Transport, names};
use tool::Terminal;

use crate::operands::pool_name;
use crate::session::{self, Session, fields, joined, yes_no};

const SECRET_LINE_BYTES_MAX: u64 = 1024;

/// Manage the hosts that may log in to pools. A host sees only the volumes that are mapped to it or to its groups
#[derive(Debug, Subcommand)]
enum Command {
    /// Create a host. It gets a random secret, which is printed once
    #[command(group(ArgGroup::new("names").required(true).args(["initiator", "nqn"])))]
    Create {
        #[command(flatten)]
        host: Selection,
        /// Its iSCSI name; can be repeated
        #[arg(long, value_name = "IQN")]
        initiator: Vec<String>,
        /// Its NVMe name, with which it uses NVMe/TCP instead of iSCSI; can be repeated
        #[arg(long, value_parser = nqn)]
        nqn: Vec<String>,
        /// A group to put it in; can be repeated
        #[arg(long)]
        group: Vec<String>,
        #[command(flatten)]
        chap: ChapOptions,
    },
    /// On a Linux host: log in to pools with multipath, now and at boot, and list the devices. Repeat it after changes
    Connect(crate::host_connect::ConnectArguments),
    /// List the hosts
    List(Scope),
    /// Show a host
    Show(Selection),
    /// Change a host, or replace its secret. That ends the sessions that have logged in without the new secret
    #[command(group(ArgGroup::new("change").required(true).multiple(true).args(
        ["add_initiator", "remove_initiator", "add_group", "remove_group", "chap", "secret_stdin", "no_chap", "drop_old_secret"]
    )))]
    #[command(group(ArgGroup::new("new_secret").multiple(true).args(["chap", "secret_stdin"])))]
    Update {
        #[command(flatten)]
        host: Selection,
        /// Add an iSCSI name or an NQN
        #[arg(long, value_name = "IQN|NQN", visible_alias = "add-nqn")]
        add_initiator: Vec<String>,
        /// Remove an iSCSI name or an NQN, and end its sessions
        #[arg(long, value_name = "IQN|NQN", visible_alias = "remove-nqn")]
        remove_initiator: Vec<String>,
        /// Join a group
        #[arg(long, value_name = "GROUP")]
        add_group: Vec<String>,
        /// Leave a group, and lose its volumes
        #[arg(long, value_name = "GROUP")]
        remove_group: Vec<String>,
        #[command(flatten)]
        chap: ChapOptions,
        /// Rotate without downtime: the old secret and its sessions stay valid until --drop-old-secret
        #[arg(long, requires = "new_secret")]
        keep_old_secret: bool,
        /// Finish a rotation, and end the sessions that still rely on the old secret
        #[arg(long, conflicts_with = "keep_old_secret")]
        drop_old_secret: bool,
    },
    /// End a host's sessions, so that it has to authenticate again
    Disconnect(Selection),
    /// List the LUNs that hosts no longer see, but for which they may still have devices. No other volume gets these numbers
    StaleLuns(Scope),
    /// Allow the reuse of a host's stale LUNs, after you have removed its old devices or rebooted it
    ReleaseLuns {
        /// A host, or one initiator
        #[arg(value_name = "HOST|IQN|NQN")]
        name: String,
        #[command(flatten)]
        scope: Scope,
    },
    /// Delete a host, and end its sessions
    Delete(Selection),
}

#[derive(Debug, Args)]
pub struct Scope {
    /// Use only this pool, instead of all
    #[arg(long, value_parser = pool_name)]
    pub pool: Option<String>,
}

#[derive(Debug, Args)]
pub struct Selection {
    /// Its name
    pub name: String,
    #[command(flatten)]
    scope: Scope,
}

impl Selection {
    pub fn pool(&self) -> Option<&str> {
        self.scope.pool.as_deref()
    }
}

#[derive(Debug, Args)]
struct ChapOptions {
    /// Require CHAP, or DH-HMAC-CHAP for NVMe, with a new random secret, which is printed once
    #[arg(long)]
    chap: bool,
    /// Require CHAP with the secret on the first line of standard input
    #[arg(long)]
    secret_stdin: bool,
    /// Do not require CHAP, so that any machine that claims the initiator name can log in
    #[arg(long, conflicts_with_all = ["chap", "secret_stdin"])]
    no_chap: bool,
}

impl ChapOptions {
    fn choice(&self) -> Option<bool> {
        (self.chap || self.no_chap).then_some(self.chap)
    }

    fn secret(&self, t: &mut Terminal<'_>) -> Result<Option<Secret>> {
        if !self.secret_stdin {
            return Ok(None);
        }

        let mut line = String::new();
        Read::take(&mut *t.input, SECRET_LINE_BYTES_MAX)
            .read_line(&mut line)
            .context("cannot read the secret")?;

        Ok(Some(Secret(base::text::decode(line.as_bytes()).text.trim().to_owned())))
    }
}

fn nqn(text: &str) -> Result<String, &'static str> {
    match Transport::of(text) {
        Transport::Nvme => Ok(text.to_owned()),
        Transport::Iscsi => {
            Err("expected a name that starts with \"nqn.\"; on Linux, it is in /etc/nvme/hostnqn")
        }
    }
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth host", args, |args, t| session::run(args, t, execute))
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    let client = session.client.clone();
    let host = match command {
        Command::Create { host, initiator, nqn, group: groups, chap } => {
            let new = NewHost {
                name: host.name.clone(),
                initiators: [initiator, nqn].concat(),
                groups,
                chap: chap.choice(),
                secret: chap.secret(session.t)?,
            };
            client.create_host(host.pool(), new)?
        }
        Command::Update {
            host,
            add_initiator,
            remove_initiator,
            add_group,
            remove_group,
            chap,
            keep_old_secret,
            drop_old_secret,
        } => {
            let update = HostUpdate {
                add_initiators: add_initiator,
                remove_initiators: remove_initiator,
                add_groups: add_group,
                remove_groups: remove_group,
                chap: chap.choice(),
                secret: chap.secret(session.t)?,
                keep_old_secret,
                drop_old_secret,
            };

            client.update_host(host.pool(), &host.name, update)?
        }
        Command::Connect(arguments) => return arguments.run(session),
        Command::Show(host) => client.host(host.pool(), &host.name)?,
        Command::List(Scope { pool }) => return list(session, pool.as_deref()),
        Command::StaleLuns(Scope { pool }) => {
            let all: Vec<StaleLuns> = client.list(pool.as_deref(), typed::StaleLuns)?;
            return session.list(&all, ["POOL", "HOST", "INITIATOR", "LUNS"], |stale| {
                [stale.pool.clone(), joined(&stale.host), stale.initiator.clone(), lun_ranges(stale)]
            });
        }
        Command::ReleaseLuns { name, scope } => return release_luns(session, scope.pool.as_deref(), &name),
        Command::Disconnect(host) => {
            let outcome = client.disconnect_host(host.pool(), &host.name)?;
            session.warn_of_unreached(&outcome.unreached);

            return session.show(&outcome, |_| format!("Ended all sessions of host {}.", host.name));
        }
        Command::Delete(host) => {
            if client.hosts(host.pool())?.iter().any(|other| other.name == host.name) {
                session.confirm(&format!("Delete host {}, and end its sessions?", host.name))?;
            }

            let outcome = client.delete_host(host.pool(), &host.name)?;
            return session.deleted_in_pools(&outcome, &format!("host {}", host.name.escape_debug()));
        }
    };

    session.warn_of_unreached(&host.unreached);
    let hint = if session.json { String::new() } else { crate::host_connect::hint(session, &host) };
    session.show(&host, |host| describe(host).trim_end().to_owned() + &hint)
}

fn list(session: &mut Session<'_, '_>, pool: Option<&str>) -> Result<()> {
    let hosts = session.client.hosts(pool)?;

    session.warn_of_unreached(hosts.first().map_or(&[], |host| &host.unreached));

    // The comparison needs the secrets, which the API does not reveal.
    if !session.client.is_remote() {
        session.warn_of_host_conflicts(pool);
    }

    session.list(&hosts, ["HOST", "CHAP", "LOGGED IN", "VOLUMES", "GROUPS", "INITIATORS"], |host| {
        let [groups, initiators] = [&host.groups, &host.initiators].map(joined);
        let [chap, connected] = [host.chap, host.connected].map(yes_no);
        [host.name.clone(), chap, connected, host.volumes.len().to_string(), groups, initiators]
    })
}

fn lun_ranges(stale: &StaleLuns) -> String {
    joined(Vec::from_iter(&stale.luns).chunk_by(|a, b| *b - *a == 1).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => joined(run),
    }))
}

fn release_luns(session: &mut Session<'_, '_>, pool: Option<&str>, name: &str) -> Result<()> {
    let mut all: Vec<StaleLuns> = session.client.list(pool, typed::StaleLuns)?;
    all.retain(|stale| stale.host.as_deref() == Some(name) || stale.initiator.eq_ignore_ascii_case(name));

    if !all.is_empty() {
        let luns = joined(all.iter().map(|stale| format!("LUN {} of {}", lun_ranges(stale), stale.pool)));
        session.confirm(&format!(
            "An old device can overwrite the next volume that gets its LUN. Has {name} removed its devices for {luns}?"
        ))?;
    } else if names::initiator(name).is_err() {
        // A token may cover only some pools.
        let client = &session.client;
        let hosts =
            client.scope(pool)?.iter().map(|pool| client.hosts(Some(pool))).collect::<Result<Vec<_>, _>>()?;
        if !hosts.iter().flatten().any(|host| host.name == name) {
            let message = format!(
                "host {name:?} does not exist; give a host or an initiator from `plinth host stale-luns`"
            );
            return Err(ErrorKind::NotFound.error(message).into());
        }
    }

    let mut changed = false;
    for stale in all {
        for release in stale.releases() {
            changed |= session.client.edit(&stale.pool, Edit::ReleaseLuns(release))?.changed;
        }
    }

    session.show(&Outcome { changed }, |_| {
        if changed {
            format!("Released the stale LUNs of {name}.")
        } else {
            format!("No LUN of {name} was released; see `plinth host stale-luns`.")
        }
    })
}

fn describe(host: &HostView) -> String {
    let (secret, note) = match &host.secret {
        Some(Secret(secret)) => (secret.clone(), "\nStore the secret now. It is not shown again."),
        None if host.chap => (
            format!(
                "hidden; `{}` generates a new one",
                shell_command!("plinth host update {} --chap", host.name)
            ),
            "",
        ),
        None => (
            String::new(),
            "\nThis host does not use CHAP, so any machine that claims its initiator name can log in.",
        ),
    };
    let is_iscsi = host.transport == Transport::Iscsi;
    let drop_old = base::shell_command!("plinth host update {} --drop-old-secret", host.name);

    fields([
        ("Host", host.name.clone()),
        ("Initiators", joined(&host.initiators)),
        ("Transport", host.transport.to_string()),
        ("Groups", joined(&host.groups)),
        ("Pools", joined(&host.pools)),
        ("Volumes", joined(&host.volumes)),
        ("Logged in", yes_no(host.connected)),
        ("CHAP user", joined((host.chap && is_iscsi).then_some(&host.name))),
        (if is_iscsi { "CHAP secret" } else { "DH-HMAC-CHAP secret" }, secret),
        ("Old secret", joined(host.has_old_secret.then(|| format!("valid until you run `{drop_old}`")))),
    ]) + note
}
