//! `plinth share`.

use std::ffi::OsString;
use std::io::{BufRead, Read};

use anyhow::{Context as _, Result, bail};
use clap::Subcommand;
use ha_admin::protocol::Hosts;
use pool_api::procedures::{
    NewShare, Share, ShareInvitation, ShareSize, ShareStatus, ShareTask, SnapshotMount,
};
use pool_catalog::api::{Outcome, SnapshotName};
use pool_setup::cluster::runner::{Observer, ShownStep};
use pool_share::{Operator, Shares};
use tool::{Terminal, size};

use crate::operands::{ObjectPath, SnapshotPath, pool_name, volume_size};
use crate::session::{self, PROBLEM_EXIT_CODE, Session, fields, joined};

const TOKEN_LINE_BYTES_MAX: u64 = 256;

/// Give several hosts one file system. A share is named POOL/NAME. If a command is interrupted, run it again
#[derive(Debug, Subcommand)]
enum Command {
    /// Create a share, and mount it on its hosts, now and at boot
    Create {
        /// POOL/NAME
        share: ObjectPath,
        /// The size, such as 100G
        #[arg(long, value_parser = volume_size)]
        size: u64,
        /// The names of the hosts, separated by commas. Each needs Plinth
        #[arg(long, required = true, value_delimiter = ',', value_name = "HOST,...")]
        hosts: Vec<String>,
        /// The mount point, which must be empty or absent
        #[arg(long, value_name = "DIRECTORY")]
        mount: String,
        /// Run the checks and print the steps without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// List the shares, without asking their hosts
    List {
        /// Only those of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
    },
    /// Show a share, and ask its hosts whether it is mounted. Exit code 3: it has a problem
    Show {
        /// POOL/NAME
        share: ObjectPath,
    },
    /// Grow a share while it is in use
    Grow {
        /// POOL/NAME
        share: ObjectPath,
        /// The new size, such as 200G
        #[arg(long, value_parser = volume_size)]
        size: u64,
    },
    /// Mount a share on one more host
    AddHost {
        /// POOL/NAME
        share: ObjectPath,
        /// The host's name
        host: String,
    },
    /// Unmount a share on a host, and take it away. The processes that use it there are killed
    RemoveHost {
        /// POOL/NAME
        share: ObjectPath,
        /// The host's name
        host: String,
    },
    /// Take a consistent snapshot. Writes pause meanwhile
    Snapshot {
        /// POOL/NAME@SNAPSHOT
        snapshot: SnapshotPath,
    },
    /// Mount a snapshot read-only, as the share POOL/NAME.SNAPSHOT. Delete that share to unmount it
    Mount {
        /// POOL/NAME@SNAPSHOT
        snapshot: SnapshotPath,
        /// The host, which need not be one of the share's
        #[arg(long)]
        host: String,
        /// The mount point, which must be empty or absent
        #[arg(long, value_name = "DIRECTORY")]
        mount: String,
    },
    /// Unmount a share on all hosts, and delete it with its files
    Delete {
        /// POOL/NAME
        share: ObjectPath,
        /// Also delete its snapshots
        #[arg(long)]
        snapshots: bool,
    },
    /// Print the command to paste on each host that the storage cannot reach yet
    Invite {
        /// The names of the hosts
        #[arg(required = true, value_delimiter = ',')]
        hosts: Vec<String>,
    },
    /// On a host: give root to the storage nodes whose token is on standard input, so that they can manage shares here
    Allow,
    /// On a host: undo every `plinth share allow`. The shares stay mounted
    Revoke,
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth share", args, |args, t| session::run(args, t, execute))
}

impl Operator for Session<'_, '_> {
    fn step(&mut self, hosts: &[String], description: &str) {
        match &self.recorder {
            Some(recorder) => recorder.step(&joined(hosts), description, None),
            None if self.json => {}
            None if hosts.is_empty() => self.t.print_stderr(&format!("storage: {description}\n")),
            None => self.t.print_stderr(&format!("{}: {description}\n", joined(hosts))),
        }
    }

    fn progress(&mut self, hosts: &[String], description: &str) {
        // A job's record lists only the steps.
        if self.recorder.is_none() {
            self.step(hosts, description);
        }
    }

    fn warn(&mut self, warning: &str) {
        Session::warn(self, warning);
    }

    fn confirm(&mut self, question: &str) -> Result<()> {
        Session::confirm(self, question)
    }
}

fn shares<'a>(session: &'a mut Session<'_, '_>) -> Shares<'a> {
    Shares::new(session.client.clone(), Hosts::new(session.t), session)
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    if session.client.is_remote() && !matches!(command, Command::List { .. }) {
        bail!(pool_api::requires_storage_node());
    }

    let of_snapshot =
        |path: &SnapshotPath| ObjectPath { pool: path.pool.clone(), name: path.snapshot.volume.clone() };
    let is_dry_run = matches!(command, Command::Create { dry_run: true, .. });
    let (path, task) = match command {
        Command::List { pool } => return list(session, pool.as_deref()),
        Command::Invite { hosts } => return invite(session, &hosts),
        Command::Allow => return allow(session),
        Command::Revoke => return revoke(session),
        Command::Create { share, size, hosts, mount, .. } => {
            let new = NewShare { name: share.name.clone(), size_bytes: size, hosts, mount };
            (share, ShareTask::Create(new))
        }
        Command::Show { share } => (share, ShareTask::Show),
        Command::Grow { share, size } => (share, ShareTask::Grow(ShareSize { size_bytes: size })),
        Command::AddHost { share, host } => (share, ShareTask::AddHost(host)),
        Command::RemoveHost { share, host } => (share, ShareTask::RemoveHost(host)),
        Command::Snapshot { snapshot } => {
            (of_snapshot(&snapshot), ShareTask::Snapshot(snapshot.snapshot.name))
        }
        Command::Mount { snapshot, host, mount } => {
            (of_snapshot(&snapshot), ShareTask::Mount(snapshot.snapshot.name, SnapshotMount { host, mount }))
        }
        Command::Delete { share, snapshots } => (share, ShareTask::Delete { snapshots }),
    };

    // A pool may fail over, or its daemon restart, while the hosts work.
    if session.client.definitions().is_ok() {
        session.client = session.client.clone().across_restarts();
    }

    let Err(error) = run_task(session, &path.pool, &path.name, task, is_dry_run) else { return Ok(()) };
    let invitations = shares(session).invitations(error.downcast()?)?;
    bail!("{}\nThen repeat this command. Nothing was changed.", describe_invitations(&invitations))
}

/// Performs a task for a command or for the REST API.
pub fn run_task(
    session: &mut Session<'_, '_>,
    pool: &str,
    name: &str,
    task: ShareTask,
    is_dry_run: bool,
) -> Result<()> {
    if is_dry_run {
        let ShareTask::Create(new) = task else { bail!("only the creation of a share has a dry run") };
        return show_plan(session, pool, &new);
    }

    let snapshot = |snapshot: String| SnapshotName { volume: name.to_owned(), name: snapshot };
    let mut shares = shares(session);

    let share = match task {
        ShareTask::Create(new) => shares.create(pool, &new)?,
        ShareTask::Grow(ShareSize { size_bytes }) => shares.grow(pool, name, size_bytes)?,
        ShareTask::AddHost(host) => shares.add_host(pool, name, &host)?,
        ShareTask::RemoveHost(host) => shares.remove_host(pool, name, &host)?,
        ShareTask::Mount(of, at) => shares.mount_snapshot(pool, &snapshot(of), &at)?,
        ShareTask::Show => {
            let status = shares.status(pool, name)?;
            return show_status(session, &status);
        }
        ShareTask::Snapshot(new) => {
            let view = shares.snapshot(pool, &snapshot(new))?;
            return session.show(&view, crate::snapshot::describe);
        }
        ShareTask::Delete { snapshots } => {
            let outcome = shares.delete(pool, name, snapshots)?;
            return session.deleted(&outcome, &format!("share {pool}/{name}"));
        }
    };

    session.show(&share, |share| describe(share, &[]))
}

fn show_plan(session: &mut Session<'_, '_>, pool: &str, new: &NewShare) -> Result<()> {
    let mut steps = Vec::new();
    for (hosts, command) in shares(session).plan_creation(pool, new)? {
        if let Some(recorder) = &session.recorder {
            recorder.step(&joined(&hosts), &command, None);
        }

        let host = if hosts.is_empty() { "storage".to_owned() } else { joined(&hosts) };
        steps.push(ShownStep { host, command });
    }

    let lines = String::from_iter(steps.iter().map(|step| format!("{}: {}\n", step.host, step.command)));
    session.show(&serde_json::json!({ "done": false, "steps": steps }), |_| lines + "Nothing was changed.")
}

fn describe(share: &Share, mounted: &[String]) -> String {
    fields([
        ("Share", share.path()),
        ("State", share.state.name().to_owned()),
        ("Snapshot", joined(&share.snapshot)),
        ("Size", size::text(share.size_bytes)),
        ("Allocated", size::text(share.used_bytes)),
        ("Mount point", share.mount.clone()),
        ("Hosts", joined(&share.hosts)),
        ("Mounted on", joined(mounted)),
        ("Cluster", joined(&share.cluster)),
        ("Volume group", share.group.clone()),
    ])
}

fn show_status(session: &mut Session<'_, '_>, status: &ShareStatus) -> Result<()> {
    if !status.problems.is_empty() {
        session.exit_code = PROBLEM_EXIT_CODE;
    }

    session.show(status, |status| {
        let problems =
            String::from_iter(status.problems.iter().map(|problem| format!("Problem: {problem}\n")));
        format!("{}\n\n{problems}", describe(&status.share, &status.mounted).trim_end())
    })
}

fn list(session: &mut Session<'_, '_>, pool: Option<&str>) -> Result<()> {
    let all = session.client.shares(pool)?;

    session.list(&all, ["SHARE", "STATE", "SIZE", "ALLOCATED", "MOUNT", "HOSTS"], |share| {
        let [size, used] = [share.size_bytes, share.used_bytes].map(size::text);
        [share.path(), share.state.name().to_owned(), size, used, share.mount.clone(), joined(&share.hosts)]
    })
}

fn describe_invitations(invitations: &[ShareInvitation]) -> String {
    let reasons = invitations.iter().map(|one| format!("cannot reach {}: {}\n", one.host, one.reason));
    let commands = invitations.iter().map(|one| format!("    {}# {}\n", one.host, one.command));

    format!(
        "{}If such a host is up and has TCP port 5409 open, run its command there as root. That gives the storage nodes root on it.\n{}",
        String::from_iter(reasons),
        String::from_iter(commands).trim_end()
    )
}

/// Prints the command for each host that cannot be reached.
pub fn invite(session: &mut Session<'_, '_>, hosts: &[String]) -> Result<()> {
    let invitations = shares(session).invite(hosts)?;

    session.show(&invitations, |invitations| match invitations.is_empty() {
        true => format!("The storage can already reach {}.", joined(hosts)),
        false => describe_invitations(invitations),
    })
}

fn allow(session: &mut Session<'_, '_>) -> Result<()> {
    let mut line = String::new();
    Read::take(&mut *session.t.input, TOKEN_LINE_BYTES_MAX)
        .read_line(&mut line)
        .context("cannot read the token")?;
    Shares::allow(session.t, &line)?;

    session.show(&Outcome { changed: true }, |_| {
        "The storage nodes can now run commands as root on this host. To end that, run `plinth share revoke`.".to_owned()
    })
}

fn revoke(session: &mut Session<'_, '_>) -> Result<()> {
    let changed = ha_admin::channel::grants::revoke_all(&session.t.root)?;

    session.show(&Outcome { changed }, |_| "No storage node has a key to this host any more.".to_owned())
}
