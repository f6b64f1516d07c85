//! The checks and headers that apply to every request and response.

use std::net::IpAddr;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base::json_error;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::api;

/// The timeout for a client's TLS handshake, for a request's head, and for its body.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
pub const BODY_BYTES_MAX: usize = 8 << 10;
/// The only route that accepts a larger body: an exported configuration.
pub const APPLY_PATH: &str = "/config/apply";
pub const EXPORT_BYTES_MAX: usize = 512 << 10;

const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// Why a request was rejected.
#[derive(Debug)]
pub enum ApiError {
    Invalid(String),
    Login(&'static str),
    Forbidden(&'static str),
    NotFound(String),
    Refused(String),
    /// The body exceeds this number of bytes.
    TooLarge(usize),
    /// The client must wait after failed logins.
    Throttled(Duration),
    /// The request was not executed, and can be repeated.
    Overloaded,
    Unavailable(String),
}

impl From<std::io::Error> for ApiError {
    fn from(e: std::io::Error) -> ApiError {
        ApiError::Unavailable(e.to_string())
    }
}

impl ApiError {
    pub fn into_error_message(self) -> String {
        match self {
            ApiError::Invalid(reason)
            | ApiError::NotFound(reason)
            | ApiError::Refused(reason)
            | ApiError::Unavailable(reason) => reason,
            ApiError::Login(reason) | ApiError::Forbidden(reason) => reason.into(),
            ApiError::TooLarge(limit) => format!("the request body exceeds {limit} bytes"),
            ApiError::Throttled(wait) => {
                format!("too many failed logins from this address; try again in {} s", wait.as_secs() + 1)
            }
            ApiError::Overloaded => {
                "too many concurrent requests; this one was not executed, so repeat it".into()
            }
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut headers = HeaderMap::new();
        let (status, kind) = match &self {
            ApiError::Invalid(_) => (StatusCode::BAD_REQUEST, "invalid"),
            ApiError::Login(_) => (StatusCode::UNAUTHORIZED, "login"),
            ApiError::Forbidden(_) => (StatusCode::FORBIDDEN, "forbidden"),
            ApiError::NotFound(_) => (StatusCode::NOT_FOUND, "not_found"),
            ApiError::Refused(_) => (StatusCode::CONFLICT, "refused"),
            ApiError::TooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
            ApiError::Throttled(wait) => {
                headers.insert(header::RETRY_AFTER, (wait.as_secs() + 1).into());
                (StatusCode::TOO_MANY_REQUESTS, "throttled")
            }
            ApiError::Overloaded => {
                headers.insert(header::RETRY_AFTER, 1.into());
                (StatusCode::TOO_MANY_REQUESTS, "throttled")
            }
            ApiError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        };

        (status, headers, json(&api::Error { kind: kind.into(), message: self.into_error_message() }))
            .into_response()
    }
}

pub fn json(content: &impl Serialize) -> Response {
    match serde_json::to_vec(content) {
        Ok(bytes) => json_text(bytes),
        Err(e) => (StatusCode::INTERNAL_SERVER_ERROR, e.to_string()).into_response(),
    }
}

pub fn json_text(bytes: Vec<u8>) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], bytes).into_response()
}

/// The maximum size of the body of a request for `path`.
pub fn body_limit(path: &str) -> usize {
    if path.ends_with(APPLY_PATH) { EXPORT_BYTES_MAX } else { BODY_BYTES_MAX }
}

pub async fn body<T: DeserializeOwned>(body: Body) -> Result<T, ApiError> {
    body_within(body, BODY_BYTES_MAX).await
}

pub async fn body_within<T: DeserializeOwned>(body: Body, limit: usize) -> Result<T, ApiError> {
    let bytes = to_bytes(body, limit).await;
    serde_json::from_slice(&bytes.map_err(|_| ApiError::TooLarge(limit))?)
        .map_err(|e| ApiError::Invalid(format!("invalid request body: {}", json_error(&e))))
}

pub fn text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    headers.get(name)?.to_str().ok()
}

fn check(headers: &HeaderMap, is_encrypted: bool) -> Result<(), ApiError> {
    let host = text(headers, "host").unwrap_or_default();
    let (name, _) =
        ha_conf::server(host).ok_or_else(|| ApiError::Invalid("missing or invalid Host header".into()))?;

    // Prevent DNS rebinding, in which another site's name resolves to loopback. With TLS this check is unnecessary, because the
    // browser detects the certificate mismatch.
    let is_loopback =
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if !is_encrypted && !is_loopback {
        return Err(ApiError::Forbidden("without TLS, the web UI is served only as localhost or 127.0.0.1"));
    }

    let own_origin = format!("{}://{host}", if is_encrypted { "https" } else { "http" });
    if headers
        .get(header::ORIGIN)
        .is_some_and(|origin| !origin.as_bytes().eq_ignore_ascii_case(own_origin.as_bytes()))
    {
        return Err(ApiError::Forbidden("cross-origin requests are not allowed"));
    }

    Ok(())
}

/// A form cannot send JSON's content type, and another site's script needs a preflight request to do so.
pub async fn require_json(request: Request) -> Result<Request, ApiError> {
    let kind = text(request.headers(), "content-type").and_then(|kind| kind.split(';').next());
    if request.method() == Method::POST
        && !kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"))
    {
        return Err(ApiError::Invalid("the content type must be application/json".into()));
    }

    Ok(request)
}

pub async fn security_middleware(State(is_encrypted): State<bool>, request: Request, next: Next) -> Response {
    let mut response = match check(request.headers(), is_encrypted) {
        Ok(()) => next.run(request).await,
        Err(error) => error.into_response(),
    };

    for (name, value) in HEADERS {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

/// The session cookie. Its name includes the port, because browsers share cookies across ports, and tunnels to two hosts differ
/// only by port.
pub struct SessionCookie {
    name: String,
    is_encrypted: bool,
}

impl SessionCookie {
    pub fn of(headers: &HeaderMap, is_encrypted: bool) -> SessionCookie {
        let port = text(headers, "host").and_then(ha_conf::server).and_then(|(_, port)| port);
        let prefix = if is_encrypted { "__Host-" } else { "" };
        SessionCookie { name: format!("{prefix}plinth-{}", port.unwrap_or(0)), is_encrypted }
    }

    pub fn read<'h>(&self, headers: &'h HeaderMap) -> Option<&'h str> {
        // Parse as bytes, because the cookies of other programs on this host may not be ASCII.
        let all =
            headers.get_all(header::COOKIE).iter().flat_map(|line| line.as_bytes().split(|b| *b == b';'));
        let mut all = all.filter_map(|pair| std::str::from_utf8(pair).ok()?.trim().split_once('='));
        all.find(|(name, _)| *name == self.name).map(|(_, value)| value)
    }

    /// The header that sets the cookie or, without a token, deletes it.
    pub fn set(&self, token: Option<&str>) -> [(HeaderName, String); 1] {
        let secure = if self.is_encrypted { "; Secure" } else { "" };
        let age = token.map_or("; Max-Age=0", |_| "");
        let name = &self.name;
        let token = token.unwrap_or_default();

        [(header::SET_COOKIE, format!("{name}={token}; Path=/; HttpOnly; SameSite=Strict{secure}{age}"))]
    }
}

/// For the fuzzer. The input is one line each for the headers Host, Origin, Cookie and Content-Type, followed by a body.
#[cfg(feature = "fuzzing")]
pub fn fuzz(input: &[u8]) {
    let mut lines = input.splitn(5, |byte| *byte == b'\n');
    let mut headers = HeaderMap::new();

    for (name, line) in
        [header::HOST, header::ORIGIN, header::COOKIE, header::CONTENT_TYPE].into_iter().zip(&mut lines)
    {
        headers.extend(
            HeaderValue::from_bytes(line).ok().filter(|_| !line.is_empty()).map(|value| (name, value)),
        );
    }

    if check(&headers, false).is_ok() {
        assert!(
            text(&headers, "origin").is_none_or(|origin| origin.to_ascii_lowercase().starts_with("http://"))
        );
    }

    let cookie = SessionCookie::of(&headers, true);
    assert!(cookie.read(&headers).is_none_or(|token| !token.contains(';')));

    let body = lines.next().unwrap_or_default();
    if let Ok(action) = serde_json::from_slice::<api::Action>(body) {
        assert_eq!(serde_json::to_value(&action).and_then(serde_json::from_value).ok(), Some(action));
    }
}
