//! A client for the REST API and the web UI. Like `plinth --api` and the CSI driver, it opens a TLS connection for each request.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use ureq::http::{HeaderMap, HeaderName, Request, header};

use super::cost::Sample;
use super::demo::{Demo, SERVING_NODE};

/// The temporary files with the cluster's CA certificate and with the token.
pub const CA_FILE: &str = "ca.pem";
pub const TOKEN_FILE: &str = "token";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

struct Reply {
    headers: HeaderMap,
    body: Value,
    sample: Sample,
}

pub struct HttpClient {
    agent: ureq::Agent,
    url: String,
    credential: Option<(HeaderName, String)>,
}

impl HttpClient {
    fn new(demo: &Demo) -> Result<HttpClient> {
        let ca_file = demo.path(CA_FILE);
        std::fs::write(&ca_file, demo.shell(SERVING_NODE).run("plinth web ca")?)?;

        let agent = plinth_http::client::agent(Some(&ca_file), REQUEST_TIMEOUT)?;
        Ok(HttpClient { agent, url: demo.url(), credential: None })
    }

    /// Creates an administrator's token, and a client that sends it.
    pub fn with_token(demo: &Demo) -> Result<HttpClient> {
        let created = demo.shell(SERVING_NODE).run("plinth token create bench --role admin --json")?;
        let created: Value = serde_json::from_str(&created)?;
        let token = created["secret"].as_str().context("the new token has no secret")?;
        std::fs::write(demo.path(TOKEN_FILE), token)?;

        let credential = Some((header::AUTHORIZATION, format!("Bearer {token}")));
        Ok(HttpClient { credential, ..HttpClient::new(demo)? })
    }

    /// Logs in as a browser does.
    pub fn with_session(demo: &Demo) -> Result<HttpClient> {
        let client = HttpClient::new(demo)?;
        let login = json!({ "user": demo.status.user, "password": demo.status.password });
        let reply = client.exchange("POST", "session", &login.to_string())?;

        let cookie = reply.headers.get(header::SET_COOKIE).context("the login did not set a cookie")?;
        let (cookie, _attributes) =
            cookie.to_str()?.split_once(';').context("the cookie has no attributes")?;
        Ok(HttpClient { credential: Some((header::COOKIE, cookie.to_owned())), ..client })
    }

    fn exchange(&self, method: &str, path: &str, body: &str) -> Result<Reply> {
        let mut request = Request::builder().method(method).uri(format!("{}/api/v1/{path}", self.url));
        if let Some((name, value)) = &self.credential {
            request = request.header(name, value);
        }

        let began = Instant::now();
        let response = match body {
            "" => self.agent.run(request.body(())?),
            _ => self.agent.run(request.header(header::CONTENT_TYPE, "application/json").body(body)?),
        };
        let (head, mut body) = response.with_context(|| format!("{method} {path}"))?.into_parts();
        let bytes = body.read_to_vec()?;
        let sample = Sample { time: began.elapsed(), bytes: bytes.len() };

        ensure!(
            head.status.is_success(),
            "{method} {path}: {}: {}",
            head.status,
            String::from_utf8_lossy(&bytes)
        );
        Ok(Reply { headers: head.headers, body: serde_json::from_slice(&bytes)?, sample })
    }

    /// Sends a request. For a list without a `limit`, it requests all pages.
    pub fn send(&self, method: &str, path: &str, body: &str) -> Result<Sample> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut reply = self.exchange(method, path, body)?;
        let mut total = reply.sample;

        while let Some(next) = reply.body["next"].as_str().filter(|_| !path.contains("limit=")) {
            reply = self.exchange(method, &format!("{path}{separator}after={next}"), body)?;
            total += reply.sample;
        }
        Ok(total)
    }
}
