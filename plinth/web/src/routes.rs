//! The request handlers of [`crate::api`], and their authorization.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router, middleware};

use crate::accounts::{self, require_superuser};
use crate::api::{self, Action, Confirm, ExplainTopic, PREFIX};
use crate::app_state::AppState;
use crate::guard::{self, ApiError, body, json};
use crate::peer_channel::PeerRequest;
use crate::sessions::AuthenticatedUser;
use crate::{actions, assets, history_route, is_encrypted, lock, overview, run_blocking};

type RouteResult = Result<Response, ApiError>;
type AppStateExtractor = State<Arc<AppState>>;

pub fn router(app: Arc<AppState>) -> Router {
    let api = Router::new()
        .route("/ca", get(authority))
        .route("/ca.crt", get(authority_file))
        .route("/overview", get(overview))
        .route("/history", get(history_route::history))
        .route("/events", get(events))
        .route("/configuration", get(configuration))
        .route("/explain", post(explain))
        .route("/plan", post(plan))
        .route("/confirm", post(confirm))
        .merge(accounts::router())
        .merge(crate::provisioning::router())
        .route_layer(middleware::map_request(guard::require_json))
        // This comes last, so that a wrong method is reported instead of its content type.
        .method_not_allowed_fallback(async || StatusCode::METHOD_NOT_ALLOWED);

    let guard =
        middleware::from_fn_with_state(is_encrypted(app.cache.options.address), guard::security_middleware);
    Router::new().nest(PREFIX, api).fallback(get(file)).layer(guard).with_state(app)
}

fn require_admin(caller: &AuthenticatedUser) -> Result<(), ApiError> {
    if caller.user.view_only { Err(ApiError::Forbidden("this user has view-only access")) } else { Ok(()) }
}

async fn configuration(State(app): AppStateExtractor, caller: AuthenticatedUser) -> RouteResult {
    require_superuser(&caller)?;
    let shown = run_blocking(move || crate::configuration::show(&app.cache.options.root)).await;
    Ok(json(&shown.map_err(|error| ApiError::Refused(format!("{error:#}")))?))
}

async fn file(uri: Uri) -> RouteResult {
    let name = if uri.path() == "/" { "index.html" } else { uri.path().trim_start_matches('/') };
    let (kind, content) = assets::find(name).ok_or_else(|| ApiError::NotFound("page not found".into()))?;
    Ok(([(header::CONTENT_TYPE, kind)], content).into_response())
}

async fn trust_anchors(app: Arc<AppState>) -> Result<api::CertificateAuthority, ApiError> {
    let anchors = run_blocking(move || Ok(app.certificates.trust_anchors())).await;
    anchors.map_err(|error| ApiError::Unavailable(error.to_string()))
}

async fn authority(State(app): AppStateExtractor) -> RouteResult {
    Ok(json(&trust_anchors(app).await?))
}

async fn authority_file(State(app): AppStateExtractor) -> RouteResult {
    Ok(([(header::CONTENT_TYPE, "application/x-pem-file")], trust_anchors(app).await?.pem).into_response())
}

async fn overview(State(app): AppStateExtractor, _: AuthenticatedUser, uri: Uri) -> Response {
    app.peers.register_viewer().await;
    let mut reply = api::Overview { jobs: app.cache.jobs.actions(), ..overview::of(&app.peers.snapshots()) };

    if uri.query() == Some("brief=true") {
        overview::abridge(&mut reply);
    }
    json(&reply)
}

async fn events(State(app): AppStateExtractor, _: AuthenticatedUser) -> Response {
    app.peers.register_viewer().await;
    json(&app.peers.events())
}

async fn explain(State(app): AppStateExtractor, _: AuthenticatedUser, request_body: Body) -> RouteResult {
    let topic: ExplainTopic = body(request_body).await?;
    let host = topic.host.clone();
    let explanation: api::Explanation = app.peers.request(&host, PeerRequest::Explain(topic)).await?;
    Ok(json(&explanation))
}

async fn plan(State(app): AppStateExtractor, caller: AuthenticatedUser, request_body: Body) -> RouteResult {
    require_admin(&caller)?;
    let action: Action = body(request_body).await?;
    if matches!(action, Action::Configure(_)) {
        require_superuser(&caller)?;
    }

    let plan = actions::plan(&app, &action).await?;
    Ok(json(&lock(&app.plans).offer(&caller.token, action, plan, Instant::now())?))
}

async fn confirm(
    State(app): AppStateExtractor,
    caller: AuthenticatedUser,
    Extension(from): Extension<IpAddr>,
    request_body: Body,
) -> RouteResult {
    require_admin(&caller)?;
    let Confirm { token } = body(request_body).await?;
    let offered = lock(&app.plans).redeem(&caller.token, &token, Instant::now());
    let unknown_plan =
        || ApiError::Refused("this plan has already been run or has expired; request a new plan".into());
    let (action, plan) = offered.ok_or_else(unknown_plan)?;

    Ok(json(&actions::start_action(&app, action, &plan, &caller.name, from).await?))
}
