//! Takes over the changes that were made on a node of release 0.4, during a rolling upgrade.
//!
//! Such a node stores users and logins in files, and exchanges them with each other node before it acknowledges a change. This
//! node accepts that exchange, and starts one itself if it may have missed some. The files move into the replicated state later.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Error, Result, bail};
use base::lock;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::app_state::AppState;
use crate::peer_channel::SyncRequest;
use crate::run_blocking;
use crate::sessions::SessionRecord;
use crate::users::{self, UserFile};

const VERSION: u32 = 1;
/// Release 0.4 repeats its exchanges as often.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(10);
/// A node that is down delays one request by this much in each interval.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);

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

/// Exchanges the state with every node that replies. Upgraded nodes refuse, and have nothing to add.
pub async fn exchange(app: &Arc<AppState>) {
    let mut exchanges = JoinSet::new();
    for node in app.peers.other_nodes().await.unwrap_or_default() {
        let app = Arc::clone(app);

        exchanges.spawn(async move {
            if let Err(error) = exchange_with(app, &node).await {
                tracing::debug!(node, error = %format_args!("{error:#}"), "no exchange with a node of release 0.4");
            }
        });
    }

    exchanges.join_all().await;
    *lock(&app.exchanged_at) = Some(Instant::now());
}

/// Whether this node may have missed an exchange, for example because it was down.
pub fn is_exchange_due(app: &AppState) -> bool {
    lock(&app.exchanged_at).is_none_or(|at| at.elapsed() > EXCHANGE_INTERVAL)
}
