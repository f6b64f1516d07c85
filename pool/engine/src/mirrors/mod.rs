//! Runs the mirrors of an open pool. Connections have their own threads, and send each step to the pool's thread.

mod listener;
mod sender;

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::Arc;

use base::shell_command;
pub(crate) use listener::Listeners;
use listener::Registration;
use pool_catalog::api::{MirrorView, SyncRequest};
use pool_catalog::mirrors::{DEFAULT_PORT, MirrorRole, MirrorSettings};
use pool_catalog::moves::MoveStage;
use pool_catalog::stream::TransferScope;
use pool_catalog::{Catalog, ErrorKind, PoolResult};
use sender::Sender;
use tool::time::interval_text;

use crate::worker::PoolWorker;

/// Dropping this ends all of the pool's connections.
pub(crate) struct Mirrors {
    worker: Arc<PoolWorker>,
    listeners: Arc<Listeners>,
    senders: BTreeMap<String, Sender>,
    registrations: BTreeMap<String, PoolResult<Registration>>,
    /// Those of the moves from other nodes, by ticket.
    moves: BTreeMap<u64, PoolResult<Registration>>,
}

impl Mirrors {
    pub fn new(worker: Arc<PoolWorker>, listeners: Arc<Listeners>) -> Mirrors {
        Mirrors {
            worker,
            listeners,
            senders: BTreeMap::new(),
            registrations: BTreeMap::new(),
            moves: BTreeMap::new(),
        }
    }

    /// Makes the connections match the catalog, and starts the transfers that are due.
    pub fn reconcile(&mut self, catalog: &Catalog) {
        self.listen_for_moves(catalog);
        self.senders.retain(|name, _| catalog.mirrors.contains_key(name));
        self.registrations.retain(|name, own| {
            catalog.mirrors.get(name).zip(own.as_ref().ok()).is_some_and(|(mirror, own)| own.serves(mirror))
        });

        for (name, mirror) in &catalog.mirrors {
            match &mirror.settings {
                MirrorSettings::Outgoing(settings) => {
                    self.senders.entry(name.clone()).or_default().poll(&self.worker, name, mirror, settings);
                }
                MirrorSettings::Incoming(settings) => {
                    self.registrations.entry(name.clone()).or_insert_with(|| {
                        let scope = TransferScope::Mirror(name.clone(), mirror.key.clone());
                        Registration::new(&self.listeners, &self.worker, scope, &mirror.key, settings.listen)
                    });
                }
            }
        }
    }

    fn listen_for_moves(&mut self, catalog: &Catalog) {
        let remote = || {
            catalog.moves.iter().filter(|(_, record)| record.stage == MoveStage::Receiving { listens: true })
        };
        self.moves.retain(|ticket, own| own.is_ok() && remote().any(|(_, record)| record.ticket == *ticket));

        for (name, record) in remote() {
            self.moves.entry(record.ticket).or_insert_with(|| {
                let scope = TransferScope::Move(name.clone(), record.ticket);
                let address = (Ipv6Addr::UNSPECIFIED, DEFAULT_PORT).into();

                Registration::new(&self.listeners, &self.worker, scope, &record.key, address)
            });
        }
    }

    /// Why other nodes cannot move volumes here.
    pub fn move_problem(&self) -> Option<String> {
        self.moves
            .values()
            .find_map(|own| own.as_ref().err())
            .map(|error| format!("a volume cannot arrive: {error}"))
    }

    pub fn sync(&mut self, catalog: &Catalog, request: &SyncRequest) -> PoolResult<bool> {
        catalog.mirror(&request.mirror)?;
        self.reconcile(catalog);

        let elsewhere =
            || ErrorKind::Refused.error("the other site starts all transfers; run this command there");
        let result = self.senders.get_mut(&request.mirror).ok_or_else(elsewhere)?.request(request);
        self.reconcile(catalog);
        result
    }

    pub fn describe(&self, mut views: Vec<MirrorView>) -> Vec<MirrorView> {
        for view in &mut views {
            self.senders.get(&view.name).inspect(|sender| sender.describe(view));
            if let Some(Err(error)) = self.registrations.get(&view.name) {
                view.error = Some(error.clone());
            }

            view.problem = problem(view);
        }
        views
    }
}

fn problem(
    MirrorView { pool, name, role, error, age_seconds, max_age_seconds, .. }: &MirrorView,
) -> Option<String> {
    match (role, error) {
        (_, Some(error)) if error.kind != ErrorKind::Unavailable => {
            Some(format!("mirror {name} fails: {error}"))
        }
        (MirrorRole::Promoted, _) => None,
        (MirrorRole::HandingBack, _) => Some(format!(
            "mirror {name} is handing its volumes back; finish that with `plinth mirror failback` at the other site, or, if that site is lost, run `{}`",
            shell_command!("plinth mirror promote {}/{} --force", pool, name)
        )),
        _ if age_seconds > max_age_seconds => Some(format!(
            "mirror {name} has no complete copy from the last {}; see `{}` at both sites",
            interval_text(*max_age_seconds),
            shell_command!("plinth mirror show {}/{}", pool, name)
        )),
        (MirrorRole::FailingBack, _) => Some(format!(
            "mirror {name} is failing back; finish that with `{}`",
            shell_command!("plinth mirror failback {}/{}", pool, name)
        )),
        _ => None,
    }
}
