//! Keeps a pool's copy of the hosts and tokens current, and decides whether that copy may admit someone.
//!
//! Each login and each token is compared with the directory, so a change takes effect even while the pool's thread is hung. The
//! thread updates the copy before each command and at each tick, which ends the sessions that have lost their credential.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{NodeId, lock};
use pool_api::operations::PoolRequest;
use pool_catalog::api::typed::Reply;
use pool_catalog::api::{AccessEdit, Command, Credential, Edit, Outcome, Query};
use pool_catalog::directory::{AccessChange, PoolCopy};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_store::OpenPool;
use target_engine::LoginGate;

use super::ServedPool;
use crate::access_store::{AccessStore, Snapshot};
use crate::nodes::Nodes;

/// How long the pool's thread waits for the replicated state.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The thread does its other work for this long before it repeats a commit that has failed.
const COMMIT_RETRY_DELAY: Duration = Duration::from_secs(2);
const ADOPTER: &str = "plinthd";

/// What a pool admits, and its address in the directory.
#[derive(Clone)]
struct Enforced {
    address: String,
    copy: PoolCopy,
}

/// The state that the pool's thread shares with the target's threads.
struct Gate {
    store: Arc<AccessStore>,
    enforced: Mutex<Enforced>,
}

impl Gate {
    fn agrees_with(&self, snapshot: Option<Arc<Snapshot>>, initiator: &str) -> bool {
        let initiator: String = base::text::folded(initiator).collect();
        let Enforced { address, copy } = &*lock(&self.enforced);

        snapshot.is_none_or(|snapshot| snapshot.directory.agrees_on(address, copy, &initiator))
    }
}

impl LoginGate for Gate {
    fn admits(&self, initiator: &str) -> bool {
        self.store.current(Duration::ZERO).is_ok_and(|snapshot| self.agrees_with(snapshot, initiator))
    }

    fn is_outdated(&self, initiator: &str) -> bool {
        !self.store.last_known().is_ok_and(|snapshot| self.agrees_with(snapshot, initiator))
    }
}

/// How far a pool has followed the directory.
pub(super) struct AccessFollower {
    gate: Arc<Gate>,
    /// The directory that the catalog has.
    followed: Option<Arc<Snapshot>>,
    /// This node's ID at that time. The address of an unreplicated pool changes when its node joins or leaves a cluster.
    node: Option<NodeId>,
    /// See [`pool_catalog::directory::FollowPlan::conflicts`].
    conflicts: Vec<String>,
    /// Why the catalog lacks a change that this node has.
    failure: Option<(Instant, PoolError)>,
}

impl AccessFollower {
    pub fn new(store: Arc<AccessStore>, name: &str, pool: &OpenPool) -> AccessFollower {
        let enforced = Mutex::new(Enforced { address: name.to_owned(), copy: pool.access_copy() });

        AccessFollower {
            gate: Arc::new(Gate { store, enforced }),
            followed: None,
            node: None,
            conflicts: Vec::new(),
            failure: None,
        }
    }

    pub fn problems(&self) -> impl Iterator<Item = String> {
        let failure =
            self.failure.iter().map(|(_, error)| format!("its hosts and tokens are not up to date: {error}"));

        failure.chain(self.conflicts.iter().cloned())
    }

    fn check_tokens(&self) -> PoolResult {
        let snapshot = self.gate.store.current(Duration::ZERO)?;
        let Enforced { address, copy } = &*lock(&self.gate.enforced);

        if snapshot.is_some_and(|snapshot| !snapshot.directory.agrees_on_tokens(address, copy)) {
            return Err(ErrorKind::Unavailable.error("the pool has not received the latest tokens yet"));
        }
        Ok(())
    }
}

impl ServedPool {
    /// Prepares the first login. This never waits for other nodes, so it does not delay a failover.
    pub(super) fn start_following(&mut self, is_foreign: bool) -> PoolResult {
        if is_foreign {
            self.pool.edit(&Edit::Access(AccessEdit::Adopt), Some(ADOPTER), &mut self.target)?;
        }

        *lock(&self.access.gate.enforced) = self.read_copy()?;
        self.target
            .host
            .service_targets()
            .login_gates
            .set(&self.worker.config().definition.target, Arc::clone(&self.access.gate) as _);

        // If this fails, the gate holds the affected logins until a tick succeeds.
        if let Ok(Some(snapshot)) = self.access.gate.store.current(Duration::ZERO) {
            self.access.failure = self.follow(&snapshot).err().map(|error| (Instant::now(), error));
        }
        Ok(())
    }

    fn node_id(&self) -> Option<NodeId> {
        self.target.host.cluster_incarnation().map(|incarnation| incarnation.node)
    }

    fn read_copy(&self) -> PoolResult<Enforced> {
        let pool = self.worker.config().definition;
        let address = match pool.kind.is_clustered() {
            true => pool.name,
            false => Nodes::of(&*self.target.host)?.address(&pool),
        };

        Ok(Enforced { address, copy: self.pool.access_copy() })
    }

    /// Updates the catalog. Returns false if the directory must register it first.
    fn follow(&mut self, snapshot: &Arc<Snapshot>) -> PoolResult<bool> {
        self.access.node = self.node_id();
        let Enforced { address, copy } = self.read_copy()?;
        let Some(registration) =
            snapshot.directory.authority(&address, &copy).filter(|pool| pool.is_settled(&copy))
        else {
            return Ok(false);
        };

        self.access.conflicts = self.pool.follow_directory(registration, &mut self.target)?;
        self.access.followed = Some(Arc::clone(snapshot));
        *lock(&self.access.gate.enforced) =
            Enforced { address, copy: self.pool.access_copy().enforcing(registration.records()) };
        Ok(true)
    }

    fn register_and_follow(&mut self, snapshot: &Arc<Snapshot>) -> PoolResult {
        if self.follow(snapshot)? {
            return Ok(());
        }

        let enforced = self.read_copy()?;
        lock(&self.access.gate.enforced).clone_from(&enforced);

        let store = Arc::clone(&self.access.gate.store);
        store.update(COMMIT_TIMEOUT, |directory, _, context| {
            // Another node may serve the pool by now.
            self.target.check_lease()?;
            directory.register(&enforced.address, &enforced.copy, context);
            Ok(())
        })?;

        match store.current(Duration::ZERO)? {
            Some(snapshot) if self.follow(&snapshot)? => Ok(()),
            _ => Err(ErrorKind::Unavailable.error("another node has just changed them")),
        }
    }

    /// Brings the catalog up to date. Returns `None` if it is its own authority.
    pub(super) fn update_access(&mut self) -> PoolResult<Option<Arc<Snapshot>>> {
        let Some(snapshot) = self.access.gate.store.current(Duration::ZERO)? else { return Ok(None) };
        if self.access.node != self.node_id() {
            self.access.followed = None;
        }

        if self.access.followed.as_ref().is_some_and(|followed| Arc::ptr_eq(followed, &snapshot)) {
            return Ok(Some(snapshot));
        }
        if let Some((_, error)) =
            self.access.failure.as_ref().filter(|(time, _)| time.elapsed() < COMMIT_RETRY_DELAY)
        {
            return Err(error.clone());
        }

        let result = self.register_and_follow(&snapshot);
        self.access.failure = result.clone().err().map(|error| (Instant::now(), error));
        result.map(|()| self.access.followed.clone())
    }

    /// Makes the next update compare the catalog again, if `command` can have changed the result.
    pub(super) fn review_access(&mut self, command: &Command) -> PoolResult {
        match command {
            Command::Edit(Edit::Access(_)) => *lock(&self.access.gate.enforced) = self.read_copy()?,
            Command::Edit(_) if !self.access.conflicts.is_empty() => {}
            Command::Upgrade(_) => {}
            _ => return Ok(()),
        }

        self.access.followed = None;
        Ok(())
    }

    /// Runs before each command. Root can use the pool's volumes even while this node is not current.
    pub(super) fn admit(&mut self, request: &PoolRequest) -> PoolResult<Option<Arc<Snapshot>>> {
        let updated = self.update_access();
        if matches!(request.caller.credential, Credential::Token(_)) {
            self.access.check_tokens()?;
        }

        match request.command.unconditional() {
            Command::UpdateAccess
            | Command::Query(Query::Access)
            | Command::Check(Edit::Access(_))
            | Command::Edit(Edit::Access(_)) => updated,
            _ => Ok(updated.ok().flatten()),
        }
    }

    /// Performs an edit that a command of release 0.4 has sent to this pool alone.
    pub(super) fn change_directory(&mut self, request: &PoolRequest, edit: &AccessEdit) -> PoolResult<Reply> {
        self.pool.catalog().authorize(&request.caller, &request.command, tool::time::now())?;
        self.pool.plan(&Edit::Access(edit.clone()), &mut self.target)?;

        let change = AccessChange {
            caller: request.caller.clone(),
            pool: Some(self.read_copy()?.address),
            edit: edit.clone(),
            preconditions: Vec::new(),
            is_checked: true,
        };
        let changed = self
            .access
            .gate
            .store
            .update(COMMIT_TIMEOUT, |directory, _, context| directory.change(&change, context))?;

        self.update_access()?;
        Ok(Reply::Edit(Outcome { changed }))
    }
}
