//! `plinth trash`, and the deletions and undeletions of the other commands.

use std::ffi::OsString;

use anyhow::{Result, bail};
use base::shell_command;
use clap::{Args, Subcommand};
use pool_catalog::api::{Edit, Outcome, TrashView, Undeletion, typed};
use pool_catalog::{ErrorKind, PoolResult};
use tool::{Terminal, size, time};

use crate::operands::pool_name;
use crate::session::{self, Session, joined};

/// List and purge deleted volumes and snapshots. `plinth volume undelete` and `plinth snapshot undelete` restore them
#[derive(Debug, Subcommand)]
enum Command {
    /// List what can be restored
    List {
        /// Only the trash of this pool
        #[arg(value_parser = pool_name)]
        pool: Option<String>,
    },
    /// Destroy a deleted volume or snapshot now, and free its space
    Purge {
        /// POOL/VOLUME or POOL/VOLUME@SNAPSHOT
        item: String,
        /// Only the deletion with this ID, instead of all of that name
        #[arg(long)]
        id: Option<u64>,
    },
    /// Destroy everything in a pool's trash
    Empty {
        /// The pool
        #[arg(value_parser = pool_name)]
        pool: String,
    },
}

#[derive(Debug, Args)]
pub struct UndeleteOptions {
    /// Give it this name, for example if another one has taken its own
    #[arg(long = "as", value_name = "NAME")]
    pub new_name: Option<String>,
    /// The ID from `plinth trash list`, instead of the latest deletion of that name
    #[arg(long)]
    id: Option<u64>,
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth trash", args, |args, t| session::run(args, t, execute))
}

/// The items that were called `name`, oldest first.
fn find(session: &Session<'_, '_>, pool: &str, name: &str, id: Option<u64>) -> PoolResult<Vec<TrashView>> {
    let search =
        |page| typed::Trash(pool_catalog::api::PageRequest { search: Some(name.to_owned()), ..page });
    let mut items = session.client.list(Some(pool), search)?;

    items.retain(|item| item.name() == name && id.is_none_or(|id| item.id == id));
    Ok(items)
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    match command {
        Command::List { pool } => {
            let all: Vec<TrashView> = session.fetch(pool.as_deref(), typed::Trash)?;

            session.list(&all, ["ITEM", "ID", "SIZE", "SNAPSHOTS", "DELETED", "KEPT UNTIL"], |item| {
                [
                    format!("{}/{}", item.pool, item.name()),
                    item.id.to_string(),
                    size::text(item.size_bytes),
                    joined(item.snapshot.is_none().then_some(item.snapshots)),
                    time::iso(item.deleted),
                    time::iso(item.expires),
                ]
            })
        }
        Command::Purge { item, id } => {
            let Some((pool, name)) = item.split_once('/') else {
                bail!(ErrorKind::Invalid.error("expected POOL/VOLUME or POOL/VOLUME@SNAPSHOT"));
            };

            let items = find(session, &pool_name(pool)?, name, id)?;
            purge(session, &items, &format!("The trash has no {item}."))
        }
        Command::Empty { pool } => {
            let items = session.client.list(Some(&pool), typed::Trash)?;
            purge(session, &items, &format!("The trash of pool {pool} is empty."))
        }
    }
}

fn purge(session: &mut Session<'_, '_>, items: &[TrashView], if_none: &str) -> Result<()> {
    let subject = match items {
        [] => return session.show(&Outcome::default(), |_| if_none.to_owned()),
        [item] => format!("{}/{}", item.pool, item.name()),
        _ => format!("{} deleted volumes and snapshots", items.len()),
    };
    session.confirm(&format!("Destroy {subject}? This cannot be undone."))?;

    for item in items {
        session.client.edit(&item.pool, Edit::PurgeTrash(item.id))?;
    }
    session.show(&Outcome { changed: true }, |_| format!("Purged {subject}."))
}

/// Restores the latest item that was called `name`, which is `VOLUME` or `VOLUME@SNAPSHOT`.
pub fn undelete(
    session: &mut Session<'_, '_>,
    pool: &str,
    name: &str,
    options: &UndeleteOptions,
) -> Result<()> {
    let mut items = find(session, pool, name, options.id)?;
    let Some(item) = items.pop() else {
        bail!(ErrorKind::NotFound.error(format!("the trash has no {pool}/{name}; see `plinth trash list`")));
    };

    let edit = Edit::Undelete(item.id, Undeletion { name: options.new_name.clone() });
    session.client.edit(pool, edit)?;

    if !items.is_empty() {
        let deleted = time::iso(item.deleted);
        session.warn(&format!(
            "restored what was deleted at {deleted}; the trash has earlier deletions of {name} too"
        ));
    }
    Ok(())
}

/// A deletion of a volume or snapshot.
pub struct Deletion<'a> {
    /// `volume` or `snapshot`.
    pub kind: &'a str,
    pub pool: &'a str,
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    pub name: &'a str,
    /// What goes with it.
    pub details: &'a str,
    pub purges: bool,
}

impl Deletion<'_> {
    /// Confirms and performs the edit, and says whether it can be undone.
    pub fn perform(&self, session: &mut Session<'_, '_>, edit: impl FnOnce(bool) -> Edit) -> Result<()> {
        let &Deletion { kind, pool, name, details, purges } = self;
        let path = format!("{pool}/{name}");
        let view = session.client.pool(pool)?;
        let obstacle = match (&view.usage, view.format) {
            _ if purges => Some(String::new()),
            (Some(_), Some(..3)) => {
                Some(format!(", because pool {pool} needs `plinth pool upgrade` for a trash"))
            }
            (Some(usage), _) if !usage.keeps_trash => {
                Some(format!(", because pool {pool} is too full for a trash"))
            }
            _ => None,
        };

        let consequence = match &obstacle {
            Some(reason) => format!("This cannot be undone{reason}."),
            None => "It stays in the trash for a day, unless the pool needs its space.".to_owned(),
        };
        let started = time::now();
        let outcome = session.confirmed_edit(
            pool,
            edit(purges),
            &format!("Delete {kind} {path}{details}? {consequence}"),
        )?;
        let has_trash = view.format >= Some(3);
        if purges && has_trash && find(session, pool, name, None).is_ok_and(|items| !items.is_empty()) {
            let command = shell_command!("plinth trash purge {}", path);
            session
                .warn(&format!("the trash still has an earlier deletion of {path}; `{command}` destroys it"));
        }
        if !outcome.changed || session.json || purges {
            return session.deleted(&outcome, &format!("{kind} {path}"));
        }

        // The deletion has succeeded even if the pool does not reply now.
        let latest = has_trash.then(|| find(session, pool, name, None).ok()?.pop()).flatten();
        let remark = match latest.filter(|item| obstacle.is_none() || item.deleted >= started) {
            Some(item) => {
                let command = shell_command!("plinth {} undelete {}", kind, path);
                format!(" Until {}, `{command}` restores it.", time::iso(item.expires))
            }
            None => obstacle.map(|reason| format!(" This cannot be undone{reason}.")).unwrap_or_default(),
        };
        session.show(&outcome, |_| format!("Deleted {kind} {path}.{remark}"))
    }
}
