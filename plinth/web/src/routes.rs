//! The request handlers of [`crate::api`], and their authorization.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use axum::body::Body;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router, middleware};
use base::text::shown;
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;

use crate::actions::{self, Jobs};
use crate::api::{self, Action, CSRF_HEADER, Confirm, ExplainTopic, LoginCredentials, PREFIX};
use crate::guard::{self, ApiError, SessionCookie, body, json};
use crate::peer_channel::PeerRequest;
use crate::peers::Peers;
use crate::sessions::{AuthenticatedUser, LoginSessions};
use crate::status_cache::StatusCache;
use crate::throttle::LoginThrottle;
use crate::{assets, is_encrypted, lock, overview, run_blocking, users};

type RouteResult = Result<Response, ApiError>;
type AppStateExtractor = State<Arc<AppState>>;

/// The state that all requests share.
pub struct AppState {
    pub cache: Arc<StatusCache>,
    pub peers: Arc<Peers>,
    pub jobs: Jobs,
    sessions: Mutex<LoginSessions>,
    logins: Mutex<LoginThrottle>,
    /// Limits password hashing to one at a time, because each hash takes a CPU and 19 MiB.
    hashing: Arc<Semaphore>,
}

impl AppState {
    pub fn new(cache: Arc<StatusCache>) -> AppState {
        AppState {
            peers: Arc::new(Peers::new(Arc::clone(&cache))),
            cache,
            jobs: Jobs::default(),
            sessions: Mutex::default(),
            logins: Mutex::default(),
            hashing: Arc::new(Semaphore::new(1)),
        }
    }

    fn cookie(&self, headers: &HeaderMap) -> SessionCookie {
        SessionCookie::of(headers, is_encrypted(self.cache.options.address))
    }

    fn session(&self, who: AuthenticatedUser) -> Response {
        json(&api::Session {
            user: who.name,
            view_only: who.user.view_only,
            csrf: who.csrf,
            machine: self.cache.name(),
            version: env!("CARGO_PKG_VERSION").into(),
        })
    }
}

pub fn router(site: Arc<AppState>) -> Router {
    let api = Router::new()
        .route("/session", get(session).post(login).delete(logout))
        .route("/overview", get(overview))
        .route("/history", get(history))
        .route("/events", get(events))
        .route("/explain", post(explain))
        .route("/plan", post(plan))
        .route("/confirm", post(confirm));
    let guard = middleware::from_fn_with_state(is_encrypted(site.cache.options.address), guard::around);
    Router::new().nest(PREFIX, api).fallback(get(file)).layer(guard).with_state(site)
}

/// Logs the error and returns a generic one, so that unauthenticated clients do not learn file paths.
fn user_store_error(why: impl std::fmt::Display) -> ApiError {
    tracing::error!("web: nobody can log in: {why:#}");
    ApiError::Unavailable("the file of users cannot be read; the daemon's log says why".into())
}

impl FromRequestParts<Arc<AppState>> for AuthenticatedUser {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        site: &Arc<AppState>,
    ) -> Result<AuthenticatedUser, ApiError> {
        let token = site.cookie(&parts.headers).read(&parts.headers);
        let who = token.and_then(|token| lock(&site.sessions).find(token, Instant::now()));
        let who = who.ok_or(ApiError::Login("log in first"))?;
        let root = site.cache.options.root.clone();
        if run_blocking(move || users::read(&root)).await.map_err(user_store_error)?.get(&who.name)
            != Some(&who.user)
        {
            lock(&site.sessions).end(&who.token);
            return Err(ApiError::Login("the user was changed or removed; log in again"));
        }
        let csrf = guard::text(&parts.headers, CSRF_HEADER).unwrap_or_default();
        if parts.method != Method::GET && !bool::from(csrf.as_bytes().ct_eq(who.csrf.as_bytes())) {
            return Err(ApiError::Forbidden("the header X-Plinth-Csrf has to have the session's `csrf`"));
        }
        Ok(who)
    }
}

fn may_act(who: &AuthenticatedUser) -> Result<(), ApiError> {
    if who.user.view_only {
        Err(ApiError::Forbidden("this user may look, and change nothing"))
    } else {
        Ok(())
    }
}

async fn file(uri: Uri) -> RouteResult {
    let name = if uri.path() == "/" { "index.html" } else { uri.path().trim_start_matches('/') };
    let (kind, content) =
        assets::find(name).ok_or_else(|| ApiError::NotFound("there is no such page".into()))?;
    Ok(([(header::CONTENT_TYPE, kind)], content).into_response())
}

async fn login(
    State(site): AppStateExtractor,
    Extension(from): Extension<IpAddr>,
    headers: HeaderMap,
    sent: Body,
) -> RouteResult {
    let LoginCredentials { user: name, password } = body(sent).await?;
    lock(&site.logins).begin(from, Instant::now()).map_err(ApiError::Throttled)?;
    let turn = Arc::clone(&site.hashing).acquire_owned().await;
    let (root, asked) = (site.cache.options.root.clone(), name.clone());
    let admit = move || {
        let _turn = turn;
        users::admit(&root, &asked, &password)
    };
    let Some(user) = run_blocking(admit).await.map_err(user_store_error)? else {
        // Do not log the name, because it may be a password typed in the wrong field.
        tracing::warn!("web: a wrong login from {from}");
        return Err(ApiError::Login("the name or the password is wrong"));
    };
    lock(&site.logins).record_login_success(from);
    let who = lock(&site.sessions).begin(&name, user, Instant::now())?;
    tracing::info!("web: {} has logged in from {from}", shown(&name));
    Ok((site.cookie(&headers).set(Some(&who.token)), site.session(who)).into_response())
}

async fn session(State(site): AppStateExtractor, who: AuthenticatedUser) -> Response {
    site.session(who)
}

async fn logout(State(site): AppStateExtractor, who: AuthenticatedUser, headers: HeaderMap) -> Response {
    lock(&site.sessions).end(&who.token);
    (site.cookie(&headers).set(None), json(&serde_json::json!({}))).into_response()
}

async fn overview(State(site): AppStateExtractor, _: AuthenticatedUser) -> Response {
    site.peers.watch().await;
    json(&api::Overview { jobs: site.jobs.list(), ..overview::of(&site.peers.snapshots()) })
}

async fn history(State(site): AppStateExtractor, _: AuthenticatedUser) -> Response {
    site.peers.watch().await;
    json(&site.peers.history())
}

async fn events(State(site): AppStateExtractor, _: AuthenticatedUser) -> Response {
    site.peers.watch().await;
    json(&site.peers.events())
}

async fn explain(State(site): AppStateExtractor, _: AuthenticatedUser, sent: Body) -> RouteResult {
    let topic: ExplainTopic = body(sent).await?;
    let machine = topic.machine.clone();
    let explanation: api::Explanation = site.peers.ask(&machine, PeerRequest::Explain(topic)).await?;
    Ok(json(&explanation))
}

async fn plan(State(site): AppStateExtractor, who: AuthenticatedUser, sent: Body) -> RouteResult {
    may_act(&who)?;
    let action: Action = body(sent).await?;
    let plan = actions::plan(&site, &action).await?;
    Ok(json(&lock(&site.sessions).offer(&who, action, plan, Instant::now())?))
}

async fn confirm(
    State(site): AppStateExtractor,
    who: AuthenticatedUser,
    Extension(from): Extension<IpAddr>,
    sent: Body,
) -> RouteResult {
    may_act(&who)?;
    let Confirm { token } = body(sent).await?;
    let offered = lock(&site.sessions).redeem(&who, &token, Instant::now());
    let used =
        || ApiError::Refused("this plan was carried out already, or is too old; ask for it again".into());
    let (action, plan) = offered.ok_or_else(used)?;
    Ok(json(&actions::begin(&site, action, &plan, &who.name, from).await?))
}
