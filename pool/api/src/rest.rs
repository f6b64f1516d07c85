//! The HTTP client of the REST API.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pool_catalog::api::{Page, PageRequest};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use ureq::http::Method;
use ureq::http::{Request, Response, StatusCode, Uri};

/// Longer than the API waits for a pool, so that an abandoned request cannot take effect after a later one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
const OVERLOAD_RETRIES: u32 = 4;
/// The wait after the first 429. It doubles with each further one.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Validates the address of a web UI. A token must not cross a network unencrypted.
pub fn base_url(text: &str) -> Result<String, &'static str> {
    let is_loopback = |host: &str| {
        host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };

    let is_private = |uri: Uri| {
        uri.scheme_str() == Some("https")
            || uri.scheme_str() == Some("http") && uri.host().is_some_and(is_loopback)
    };

    if text.contains('@') {
        return Err("the API does not accept a user and password in the URL; use a token");
    }

    text.parse()
        .is_ok_and(|uri: Uri| !text.contains(['#', '?']) && is_private(uri))
        .then(|| text.trim_end_matches('/').trim_end_matches("/api/v1").to_owned())
        .ok_or("expected https://HOST:PORT, or http://localhost:PORT")
}

/// Appends a query parameter to a path, if it has a value.
pub(crate) fn with_parameter(path: &str, name: &str, value: Option<&str>) -> String {
    let Some(value) = value else { return path.to_owned() };
    let value: String = form_urlencoded::byte_serialize(value.as_bytes()).collect();
    format!("{path}{}{name}={value}", if path.contains('?') { '&' } else { '?' })
}

pub(crate) fn with_page(path: &str, PageRequest { after, limit, search }: &PageRequest) -> String {
    [("after", after), ("limit", &limit.map(|limit| limit.to_string())), ("search", search)]
        .iter()
        .fold(path.to_owned(), |path, (name, value)| with_parameter(&path, name, value.as_deref()))
}

fn with_advice(error: &ureq::Error) -> anyhow::Error {
    let advice = match error {
        ureq::Error::Io(cause) if cause.kind() == std::io::ErrorKind::InvalidData => {
            "; check that the server uses TLS, and that --ca-file has a certificate for this name"
        }
        ureq::Error::Protocol(_) => "; if the server uses TLS, the address must start with https",
        _ => "",
    };
    anyhow::anyhow!("{error}{advice}")
}

/// Sends requests with a token. Paths are relative to `/api/v1/`.
#[derive(Debug)]
pub struct RestClient {
    agent: ureq::Agent,
    urls: Vec<String>,
    /// The index of the URL that has replied most recently.
    preferred: AtomicUsize,
    token_file: PathBuf,
}

impl RestClient {
    /// Creates a client for some nodes of one cluster. It reads the token for each request, so that the file can be replaced.
    pub fn new(urls: Vec<String>, token_file: PathBuf, ca_file: Option<&Path>) -> anyhow::Result<RestClient> {
        let agent = plinth_http::client::agent(ca_file, REQUEST_TIMEOUT)?;
        let client = RestClient { agent, urls, preferred: 0.into(), token_file };

        // A pipe would be empty at the second request.
        let is_special = client.token_file.metadata().is_ok_and(|file| !file.is_file());
        anyhow::ensure!(!is_special, "{}: expected a regular file with a token", client.token_file.display());
        client.token()?;
        Ok(client)
    }

    fn token(&self) -> PoolResult<String> {
        let path = self.token_file.display();
        let bytes = std::fs::read(&self.token_file)
            .map_err(|e| ErrorKind::Login.error(format!("cannot read {path}: {e}")))?;
        let text = base::text::decode(&bytes).text;
        let token = text.trim();
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(
                ErrorKind::Login.error(format!("{path}: expected only a token from `plinth token create`"))
            );
        }

        Ok(token.to_owned())
    }

    /// Sends a request to one node. An overloaded node has not executed it, so it is repeated.
    fn run(
        &self,
        method: &Method,
        uri: &str,
        authorization: &str,
        body: &[u8],
    ) -> anyhow::Result<Response<ureq::Body>> {
        for retry in 0..=OVERLOAD_RETRIES {
            let head = Request::builder().method(method).uri(uri).header("authorization", authorization);
            let response = match body {
                [] => self.agent.run(head.body(())?),
                _ => self.agent.run(head.header("content-type", "application/json").body(body)?),
            }
            .map_err(|error| with_advice(&error))?;

            if response.status() != StatusCode::TOO_MANY_REQUESTS {
                return Ok(response);
            }
            if retry < OVERLOAD_RETRIES {
                std::thread::sleep(OVERLOAD_RETRY_DELAY * (1 << retry));
            }
        }

        anyhow::bail!("the server is overloaded")
    }

    /// Tries each node in turn. With several nodes, the request must be idempotent.
    fn request<T: DeserializeOwned>(&self, method: &Method, path: &str, body: &[u8]) -> PoolResult<T> {
        let authorization = format!("Bearer {}", self.token()?);
        let mut failures = Vec::new();

        for (index, url) in self
            .urls
            .iter()
            .enumerate()
            .cycle()
            .skip(self.preferred.load(Ordering::Relaxed))
            .take(self.urls.len())
        {
            let attempt = || -> anyhow::Result<PoolResult<T>> {
                let mut response = self.run(method, &format!("{url}/api/v1/{path}"), &authorization, body)?;
                let bytes = response.body_mut().read_to_vec()?;
                if response.status().is_success() {
                    return Ok(Ok(serde_json::from_slice(&bytes)?));
                }

                let error: PoolError = serde_json::from_slice(&bytes)
                    .map_err(|_| anyhow::anyhow!("HTTP status {}", response.status()))?;
                if error.kind == ErrorKind::Unavailable { Err(error.into()) } else { Ok(Err(error)) }
            };
            match attempt() {
                Ok(reply) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return reply;
                }
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }

        Err(ErrorKind::Unavailable.error(failures.join("; ")))
    }

    /// Fetches an object.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> PoolResult<T> {
        self.request(&Method::GET, path, &[])
    }

    /// Deletes an object.
    pub fn delete<T: DeserializeOwned>(&self, path: &str) -> PoolResult<T> {
        self.request(&Method::DELETE, path, &[])
    }

    /// Sends a request with a body.
    pub fn send<T: DeserializeOwned>(
        &self,
        method: &Method,
        path: &str,
        body: &impl Serialize,
    ) -> PoolResult<T> {
        self.request(method, path, &serde_json::to_vec(body).map_err(|e| ErrorKind::Invalid.error(e))?)
    }

    /// Fetches all items whose name contains `search`.
    pub fn list<T: DeserializeOwned>(&self, path: &str, search: &str) -> PoolResult<Vec<T>> {
        crate::all_pages(|page| {
            self.get::<Page<T>>(&with_page(path, &PageRequest { search: Some(search.to_owned()), ..page }))
        })
    }
}
