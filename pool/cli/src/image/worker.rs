//! The process in which the serving node performs an import. An error of the kind `Unavailable` makes the node try again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use pool_api::PoolClient;
use pool_api::mirror::{Endpoint, Pipeline, unexpected_reply};
use pool_api::worker_link::WorkerReport;
use pool_catalog::imports::Import;
use pool_catalog::stream::{Batch, Completion, TransferReply, TransferRequest, TransferScope, UNIT_BYTES};
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use super::live;
use super::source::{Source, path_fingerprint};
use super::units::{read_units, unit_batch};
use crate::node_link::NodeLink;
use crate::session::classify;

const LIVE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Performs an import until it is complete or interrupted.
pub fn run(
    client: &PoolClient,
    link: &Arc<NodeLink>,
    pool: &str,
    volume: &str,
    import: &Import,
) -> PoolResult {
    let source = open(import)?;
    let explain = |error: anyhow::Error| match classify(&error) {
        PoolError { kind: ErrorKind::NoSpace, .. } => ErrorKind::NoSpace
            .error(format!("pool {pool} has too little space; an import stops when the pool is 95% full")),
        other => other,
    };

    if !import.is_live {
        return perform(client, pool, volume, import, &source).map_err(explain);
    }

    // The volume needs this process for as long as the source answers, whatever stops the copy.
    live::answer_reads(&source.device, link).map_err(explain)?;
    loop {
        let Err(error) = perform(client, pool, volume, import, &source).map_err(explain) else {
            return Ok(());
        };
        if !source.has_same_head().unwrap_or(false)
            || link.report(&WorkerReport::Waiting(error.clone())).is_err()
        {
            return Err(error);
        }

        std::thread::sleep(LIVE_RETRY_DELAY);
    }
}

fn changed(import: &Import) -> PoolError {
    let advice = if import.is_live {
        "stop whatever uses it; repeat the import with --replace-source to continue from a copy, or add --force to continue from it anyway"
    } else {
        "stop whatever uses it, and import it again"
    };

    ErrorKind::Refused
        .error(format!("{} was written or replaced during the import; {advice}", import.source.location))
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

fn perform(client: &PoolClient, pool: &str, volume: &str, import: &Import, source: &Source) -> Result<()> {
    let location = &import.source.location;
    let file_state = source.reveals_writes.then(|| path_fingerprint(location)).transpose()?;

    let header = import.header(volume);
    let end = header.end();
    let session = &mut *client.open_transfer(pool, TransferScope::Import(volume.to_owned()))?;
    let TransferReply::Position(position) = session.call(TransferRequest::Begin(header))? else {
        bail!(unexpected_reply());
    };

    // The pool reads each write back. What remains to be shown is that the source has stayed the same.
    copy(source, session, position, end)?;
    if import.is_live {
        return Ok(session.call(TransferRequest::CommitLive(digest(source)?)).map(drop)?);
    }

    let is_unchanged = match file_state {
        Some(before) => source.fingerprint.starts_with(&before) && path_fingerprint(location)? == before,
        None => matches_copy(source, session, end)?,
    };
    if !is_unchanged {
        bail!(changed(import));
    }

    session.call(TransferRequest::Commit(Completion::default()))?;
    Ok(())
}

/// Reads the whole source again. Hosts have written to a live volume, so the source cannot be compared with that.
fn digest(source: &Source) -> Result<u32> {
    let mut digest = 0;

    read_units(&source.device, &source.data, 0, |offset, unit| {
        digest = unit_batch(offset, offset, unit).extend_digest(digest);
        Ok(())
    })?;
    Ok(digest)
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
