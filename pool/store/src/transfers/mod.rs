//! The steps of mirrors, backups, restores, exports and imports. Each is bounded, and runs on the pool's thread, so it needs no lock against edits.

mod receiving;
mod sending;
mod verifying;

use std::collections::BTreeMap;

use pool_catalog::api::Edit;
use pool_catalog::mirrors::{Mirror, Receiver, TransferEdit};
use pool_catalog::stream::{TransferReply, TransferRequest, TransferScope, TransferSession};
use pool_catalog::{Catalog, ErrorKind, PoolError, PoolResult};

use crate::damage::KnownDamage;
use crate::disk::DiskIo;
use crate::editor::Editor;
use crate::frontend::Frontend;
use crate::storage::Storage;

/// A restore that has sent nothing for this long was killed, and its space is freed.
const RESTORE_IDLE_SECONDS: u64 = 3600;

/// The progress of a stream since the pool was opened.
struct Reception {
    token: u64,
    position: u64,
    /// The digest of a live import's source up to there.
    digest: u32,
    /// How much of the complete stream the sender has compared with its source, once it has begun to.
    verified: Option<u64>,
    last_checkpoint: u64,
    /// The snapshot that the changes apply to has corrupt blocks.
    has_damaged_base: bool,
    /// The hidden device that was written last.
    handle: Option<(u32, Box<dyn DiskIo>)>,
}

/// The streams that this pool is receiving. A sender's progress is in its session.
#[derive(Default)]
pub(crate) struct Transfers {
    receptions: BTreeMap<Receiver, Reception>,
}

impl Transfers {
    /// How much of a stream has been written, which may be more than is durable.
    pub fn position(&self, receiver: &Receiver) -> Option<u64> {
        self.receptions.get(receiver).map(|reception| reception.position)
    }

    /// See [`Reception::verified`].
    pub fn verified_position(&self, receiver: &Receiver) -> Option<u64> {
        self.receptions.get(receiver)?.verified
    }

    /// An idle stream would keep a removed disk open.
    pub fn close_devices(&mut self) {
        for reception in self.receptions.values_mut() {
            reception.handle = None;
        }
    }

    /// Forgets the streams that have ended, and returns a restore that will never finish.
    pub fn find_abandoned(&mut self, catalog: &Catalog, now: u64) -> Option<Receiver> {
        self.receptions.retain(|receiver, _| catalog.streams.contains_key(receiver));

        let is_idle = |reception: &Reception| now.abs_diff(reception.last_checkpoint) > RESTORE_IDLE_SECONDS;
        let is_abandoned = |receiver: &&Receiver| {
            matches!(receiver, Receiver::Restore(_)) && self.receptions.get(receiver).is_none_or(is_idle)
        };
        catalog.streams.keys().find(is_abandoned).cloned()
    }

    pub fn step<'a>(
        &'a mut self,
        storage: &'a mut Storage,
        damage: &'a KnownDamage,
        frontend: &'a mut dyn Frontend,
    ) -> TransferStep<'a> {
        TransferStep { receptions: &mut self.receptions, storage, damage, frontend }
    }
}

/// Lives for one request.
pub(crate) struct TransferStep<'a> {
    receptions: &'a mut BTreeMap<Receiver, Reception>,
    storage: &'a mut Storage,
    damage: &'a KnownDamage,
    frontend: &'a mut dyn Frontend,
}

fn out_of_order() -> PoolError {
    ErrorKind::Invalid.error("the request is not valid at this stage of the transfer")
}

impl TransferStep<'_> {
    fn scoped_mirror(&self, scope: &TransferScope) -> PoolResult<Option<&Mirror>> {
        let TransferScope::Mirror(name, key) = scope else { return Ok(None) };
        match self.storage.catalog().mirrors.get(name) {
            Some(mirror) if mirror.key == *key => Ok(Some(mirror)),
            _ => Err(ErrorKind::Login.error("the mirror was deleted, or has a new key")),
        }
    }

    fn editor(&mut self) -> Editor<'_> {
        Editor::new(self.storage, self.frontend)
    }

    fn edit_transfer(&mut self, edit: TransferEdit) -> PoolResult<bool> {
        self.editor().perform(&Edit::Transfer(edit), None)
    }

    pub fn perform(
        &mut self,
        session: &mut TransferSession,
        request: TransferRequest,
    ) -> PoolResult<TransferReply> {
        self.storage.check()?;
        let mirror = self.scoped_mirror(&session.scope)?;

        match request {
            TransferRequest::Status => {
                let mirror = mirror.ok_or_else(out_of_order)?;
                let hides_copies = mirror.role == pool_catalog::mirrors::MirrorRole::Destination
                    && self.needs_full_stream(&session.scope.receiver()?);
                let copies = if hides_copies {
                    Vec::new()
                } else {
                    mirror.copies().map(|copy| copy.name.clone()).collect()
                };
                return Ok(TransferReply::Status(mirror.role, copies));
            }
            TransferRequest::Offer { copies, hands_over } => {
                return self.offer(session, &copies, hands_over);
            }
            TransferRequest::Seek(position) => {
                let is_aligned = position.is_multiple_of(self.storage.thin().chunk_bytes);
                match &mut session.sending {
                    Some((_, current)) if is_aligned => *current = position,
                    _ => return Err(out_of_order()),
                }
            }
            TransferRequest::Read => return self.read_batch(session),
            TransferRequest::Confirm => {
                let (header, _) = session.sending.take().ok_or_else(out_of_order)?;
                self.record_backup(&session.scope, &header, true)?;
                self.confirm(&session.scope, &[header.snapshot])?;
            }
            TransferRequest::Begin(header) => {
                return self.begin(session, header).map(TransferReply::Position);
            }
            TransferRequest::Write(batch) => self.write_batch(session, &batch)?,
            TransferRequest::Commit(completion) => {
                self.commit_stream(session, TransferEdit::Commit(session.scope.clone(), completion))?;
            }
            TransferRequest::CommitLive(digest) => self.commit_live_import(session, digest)?,
            TransferRequest::FindDamage(position) => {
                return self.find_damaged_unit(session, position).map(TransferReply::Position);
            }
            TransferRequest::Digests(position) => {
                let digests = self.digests(session, position)?;

                if let Some(reception) =
                    session.scope.receiver().ok().and_then(|own| self.receptions.get_mut(&own))
                {
                    reception.verified = Some(position);
                }
                return Ok(TransferReply::Digests(digests));
            }
            TransferRequest::Resend(position) => {
                return self.resend(session, position).map(TransferReply::Batch);
            }
            TransferRequest::Patch(batch) => self.patch_unit(session, &batch)?,
            TransferRequest::CheckNewVolumes(volumes) => {
                self.storage
                    .catalog()
                    .check_new_mirror_volumes(mirror.ok_or_else(out_of_order)?, &volumes)?;
            }
            TransferRequest::ConfirmEncryption => {
                session.has_encrypted_peer = true;
                return Ok(TransferReply::Encrypted(self.storage.key_slots().is_some()));
            }
            TransferRequest::BackupKey(id) => {
                if !matches!(session.scope, TransferScope::Backup { .. } | TransferScope::Restore { .. }) {
                    return Err(out_of_order());
                }

                let key = self.storage.backup_key(id.as_deref());
                session.has_encrypted_peer |= key.is_some();
                return Ok(TransferReply::Key(key));
            }
            TransferRequest::Abort if session.sending.is_some() => self.drop_pending(session)?,
            TransferRequest::Abort => {
                let (receiver, _, _) = self.reception(session)?;
                self.edit_transfer(TransferEdit::Abort(receiver))?;
            }
        }

        Ok(TransferReply::Done)
    }
}
