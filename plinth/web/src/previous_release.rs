//! Takes over the changes that were made on a node of release 0.4, during a rolling upgrade.
//!
//! Such a node stores users and logins in files, and exchanges them with each other node before it acknowledges a change. This
//! node accepts that exchange, and starts one itself if it may have missed some. Until that has succeeded, it admits no user. The
//! files move into the replicated state later.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Error, Result, bail};
use base::lock;
use ha_api::state::NotCurrent;
use ha_cluster::node::api::NodeStanding;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::app_state::AppState;
use crate::peer_channel::{PeerError, PeerRefusal, SyncRequest};
use crate::run_blocking;
use crate::sessions::SessionRecord;
use crate::shared_state::{self, Standing};
use crate::users::{self, UserFile};

const VERSION: u32 = 1;
/// How long requests rely on an exchange. It is shorter than [`PUSH_TIMEOUT`], so they notice a change that did not arrive.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between exchanges while there are no requests.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// A node that is down can delay a request by this much.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long release 0.4 tries to deliver a change before it reports this node as pending.
const PUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a member may take to start its web UI.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Serialize, Deserialize)]
struct SessionTable {
    sessions: BTreeMap<String, SessionRecord>,
    /// All sessions that a user has created up to this time have ended.
    ended_until_ms: BTreeMap<String, u64>,
}

/// Both the request and the reply of an exchange.
#[derive(Clone, Serialize, Deserialize)]
struct NodeState {
    version: u32,
    users: UserFile,
    sessions: SessionTable,
    /// What release 0.4 requires, and this release does not read.
    #[serde(flatten)]
    rest: Value,
}

impl NodeState {
    /// Offers only this node's logouts. Its changes to users are in cluster.conf.
    fn of(app: &AppState) -> NodeState {
        let rest = json!({
            "instance": app.cache.instance,
            "is_current": false,
            "authority": { "roots": [], "retired": [], "floating": {} },
            "configured_users": [0, []],
        });
        let sessions =
            SessionTable { sessions: app.sessions.local_logouts(), ended_until_ms: BTreeMap::new() };

        NodeState { version: VERSION, users: UserFile::default(), sessions, rest }
    }
}

/// Stores another node's users and logouts. This blocks.
pub fn merge(app: &AppState, other: Value) -> Result<()> {
    let other = NodeState::deserialize(other).map_err(|error| Error::msg(base::json_error(&error)))?;
    if other.version != VERSION {
        bail!("unsupported version {} of the users and sessions", other.version);
    }

    let SessionTable { sessions, ended_until_ms } = other.sessions;
    users::merge(&app.cache.options.root, other.users)?;
    app.sessions.merge_logouts(&sessions, &ended_until_ms)
}

/// The result of one exchange.
#[derive(Clone, Copy, Debug)]
enum Contact {
    /// This node has all of the other's changes.
    Complete,
    NotListening,
    Failed,
}

fn not_replying(member: &str) -> NotCurrent {
    let reason = format!("{member} may have changed a user, and does not reply on the port of `web-peers`");
    NotCurrent::NotEnforced { enforcer: "the web UI".into(), reason }
}

/// What this node knows about the changes of the others.
#[derive(Default)]
pub struct Contacts {
    /// The nodes that have no change that this one lacks. A node stays here while it is out of the cluster.
    confirmed: BTreeSet<String>,
    /// Since when each member has been refusing connections.
    not_listening_since: BTreeMap<String, Instant>,
    /// When the last exchange started, and why it did not suffice.
    last_round: Option<(Instant, Result<(), NotCurrent>)>,
}

impl Contacts {
    /// Makes the next login exchange first. After a long interruption, also the nodes that have left must reply again.
    pub fn invalidate(&mut self, interruption: Duration) {
        self.last_round = None;
        if interruption > PUSH_TIMEOUT {
            self.confirmed.clear();
        }
    }

    fn record(
        &mut self,
        now: Instant,
        node: &str,
        contact: Contact,
        is_member: bool,
    ) -> Result<(), NotCurrent> {
        let is_confirmed = match contact {
            Contact::Complete => true,
            _ if !is_member => self.confirmed.contains(node),
            // A member that keeps refusing connections has no web UI, and so no users of its own.
            Contact::NotListening => {
                let since = *self.not_listening_since.entry(node.to_owned()).or_insert(now);
                self.confirmed.contains(node) || now.duration_since(since) > STARTUP_PERIOD
            }
            Contact::Failed => false,
        };

        if !(is_member && matches!(contact, Contact::NotListening)) {
            self.not_listening_since.remove(node);
        }

        if is_confirmed {
            self.confirmed.insert(node.to_owned());
            return Ok(());
        }

        // A member that is briefly unreachable stays confirmed, because it may be about to leave for its upgrade.
        Err(if is_member { not_replying(node) } else { NotCurrent::MayBeStale(node.to_owned()) })
    }

    /// The last round's result, unless another round is due.
    fn verdict(&self) -> Option<Result<(), NotCurrent>> {
        let (started_at, verdict) = self.last_round.as_ref()?;
        (started_at.elapsed() < EXCHANGE_INTERVAL).then(|| verdict.clone())
    }
}

async fn exchange_with(app: Arc<AppState>, node: &str) -> Result<()> {
    let request = SyncRequest::Exchange(serde_json::to_value(NodeState::of(&app))?);
    let reply: Result<Value, String> =
        timeout(EXCHANGE_TIMEOUT, app.peers.request_node(node, &request)).await??;

    run_blocking(move || merge(&app, reply.map_err(Error::msg)?)).await
}

async fn contact(app: Arc<AppState>, node: &str) -> Contact {
    let Err(error) = exchange_with(app, node).await else { return Contact::Complete };
    tracing::debug!(node, error = %format_args!("{error:#}"), "no exchange with a node of release 0.4");

    match error.downcast_ref() {
        Some(PeerError::NotListening) => Contact::NotListening,
        // An upgraded node refuses, and has nothing to add.
        _ if error.is::<PeerRefusal>() => Contact::Complete,
        _ => Contact::Failed,
    }
}

/// Exchanges the state with all other nodes. Fails if one of them may have a change that this node lacks.
pub async fn exchange(app: &Arc<AppState>) -> Result<(), NotCurrent> {
    let started_at = Instant::now();
    let unreadable = || NotCurrent::Storage("cluster.conf is unreadable".into());

    let is_member = |name: &String| {
        // Until the membership is known, any node may be a member.
        lock(&app.cache.facts).view.as_ref().is_none_or(|view| {
            view.cluster.nodes.iter().any(|node| node.name == *name && node.standing == NodeStanding::Member)
        })
    };

    // A node that is being upgraded would delay every request.
    let mut nodes = app.peers.other_nodes().await.ok_or_else(unreadable)?;
    nodes.retain(|node| is_member(node) || !lock(&app.contacts).confirmed.contains(node));

    let mut exchanges = JoinSet::new();
    for node in nodes {
        let app = Arc::clone(app);
        exchanges.spawn(async move { (contact(app, &node).await, node) });
    }

    let mut verdict = Ok(());
    for (contact, node) in exchanges.join_all().await {
        let is_member = is_member(&node);
        verdict = verdict.and(lock(&app.contacts).record(started_at, &node, contact, is_member));
    }

    lock(&app.contacts).last_round = Some((started_at, verdict.clone()));
    verdict
}

/// Fails if this node may have missed a change, for example because it was down. Exchanges first if that is due.
pub async fn admission(app: &Arc<AppState>) -> Result<(), NotCurrent> {
    let verdict = lock(&app.contacts).verdict();
    match verdict {
        Some(verdict) => verdict,
        None => exchange(app).await,
    }
}

/// Exchanges with the other nodes until the replicated state is in use, so that logins work while one of them is being upgraded.
pub async fn follow(app: Arc<AppState>) {
    const PROBLEM_KEY: &str = "previous release";

    let mut refusing_since = None;
    loop {
        let root = app.cache.options.root.clone();
        let refusal = match run_blocking(move || shared_state::status(&root)).await {
            Ok((_, Standing::Current)) => return app.cache.set_problem(PROBLEM_KEY, None),
            Ok((_, Standing::Inactive)) => admission(&app).await.err(),
            // The state reports its own problems.
            _ => None,
        };

        refusing_since = refusal.as_ref().map(|_| refusing_since.unwrap_or_else(Instant::now));
        let lasting =
            refusal.filter(|_| refusing_since.is_some_and(|since| since.elapsed() > 2 * STARTUP_PERIOD));
        app.cache.set_problem(
            PROBLEM_KEY,
            lasting.map(|cause| format!("this node refuses all web users: {cause}")),
        );

        let is_settled = lock(&app.contacts).last_round.as_ref().is_some_and(|(_, verdict)| verdict.is_ok());
        sleep(if is_settled { IDLE_INTERVAL } else { EXCHANGE_INTERVAL }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_admitted_only_if_no_node_can_have_an_unknown_change() {
        let (mut contacts, now) = (Contacts::default(), Instant::now());
        let stale = Err(NotCurrent::MayBeStale("san2".into()));

        assert_eq!(contacts.record(now, "san2", Contact::Failed, true), Err(not_replying("san2")));
        assert_eq!(contacts.record(now, "san2", Contact::NotListening, false), stale);
        assert_eq!(contacts.record(now, "san2", Contact::Complete, true), Ok(()));
        assert_eq!(contacts.record(now, "san2", Contact::Failed, true), Err(not_replying("san2")));

        // It leaves for its upgrade.
        contacts.invalidate(Duration::from_secs(1));
        assert_eq!(contacts.record(now, "san2", Contact::Failed, false), Ok(()));

        contacts.invalidate(2 * PUSH_TIMEOUT);
        assert_eq!(contacts.record(now, "san2", Contact::Failed, false), stale);
    }

    #[test]
    fn member_without_a_web_ui_is_not_awaited_for_long() {
        let (mut contacts, now) = (Contacts::default(), Instant::now());

        assert_eq!(contacts.record(now, "san2", Contact::NotListening, true), Err(not_replying("san2")));
        assert_eq!(contacts.record(now + 2 * STARTUP_PERIOD, "san2", Contact::NotListening, true), Ok(()));
    }
}
