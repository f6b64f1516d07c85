//! The REST API. Two tables define both its routes and its OpenAPI document: `table` has the requests that go straight to a pool,
//! and `administration` has those that run the commands' code in a helper process.

mod access;
mod administration;
mod audit;
mod config;
mod endpoint;
mod health;
pub(crate) mod helper;
mod integers;
mod jobs;
mod keys;
mod openapi;
mod preconditions;
mod protection;
mod repetitions;
mod shares;
mod site;
mod table;

use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use access::{Access, Owner, Requester};
use axum::Router;
use axum::extract::{FromRequestParts, RawPathParams, Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, on};
use endpoint::{Call, CallError, CallResult, Endpoint};
use pool_api::procedures::Failure;
use pool_api::{PoolClient, token_digest, token_owner};
use pool_catalog::api::{Caller, Credential};
use pool_catalog::{ErrorKind, Role};
use serde_json::Value;
use tokio::sync::Semaphore;

use crate::api::HealthLevel;
use crate::app_state::AppState;
use crate::guard::{self, ApiError, json};
use crate::sessions::AuthenticatedUser;
use crate::timeline::ActionSource;
use crate::{accounts, users};

static ENDPOINTS: LazyLock<Vec<Endpoint>> = LazyLock::new(|| {
    table::endpoints()
        .into_iter()
        .chain(administration::endpoints())
        .chain([audit::endpoint()])
        .chain(config::endpoints())
        .collect()
});
static DOCUMENT: LazyLock<Value> = LazyLock::new(|| openapi::document(&ENDPOINTS));
/// Leaves most of the control socket's connections to commands. The limit on HTTP requests bounds the queue.
static CONCURRENT_CALLS: Semaphore = Semaphore::const_new(16);
/// A request that has waited this long for its turn is rejected.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

pub fn router() -> Router<Arc<AppState>> {
    let router = Router::new().route("/openapi.json", get(async || json(&*DOCUMENT)));
    ENDPOINTS.iter().fold(router, |router, endpoint| {
        let handler = move |State(app): State<Arc<AppState>>, request: Request| serve(endpoint, app, request);
        router.route(endpoint.path, on(endpoint.method.filter(), handler))
    })
}

fn error_response(error: &Failure) -> Response {
    let status = match error.kind {
        ErrorKind::Invalid => StatusCode::BAD_REQUEST,
        ErrorKind::Login => StatusCode::UNAUTHORIZED,
        ErrorKind::Forbidden => StatusCode::FORBIDDEN,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::Exists | ErrorKind::InUse | ErrorKind::Refused | ErrorKind::Limit | ErrorKind::NoSpace => {
            StatusCode::CONFLICT
        }
        ErrorKind::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ErrorKind::Unavailable | ErrorKind::Storage => StatusCode::SERVICE_UNAVAILABLE,
    };
    (status, json(error)).into_response()
}

/// Fails if a token belongs to a user who no longer has the right to create one.
async fn owner_of_token(token: &str, app: &Arc<AppState>) -> Result<Option<Owner>, ApiError> {
    let Some(account) = token_owner(token).map(str::to_owned) else { return Ok(None) };
    let directory = accounts::read_users(app).await?;
    accounts::check_current(&directory, None)?;

    let access = match directory.by_account(&account).map(|(_, user)| user.role()) {
        Some(users::Role::Superuser) => Access::Superuser,
        Some(users::Role::Admin) => Access::Admin,
        Some(users::Role::ViewOnly) | None => {
            return Err(ApiError::Login("the token is invalid, or its user was removed or may only view"));
        }
    };
    Ok(Some(Owner { account, access }))
}

async fn requester(parts: &mut Parts, app: &Arc<AppState>) -> Result<Requester, ApiError> {
    let from = parts.extensions.get::<IpAddr>().map(|ip| ip.to_canonical().to_string()).unwrap_or_default();
    let authorization =
        guard::text(&parts.headers, header::AUTHORIZATION.as_str()).and_then(|value| value.split_once(' '));
    if let Some((_, token)) = authorization.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) {
        let caller = Caller { name: from, credential: Credential::Token(token_digest(token.trim())) };
        return Ok(Requester { caller, session: None, owner: owner_of_token(token.trim(), app).await? });
    }

    let AuthenticatedUser { name, user, .. } = AuthenticatedUser::from_request_parts(parts, app).await?;
    let (role, access) = match user.role() {
        users::Role::ViewOnly => (Role::Viewer, Access::Viewer),
        users::Role::Admin => (Role::Admin, Access::Admin),
        users::Role::Superuser => (Role::Admin, Access::Superuser),
    };

    let caller = Caller { name: format!("user {name} from {from}"), credential: Credential::Role(role) };
    let account = user.account_id(&name);
    Ok(Requester { caller, session: Some(access), owner: Some(Owner { account, access }) })
}

/// A request that has not been authorized yet.
struct PendingCall {
    endpoint: &'static Endpoint,
    app: Arc<AppState>,
    requester: Requester,
    parts: Parts,
    path: Vec<(String, String)>,
    body: Value,
}

/// The fields of a request that the audit log shows. Others, such as a command or a URL, may contain secrets.
const AUDITED_FIELDS: [&str; 9] =
    ["host", "witness", "dedicated", "node", "disk", "enabled", "scrub_every_seconds", "force", "power_off"];

impl PendingCall {
    fn client(&self, caller: Caller) -> PoolClient {
        let client = PoolClient::new(&self.app.cache.options.root, caller);
        if self.parts.method == Method::GET { client.without_retries() } else { client }
    }

    /// Returns the caller that the pools see.
    fn authorize(&self) -> CallResult<Caller> {
        let client = self.client(self.requester.caller.clone());
        let pool = self.path.iter().find(|(name, _)| name == "pool").map(|(_, pool)| pool.as_str());
        if self.endpoint.access > Access::Pool {
            return Ok(self.requester.authorize(&client, self.endpoint.access, pool)?);
        }

        // Each pool checks the token too, but even the names of the pools are not public.
        if self.requester.session.is_none() {
            client.authenticate(pool)?;
        }

        // A pool cannot tell an admin's login from root, so it would let any admin create a superuser's token.
        if self.body.get("superuser").is_some_and(|value| *value == true) {
            self.requester.authorize(&client, Access::Superuser, None)?;
        }
        Ok(self.requester.caller.clone())
    }

    fn perform(self) -> CallResult<Vec<u8>> {
        let caller = self.authorize()?;
        let client = self.client(caller.clone());
        let PendingCall { endpoint, app, requester, parts, path, body } = self;

        let mut objects = Vec::from_iter(path.iter().map(|(kind, name)| format!("{kind} {name}")));
        objects.extend(AUDITED_FIELDS.iter().filter_map(|name| {
            let value = body.get(name).filter(|value| !value.is_null())?.to_string();
            Some(format!("{name} {value:.100}"))
        }));

        let mut call =
            Call::new(app, client, caller.name, endpoint, path, parts.uri.query().unwrap_or_default())?;
        call.owner = requester.owner.map(|owner| owner.account);
        let result = (endpoint.handler)(&call, body);

        // The pools audit the other changes themselves.
        if endpoint.access > Access::Pool && parts.method != Method::GET && !call.flag("dry_run") {
            let (level, outcome) = match &result {
                Ok(_) => (HealthLevel::Ok, "accepted".to_owned()),
                Err(CallError::Failed(failure)) => (HealthLevel::Warn, format!("failed: {failure}")),
                Err(CallError::Overloaded) => (HealthLevel::Warn, "throttled".to_owned()),
            };
            let objects =
                if objects.is_empty() { String::new() } else { format!(" ({})", objects.join("; ")) };
            let text = format!("{}{objects}: {outcome}", endpoint.id.replace('_', " "));
            call.app.cache.timeline.audit(ActionSource::Api, &call.caller, level, &text);
        }
        result
    }
}

async fn serve(
    endpoint: &'static Endpoint,
    app: Arc<AppState>,
    request: Request,
) -> Result<Response, ApiError> {
    let (mut parts, body) = request.into_parts();
    let requester = requester(&mut parts, &app).await?;
    let path = RawPathParams::from_request_parts(&mut parts, &())
        .await
        .map_err(|e| ApiError::Invalid(e.body_text()))?;
    let path = path.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let body = if endpoint.body_schema.is_some() {
        Value::Object(guard::body_within(body, guard::body_limit(endpoint.path)).await?)
    } else {
        Value::Null
    };

    let permit = tokio::time::timeout(QUEUE_TIMEOUT, CONCURRENT_CALLS.acquire())
        .await
        .map_err(|_| ApiError::Overloaded)?;

    let client = requester.caller.name.clone();
    let pending = PendingCall { endpoint, app, requester, parts, path, body };
    let work = move || {
        let _permit = permit;
        pending.perform()
    };

    match tokio::task::spawn_blocking(work).await.map_err(|e| ApiError::Unavailable(e.to_string()))? {
        Ok(reply) => Ok(guard::json_text(reply)),
        Err(CallError::Overloaded) => Err(ApiError::Overloaded),
        Err(CallError::Failed(error)) => {
            if matches!(error.kind, ErrorKind::Login | ErrorKind::Forbidden) {
                tracing::warn!(%client, operation = endpoint.id, %error, "refused an API request");
            }
            Ok(error_response(&error))
        }
    }
}
