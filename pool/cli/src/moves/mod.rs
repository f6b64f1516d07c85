//! `plinth volume move`, `moves` and `cancel-move`.

pub mod worker;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base::shell_command;
use clap::Args;
use pool_catalog::ErrorKind;
use pool_catalog::api::{MoveState, MoveView, NewMove, VolumeTransfer, typed};
use tool::size;

use crate::operands::{ObjectPath, pool_name};
use crate::session::{PROBLEM_EXIT_CODE, Session, joined};

/// The command stops waiting for a move that has been interrupted for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// It reports an interruption that has lasted this long.
const NOTICE_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
pub struct MoveArguments {
    /// POOL/NAME
    volume: ObjectPath,
    /// The other pool
    #[arg(long, value_name = "POOL", value_parser = pool_name)]
    to: String,
    /// Allow a move from an encrypted pool to one that is not
    #[arg(long)]
    decrypt: bool,
    /// Return once the move has started
    #[arg(long)]
    no_wait: bool,
}

/// Starts a move. Returns the volume's new name once it has arrived, unless the command does not wait.
pub fn run(
    session: &mut Session<'_, '_>,
    MoveArguments { volume, to, decrypt, no_wait }: MoveArguments,
) -> Result<Option<ObjectPath>> {
    let view = session.client.send(&volume.pool, typed::Volume(volume.name.clone()))?;
    if !view.connected.is_empty() && view.transfer.is_none() {
        session.confirm(&format!(
            "{volume} is mapped to hosts that are logged in: {}. Each must use it through multipath with no_path_retry, or it loses the disk when the move ends. Move it to pool {to}?",
            joined(&view.connected)
        ))?;
    }

    let outcome =
        session.client.start_move(&volume.pool, &volume.name, &NewMove { to: to.clone(), decrypt })?;
    if no_wait {
        session.show(&outcome, |_| {
            format!("Moving {volume} to pool {to}. `plinth volume moves` shows the progress.")
        })?;
        return Ok(None);
    }

    wait(session, &volume)?;
    match session.client.send(&to, typed::Volume(volume.name.clone())) {
        Ok(arrived) if arrived.wwn == view.wwn && arrived.transfer != Some(VolumeTransfer::Arriving) => {
            Ok(Some(ObjectPath { pool: to, name: volume.name }))
        }
        Err(error) if error.kind != ErrorKind::NotFound => Err(error.into()),
        _ => bail!("the move was cancelled, so the volume stays in pool {}", volume.pool),
    }
}

fn wait(session: &mut Session<'_, '_>, volume: &ObjectPath) -> Result<()> {
    let client = session.client.clone().across_restarts();
    let find = || -> Result<Option<MoveView>> {
        let all = client
            .list(Some(&volume.pool), typed::Moves)
            .context("the move continues once the pool is online")?;
        Ok(all.into_iter().find(|view| view.volume == volume.name))
    };

    let progress = session.progress("move the volume");
    let mut last_activity = Instant::now();
    let mut notice = String::new();

    while let Some(MoveView { state, position, size_bytes, error, .. }) = find()? {
        let error = error.unwrap_or_default();
        progress.set(position, size_bytes);

        match state {
            MoveState::Copying | MoveState::Switching | MoveState::Receiving => {
                last_activity = Instant::now();
            }
            MoveState::Waiting => {
                ensure!(
                    last_activity.elapsed() < STALL_TIMEOUT,
                    "{error}; the move keeps trying until you run `{}`",
                    shell_command!("plinth volume cancel-move {}", volume.to_string())
                );

                if last_activity.elapsed() >= NOTICE_DELAY && notice != error {
                    session.warn(&format!("the move is waiting: {error}"));
                    notice = error;
                }
            }
            MoveState::Failed => {
                client.cancel_move(&volume.pool, &volume.name, false)?;
                bail!("{error}; the volume stays in pool {}", volume.pool);
            }
        }

        std::thread::sleep(POLL_INTERVAL);
    }

    progress.done();
    Ok(())
}

pub fn list(session: &mut Session<'_, '_>, pool: Option<&str>) -> Result<()> {
    let mut all: Vec<MoveView> = session.fetch(pool, typed::Moves)?;

    // The source knows more about the same move.
    let sent = Vec::from_iter(
        all.iter().filter(|view| view.pool == view.from).map(|view| (view.to.clone(), view.volume.clone())),
    );
    all.retain(|view| view.pool == view.from || !sent.contains(&(view.pool.clone(), view.volume.clone())));

    for view in all.iter_mut().filter(|view| pool.is_none() && view.state == MoveState::Receiving) {
        let cancel = shell_command!("plinth volume cancel-move {}/{}", &view.pool, &view.volume);
        view.error = Some(format!(
            "pool {} does not report this move; `{cancel}` deletes the unfinished copy",
            view.from
        ));
    }

    session.list(&all, ["VOLUME", "TO", "STATE", "POSITION"], |view| {
        let state = match view.state {
            MoveState::Copying => "copying",
            MoveState::Switching => "switching",
            MoveState::Waiting => "waiting",
            MoveState::Failed => "failed",
            MoveState::Receiving => "receiving",
        };
        let position = format!("{} of {}", size::text(view.position), size::text(view.size_bytes));

        [
            format!("{}/{}", view.from, view.volume),
            view.to.clone(),
            state.to_owned(),
            joined((view.size_bytes > 0).then_some(position)),
        ]
    })?;

    for MoveView { pool, volume, error, .. } in all.iter().filter(|view| view.error.is_some()) {
        session.warn(&format!("{pool}/{volume}: {}", joined(error)));
        session.exit_code = PROBLEM_EXIT_CODE;
    }
    Ok(())
}

pub fn cancel(session: &mut Session<'_, '_>, volume: &ObjectPath, force: bool) -> Result<()> {
    if force {
        session.confirm(&format!(
            "If the other pool has served {volume} and ever returns, hosts see two different disks with one WWN. Cancel the move without it?"
        ))?;
    }

    let outcome = session.client.cancel_move(&volume.pool, &volume.name, force)?;
    session.show(&outcome, |outcome| {
        if outcome.changed {
            format!("Cancelled the move of {volume}.")
        } else {
            format!("There is no move of {volume}.")
        }
    })
}
