//! Starts and cancels moves, which involve two pools.

use base::{Entropy, shell_command};
use pool_catalog::api::{Edit, MoveState, NewMove, Outcome, typed};
use pool_catalog::mirrors::new_key;
use pool_catalog::moves::{Move, MoveEdit, MoveStage};
use pool_catalog::{ErrorKind, PoolError, PoolResult, names};
use reactor::SystemEntropy;

use crate::procedures::Share;
use crate::rest::Method;
use crate::routes::object_path;
use crate::{PoolClient, Transport};

/// Starts the labels of the plugin for Proxmox VE.
const PROXMOX_PREFIX: &str = "proxmox/";

fn copy_remains(error: &PoolError, pool: &str, name: &str) -> PoolError {
    error.kind.error(format!(
        "the move has ended, but its unfinished copy remains: {error}; run `{}` later",
        shell_command!("plinth volume cancel-move {}/{}", pool, name)
    ))
}

impl PoolClient {
    /// Checks both pools, and makes the first one move a volume to the other.
    pub fn start_move(&self, pool: &str, name: &str, new: &NewMove) -> PoolResult<Outcome> {
        names::check_pool(&new.to)?;
        if let Transport::Rest(api) = &self.transport {
            let path = format!("{}/{}/move", object_path("pool", pool)?, object_path("volume", name)?);
            return api.send(&Method::POST, &path, new);
        }

        let status = self.send(pool, typed::MoveStatus(name.to_owned()))?;
        if status.record.is_some_and(|record| matches!(record.stage, MoveStage::Failed(_))) {
            self.cancel_move(pool, name, false)?;
        }

        let ticket = SystemEntropy.next_u64();
        let key = new_key(&mut SystemEntropy);
        let step = |step| Edit::Move(name.to_owned(), ticket, step);
        let start = step(MoveEdit::Start(new.to.clone(), key.clone()));

        if self.send(pool, typed::Check(start.clone()))?.changed {
            self.discard_leftover(pool, name, &new.to)?;
            self.check_move(pool, name, new)?;

            let record =
                Move { peer: pool.to_owned(), ticket, key, stage: MoveStage::Receiving { listens: false } };
            self.send(&new.to, typed::Check(step(MoveEdit::Accept(Box::new((record, status.volume))))))?;
        }
        self.edit(pool, start)
    }

    fn check_move(&self, pool: &str, name: &str, NewMove { to, decrypt }: &NewMove) -> PoolResult {
        let refuse =
            |reason: &str| Err(ErrorKind::Refused.error(format!("cannot move volume {name}: {reason}")));
        let volume = self.send(pool, typed::Volume(name.to_owned()))?;
        let [source, destination] = [self.send(pool, typed::Pool)?, self.send(to, typed::Pool)?];

        if pool == to {
            return refuse(&format!("it is in pool {to} already"));
        }
        if Share::is_on(&volume) {
            return refuse("it holds a share, whose hosts are configured for this pool");
        }
        if name.starts_with(names::CSI_VOLUME_PREFIX) {
            return refuse("Kubernetes would look for it in this pool");
        }
        if volume.labels.keys().any(|key| key.starts_with(PROXMOX_PREFIX)) {
            return refuse(
                "Proxmox VE would look for it in this pool; move the disk with Proxmox VE instead",
            );
        }
        if source.encryption.is_some() && destination.encryption.is_none() && !decrypt {
            return refuse(&format!(
                "pool {to} is not encrypted; to store the volume unencrypted, add --decrypt"
            ));
        }

        // The pool purges its trash when it needs the space.
        let free_bytes = destination.usage.receivable_bytes();
        let needed_bytes = volume.used_bytes + if volume.reserved { volume.size_bytes } else { 0 };
        if needed_bytes > free_bytes && self.list(Some(to), typed::Trash)?.is_empty() {
            return Err(ErrorKind::NoSpace.error(format!(
                "volume {name} needs at least {} MiB, but pool {to} can receive only {} MiB; free space there, or add a disk",
                needed_bytes >> 20,
                free_bytes >> 20
            )));
        }

        Ok(())
    }

    fn move_record(&self, pool: &str, name: &str) -> PoolResult<Option<Move>> {
        match self.send(pool, typed::MoveStatus(name.to_owned())) {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            status => Ok(status?.record),
        }
    }

    /// Deletes what a move has left in the pool `to`, because that was offline when the move ended.
    fn discard_leftover(&self, pool: &str, name: &str, to: &str) -> PoolResult<bool> {
        let is_copy =
            |record: &Move| record.peer == pool && matches!(record.stage, MoveStage::Receiving { .. });
        let Some(Move { ticket, .. }) = self.move_record(to, name)?.filter(is_copy) else { return Ok(false) };
        let is_running = self
            .move_record(pool, name)?
            .is_some_and(|record| record.ticket == ticket && record.is_outgoing());

        Ok(!is_running && self.edit(to, Edit::Move(name.to_owned(), ticket, MoveEdit::Discard))?.changed)
    }

    /// Ends the move of a volume of either pool, so that it stays where it was. With `force`, the other pool need not answer.
    pub fn cancel_move(&self, pool: &str, name: &str, force: bool) -> PoolResult<Outcome> {
        if let Transport::Rest(api) = &self.transport {
            return api.delete(&format!(
                "{}/{}?force={force}",
                object_path("pool", pool)?,
                object_path("move", name)?
            ));
        }

        let moves = self.list(Some(pool), typed::Moves)?;
        match moves.into_iter().find(|view| view.volume == name) {
            None => {
                let mut changed = false;
                for other in
                    self.pools()?.iter().filter(|other| other.name != pool && other.format >= Some(3))
                {
                    changed |= self.discard_leftover(pool, name, &other.name)?;
                }

                Ok(Outcome { changed })
            }
            Some(view) if view.state == MoveState::Failed => {
                let outcome = self.edit(pool, Edit::Move(name.to_owned(), 0, MoveEdit::Forget))?;

                // If the source has ended the move, the destination still has its copy.
                self.discard_leftover(pool, name, &view.to)
                    .map_err(|error| copy_remains(&error, &view.to, name))?;
                Ok(outcome)
            }
            Some(_) => match self.move_record(pool, name)? {
                Some(record) if record.is_outgoing() => self.cancel_outgoing(pool, name, &record, force),
                Some(record) => self.cancel_incoming(pool, name, &record, force),
                None => Ok(Outcome { changed: false }),
            },
        }
    }

    fn cancel_incoming(&self, pool: &str, name: &str, record: &Move, force: bool) -> PoolResult<Outcome> {
        match self.move_record(&record.peer, name) {
            Ok(Some(source)) if source.ticket == record.ticket && source.is_outgoing() => {
                self.cancel_outgoing(&record.peer, name, &source, force)
            }
            Err(error) if !force => {
                Err(error.kind.error(format!("{error}; to delete the unfinished copy anyway, add --force")))
            }
            _ => self.edit(pool, Edit::Move(name.to_owned(), record.ticket, MoveEdit::Discard)),
        }
    }

    fn cancel_outgoing(&self, pool: &str, name: &str, record: &Move, force: bool) -> PoolResult<Outcome> {
        let step = |pool: &str, step| self.edit(pool, Edit::Move(name.to_owned(), record.ticket, step));
        let to = &record.peer;

        let is_released = match step(pool, MoveEdit::Cancel) {
            Err(error) if error.kind == ErrorKind::InUse => true,
            Ok(Outcome { changed: false })
                if self
                    .send(pool, typed::Volume(name.to_owned()))
                    .is_err_and(|error| error.kind == ErrorKind::NotFound) =>
            {
                return Err(ErrorKind::Refused.error(format!("volume {name} has just arrived in pool {to}")));
            }
            result => result.map(|_| false)?,
        };

        match (step(to, MoveEdit::Discard), is_released) {
            (Err(error), false) if error.kind != ErrorKind::NotFound && !force => Err(copy_remains(&error, to, name)),
            (_, false) => Ok(Outcome { changed: true }),
            (Ok(Outcome { changed: true }), true) => step(pool, MoveEdit::TakeBack),
            (Err(error), true) if matches!(error.kind, ErrorKind::Login | ErrorKind::Forbidden) => Err(error),
            (_, true) if self.has_arrived(pool, name, to)? => {
                Err(ErrorKind::InUse.error(format!("pool {to} serves volume {name} already, so the move is about to finish")))
            }
            (_, true) if force => step(pool, MoveEdit::ForceBack),
            (_, true) => Err(ErrorKind::InUse.error(format!(
                "pool {to} may have served volume {name}; if that pool is lost for good or no longer has it, add --force, which keeps this older copy without its mappings"
            ))),
        }
    }

    /// Whether the pool `to` is known to have a volume with the WWN of this one.
    fn has_arrived(&self, pool: &str, name: &str, to: &str) -> PoolResult<bool> {
        let wwn = self.send(pool, typed::Volume(name.to_owned()))?.wwn;

        match self.without_retries().list(Some(to), typed::Volumes) {
            Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::NotFound) => Ok(false),
            volumes => Ok(volumes?.iter().any(|volume| volume.wwn == wwn)),
        }
    }
}
