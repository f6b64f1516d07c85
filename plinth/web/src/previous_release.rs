//! Takes over the changes that were made on a node of release 0.4, during a rolling upgrade.
//!
//! Such a node stores users and logins in files, and exchanges them with each other node before it acknowledges a change. This
//! node accepts that exchange, and starts one itself if it may have missed some. Until that has succeeded, it admits no user. The
//! files move into the replicated state later.

use std::collections::BTreeMap;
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
use crate::contacts::{Contact, EXCHANGE_INTERVAL, STARTUP_PERIOD};
use crate::peer_channel::{PeerError, PeerRefusal, SyncRequest};
use crate::run_blocking;
use crate::sessions::SessionRecord;
use crate::shared_state::{self, Standing};
use crate::users::{self, UserFile};

const VERSION: u32 = 1;
/// The interval between exchanges while there are no requests.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// A node that is down can delay a request by this much.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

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
    nodes.retain(|node| is_member(node) || !lock(&app.contacts).is_confirmed(node));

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

    lock(&app.contacts).end_round(started_at, verdict.clone());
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

        let is_settled = lock(&app.contacts).is_settled();
        sleep(if is_settled { IDLE_INTERVAL } else { EXCHANGE_INTERVAL }).await;
    }
}
