//! The client of the REST API.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pool_catalog::api::Page;
use pool_catalog::{ErrorKind, PoolError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::{Code, Status};
use ureq::http::{Method, Request, Uri};

use crate::CsiResult;

/// Longer than the API waits for a pool, so that an abandoned request cannot take effect after a later one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Validates the address of a web UI. A token must not cross a network unencrypted.
pub fn base_url(text: &str) -> Result<String, &'static str> {
    let is_loopback = |host: &str| {
        host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    let is_private = |uri: Uri| {
        uri.scheme_str() == Some("https")
            || uri.scheme_str() == Some("http") && uri.host().is_some_and(is_loopback)
    };
    text.parse()
        .is_ok_and(is_private)
        .then(|| text.trim_end_matches('/').to_owned())
        .ok_or("expected https://HOST:PORT, or http://localhost:PORT")
}

fn status(PoolError { kind, message }: PoolError) -> Status {
    let code = match kind {
        ErrorKind::Invalid | ErrorKind::TooLarge => Code::InvalidArgument,
        ErrorKind::Login => Code::Unauthenticated,
        ErrorKind::Forbidden => Code::PermissionDenied,
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::Exists => Code::AlreadyExists,
        ErrorKind::InUse | ErrorKind::Refused => Code::FailedPrecondition,
        ErrorKind::Limit | ErrorKind::NoSpace => Code::ResourceExhausted,
        ErrorKind::Unavailable | ErrorKind::Storage => Code::Unavailable,
    };
    Status::new(code, message)
}

/// Turns "not found" into `None`.
pub fn found<T>(result: CsiResult<T>) -> CsiResult<Option<T>> {
    result.map(Some).or_else(|status| if status.code() == Code::NotFound { Ok(None) } else { Err(status) })
}

pub struct RestClient {
    agent: ureq::Agent,
    urls: Vec<String>,
    /// The index of the URL that has replied most recently.
    preferred: AtomicUsize,
    token_file: PathBuf,
}

impl RestClient {
    pub fn new(urls: Vec<String>, token_file: PathBuf, ca_file: Option<&Path>) -> anyhow::Result<RestClient> {
        let client = RestClient {
            agent: http_client::agent(ca_file, REQUEST_TIMEOUT)?,
            urls,
            preferred: 0.into(),
            token_file,
        };
        client.token().map_err(|status| anyhow::anyhow!("{}", status.message()))?;
        Ok(client)
    }

    fn token(&self) -> CsiResult<String> {
        std::fs::read_to_string(&self.token_file)
            .map_err(|e| Status::unauthenticated(format!("cannot read {}: {e}", self.token_file.display())))
    }

    /// Tries each node in turn. That is safe, because every request is idempotent.
    fn request<T: DeserializeOwned>(&self, method: &Method, path: &str, body: &[u8]) -> CsiResult<T> {
        let (authorization, mut failures) = (format!("Bearer {}", self.token()?.trim()), Vec::new());
        for (index, url) in self
            .urls
            .iter()
            .enumerate()
            .cycle()
            .skip(self.preferred.load(Ordering::Relaxed))
            .take(self.urls.len())
        {
            let attempt = || -> anyhow::Result<CsiResult<T>> {
                let head = Request::builder()
                    .method(method)
                    .uri(format!("{url}/api/v1/{path}"))
                    .header("authorization", &authorization);
                let mut response = match body {
                    [] => self.agent.run(head.body(())?),
                    _ => self.agent.run(head.header("content-type", "application/json").body(body)?),
                }?;
                let bytes = response.body_mut().read_to_vec()?;
                if response.status().is_success() {
                    return Ok(Ok(serde_json::from_slice(&bytes)?));
                }
                let error: PoolError = serde_json::from_slice(&bytes)
                    .map_err(|_| anyhow::anyhow!("HTTP status {}", response.status()))?;
                if error.kind == ErrorKind::Unavailable { Err(error.into()) } else { Ok(Err(status(error))) }
            };
            match attempt() {
                Ok(reply) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return reply;
                }
                Err(error) => failures.push(format!("{url}: {error}")),
            }
        }
        Err(Status::unavailable(failures.join("; ")))
    }

    pub fn get<T: DeserializeOwned>(&self, path: &str) -> CsiResult<T> {
        self.request(&Method::GET, path, &[])
    }

    pub fn delete(&self, path: &str) -> CsiResult<()> {
        self.request::<serde::de::IgnoredAny>(&Method::DELETE, path, &[]).map(drop)
    }

    pub fn send<T: DeserializeOwned>(
        &self,
        method: &Method,
        path: &str,
        body: &impl Serialize,
    ) -> CsiResult<T> {
        self.request(method, path, &serde_json::to_vec(body).map_err(|e| Status::internal(e.to_string()))?)
    }

    /// Fetches all items whose name contains `search`.
    pub fn list<T: DeserializeOwned>(&self, path: &str, search: &str) -> CsiResult<Vec<T>> {
        let (mut items, mut next) = (Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let page: Page<T> = self.get(&format!("{path}?search={search}&after={after}"))?;
            items.extend(page.items);
            next = page.next;
        }
        Ok(items)
    }
}
