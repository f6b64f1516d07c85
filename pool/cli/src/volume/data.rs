//! The subcommands of `plinth volume` that bring, replace or remove a volume's data.

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use pool_catalog::ErrorKind;
use pool_catalog::api::{CloneRefresh, Edit, SnapshotName, SnapshotView, typed};

use super::show;
use crate::image::{export, import};
use crate::operands::{ObjectPath, pool_name, within};
use crate::session::Session;
use crate::trash::{self, Deletion, UndeleteOptions};
use crate::{moves, worker};

#[derive(Debug, Subcommand)]
pub(super) enum DataCommand {
    /// Give a clone the contents of a newer snapshot of its origin. It keeps its WWN and mappings. No host may be logged in to it
    Refresh {
        /// POOL/NAME
        volume: ObjectPath,
        /// The snapshot, instead of the origin's latest
        #[arg(long, value_name = "[[POOL/]VOLUME@]SNAPSHOT")]
        from: Option<String>,
        /// Keep the current contents as a new snapshot with this name
        #[arg(long, value_name = "NAME")]
        keep_as: Option<String>,
    },
    /// Copy a disk image, a block device, an iSCSI LUN or an NBD export into a new volume. It continues if you interrupt the command
    Import(import::ImportArguments),
    /// List the imports that are running or have failed. Exit code 3: one is waiting or has failed
    Imports {
        /// Only those of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
    },
    /// End an import and free its space, or remove one that has failed
    CancelImport {
        /// POOL/NAME
        volume: ObjectPath,
    },
    /// Move a volume to another pool, with its snapshots, mappings and WWN. It continues if you interrupt the command
    Move(moves::MoveArguments),
    /// List the moves that are running or have failed. Exit code 3: one is waiting or has failed
    Moves {
        /// Only those of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
    },
    /// End a move, so that the volume stays where it was, or remove one that has failed
    CancelMove {
        /// POOL/NAME
        volume: ObjectPath,
        /// Do not wait for the other pool, because that is lost for good
        #[arg(long)]
        force: bool,
    },
    /// Perform the import or move on standard input, for the daemon
    #[command(hide = true)]
    Worker,
    /// Write a volume or snapshot as a raw image
    Export(export::ExportArguments),
    /// Delete a volume to which no host is logged in. It stays in the trash for a day
    Delete {
        /// POOL/NAME
        volume: ObjectPath,
        /// Also delete its snapshots
        #[arg(long)]
        snapshots: bool,
        /// Destroy it now, instead of moving it to the trash
        #[arg(long)]
        purge: bool,
    },
    /// Restore a deleted volume from the trash, with its snapshots and its WWN
    Undelete {
        /// POOL/NAME
        volume: ObjectPath,
        #[command(flatten)]
        options: UndeleteOptions,
    },
}

pub(super) fn execute(command: DataCommand, session: &mut Session<'_, '_>) -> Result<()> {
    match command {
        DataCommand::Refresh { volume, from, keep_as } => refresh(session, volume, from.as_deref(), keep_as),
        DataCommand::Import(arguments) => match import::run(session, arguments)? {
            Some(volume) => show(session, volume, None),
            None => Ok(()),
        },
        DataCommand::Imports { pool } => import::list(session, pool.as_deref()),
        DataCommand::CancelImport { volume } => import::cancel(session, &volume),
        DataCommand::Move(arguments) => match moves::run(session, arguments)? {
            Some(volume) => show(session, volume, None),
            None => Ok(()),
        },
        DataCommand::Moves { pool } => moves::list(session, pool.as_deref()),
        DataCommand::CancelMove { volume, force } => moves::cancel(session, &volume, force),
        DataCommand::Worker => {
            let result = worker::run(&session.t.root)?;

            Ok(session.t.json(&result)?)
        }
        DataCommand::Export(arguments) => export::run(session, &arguments),
        DataCommand::Delete { volume: ObjectPath { pool, name }, snapshots, purge } => {
            let details =
                if snapshots { " and all of its data and snapshots" } else { " and all of its data" };

            Deletion { kind: "volume", pool: &pool, name: &name, details, purges: purge }
                .perform(session, |purges| Edit::delete_volume(name.clone(), snapshots, None, purges))
        }
        DataCommand::Undelete { volume: ObjectPath { pool, name }, mut options } => {
            options.new_name = options.new_name.map(|name| within(&pool, &name)).transpose()?;
            trash::undelete(session, &pool, &name, &options)?;

            session.warn("the volume has no mappings, schedules, protection groups or reservation; add those that it needs");
            show(session, ObjectPath { pool, name: options.new_name.unwrap_or(name) }, None)
        }
    }
}

/// The snapshot of `origin` that `from` names, or else its latest one.
fn find_snapshot(
    session: &Session<'_, '_>,
    pool: &str,
    origin: &str,
    from: Option<&str>,
) -> Result<SnapshotView> {
    let Some(from) = from else {
        let mut all =
            session.client.list(Some(pool), |page| typed::Snapshots(Some(origin.to_owned()), page))?;
        all.sort_unstable_by_key(|snapshot| snapshot.created);

        return match (all.pop(), all.last()) {
            (Some(latest), Some(other)) if other.created == latest.created => {
                bail!(
                    "snapshots {} and {} are from the same second; choose one with --from",
                    other.name,
                    latest.name
                )
            }
            (latest, _) => latest.with_context(|| format!("volume {origin} has no snapshot; take one first")),
        };
    };

    let from = within(pool, from)?;
    let name = match from.split_once('@') {
        Some((volume, _)) if volume != origin => {
            bail!(
                ErrorKind::Refused
                    .error(format!("the volume was cloned from {origin}, so it needs a snapshot of that"))
            );
        }
        parts => parts.map_or(from.as_str(), |(_, name)| name).to_owned(),
    };
    Ok(session.client.send(pool, typed::Snapshot(SnapshotName { volume: origin.to_owned(), name }))?)
}

fn refresh(
    session: &mut Session<'_, '_>,
    path: ObjectPath,
    from: Option<&str>,
    keep_as: Option<String>,
) -> Result<()> {
    let client = session.client.clone();
    let view = || client.send(&path.pool, typed::Volume(path.name.clone()));
    let before = view()?;
    let origin = before.source.as_ref().and_then(|source| source.split('@').next());
    let origin =
        origin.with_context(|| format!("volume {path} is not a clone; see `plinth snapshot rollback`"))?;
    let snapshot = find_snapshot(session, &path.pool, origin, from)?;

    let effect = keep_as
        .as_ref()
        .map_or("Discard its contents".to_owned(), |name| format!("Keep its contents as snapshot {name}"));
    let question = format!(
        "No host may have {path} mounted. {effect}, and give it those of {origin}@{} from {}?",
        snapshot.name,
        tool::time::iso(snapshot.created)
    );
    let edit = Edit::RefreshClone(path.name.clone(), CloneRefresh { snapshot: snapshot.name, keep_as });
    session.confirmed_edit(&path.pool, edit, &question)?;

    for notice in crate::shut_out::notices(&before, &view()?) {
        session.warn(&notice);
    }
    show(session, path, None)
}
