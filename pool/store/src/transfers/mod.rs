//! The steps of mirrors, backups and restores. Each is bounded, and runs on the pool's thread, so it needs no lock against edits.

mod receiving;
mod sending;
mod verifying;

use pool_catalog::api::Edit;
use pool_catalog::mirrors::{Mirror, TransferEdit};
use pool_catalog::stream::{TransferReply, TransferRequest, TransferScope, TransferSession};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use crate::open_pool::{Frontend, OpenPool};
pub(crate) use receiving::Reception;

fn out_of_order() -> PoolError {
    ErrorKind::Invalid.error("the request is not valid at this stage of the transfer")
}

impl OpenPool {
    fn scoped_mirror(&self, scope: &TransferScope) -> PoolResult<Option<&Mirror>> {
        let TransferScope::Mirror(name, key) = scope else { return Ok(None) };
        match self.catalog.mirrors.get(name) {
            Some(mirror) if mirror.key == *key => Ok(Some(mirror)),
            _ => Err(ErrorKind::Login.error("the mirror was deleted, or has a new key")),
        }
    }

    fn edit_transfer(&mut self, edit: TransferEdit, frontend: &mut dyn Frontend) -> PoolResult<bool> {
        self.edit(&Edit::Transfer(edit), None, frontend)
    }

    /// Performs a step of a transfer.
    pub fn transfer(
        &mut self,
        session: &mut TransferSession,
        request: TransferRequest,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<TransferReply> {
        self.without_metadata_growth(frontend.now(), |pool| pool.perform_transfer(session, request, frontend))
    }

    fn perform_transfer(
        &mut self,
        session: &mut TransferSession,
        request: TransferRequest,
        frontend: &mut dyn Frontend,
    ) -> PoolResult<TransferReply> {
        self.check()?;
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
                return self.offer(session, &copies, hands_over, frontend);
            }
            TransferRequest::Seek(position) => {
                let is_aligned = position.is_multiple_of(self.thin.chunk_bytes);
                match &mut session.sending {
                    Some((_, current)) if is_aligned => *current = position,
                    _ => return Err(out_of_order()),
                }
            }
            TransferRequest::Read => return self.read_batch(session, frontend),
            TransferRequest::Confirm => {
                let (header, _) = session.sending.take().ok_or_else(out_of_order)?;
                self.record_backup(&session.scope, &header, true, frontend)?;
                self.confirm(&session.scope, &[header.snapshot], frontend)?;
            }
            TransferRequest::Begin(header) => {
                return self.begin(session, header, frontend).map(TransferReply::Position);
            }
            TransferRequest::Write(batch) => self.write_batch(session, &batch, frontend)?,
            TransferRequest::Commit(completion) => self.commit_stream(session, completion, frontend)?,
            TransferRequest::FindDamage(position) => {
                return self.find_damaged_unit(session, position).map(TransferReply::Position);
            }
            TransferRequest::Digests(position) => {
                return self.digests(session, position).map(TransferReply::Digests);
            }
            TransferRequest::Resend(position) => {
                return self.resend(session, position).map(TransferReply::Batch);
            }
            TransferRequest::Patch(batch) => self.patch_unit(session, &batch)?,
            TransferRequest::Abort if session.sending.is_some() => self.drop_pending(session, frontend)?,
            TransferRequest::Abort => {
                let (receiver, _, _) = self.reception(session)?;
                self.edit_transfer(TransferEdit::Abort(receiver), frontend)?;
            }
        }

        Ok(TransferReply::Done)
    }
}
