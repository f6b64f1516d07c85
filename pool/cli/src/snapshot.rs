//! `plinth snapshot`.

use std::ffi::OsString;

use anyhow::Result;
use base::SharedSort;
use clap::Subcommand;
use pool_catalog::api::{Edit, NewSnapshot, SnapshotLock, SnapshotMapOptions, SnapshotView, typed};
use pool_catalog::{ErrorKind, PoolResult};
use tool::{Terminal, size, time};

use crate::operands::{SnapshotPath, future_time};
use crate::schedule::ScheduleCommand;
use crate::session::{self, Session, fields, joined};
use crate::trash::{Deletion, UndeleteOptions};

/// Take, schedule, lock and roll back snapshots. A snapshot is named POOL/VOLUME@NAME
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
    /// Delete a snapshot. It stays in the trash for a day, and its clones are not affected
    Delete {
        /// POOL/VOLUME@NAME
        snapshot: SnapshotPath,
        /// Destroy it now, instead of moving it to the trash
        #[arg(long)]
        purge: bool,
    },
    /// Restore a deleted snapshot from the trash
    Undelete {
        /// POOL/VOLUME@NAME
        snapshot: SnapshotPath,
        #[command(flatten)]
        options: UndeleteOptions,
    },
    /// Keep anyone from deleting a snapshot, its volume or its pool. A lock can be extended, but never shortened or removed
    Lock {
        /// POOL/VOLUME@NAME
        snapshot: SnapshotPath,
        /// When the lock ends: a local time such as 2030-12-31 or "2030-12-31 18:00", or an interval such as 30d
        #[arg(long, value_name = "DATE", value_parser = future_time)]
        until: u64,
    },
    /// Manage periodic snapshots
    #[command(subcommand)]
    Schedule(ScheduleCommand),
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth snapshot", args, |args, t| session::run(args, t, execute))
}

fn cells(snapshot: &SnapshotView) -> [String; 7] {
    let SnapshotView { pool, volume, name, .. } = snapshot;
    let [size, used] = [snapshot.size_bytes, snapshot.used_bytes].map(size::text);
    [
        format!("{pool}/{volume}@{name}"),
        time::iso(snapshot.created),
        size,
        used,
        joined(&snapshot.schedule),
        joined(snapshot.exclusive_bytes.map(size::text)),
        joined(snapshot.locked_until.map(time::iso)),
    ]
}

pub fn describe(snapshot: &SnapshotView) -> String {
    let [name, created, size, used, schedule, exclusive, locked] = cells(snapshot);
    let (unit, device) = match snapshot.nvme {
        Some(_) => ("namespace", pool_api::nvme_device(&snapshot.wwn)),
        None => ("LUN", format!("/dev/disk/by-id/wwn-0x{}", snapshot.wwn)),
    };
    let hosts =
        snapshot.mappings.iter().map(|mapping| format!("{} ({unit} {})", mapping.host, joined(mapping.lun)));
    let device = (!snapshot.mappings.is_empty()).then_some(device);

    fields([
        ("Snapshot", name),
        ("Created", created),
        ("Size", size),
        ("Referenced", used),
        ("Exclusive", exclusive),
        ("Schedule", schedule),
        ("Locked until", locked),
        ("Hosts", joined(hosts)),
        ("Device", joined(device)),
    ])
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    const HEADING: [&str; 7] =
        ["SNAPSHOT", "CREATED", "SIZE", "REFERENCED", "SCHEDULE", "EXCLUSIVE", "LOCKED UNTIL"];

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
        Command::Delete { snapshot: path, purge } => {
            let name = path.snapshot.to_string();

            Deletion { kind: "snapshot", pool: &path.pool, name: &name, details: "", purges: purge }
                .perform(session, |purges| Edit::delete_snapshot(path.snapshot.clone(), purges))
        }
        Command::Undelete { snapshot: mut path, options } => {
            crate::trash::undelete(session, &path.pool, &path.snapshot.to_string(), &options)?;

            path.snapshot.name = options.new_name.unwrap_or(path.snapshot.name);
            session.show(&view(&path)?, describe)
        }
        Command::Lock { snapshot: path, until } => {
            let question = format!(
                "Until {}, {path}, its volume and its pool cannot be deleted, even to free space. Lock it?",
                time::iso(until)
            );

            session.confirmed_edit(
                &path.pool,
                Edit::LockSnapshot(path.snapshot.clone(), SnapshotLock { until }),
                &question,
            )?;
            session.show(&view(&path)?, describe)
        }
        Command::Schedule(command) => crate::schedule::execute(command, session),
    }
}
