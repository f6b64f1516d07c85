//! Authenticates requests, and serves the routes for logins and users.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use axum::body::Body;
use axum::extract::{FromRequestParts, Path, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, patch, post};
use axum::{Extension, Router};
use base::text::escape_unprintable;
use base::{Root, lock};
use subtle::ConstantTimeEq;

use crate::api::{self, CSRF_HEADER, HealthLevel, LoginCredentials, NewUser, PasswordChange, UserUpdate};
use crate::app_state::AppState;
use crate::cluster_sync::Freshness;
use crate::guard::{self, ApiError, SessionCookie, body, json};
use crate::sessions::AuthenticatedUser;
use crate::timeline::ActionSource;
use crate::users::{self, User, UserError};
use crate::{is_encrypted, now_ms, run_blocking};

type RouteResult = Result<Response, ApiError>;
type AppStateExtractor = State<Arc<AppState>>;

/// The routes that an isolated node serves with any method, because they give no access and change no storage.
const HARMLESS_PATHS: [&str; 2] = ["/session", "/explain"];

pub fn router() -> Router<Arc<AppState>> {
    Router::new()
        .route("/session", get(session).post(login).delete(logout))
        .route("/session/password", post(change_password))
        .route("/users", get(list_users).post(create_user))
        .route("/users/{name}", patch(update_user).delete(delete_user))
        .route("/users/id/{id}", patch(update_user).delete(delete_user))
}

pub fn require_superuser(caller: &AuthenticatedUser) -> Result<(), ApiError> {
    let refusal = ApiError::Forbidden("this needs a user from `plinth web passwd USER --superuser`");
    (caller.user.role() == users::Role::Superuser).then_some(()).ok_or(refusal)
}

fn cookie(app: &AppState, headers: &HeaderMap) -> SessionCookie {
    SessionCookie::of(headers, is_encrypted(app.cache.options.address))
}

/// Logs the error and returns a generic one, so that unauthenticated clients do not learn file paths.
pub(crate) fn user_store_error(error: impl std::fmt::Display) -> ApiError {
    tracing::error!(error = %format_args!("{error:#}"), "cannot read the web UI's user file; all logins fail");
    ApiError::Unavailable("cannot read the user file; see the daemon's log for the reason".into())
}

/// Fails if the node may have missed a change to `user`. The error is the same for an unknown user and a wrong password.
fn check_confirmed(app: &AppState, freshness: &Freshness, user: Option<&User>) -> Result<(), ApiError> {
    match freshness {
        Freshness::Unconfirmed(nodes) if !user.is_some_and(|user| app.sync.is_recent(user)) => {
            Err(ApiError::Unavailable(format!(
                "this node's users may be out of date, because it has not received them from {nodes}; wait for that, or \
                 create a user on this node with `plinth web passwd`"
            )))
        }
        _ => Ok(()),
    }
}

impl FromRequestParts<Arc<AppState>> for AuthenticatedUser {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        app: &Arc<AppState>,
    ) -> Result<AuthenticatedUser, ApiError> {
        let token =
            cookie(app, &parts.headers).read(&parts.headers).ok_or(ApiError::Login("login required"))?;
        let find = || lock(&app.sync.sessions.table).find(token, now_ms());

        app.sync.wait_for_first_round().await;
        if app.sync.should_catch_up() && find().is_some() {
            synchronize_for_login(app).await;
        }

        let freshness = app.sync.freshness();
        let session = find().ok_or(ApiError::Login("login required"))?;

        let root = app.cache.options.root.clone();
        let user =
            run_blocking(move || users::read(&root)).await.map_err(user_store_error)?.remove(&session.user);
        let user = user.filter(|user| session.belongs_to(user));
        let user = user.ok_or(ApiError::Login("the user was changed or removed; log in again"))?;
        check_confirmed(app, &freshness, Some(&user))?;

        let caller = AuthenticatedUser::new(token.to_owned(), session.user, user);
        if parts.method == Method::GET {
            return Ok(caller);
        }

        let csrf = guard::text(&parts.headers, CSRF_HEADER).unwrap_or_default();
        if !bool::from(csrf.as_bytes().ct_eq(caller.csrf.as_bytes())) {
            return Err(ApiError::Forbidden(
                "the X-Plinth-Csrf header must contain the session's `csrf` value",
            ));
        }

        match freshness {
            Freshness::Isolated(nodes) if !HARMLESS_PATHS.contains(&parts.uri.path()) => {
                Err(ApiError::Refused(format!(
                    "this node has no quorum and cannot reach {nodes}, so it accepts no changes"
                )))
            }
            _ => Ok(caller),
        }
    }
}

/// Distributes a change, and returns the nodes that do not have it yet.
async fn distribute(app: &AppState) -> Result<api::Distribution, ApiError> {
    let pending_nodes = app.sync.synchronize().await.map_err(|error| {
        ApiError::Unavailable(format!("the change may be in effect only on this node: {error:#}"))
    })?;
    Ok(api::Distribution { pending_nodes })
}

/// Exchanges the state for a login, which must work even if the cluster's files are broken.
async fn synchronize_for_login(app: &AppState) {
    if let Err(error) = app.sync.synchronize().await {
        tracing::warn!(error = %format_args!("{error:#}"), "cannot share a web UI login with the other nodes");
    }
}

/// Runs work that may hash a password.
async fn with_hashing<T: Send + 'static>(
    app: &AppState,
    work: impl FnOnce(&Root) -> Result<T> + Send + 'static,
) -> Result<T> {
    let permit = Arc::clone(&app.hashing).acquire_owned().await;
    let root = app.cache.options.root.clone();

    run_blocking(move || {
        let _permit = permit;
        work(&root)
    })
    .await
}

/// Returns the user if the password is correct.
async fn check_password(
    app: &AppState,
    from: IpAddr,
    name: &str,
    password: String,
) -> Result<Option<User>, ApiError> {
    lock(&app.logins).begin_attempt(from, Instant::now()).map_err(ApiError::Throttled)?;
    synchronize_for_login(app).await;

    let name = name.to_owned();
    let user = with_hashing(app, move |root| users::admit(root, &name, &password))
        .await
        .map_err(user_store_error)?;
    check_confirmed(app, &app.sync.freshness(), user.as_ref())?;

    match user {
        Some(_) => lock(&app.logins).record_login_success(from),
        // Do not log the name, because it may be a password typed in the wrong field.
        None => tracing::warn!(client = %from, "web UI login failed"),
    }
    Ok(user)
}

fn describe_session(app: &AppState, caller: AuthenticatedUser) -> Response {
    json(&api::Session {
        user: caller.name,
        view_only: caller.user.view_only,
        superuser: caller.user.superuser,
        csrf: caller.csrf,
        machine: app.cache.name(),
        version: env!("CARGO_PKG_VERSION").into(),
    })
}

async fn start_session(app: &AppState, headers: &HeaderMap, name: &str, user: User) -> RouteResult {
    let caller = lock(&app.sync.sessions.table).create(name, user, now_ms())?;
    synchronize_for_login(app).await;
    Ok((cookie(app, headers).set(Some(&caller.token)), describe_session(app, caller)).into_response())
}

async fn login(
    State(app): AppStateExtractor,
    Extension(from): Extension<IpAddr>,
    headers: HeaderMap,
    request_body: Body,
) -> RouteResult {
    let LoginCredentials { user: name, password } = body(request_body).await?;
    let user = check_password(&app, from, &name, password).await?;
    let user = user.ok_or(ApiError::Login("incorrect user name or password"))?;

    tracing::info!(user = %escape_unprintable(&name), client = %from, "web UI login succeeded");
    start_session(&app, &headers, &name, user).await
}

async fn session(State(app): AppStateExtractor, caller: AuthenticatedUser) -> Response {
    describe_session(&app, caller)
}

async fn logout(State(app): AppStateExtractor, caller: AuthenticatedUser, headers: HeaderMap) -> Response {
    lock(&app.sync.sessions.table).log_out(&caller.token, now_ms());
    (cookie(&app, &headers).set(None), distribute(&app).await.map(|reply| json(&reply))).into_response()
}

/// Changes the user `name`, ends the user's sessions, and records that in the log and the timeline.
async fn change_user(
    app: &AppState,
    caller: &AuthenticatedUser,
    name: &str,
    description: String,
    change: impl FnOnce(&Root) -> Result<()> + Send + 'static,
) -> Result<api::Distribution, ApiError> {
    with_hashing(app, change).await.map_err(|error| {
        let message = format!("{error:#}");
        match error.downcast_ref() {
            Some(UserError::InvalidName | UserError::InvalidPassword) => ApiError::Invalid(message),
            Some(UserError::Unknown(_)) => ApiError::NotFound(message),
            Some(UserError::Exists(_) | UserError::Changed(_) | UserError::Limit) => {
                ApiError::Refused(message)
            }
            None => ApiError::Unavailable(message),
        }
    })?;

    lock(&app.sync.sessions.table).log_out_user(name, now_ms());

    app.cache.timeline.audit(ActionSource::WebUi, &caller.name, HealthLevel::Ok, description);

    distribute(app).await
}

async fn change_password(
    State(app): AppStateExtractor,
    caller: AuthenticatedUser,
    Extension(from): Extension<IpAddr>,
    headers: HeaderMap,
    request_body: Body,
) -> RouteResult {
    let PasswordChange { current_password, password } = body(request_body).await?;
    let user = check_password(&app, from, &caller.name, current_password).await?;
    let verified = user.ok_or(ApiError::Forbidden("the current password is incorrect"))?;

    let name = caller.name.clone();
    let new_password = password.clone();
    let change = move |root: &Root| users::change_own_password(root, &name, &verified, &new_password);
    change_user(&app, &caller, &caller.name, format!("Change the password of {}", caller.name), change)
        .await?;

    // Check the new password, because a superuser may have reset it in the meantime.
    let name = caller.name.clone();
    let user = with_hashing(&app, move |root| users::admit(root, &name, &password))
        .await
        .map_err(user_store_error)?;
    let user = user.ok_or(ApiError::Login("the user was changed or removed; log in again"))?;
    start_session(&app, &headers, &caller.name, user).await
}

async fn list_users(State(app): AppStateExtractor, caller: AuthenticatedUser) -> RouteResult {
    require_superuser(&caller)?;
    let all = run_blocking(move || users::read(&app.cache.options.root)).await.map_err(user_store_error)?;
    let users = all
        .into_iter()
        .map(|(name, user)| api::UserView {
            id: user.account_id(&name),
            version: user.version(),
            name,
            role: user.role(),
        })
        .collect();
    Ok(json(&api::Users { users }))
}

async fn create_user(
    State(app): AppStateExtractor,
    caller: AuthenticatedUser,
    request_body: Body,
) -> RouteResult {
    require_superuser(&caller)?;
    let NewUser { name, password, role } = body(request_body).await?;

    let description = format!("Create user {name} with the role {}", role.name());
    let user = name.clone();
    let change = move |root: &Root| users::create(root, &user, &password, role);
    Ok(json(&change_user(&app, &caller, &name, description, change).await?))
}

/// The user that a superuser's request names.
struct TargetUser {
    name: String,
    /// The version that the user must still have.
    version: Option<String>,
    caller: AuthenticatedUser,
}

impl FromRequestParts<Arc<AppState>> for TargetUser {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<AppState>) -> Result<TargetUser, ApiError> {
        let caller = AuthenticatedUser::from_request_parts(parts, app).await?;
        require_superuser(&caller)?;

        let mut version = None;
        for (key, value) in form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()) {
            if key != "version" || version.replace(value.into_owned()).is_some() {
                return Err(ApiError::Invalid(format!("unknown or repeated query parameter {key:?}")));
            }
        }

        let Path(mut path) = Path::<BTreeMap<String, String>>::from_request_parts(parts, app)
            .await
            .map_err(|error| ApiError::Invalid(error.body_text()))?;
        let name = match path.remove("name") {
            Some(name) => name,
            None => {
                let root = app.cache.options.root.clone();
                let all = run_blocking(move || users::read(&root)).await.map_err(user_store_error)?;
                let found = all.into_iter().find(|(name, user)| user.account_id(name) == path["id"]);
                let (name, user) =
                    found.ok_or_else(|| ApiError::NotFound("this user no longer exists".into()))?;

                // The name must not pass to another user before the change.
                version.get_or_insert_with(|| user.version());
                name
            }
        };

        // Superusers cannot change themselves, so at least one remains, and a stolen session cannot change its own password.
        if caller.name == name {
            return Err(ApiError::Refused(
                "you cannot change or delete your own user here; ask another superuser".into(),
            ));
        }
        Ok(TargetUser { name, version, caller })
    }
}

async fn update_user(
    State(app): AppStateExtractor,
    TargetUser { name, version, caller }: TargetUser,
    request_body: Body,
) -> RouteResult {
    let UserUpdate { password, role } = body(request_body).await?;
    let description = match (&password, role) {
        (None, None) => return Err(ApiError::Invalid("expected a password, a role or both".into())),
        (Some(_), None) => format!("Change the password of {name}"),
        (None, Some(role)) => format!("Give {name} the role {}", role.name()),
        (Some(_), Some(role)) => format!("Give {name} a new password and the role {}", role.name()),
    };

    let user = name.clone();
    let change = move |root: &Root| users::update(root, &user, version.as_deref(), password.as_deref(), role);
    Ok(json(&change_user(&app, &caller, &name, description, change).await?))
}

async fn delete_user(
    State(app): AppStateExtractor,
    TargetUser { name, version, caller }: TargetUser,
) -> RouteResult {
    let description = format!("Delete user {name}");
    let user = name.clone();
    let change = move |root: &Root| {
        if let Some(warning) = crate::user_tokens::remove_user(root, &user, version.as_deref())? {
            tracing::warn!("{warning}");
        }
        Ok(())
    };
    Ok(json(&change_user(&app, &caller, &name, description, change).await?))
}
