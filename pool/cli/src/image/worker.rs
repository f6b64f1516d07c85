//! The process in which the serving node performs an import. An error of the kind `Unavailable` makes the node try again.

use std::collections::BTreeMap;

use anyhow::{Result, bail};
use base::Root;
use pool_api::PoolClient;
use pool_api::mirror::{Endpoint, Pipeline, unexpected_reply};
use pool_api::operations::ImportTask;
use pool_catalog::imports::Import;
use pool_catalog::stream::{Batch, Completion, TransferReply, TransferRequest, TransferScope, UNIT_BYTES};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use super::source::{Source, path_fingerprint};
use super::units::{read_units, unit_batch};
use crate::connection::shell_caller;
use crate::session::classify;

/// Performs a task until it is complete or interrupted.
pub fn run(root: &Root, ImportTask::V1 { pool, volume, import }: &ImportTask) -> PoolResult {
    let client = PoolClient::new(root, shell_caller(|_| None));

    perform(&client, pool, volume, import).map_err(|error| match classify(&error) {
        PoolError { kind: ErrorKind::NoSpace, .. } => ErrorKind::NoSpace
            .error(format!("pool {pool} has too little space; an import stops when the pool is 95% full")),
        other => other,
    })
}

fn changed(import: &Import) -> PoolError {
    ErrorKind::Refused.error(format!(
        "{} was written or replaced during the import; stop whatever uses it, and import it again",
        import.source.location
    ))
}

/// A source that cannot be opened may come back, for example when its host has finished booting.
fn open(import: &Import) -> PoolResult<Source> {
    let node = crate::diagnostics::host_name();
    let advice = if node == import.node {
        String::new()
    } else {
        format!("; make it reachable there, or move the pool back to {}", import.node)
    };
    let waits = |reason: String| ErrorKind::Unavailable.error(format!("on {node}, {reason}{advice}"));

    let source = Source::open(&import.source, true)
        .map_err(|error| waits(format!("the source cannot be opened: {error:#}")))?;
    match (source.fingerprint == import.fingerprint, node == import.node) {
        (true, _) => Ok(source),
        (false, true) => Err(changed(import)),
        (false, false) => Err(waits(format!("{} is not the same source", import.source.location))),
    }
}

fn perform(client: &PoolClient, pool: &str, volume: &str, import: &Import) -> Result<()> {
    let location = &import.source.location;
    let source = open(import)?;
    let file_state = source.reveals_writes.then(|| path_fingerprint(location)).transpose()?;

    let header = import.header(volume);
    let end = header.end();
    let session = &mut *client.open_transfer(pool, TransferScope::Import(volume.to_owned()))?;
    let TransferReply::Position(position) = session.call(TransferRequest::Begin(header))? else {
        bail!(unexpected_reply());
    };

    // The pool reads each write back. What remains to be shown is that the source has stayed the same.
    copy(&source, session, position, end)?;
    let is_unchanged = match file_state {
        Some(before) => source.fingerprint.starts_with(&before) && path_fingerprint(location)? == before,
        None => matches_copy(&source, session, end)?,
    };
    if !is_unchanged {
        bail!(changed(import));
    }

    session.call(TransferRequest::Commit(Completion::default()))?;
    Ok(())
}

fn copy(source: &Source, session: &mut dyn Endpoint, mut position: u64, end: u64) -> Result<()> {
    let mut batches = Pipeline::new(session);

    read_units(&source.device, &source.data, position, |offset, unit| {
        batches.write(unit_batch(position, offset, unit))?;
        position = offset + UNIT_BYTES;
        Ok(())
    })?;

    if position < end {
        batches.write(Batch::new(position, end, Vec::new(), &[]))?;
    }
    Ok(batches.finish()?)
}

/// The digests of the copy's units that are not all zeroes, which are fetched as they are needed.
struct CopyDigests<'a> {
    session: &'a mut dyn Endpoint,
    fetched: BTreeMap<u64, Option<u32>>,
    position: u64,
    end: u64,
}

impl CopyDigests<'_> {
    fn pop(&mut self) -> Result<Option<(u64, Option<u32>)>> {
        while self.fetched.is_empty() && self.position < self.end {
            let TransferReply::Digests(digests) =
                self.session.call(TransferRequest::Digests(self.position))?
            else {
                bail!(unexpected_reply());
            };
            self.fetched = digests.units;
            self.position = digests.end;
        }

        Ok(self.fetched.pop_first())
    }
}

/// Reads the source again, because a disk does not tell whether it was written.
fn matches_copy(source: &Source, session: &mut dyn Endpoint, end: u64) -> Result<bool> {
    let mut digests = CopyDigests { session, fetched: BTreeMap::new(), position: 0, end };
    let mut is_equal = true;

    let result = read_units(&source.device, &source.data, 0, |offset, unit| {
        is_equal = digests.pop()? == Some((offset, Some(crc32c::crc32c(unit))));
        anyhow::ensure!(is_equal, "the copy differs");
        Ok(())
    });

    Ok(is_equal && result.and_then(|()| digests.pop())?.is_none())
}
