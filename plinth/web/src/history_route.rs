//! `GET history`: the live samples of all hosts or, with a query, the stored history of one pool or volume.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use pool_catalog::api::typed;
use pool_catalog::{ErrorKind, PoolError};

use crate::api::{History, TrafficSeries};
use crate::app_state::AppState;
use crate::guard::{ApiError, json};
use crate::history::{SECONDS_MAX, pool_client};
use crate::now_ms;
use crate::sessions::AuthenticatedUser;
use crate::status_cache::StatusCache;

const DEFAULT_SECONDS: u64 = 3600;

struct HistoryQuery {
    pool: String,
    volume: Option<String>,
    seconds: u64,
}

impl HistoryQuery {
    fn parse(query: &str) -> Option<HistoryQuery> {
        let mut values: BTreeMap<String, String> =
            form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let seconds = values.remove("seconds").map_or(Some(DEFAULT_SECONDS), |text| text.parse().ok())?;
        let name = values.remove("name")?;

        let (pool, volume) = match (values.remove("kind")?.as_str(), name.split_once('/')) {
            ("pool", None) => (name.clone(), None),
            ("volume", Some((pool, volume))) => (pool.to_owned(), Some(volume.to_owned())),
            _ => return None,
        };

        (values.is_empty() && (1..=SECONDS_MAX).contains(&seconds)).then_some(HistoryQuery {
            pool,
            volume,
            seconds,
        })
    }

    fn run(self, cache: &StatusCache) -> Result<History, ApiError> {
        let HistoryQuery { pool, volume, seconds } = self;
        let client = pool_client(&cache.options.root);
        client.own_definition(&pool).map_err(api_error)?;

        let view =
            volume.map(|name| client.send(&pool, typed::Volume(name))).transpose().map_err(api_error)?;
        let at_ms = now_ms();
        let graph =
            cache.history.graph(&pool, view.as_ref().map(|view| view.wwn.as_str()), seconds, at_ms / 1000)?;

        let (kind, name) = match view {
            Some(view) => ("volume", format!("{pool}/{}", view.name)),
            None => ("pool", pool),
        };
        let series = TrafficSeries {
            kind: kind.into(),
            machine: cache.name(),
            name,
            columns: graph.columns,
            points: graph.points,
        };

        Ok(History { at_ms, step_ms: Some(graph.step_ms), series: vec![series] })
    }
}

fn api_error(error: PoolError) -> ApiError {
    match error.kind {
        ErrorKind::NotFound => ApiError::NotFound(error.message),
        ErrorKind::Invalid => ApiError::Invalid(error.message),
        _ => ApiError::Unavailable(error.message),
    }
}

pub async fn history(
    State(app): State<Arc<AppState>>,
    _: AuthenticatedUser,
    uri: Uri,
) -> Result<Response, ApiError> {
    let Some(query) = uri.query().filter(|query| !query.is_empty()) else {
        app.peers.register_viewer().await;
        return Ok(json(&app.peers.history()));
    };

    let query = HistoryQuery::parse(query).ok_or_else(|| {
        ApiError::Invalid(format!(
            "invalid query: expected kind=pool&name=POOL or kind=volume&name=POOL/VOLUME, and optionally seconds=1 to {SECONDS_MAX}"
        ))
    })?;

    let permit = Arc::clone(&app.history_permits).try_acquire_owned().map_err(|_| ApiError::Overloaded)?;
    let work = move || {
        let _permit = permit;
        query.run(&app.cache)
    };

    let history =
        tokio::task::spawn_blocking(work).await.map_err(|e| ApiError::Unavailable(e.to_string()))?;
    Ok(json(&history?))
}
