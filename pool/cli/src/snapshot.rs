//! `plinth snapshot`.

use std::ffi::OsString;

use anyhow::Result;
use base::SharedSort;
use clap::Subcommand;
use pool_catalog::api::{
    Edit, NewSnapshot, ScheduleSettings, ScheduleView, SnapshotMapOptions, SnapshotView, typed,
};
use pool_catalog::{ErrorKind, PoolResult};
use tool::time::{interval, interval_text};
use tool::{Terminal, size, time};

use crate::operands::{ObjectPath, SnapshotPath, pool_name, within};
use crate::session::{self, Session, fields, joined};

/// Take, schedule and roll back snapshots. A snapshot is named POOL/VOLUME@NAME
#[derive(Debug, Subcommand)]
enum Command {
    /// Take snapshots of one or more volumes of a pool, all at the same instant
    Create {
        /// POOL/VOLUME@NAME, with the same pool and name for each volume
        #[arg(required = true)]
        snapshots: Vec<SnapshotPath>,
    },
    /// List the snapshots
    List {
        /// Only those of POOL or POOL/VOLUME
        of: Option<String>,
    },
    /// Show a snapshot
    Show {
        /// POOL/VOLUME@NAME
        snapshot: SnapshotPath,
    },
    /// Discard everything written to a volume since a snapshot. No host may be logged in to the volume. It is unmapped from hosts that were cut off
    Rollback {
        /// POOL/VOLUME@NAME
        snapshot: SnapshotPath,
        /// Also give the volume the size that it had then
        #[arg(long)]
        restore_size: bool,
        /// Keep the current contents as a new snapshot with this name
        #[arg(long, value_name = "NAME")]
        keep_as: Option<String>,
    },
    /// Let hosts read a snapshot
    Map {
        /// POOL/VOLUME@NAME
        snapshot: SnapshotPath,
        /// A host or group; can be repeated
        #[arg(long, required = true)]
        host: Vec<String>,
        /// The LUN, instead of an automatic one
        #[arg(long)]
        lun: Option<u16>,
    },
    /// Take a snapshot away from hosts, even if they are using it
    Unmap {
        /// POOL/VOLUME@NAME
        snapshot: SnapshotPath,
        /// A host or group; can be repeated
        #[arg(long, required = true)]
        host: Vec<String>,
    },
    /// Delete a snapshot. Its clones are not affected
    Delete {
        /// POOL/VOLUME@NAME
        snapshot: SnapshotPath,
    },
    /// Manage periodic snapshots
    #[command(subcommand)]
    Schedule(ScheduleCommand),
}

#[derive(Debug, Subcommand)]
enum ScheduleCommand {
    /// Create a schedule, or replace its settings
    Set {
        /// POOL/NAME
        schedule: ObjectPath,
        /// A volume; can be repeated
        #[arg(long, required = true)]
        volume: Vec<String>,
        /// The interval, such as 15m, 1h or 1d
        #[arg(long, value_name = "INTERVAL", value_parser = interval)]
        every: u64,
        /// How many of its snapshots to keep for each volume
        #[arg(long, value_name = "N")]
        keep: u32,
    },
    /// List the schedules
    List {
        /// Only those of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
    },
    /// Delete a schedule, and keep its snapshots
    Delete {
        /// POOL/NAME
        schedule: ObjectPath,
    },
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth snapshot", args, |args, t| session::run(args, t, execute))
}

fn cells(snapshot: &SnapshotView) -> [String; 6] {
    let SnapshotView { pool, volume, name, .. } = snapshot;
    let [size, used] = [snapshot.size_bytes, snapshot.used_bytes].map(size::text);
    [
        format!("{pool}/{volume}@{name}"),
        time::iso(snapshot.created),
        size,
        used,
        joined(&snapshot.schedule),
        joined(snapshot.exclusive_bytes.map(size::text)),
    ]
}

pub fn describe(snapshot: &SnapshotView) -> String {
    let [name, created, size, used, schedule, exclusive] = cells(snapshot);
    let hosts =
        snapshot.mappings.iter().map(|mapping| format!("{} (LUN {})", mapping.host, joined(mapping.lun)));
    let device = (!snapshot.mappings.is_empty()).then(|| format!("/dev/disk/by-id/wwn-0x{}", snapshot.wwn));

    fields([
        ("Snapshot", name),
        ("Created", created),
        ("Size", size),
        ("Referenced", used),
        ("Exclusive", exclusive),
        ("Schedule", schedule),
        ("Hosts", joined(hosts)),
        ("Device", joined(device)),
    ])
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    const HEADING: [&str; 6] = ["SNAPSHOT", "CREATED", "SIZE", "REFERENCED", "SCHEDULE", "EXCLUSIVE"];

    let client = session.client.clone();
    let view = |path: &SnapshotPath| client.send(&path.pool, typed::Snapshot(path.snapshot.clone()));

    match command {
        Command::Create { snapshots } => {
            let first = &snapshots[0];
            if let Some(other) = snapshots
                .iter()
                .find(|other| other.pool != first.pool || other.snapshot.name != first.snapshot.name)
            {
                return Err(ErrorKind::Invalid
                    .error(format!("{first} and {other} must have the same pool and snapshot name"))
                    .into());
            }

            let volumes = snapshots.iter().map(|path| path.snapshot.volume.clone()).collect();
            if !client
                .edit(
                    &first.pool,
                    Edit::CreateSnapshot(NewSnapshot { name: first.snapshot.name.clone(), volumes }),
                )?
                .changed
            {
                session.warn(&format!("{first} already exists, so no new snapshot was taken"));
            }

            session.list(&snapshots.iter().map(view).collect::<PoolResult<Vec<_>>>()?, HEADING, cells)
        }
        Command::List { of } => {
            let mut parts = of.iter().flat_map(|of| of.splitn(2, '/'));
            let pool = parts.next();
            let volume = parts.next();
            let mut all: Vec<SnapshotView> =
                session.fetch(pool, |page| typed::Snapshots(volume.map(str::to_owned), page))?;

            all.shared_sort_by(|a, b| (&a.pool, &a.volume, a.created).cmp(&(&b.pool, &b.volume, b.created)));
            session.list(&all, HEADING, cells)
        }
        Command::Show { snapshot } => session.show(&view(&snapshot)?, describe),
        Command::Map { snapshot: path, host, lun } => {
            client.edit(
                &path.pool,
                Edit::MapSnapshot(path.snapshot.clone(), host, SnapshotMapOptions { lun }),
            )?;
            session.show(&view(&path)?, describe)
        }
        Command::Unmap { snapshot: path, host } => {
            client.edit(&path.pool, Edit::UnmapSnapshot(path.snapshot.clone(), host))?;
            session.show(&view(&path)?, describe)
        }
        Command::Rollback { snapshot: path, restore_size, keep_as } => {
            let volume = format!("{}/{}", path.pool, path.snapshot.volume);
            let created = time::iso(view(&path)?.created);
            let effect = match &keep_as {
                Some(name) => format!("Keep its contents as snapshot {name}, and return to {created}"),
                None => format!("Discard everything written to it since {created}"),
            };
            let question = format!("No host may have {volume} mounted. {effect}?");
            let rollback = Edit::rollback(path.snapshot.clone(), restore_size, keep_as);
            let volume_view = || client.send(&path.pool, typed::Volume(path.snapshot.volume.clone()));
            let before = volume_view()?;
            let outcome = session.confirmed_edit(&path.pool, rollback, &question)?;

            for notice in crate::shut_out::notices(&before, &volume_view()?) {
                session.warn(&notice);
            }
            session.show(&outcome, |_| format!("Rolled back to {path}."))
        }
        Command::Delete { snapshot: path } => {
            let outcome = session.confirmed_edit(
                &path.pool,
                Edit::DeleteSnapshot(path.snapshot.clone()),
                &format!("Delete snapshot {path}?"),
            )?;
            session.deleted(&outcome, &format!("snapshot {path}"))
        }
        Command::Schedule(command) => schedule(command, session),
    }
}

fn schedule(command: ScheduleCommand, session: &mut Session<'_, '_>) -> Result<()> {
    match command {
        ScheduleCommand::Set { schedule, volume, every, keep } => {
            let volumes =
                volume.iter().map(|volume| within(&schedule.pool, volume)).collect::<PoolResult<_>>()?;
            let existing: Vec<ScheduleView> = session.client.list(Some(&schedule.pool), typed::Schedules)?;
            if existing.iter().any(|old| old.name == schedule.name && old.keep > keep && keep > 0) {
                session.confirm(&format!(
                    "The next run deletes all but the latest {keep} snapshots of this schedule. Continue?"
                ))?;
            }

            let edit = Edit::SetSchedule(
                schedule.name.clone(),
                ScheduleSettings { volumes, every_seconds: every, keep },
            );

            let outcome = session.client.edit(&schedule.pool, edit)?;
            session.show(&outcome, |_| {
                format!(
                    "Schedule {schedule} takes snapshots every {}, and keeps {keep}.",
                    interval_text(every)
                )
            })
        }
        ScheduleCommand::List { pool } => {
            let all: Vec<ScheduleView> = session.fetch(pool.as_deref(), typed::Schedules)?;
            session.list(&all, ["SCHEDULE", "EVERY", "KEEP", "NEXT", "VOLUMES"], |schedule| {
                let ScheduleView { pool, name, volumes, every_seconds, keep, next_run, error, .. } = schedule;
                [
                    format!("{pool}/{name}"),
                    interval_text(*every_seconds),
                    keep.to_string(),
                    if error.is_some() { "failing".to_owned() } else { time::iso(*next_run) },
                    joined(volumes),
                ]
            })
        }
        ScheduleCommand::Delete { schedule } => {
            let outcome = session.client.edit(&schedule.pool, Edit::DeleteSchedule(schedule.name.clone()))?;
            session.deleted(&outcome, &format!("schedule {schedule}"))
        }
    }
}
