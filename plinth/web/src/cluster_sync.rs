//! Keeps the users, the sessions and the CA the same on all nodes of a cluster.
//!
//! Two nodes exchange their whole state over the peer channel, and both merge it. This needs no quorum, and a node that was down
//! catches up in one exchange. A change is acknowledged after an exchange with every node that can be reached.
//!
//! A node that cannot reach the others may have missed a revocation. [`Freshness`] says how far it trusts its own copy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use base::{SharedSort, lock};
use ha_cluster::node::api::NodeStanding;
use replicator_formats::wire::Role;
use runtime::state;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::certificates::Certificates;
use crate::peer_channel::{NodeState, PeerError, PeerRefusal, SyncRequest};
use crate::peers::Peers;
use crate::sessions::SessionStore;
use crate::status_cache::StatusCache;
use crate::users::{self, User, UserTable};
use crate::{STATE_DIR, now_ms, run_blocking};

const VERSION: u32 = 1;
/// How often cluster.conf and the membership are checked for changes.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node may take to start its web UI. For this long after a change, a node that did not reply is tried at each tick.
const STARTUP_PERIOD: Duration = Duration::from_secs(30);
/// How long upgrading the nodes in turn may take before a CA that waits for them is a problem.
const UPGRADE_PERIOD: Duration = Duration::from_secs(24 * 3600);
const SYNC_INTERVAL: Duration = Duration::from_secs(10);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a user waits for a node whose previous exchange has failed.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);
/// Stays below the peer's limit on connections.
const CONCURRENT_ROUNDS_MAX: usize = 4;

/// The error differs from a [`PeerRefusal`], which means that the peer has no state to share.
type ExchangeReply = Result<NodeState, String>;

/// How up to date this node's users and sessions are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Freshness {
    Current,
    /// The node has no quorum, and cannot reach these nodes. Users may look, which helps them find the fault, but change nothing.
    Isolated(String),
    /// These nodes may have continued while this one was down, and have not replied since. Only users that were set since the start can log in.
    Unconfirmed(String),
}

/// The nodes that must reply after a restart.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct AwaitedNodes {
    nodes: BTreeSet<String>,
}

impl state::Stored for AwaitedNodes {
    const VERSION: u32 = 1;
}

#[derive(Default)]
struct Contacts {
    /// The nodes that have shared this node's state, unless the cluster has since continued without them.
    awaited: AwaitedNodes,
    /// The awaited nodes that have not replied since the start.
    unconfirmed: BTreeSet<String>,
    /// The nodes whose latest exchange has failed.
    failed: BTreeSet<String>,
    /// Whether another node's users could not be stored, for example because the disk is full.
    has_unstored_users: bool,
    last_round_at: Option<Instant>,
    /// The members that refuse connections, because they are starting or have no web UI.
    not_listening_since: BTreeMap<String, Instant>,
}

/// The result of one exchange.
enum Contact {
    Merged {
        is_current: bool,
        self_signed: Option<String>,
        /// See [`crate::certificates::Authority::accepts_succession`].
        accepts_succession: bool,
    },
    /// The reply was merged, but the peer's cluster.conf has changes to users that this node has not received yet.
    ConfigurationBehind,
    /// The peer has no state to share.
    Unsupported,
    NotListening,
    Failed,
}

pub struct ClusterSync {
    cache: Arc<StatusCache>,
    peers: Arc<Peers>,
    pub certificates: Certificates,
    pub sessions: SessionStore,
    started_at: Instant,
    contacts: Mutex<Contacts>,
    awaited_path: PathBuf,
    /// What that file contains. The lock is held during a write.
    saved_awaited: Mutex<AwaitedNodes>,
    rounds: Semaphore,
    has_finished_a_round: watch::Sender<bool>,
}

fn join(nodes: impl IntoIterator<Item = impl AsRef<str>>) -> Option<String> {
    let names: Vec<String> = nodes.into_iter().map(|node| node.as_ref().to_owned()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

impl ClusterSync {
    pub fn open(
        cache: Arc<StatusCache>,
        peers: Arc<Peers>,
        certificates: Certificates,
    ) -> Result<ClusterSync> {
        let directory = cache.options.root.join(STATE_DIR);
        let awaited_path = directory.join("peers");
        let awaited: AwaitedNodes = state::read(&awaited_path)?.unwrap_or_default();
        let unconfirmed = awaited.nodes.clone();

        Ok(ClusterSync {
            cache,
            peers,
            certificates,
            sessions: SessionStore::open(directory.join("sessions")),
            started_at: Instant::now(),
            contacts: Mutex::new(Contacts { awaited: awaited.clone(), unconfirmed, ..Contacts::default() }),
            awaited_path,
            saved_awaited: Mutex::new(awaited),
            rounds: Semaphore::new(CONCURRENT_ROUNDS_MAX),
            has_finished_a_round: watch::Sender::new(false),
        })
    }

    /// After a start, waits for one attempt to reach the awaited nodes.
    pub async fn wait_for_first_round(&self) {
        if !lock(&self.contacts).unconfirmed.is_empty() {
            // The sender is a field of `self`, so the channel cannot close.
            drop(self.has_finished_a_round.subscribe().wait_for(|has_finished| *has_finished).await);
        }
    }

    /// Whether a round is overdue, because this node was paused or has just rejoined a node that it could not reach.
    pub fn should_catch_up(&self) -> bool {
        let members = self.members().unwrap_or_default();
        let Contacts { awaited, failed, last_round_at, .. } = &*lock(&self.contacts);
        let was_paused = last_round_at.is_some_and(|at| at.elapsed() > 2 * SYNC_INTERVAL);

        awaited.nodes.iter().any(|node| was_paused || failed.contains(node) && members.contains(node))
    }

    pub fn freshness(&self) -> Freshness {
        let is_quorate = self.members().is_some();
        let contacts = lock(&self.contacts);
        if contacts.has_unstored_users {
            return Freshness::Unconfirmed("the other nodes".into());
        }

        match (join(&contacts.unconfirmed), join(contacts.failed.intersection(&contacts.awaited.nodes))) {
            (Some(nodes), _) => Freshness::Unconfirmed(nodes),
            (None, Some(nodes)) if !is_quorate => Freshness::Isolated(nodes),
            _ => Freshness::Current,
        }
    }

    /// Whether the user's record was written after this server started.
    pub fn is_recent(&self, user: &User) -> bool {
        // The clock may have been corrected since the start.
        let age_ms = now_ms().checked_sub(user.changed_ms);
        age_ms.is_some_and(|age_ms| Duration::from_millis(age_ms) <= self.started_at.elapsed())
    }

    /// The cluster's members, or `None` without quorum.
    fn members(&self) -> Option<BTreeSet<String>> {
        let facts = lock(&self.cache.facts);
        let cluster = &facts.view.as_ref().filter(|view| view.cluster.quorum.quorate)?.cluster;
        let members = cluster.nodes.iter().filter(|node| node.standing == NodeStanding::Member);
        Some(members.map(|node| node.name.clone()).collect())
    }

    /// Whether this node is the primary of a replica. It could not be if its peer had continued alone.
    fn has_newest_data(&self) -> bool {
        let facts = lock(&self.cache.facts);
        let mut volumes = facts.replicas.iter().flat_map(|resource| &resource.volumes);
        volumes.any(|volume| volume.state.role == Role::Primary && !volume.is_io_suspended())
    }

    fn own_state(&self) -> Result<NodeState> {
        let root = &self.cache.options.root;
        let (authority, self_signed) = self.certificates.shared();
        let is_current = self.freshness() == Freshness::Current;
        let sessions = lock(&self.sessions.table).clone();

        Ok(NodeState {
            version: VERSION,
            instance: self.cache.instance.clone(),
            is_current,
            users: UserTable::read(root)?,
            sessions,
            authority,
            self_signed,
            configured_users: (
                ha_api::local::configured(root)?.version,
                Vec::from_iter(users::cluster_wide::read(root)?),
            ),
        })
    }

    fn merge(&self, other: NodeState) -> Result<()> {
        ensure!(other.version == VERSION, "unsupported version {} of the shared state", other.version);
        lock(&self.sessions.table).merge(other.sessions, now_ms());

        let stored = users::merge(&self.cache.options.root, other.users);
        let problem =
            stored.as_ref().err().map(|error| format!("cannot store the cluster's users: {error:#}"));
        lock(&self.contacts).has_unstored_users = problem.is_some();
        self.cache.set_problem("users", problem);

        self.certificates.merge(&self.cache, other.authority)?;
        self.sessions.save()?;
        stored
    }

    /// Serves another node's exchange. This blocks.
    pub fn serve(&self, other: NodeState) -> ExchangeReply {
        let merged = if other.instance == self.cache.instance { Ok(()) } else { self.merge(other) };
        merged.and_then(|()| self.own_state()).map_err(|error| format!("{error:#}"))
    }

    async fn exchange(self: Arc<Self>, node: &str, own: NodeState) -> Result<Contact> {
        let (own_version, own_users) = own.configured_users.clone();
        let reply: ExchangeReply =
            self.peers.request_node(node, &SyncRequest::Exchange(Box::new(own))).await?;
        let reply = reply.map_err(anyhow::Error::msg)?;
        if reply.instance == self.cache.instance {
            return Ok(Contact::Unsupported);
        }

        let (version, configured_users) = &reply.configured_users;
        let contact = if *version > own_version && *configured_users != own_users {
            Contact::ConfigurationBehind
        } else {
            Contact::Merged {
                is_current: reply.is_current,
                self_signed: reply.self_signed.clone(),
                accepts_succession: reply.authority.accepts_succession(),
            }
        };

        run_blocking(move || self.merge(reply)).await.map(|()| contact)
    }

    /// Stores this node's sessions, and exchanges the state with all other nodes. Returns those that did not receive it.
    pub async fn synchronize(self: &Arc<Self>) -> Result<Vec<String>> {
        self.round(RETRY_TIMEOUT).await
    }

    async fn round(self: &Arc<Self>, retry_timeout: Duration) -> Result<Vec<String>> {
        let _permit = self.rounds.acquire().await?;
        let nodes = self.peers.other_nodes().await;
        let has_peers = nodes.as_ref().is_some_and(|nodes| !nodes.is_empty());

        let this = Arc::clone(self);
        let own = run_blocking(move || {
            let saved = this.sessions.save();
            this.certificates.refresh(&this.cache)?;
            Ok((saved, has_peers.then(|| this.own_state()).transpose()?))
        });
        let (saved, own) = own.await?;
        let Some(nodes) = nodes else { anyhow::bail!("cannot read cluster.conf; see `plinth status`") };

        let mut exchanges = JoinSet::new();
        for (node, own) in nodes.iter().cloned().zip(own.iter().cycle().cloned()) {
            let has_failed = lock(&self.contacts).failed.contains(&node);
            let time_limit = if has_failed { retry_timeout } else { EXCHANGE_TIMEOUT };
            let this = Arc::clone(self);

            exchanges.spawn(async move {
                let result = timeout(time_limit, this.exchange(&node, own)).await;
                let result = result.unwrap_or_else(|_| Err(PeerError::TimedOut(time_limit).into()));
                let contact = result.unwrap_or_else(|error| classify(&node, &error));
                (node, contact)
            });
        }

        let contacts = exchanges.join_all().await;
        let this = Arc::clone(self);
        let pending = run_blocking(move || {
            let restricted = this.restrict_authority(&contacts);
            let pending = this.record(&nodes, contacts);
            restricted.map(|()| pending)
        });
        let pending = pending.await?;
        Ok(saved.map(|()| pending)?)
    }

    /// Restricts a CA of release 0.4 as soon as no other node needs its keys.
    fn restrict_authority(&self, results: &[(String, Contact)]) -> Result<()> {
        let members = self.members().unwrap_or_default();
        let mut contacts = lock(&self.contacts);
        let is_without_web_ui = |node: &String, contact: &Contact| {
            matches!(contact, Contact::NotListening) && members.contains(node)
        };

        let silent = results.iter().filter(|(node, contact)| is_without_web_ui(node, contact));
        contacts.not_listening_since = silent
            .map(|(node, _)| {
                (node.clone(), contacts.not_listening_since.get(node).copied().unwrap_or_else(Instant::now))
            })
            .collect();

        let is_ready = |node: &String, contact: &Contact| {
            matches!(contact, Contact::Merged { accepts_succession: true, .. })
                || contacts
                    .not_listening_since
                    .get(node)
                    .is_some_and(|since| since.elapsed() > STARTUP_PERIOD)
        };
        let awaited =
            join(results.iter().filter(|(node, contact)| !is_ready(node, contact)).map(|(node, _)| node));
        drop(contacts);

        if awaited.is_none() && self.certificates.is_unrestricted() {
            self.certificates.restrict_authority(&self.cache)?;
        }

        let is_overdue = self.certificates.is_unrestricted() && self.started_at.elapsed() > UPGRADE_PERIOD;
        let problem = is_overdue.then(|| {
            let advice = awaited.map(|nodes| format!("start and upgrade {nodes}, or ")).unwrap_or_default();
            format!(
                "the CA of release 0.4 is still valid for any site; {advice}run `plinth web ca --replace`"
            )
        });
        self.cache.set_problem("unrestricted authority", problem);
        Ok(())
    }

    /// Records the results of a round, and returns the nodes that did not receive the state.
    fn record(&self, nodes: &[String], results: Vec<(String, Contact)>) -> Vec<String> {
        let members = self.members();
        let has_newest_data = members.is_some() && self.has_newest_data();
        let mut saved = lock(&self.saved_awaited);
        let mut contacts = lock(&self.contacts);
        let mut self_signed_by_node = Vec::new();
        let mut pending = Vec::new();

        for (node, contact) in results {
            match contact {
                Contact::Merged { is_current, self_signed, .. } => {
                    contacts.unconfirmed.retain(|other| *other != node && !is_current);
                    contacts.failed.remove(&node);
                    contacts.awaited.nodes.insert(node.clone());
                    self_signed_by_node.push((node, self_signed));
                }
                Contact::ConfigurationBehind => drop(contacts.failed.insert(node)),
                Contact::Unsupported => {
                    contacts.unconfirmed.remove(&node);
                    contacts.failed.remove(&node);
                    pending.push(node);
                }
                Contact::NotListening | Contact::Failed => {
                    // A member's daemon is running, so if it keeps refusing connections, its web UI was turned off.
                    let is_member = members.as_ref().is_some_and(|members| members.contains(&node));
                    if matches!(contact, Contact::NotListening)
                        && is_member
                        && self.started_at.elapsed() > STARTUP_PERIOD
                    {
                        contacts.unconfirmed.remove(&node);
                    }

                    contacts.failed.insert(node.clone());
                    pending.push(node);
                }
            }
        }

        let is_absent = |node: &String| members.as_ref().is_some_and(|members| !members.contains(node));
        let Contacts { awaited, unconfirmed, failed, .. } = &mut *contacts;
        failed.retain(|node| nodes.contains(node));
        unconfirmed.retain(|node| nodes.contains(node) && !(has_newest_data && is_absent(node)));
        awaited.nodes.retain(|node| {
            let is_outlived = is_absent(node) && failed.contains(node) && !unconfirmed.contains(node);
            nodes.contains(node) && !is_outlived
        });

        let awaited = awaited.clone();
        contacts.last_round_at = Some(Instant::now());
        drop(contacts);
        if awaited != *saved {
            let written = state::write(&self.awaited_path, &awaited, 0o600).map(|()| *saved = awaited);
            self.cache.set_problem("awaited", written.err().map(|error| error.to_string()));
        }

        drop(saved);
        self.certificates.set_self_signed(nodes, self_signed_by_node);
        pending.shared_sort();
        pending
    }

    /// Synchronizes periodically, and when cluster.conf or the membership changes. Each round also renews the certificates.
    pub async fn run(self: Arc<Self>) {
        let mut known = None;
        let mut changed_at = Instant::now();
        let mut due_at = changed_at;

        loop {
            let path = self.cache.options.root.join(ha_api::local::CONF_PATH);
            let modified = run_blocking(move || Ok(path.metadata()?.modified()?)).await.ok();
            let situation = Some((modified, self.members()));
            if known != situation {
                known = situation;
                changed_at = Instant::now();
                due_at = changed_at;
            }

            let should_retry =
                changed_at.elapsed() < STARTUP_PERIOD && !lock(&self.contacts).failed.is_empty();
            if should_retry || due_at <= Instant::now() {
                due_at = Instant::now() + SYNC_INTERVAL;
                if let Err(error) = self.round(EXCHANGE_TIMEOUT).await {
                    tracing::debug!(error = %format_args!("{error:#}"), "cannot synchronize the web UI's state");
                }
                self.has_finished_a_round.send_replace(true);
            }

            sleep(TICK_INTERVAL).await;
        }
    }
}

fn classify(node: &str, error: &anyhow::Error) -> Contact {
    tracing::debug!(node, error = %format_args!("{error:#}"), "cannot exchange the web UI's state");
    match error.downcast_ref() {
        Some(PeerError::NotListening) => Contact::NotListening,
        _ if error.is::<PeerRefusal>() => Contact::Unsupported,
        _ => Contact::Failed,
    }
}
