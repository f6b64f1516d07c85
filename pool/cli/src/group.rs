//! `plinth protection-group`.

use std::ffi::OsString;

use anyhow::Result;
use clap::{Args, Subcommand};
use pool_api::PoolClient;
use pool_catalog::api::{Edit, GroupEdit, GroupRollback, GroupUpdate, GroupView, VolumeView, typed};
use pool_catalog::{ErrorKind, PoolResult};
use tool::{Terminal, time};

use crate::operands::{ObjectPath, SnapshotPath, pool_name, within};
use crate::session::{self, Session, fields, joined};

/// How many of a group's snapshots `show` lists.
const SHOWN_SNAPSHOTS_MAX: usize = 20;

/// Snapshot, mirror and roll back several volumes at one instant. A group is named POOL/NAME
#[derive(Debug, Subcommand)]
enum Command {
    /// Create a group. `plinth snapshot schedule set` and `plinth mirror create` take it with --group
    Create(Members),
    /// Add volumes to a group, and to its schedules and mirrors
    Add(Members),
    /// Remove volumes from a group, and from its schedules and mirrors. They keep their snapshots
    Remove(Members),
    /// List the groups
    List {
        /// Only those of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
    },
    /// Show a group, and the snapshots to which it can be rolled back
    Show {
        /// POOL/NAME
        group: ObjectPath,
    },
    /// Take snapshots of all volumes of a group at the same instant
    Snapshot {
        /// POOL/GROUP@NAME
        snapshot: SnapshotPath,
    },
    /// Discard everything written to a group's volumes since a snapshot. No host may be logged in to them
    Rollback {
        /// POOL/GROUP@NAME
        snapshot: SnapshotPath,
        /// Keep the current contents as new snapshots with this name
        #[arg(long, value_name = "NAME")]
        keep_as: Option<String>,
    },
    /// Delete a group. Its volumes, snapshots, schedules and mirrors remain
    Delete {
        /// POOL/NAME
        group: ObjectPath,
    },
}

#[derive(Debug, Args)]
struct Members {
    /// POOL/NAME
    group: ObjectPath,
    /// Volumes of the same pool
    #[arg(required = true)]
    volumes: Vec<String>,
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth protection-group", args, |args, t| session::run(args, t, execute))
}

pub fn view(client: &PoolClient, group: &ObjectPath) -> PoolResult<GroupView> {
    client.send(&group.pool, typed::Group(group.name.clone()))
}

fn describe(group: &GroupView) -> String {
    let mut text = fields([
        ("Group", format!("{}/{}", group.pool, group.name)),
        ("Volumes", joined(&group.volumes)),
        ("Schedules", joined(&group.schedules)),
        ("Mirrors", joined(&group.mirrors)),
        ("Snapshots", group.snapshots.len().to_string()),
    ]);

    if !group.snapshots.is_empty() {
        let latest = &group.snapshots[group.snapshots.len().saturating_sub(SHOWN_SNAPSHOTS_MAX)..];
        let mut table = tool::Table::new(["LATEST SNAPSHOTS", "CREATED"]);
        table.extend(latest.iter().map(|snapshot| [snapshot.name.clone(), time::iso(snapshot.created)]));
        text += &format!("\n{table}");
    }
    text
}

fn group_of(SnapshotPath { pool, snapshot }: &SnapshotPath) -> ObjectPath {
    ObjectPath { pool: pool.clone(), name: snapshot.volume.clone() }
}

impl Members {
    fn into_edit(self, edit: impl FnOnce(Vec<String>) -> GroupEdit) -> PoolResult<(ObjectPath, GroupEdit)> {
        let volumes =
            self.volumes.iter().map(|volume| within(&self.group.pool, volume)).collect::<PoolResult<_>>()?;

        Ok((self.group, edit(volumes)))
    }
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    let update = |add_volumes, remove_volumes| GroupEdit::Update(GroupUpdate { add_volumes, remove_volumes });

    let (group, edit) = match command {
        Command::Create(members) => members.into_edit(GroupEdit::Create)?,
        Command::Add(members) => members.into_edit(|volumes| update(volumes, Vec::new()))?,
        Command::Remove(members) => members.into_edit(|volumes| update(Vec::new(), volumes))?,
        Command::Snapshot { snapshot } => (group_of(&snapshot), GroupEdit::Snapshot(snapshot.snapshot.name)),
        Command::Show { group } => return session.show(&view(&session.client, &group)?, describe),
        Command::Rollback { snapshot, keep_as } => return roll_back(session, &snapshot, keep_as),
        Command::List { pool } => {
            let all: Vec<GroupView> = session.fetch(pool.as_deref(), typed::Groups)?;

            return session.list(&all, ["GROUP", "SNAPSHOTS", "SCHEDULES", "MIRRORS", "VOLUMES"], |group| {
                let GroupView { pool, name, volumes, schedules, mirrors, snapshots } = group;
                [
                    format!("{pool}/{name}"),
                    snapshots.len().to_string(),
                    joined(schedules),
                    joined(mirrors),
                    joined(volumes),
                ]
            });
        }
        Command::Delete { group } => {
            let outcome =
                session.client.edit(&group.pool, Edit::Group(group.name.clone(), GroupEdit::Delete))?;
            return session.deleted(&outcome, &format!("protection group {group}"));
        }
    };

    let outcome = session.client.edit(&group.pool, Edit::Group(group.name.clone(), edit.clone()))?;
    if let GroupEdit::Snapshot(name) = edit
        && !outcome.changed
    {
        session.warn(&format!("{group}@{name} already exists, so no new snapshot was taken"));
    }

    session.show(&view(&session.client, &group)?, describe)
}

fn roll_back(session: &mut Session<'_, '_>, path: &SnapshotPath, keep_as: Option<String>) -> Result<()> {
    let client = session.client.clone();
    let group = view(&client, &group_of(path))?;
    let volumes = || -> PoolResult<Vec<VolumeView>> {
        group.volumes.iter().map(|name| client.send(&path.pool, typed::Volume(name.clone()))).collect()
    };

    // Without such a snapshot, the pool says why.
    let target = group.snapshots.iter().find(|snapshot| snapshot.name == path.snapshot.name);
    let since = target.map_or_else(|| path.snapshot.name.clone(), |snapshot| time::iso(snapshot.created));
    let effect = match &keep_as {
        Some(name) => format!("Keep their contents as snapshots {name}, and return to {since}"),
        None => format!("Discard everything written to them since {since}"),
    };
    let question = format!("No host may have {} mounted. {effect}?", joined(&group.volumes));

    let rollback = GroupRollback { snapshot: path.snapshot.name.clone(), keep_as };
    let before = volumes()?;
    let outcome = session.confirmed_edit(
        &path.pool,
        Edit::Group(group.name.clone(), GroupEdit::Rollback(rollback)),
        &question,
    )?;

    for (before, after) in before.iter().zip(volumes()?) {
        for notice in crate::shut_out::notices(before, &after) {
            session.warn(&notice);
        }
    }
    session.show(&outcome, |_| format!("Rolled back to {path}."))
}

/// The volumes that a command names one by one, or else through a group of the same pool.
pub fn volumes_of(
    client: &PoolClient,
    pool: &str,
    volumes: &[String],
    group: Option<&str>,
) -> PoolResult<Vec<String>> {
    match group {
        Some(name) => Ok(Vec::from_iter(
            view(client, &ObjectPath { pool: pool.to_owned(), name: name.to_owned() })?.volumes,
        )),
        None if volumes.is_empty() => {
            Err(ErrorKind::Invalid.error("expected at least one volume, or --group"))
        }
        None => volumes.iter().map(|volume| within(pool, volume)).collect(),
    }
}
