//! Performs a move in a process of the node that serves its source.

use std::cell::Cell;
use std::time::Duration;

use base::Mono;
use pool_api::mirror::Endpoint;
use pool_api::mirror::mover::{MovePools, Mover, Side};
use pool_api::worker_link::WorkerReport;
use pool_api::{PoolClient, mirror_socket};
use pool_catalog::api::{Edit, typed};
use pool_catalog::mirrors::{DEFAULT_PORT, MirrorUrl, OutgoingSettings};
use pool_catalog::moves::{Move, MoveStatus};
use pool_catalog::stream::TransferScope;
use pool_catalog::{ErrorKind, PoolError, PoolResult};

use crate::node_link::NodeLink;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

struct Pools<'a> {
    client: &'a PoolClient,
    link: &'a NodeLink,
    source: &'a str,
    record: &'a Move,
    /// The destination's portals, unless this node serves it.
    portals: Option<Vec<String>>,
    last_progress: Cell<Mono>,
}

impl Pools<'_> {
    fn name(&self, side: Side) -> &str {
        if side == Side::Source { self.source } else { &self.record.peer }
    }

    /// Uses the network that the destination's hosts use.
    fn connect(&self, portals: &[String]) -> PoolResult<Box<dyn Endpoint>> {
        let mut result = Err(ErrorKind::Unavailable.error("it has no address"));

        for (host, _) in portals.iter().filter_map(|portal| portal.rsplit_once(':')) {
            let url = MirrorUrl { address: format!("{host}:{DEFAULT_PORT}"), pool: self.record.peer.clone() };
            let settings =
                OutgoingSettings { url, every_seconds: 0, max_age_seconds: None, bytes_per_second: 0 };

            result = result.or_else(|_| mirror_socket::connect(&settings, &self.record.key));
        }

        // A pool that has just moved may not know the key yet.
        let unreachable =
            |error| ErrorKind::Unavailable.error(format!("cannot reach pool {}: {error}", self.record.peer));
        Ok(Box::new(result.map_err(unreachable)?))
    }
}

impl MovePools for Pools<'_> {
    fn status(&self, side: Side, volume: &str) -> PoolResult<MoveStatus> {
        self.client.send(self.name(side), typed::MoveStatus(volume.to_owned()))
    }

    fn edit(&self, side: Side, edit: Edit) -> PoolResult<bool> {
        Ok(self.client.edit(self.name(side), edit)?.changed)
    }

    fn check(&self, edit: Edit) -> PoolResult {
        self.client.send(&self.record.peer, typed::Check(edit)).map(drop)
    }

    fn open(&self, side: Side, scope: TransferScope) -> PoolResult<Box<dyn Endpoint + '_>> {
        match &self.portals {
            Some(portals) if side == Side::Destination => self.connect(portals),
            // The pool may have left this node.
            _ => self
                .client
                .open_transfer(self.name(side), scope)
                .map_err(|error| ErrorKind::Unavailable.error(error)),
        }
    }

    fn is_remote(&self) -> bool {
        self.portals.is_some()
    }

    fn now(&self) -> Mono {
        reactor::clock::now()
    }

    fn sleep(&self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn progress(&self, position: u64, end: u64) {
        if self.now().since(self.last_progress.get()) >= PROGRESS_INTERVAL {
            self.last_progress.set(self.now());

            if self.link.report(&WorkerReport::Progress(position, end)).is_err() {
                self.link.abort("its node has stopped");
            }
        }
    }
}

/// Continues a move until it is complete or interrupted.
pub fn run(client: &PoolClient, link: &NodeLink, pool: &str, volume: &str, ticket: u64) -> PoolResult {
    // Only the mover can tell whether it is safe to give up.
    let waits = |error: PoolError| ErrorKind::Unavailable.error(error);

    let status = client.send(pool, typed::MoveStatus(volume.to_owned())).map_err(waits)?;
    let Some(record) = status.record.filter(|record| record.ticket == ticket && record.is_outgoing()) else {
        return Ok(());
    };
    let [source, destination] =
        [pool, &record.peer].map(|pool| client.send(pool, typed::Pool).map_err(waits));
    let destination = destination?;

    let pools = Pools {
        client,
        link,
        source: pool,
        record: &record,
        portals: (source?.node != destination.node).then_some(destination.portals),
        last_progress: Cell::new(Mono::ZERO),
    };

    Mover { pools: &pools, pool, volume, record: &record }.run()
}
