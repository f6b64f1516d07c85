//! Authenticates requests, and serves the routes for logins and users.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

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
use tokio::sync::Semaphore;

use crate::api::{self, CSRF_HEADER, HealthLevel, LoginCredentials, NewUser, PasswordChange, UserUpdate};
use crate::app_state::AppState;
use crate::guard::{self, ApiError, SessionCookie, body, json};
use crate::sessions::AuthenticatedUser;
use crate::shared_state::Standing;
use crate::timeline::ActionSource;
use crate::users::{self, Applied, Directory, User, UserEdit, UserError};
use crate::{is_encrypted, now_ms, previous_release, run_blocking};

type RouteResult = Result<Response, ApiError>;
type AppStateExtractor = State<Arc<AppState>>;

/// The routes that a stale node serves with any method, because they give no access and change no storage.
const STALE_NODE_PATHS: [&str; 2] = ["/session", "/explain"];
/// For this long after a node has stopped admitting users, requests wait for it, because a failover looks the same.
/// It is shorter than the page's timeout.
const CATCH_UP_PERIOD: Duration = Duration::from_secs(5);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    tracing::error!(error = %format_args!("{error:#}"), "cannot read the web UI's users; all logins fail");
    ApiError::Unavailable("cannot read the users; see the daemon's log for the reason".into())
}

async fn read_state<T: Send + 'static>(
    app: &AppState,
    read: impl FnOnce(&Root) -> Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    with_permit(app, &app.user_read_permits, read).await.map_err(user_store_error)
}

pub(crate) async fn read_users(app: &Arc<AppState>) -> Result<Directory, ApiError> {
    let started_at = Instant::now();
    loop {
        let mut directory = read_state(app, Directory::read).await?;
        if *directory.standing() == Standing::Inactive {
            // The exchange may store users, so they are read again.
            let admission = previous_release::admission(app).await;
            directory = read_state(app, Directory::read).await?;
            if let Err(cause) = admission {
                directory.mark_stale(cause);
            }
        }

        let may_end_soon = match directory.standing() {
            Standing::Current | Standing::Inactive => false,
            Standing::Stale(cause) => cause.is_transient(),
            Standing::Stopped => true,
        };

        if !may_end_soon || started_at.min(*lock(&app.admitting_at)).elapsed() > CATCH_UP_PERIOD {
            return Ok(directory);
        }
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Fails if the node may have missed a change to the user `name`.
pub(crate) fn check_current(directory: &Directory, name: Option<&str>) -> Result<(), ApiError> {
    let reason = match directory.standing() {
        Standing::Current | Standing::Inactive => return Ok(()),
        _ if name.is_some_and(|name| directory.is_provisional(name)) => return Ok(()),
        Standing::Stale(reason) => reason.to_string(),
        Standing::Stopped => "its daemon is starting or stopping".to_owned(),
    };

    Err(ApiError::Unavailable(format!(
        "this node refuses all logins, because its users may be out of date: {reason}. Use another node. To look at this \
         one, run `plinth status` there as root, or create a new user there with `plinth web passwd`"
    )))
}

impl FromRequestParts<Arc<AppState>> for AuthenticatedUser {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut Parts,
        app: &Arc<AppState>,
    ) -> Result<AuthenticatedUser, ApiError> {
        let Some(token) = cookie(app, &parts.headers).read(&parts.headers) else {
            // The login page asks for the session, and shows why a login would fail.
            if parts.uri.path() == "/session" {
                check_current(&read_users(app).await?, None)?;
            }
            return Err(ApiError::Login("login required"));
        };

        // The standing comes first, so that the session is at least as recent.
        let directory = read_users(app).await?;
        let (sessions, wanted) = (Arc::clone(&app.sessions), token.to_owned());
        let session = read_state(app, move |_| sessions.find(&wanted, now_ms())).await?;
        check_current(&directory, session.as_ref().map(|session| session.user.as_str()))?;

        let session = session.ok_or(ApiError::Login("login required"))?;
        let user = directory.get(&session.user).filter(|user| session.belongs_to(user)).cloned();
        let user = user.ok_or(ApiError::Login("the user was changed or removed; log in again"))?;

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

        match directory.standing() {
            Standing::Stale(reason) if !STALE_NODE_PATHS.contains(&parts.uri.path()) => {
                Err(ApiError::Refused(format!("this node accepts no changes: {reason}")))
            }
            _ => Ok(caller),
        }
    }
}

/// Runs blocking work, which keeps its permit even if the request is canceled.
async fn with_permit<T: Send + 'static>(
    app: &AppState,
    permits: &Arc<Semaphore>,
    work: impl FnOnce(&Root) -> Result<T> + Send + 'static,
) -> Result<T> {
    let permit = Arc::clone(permits).acquire_owned().await;
    let root = app.cache.options.root.clone();

    run_blocking(move || {
        let _permit = permit;
        work(&root)
    })
    .await
}

/// Returns the user if the password is correct.
async fn check_password(
    app: &Arc<AppState>,
    from: IpAddr,
    name: &str,
    password: String,
) -> Result<Option<User>, ApiError> {
    // Such an attempt tests no password, so it must not delay the login after a failover.
    let directory = read_users(app).await?;
    check_current(&directory, Some(name))?;
    lock(&app.logins).begin_attempt(from, Instant::now()).map_err(ApiError::Throttled)?;

    let user = directory.get(name).cloned();
    let verify = move |_: &Root| users::verify(user, &password);
    let user = with_permit(app, &app.hashing, verify).await.map_err(user_store_error)?;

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
    let (sessions, name) = (Arc::clone(&app.sessions), name.to_owned());
    let caller =
        run_blocking(move || sessions.create(&name, user, now_ms())).await.map_err(user_store_error)?;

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

async fn logout(State(app): AppStateExtractor, caller: AuthenticatedUser, headers: HeaderMap) -> RouteResult {
    let sessions = Arc::clone(&app.sessions);
    run_blocking(move || sessions.log_out(&caller.token))
        .await
        .map_err(|error| ApiError::Unavailable(format!("cannot end the session: {error:#}")))?;

    if *read_users(&app).await?.standing() == Standing::Inactive {
        // A node that misses this exchange gets the logout with the next one.
        drop(previous_release::exchange(&app).await);
    }
    Ok((cookie(&app, &headers).set(None), done()).into_response())
}

fn done() -> Response {
    json(&api::Distribution::default())
}

/// Changes a user, which ends the user's sessions. Returns the changed user.
async fn change_user(
    app: &AppState,
    from: IpAddr,
    TargetUser { name, version, caller }: TargetUser,
    change: impl FnOnce(&UserEdit<'_>) -> Result<Applied> + Send + 'static,
) -> Result<Option<User>, ApiError> {
    let author = format!("user {} from {}", caller.name, from.to_canonical());
    let change = move |root: &Root| {
        change(&UserEdit { version: version.as_deref(), ..UserEdit::new(root, &author, &name) })
    };

    let applied = with_permit(app, &app.hashing, change).await.map_err(|error| {
        let message = format!("{error:#}");
        match error.downcast_ref() {
            Some(UserError::InvalidName | UserError::InvalidPassword) => ApiError::Invalid(message),
            Some(UserError::Unknown(_)) => ApiError::NotFound(message),
            Some(UserError::Exists(_) | UserError::Changed(_) | UserError::Limit) => {
                ApiError::Refused(message)
            }
            Some(UserError::Stale { .. } | UserError::Stopped(_)) | None => ApiError::Unavailable(message),
        }
    })?;

    // A commit has its own audit record. The timeline passes the others on to the audit log.
    if applied.standing == Standing::Current {
        tracing::info!(user = %caller.name, action = %applied.description, "web UI action");
    } else {
        app.cache.timeline.audit(ActionSource::WebUi, &caller.name, HealthLevel::Ok, &applied.description);
    }
    Ok(applied.new)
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

    // The version keeps this from overwriting a reset that a superuser has made in the meantime.
    let name = caller.name.clone();
    let target = TargetUser { name: name.clone(), version: Some(verified.version()), caller };
    let user = change_user(&app, from, target, move |edit| edit.update(Some(&password), None)).await?;

    let user = user.ok_or(ApiError::Login("the user was changed or removed; log in again"))?;
    start_session(&app, &headers, &name, user).await
}

async fn list_users(State(app): AppStateExtractor, caller: AuthenticatedUser) -> RouteResult {
    require_superuser(&caller)?;
    let view = |(name, user): (&String, &User)| api::UserView {
        id: user.account_id(name),
        version: user.version(),
        name: name.clone(),
        role: user.role(),
    };

    Ok(json(&api::Users { users: read_users(&app).await?.users().into_iter().map(view).collect() }))
}

async fn create_user(
    State(app): AppStateExtractor,
    caller: AuthenticatedUser,
    Extension(from): Extension<IpAddr>,
    request_body: Body,
) -> RouteResult {
    require_superuser(&caller)?;
    let NewUser { name, password, role } = body(request_body).await?;

    let target = TargetUser { name, version: None, caller };
    change_user(&app, from, target, move |edit| edit.create(&password, role)).await.map(|_| done())
}

/// The user that a request changes. As an extractor, it needs a superuser.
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
                let directory = read_users(app).await?;
                let found = directory.by_account(&path["id"]);
                let (name, user) =
                    found.ok_or_else(|| ApiError::NotFound("this user no longer exists".into()))?;

                // The name must not pass to another user before the change.
                version.get_or_insert_with(|| user.version());
                name.clone()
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
    target: TargetUser,
    Extension(from): Extension<IpAddr>,
    request_body: Body,
) -> RouteResult {
    let UserUpdate { password, role } = body(request_body).await?;
    if password.is_none() && role.is_none() {
        return Err(ApiError::Invalid("expected a password, a role or both".into()));
    }

    change_user(&app, from, target, move |edit| edit.update(password.as_deref(), role)).await.map(|_| done())
}

async fn delete_user(
    State(app): AppStateExtractor,
    target: TargetUser,
    Extension(from): Extension<IpAddr>,
) -> RouteResult {
    let remove = |edit: &UserEdit<'_>| {
        let (applied, warning) = crate::user_tokens::remove_user(edit)?;
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
        Ok(applied)
    };

    change_user(&app, from, target, remove).await.map(|_| done())
}
