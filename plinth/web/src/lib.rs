//! The web UI for monitoring and managing a SAN: its server, which runs in the node daemon, and `plinth web`.
//!
//! ```text
//!   browser ─▶ http ─▶ guard ─▶ routes ─▶ overview ◀─ report ◀─ StatusCache ◀─ pollers ─▶ the control socket
//!                                 │           ▲                        │ history, timeline
//!                                 │           └─ peers ◀─ peer_channel ─▶ other hosts: their reports
//!                                 ├─▶ provisioning ─▶ the control socket ─▶ the node that serves the pool
//!                                 └─▶ explain, actions ─▶ the commands that an admin would type
//! ```
//!
//! `http` runs in an unprivileged process, and reaches the rest through `relay`.
//!
//! A browser's status request never waits for storage. Each subsystem has a poller thread that sends one request at a
//! time, and stores the reply in the status cache (`StatusCache`). A hung subsystem blocks only its own poller, and is shown as
//! unresponsive. While there are no viewers, the pollers fetch only what the timeline and graphs need, and other hosts are not
//! asked for their status.
//!
//! Users, sessions, the CA and the audit log are in the replicated state (`shared_state`). The nodes also copy the
//! pools' graphs from each other (`history_sync`).
//!
//! Explanations and actions run the real commands in separate processes, so the UI can do nothing that the shell cannot.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod accounts;
mod actions;
pub mod api;
mod app_state;
mod assets;
mod certificates;
mod cluster_view;
mod command;
mod configuration;
mod configuration_checks;
mod contacts;
mod events;
mod explain;
mod facts;
mod guard;
mod handle;
mod history;
mod history_route;
mod history_sync;
mod host_requests;
mod http;
mod jobs;
mod overview;
mod peer_channel;
mod peer_server;
mod peers;
mod plans;
mod pollers;
mod previous_release;
mod provisioning;
mod relay;
mod relay_protocol;
mod report;
mod routes;
mod sessions;
mod settings;
mod shared_state;
mod status_cache;
mod storage_view;
mod throttle;
mod timeline;
mod tls;
mod upkeep;
mod user_tokens;
pub mod users;
mod volume_groups;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use app_state::AppState;
use base::{Root, lock};
use certificates::Certificates;
pub use certificates::{SECTION as AUTHORITY_SECTION, check_entry as check_authority_entry};
pub use command::{main, run};
pub use facts::ServedTarget;
#[cfg(feature = "fuzzing")]
pub use guard::fuzz as fuzz_request;
pub use handle::{WebEndpoint, WebHandle};
pub use http::SERVER;
#[cfg(feature = "fuzzing")]
pub use overview::fuzz as fuzz_report;
use peers::Peers;
use runtime::{control, service, task};
pub use settings::{SettingChange, SettingView};
use status_cache::StatusCache;

control::operations! {
    /// Returns the web UI's address, or `None` if it is not running.
    GetEndpoint = "web.status": () => Option<WebEndpoint>;
    /// Returns this host's targets with their I/O counters.
    ListTargets = "web.targets": () => Vec<ServedTarget>;
    /// Returns the certificates that clients must trust, or `None` if the web UI is not running.
    GetAuthority = "web.authority": () => Option<api::CertificateAuthority>;
    /// Replaces the CA on all nodes, on behalf of the named caller. Returns `None` if the web UI is not running.
    ReplaceAuthority = "web.replace_authority": Option<String> => Option<api::Distribution>;
    /// Returns the daemon settings that all nodes share.
    ListSettings = "web.settings": () => Vec<SettingView>;
    /// Changes a shared setting, and returns all of them.
    ChangeSetting = "web.change_setting": SettingChange => Vec<SettingView>;
}

/// The TCP port on which hosts exchange their status, next to the witness's 5406.
pub const PEERS_PORT: u16 = 5407;

/// The server's state directory, relative to the root.
const STATE_DIR: &str = "/var/lib/plinth/web";
/// The maximum number of blocking threads for file access, name resolution and commands.
const BLOCKING_THREADS_MAX: usize = 64;

/// The options for starting the server.
#[derive(Clone, Debug)]
pub struct WebOptions {
    /// The root directory that replaces `/`.
    pub root: Root,
    /// The listen address for browsers.
    pub address: SocketAddr,
    /// The listen address for other hosts, which are queried on the same port. `None` means [`PEERS_PORT`] on all addresses.
    pub peers: Option<SocketAddr>,
    /// The executable that provides the commands.
    pub program: PathBuf,
}

/// A running server, which stops on drop.
pub struct WebServer {
    handle: WebHandle,
    _recorder: task::Worker,
    _upkeep: task::Worker,
    _shutdown: tokio::sync::oneshot::Sender<()>,
}

/// Parses `ADDRESS:PORT`, or a bare `PORT`, which means loopback.
pub fn address(text: &str) -> Result<SocketAddr> {
    let port = text.parse::<u16>().map(|port| (Ipv4Addr::LOCALHOST, port).into());
    port.or_else(|_| text.parse()).map_err(|_| {
        anyhow!("expected PORT or ADDRESS:PORT, such as 8443, 10.0.0.1:8443, 0.0.0.0:8443 or [::]:8443")
    })
}

impl WebServer {
    /// Starts listening, and starts polling the node.
    pub fn start(mut options: WebOptions) -> Result<WebServer> {
        // Commands run in a different working directory, so the root must be absolute.
        options.root = Root::new(std::path::absolute(options.root.dir())?);
        let requested = options.address;
        let listener = service::sandbox::listen(requested)
            .with_context(|| format!("cannot listen on TCP {requested}"))?;

        options.address = listener.local_addr()?;
        let certificates = Arc::new(Certificates::open(&options.root, options.address)?);
        let cache = Arc::new(StatusCache::new(options)?);
        certificates.refresh(&cache)?;

        let peers = Arc::new(Peers::new(Arc::clone(&cache)));

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_name("web-blocking")
            .on_thread_start(service::panics::isolate_thread)
            .build()?;

        let app = Arc::new(AppState::new(Arc::clone(&cache), Arc::clone(&peers), Arc::clone(&certificates)));
        {
            let _runtime_guard = runtime.enter();
            runtime.spawn(relay::supervise(
                listener,
                certificates.subscribe(),
                routes::router(Arc::clone(&app)),
                Arc::clone(&cache),
            ));

            runtime.spawn(peer_server::serve(Arc::clone(&app)));
            runtime.spawn(previous_release::follow(Arc::clone(&app)));
            runtime.spawn(history_sync::replicate(Arc::clone(&cache), peers));
        }

        let (shutdown_sender, shutdown_receiver) = tokio::sync::oneshot::channel();
        let server = WebServer {
            _recorder: history::record_pools(&cache.options.root, Arc::clone(&cache.history))?,
            _upkeep: upkeep::start(app)?,
            handle: WebHandle { cache, certificates },
            _shutdown: shutdown_sender,
        };

        let body = move || {
            service::panics::isolate_thread();
            let _ = runtime.block_on(shutdown_receiver);
            runtime.shutdown_background();
        };

        task::detach("web", body)?;
        pollers::start(&server.handle.cache)?;
        Ok(server)
    }

    /// The URL under the host's own name.
    pub fn url(&self) -> String {
        self.handle.cache.url(&self.handle.cache.host)
    }

    /// Access for requests that may wait for files or for other nodes.
    pub fn handle(&self) -> WebHandle {
        self.handle.clone()
    }

    /// Rereads the certificate for new connections. If it is invalid, the previous one stays in use, and [`Self::problems`] says so.
    pub fn reload_certificate(&mut self) -> anyhow::Result<()> {
        const PROBLEM_KEY: &str = "certificate";

        let WebHandle { cache, certificates } = &self.handle;
        match certificates.reload(cache) {
            Ok(()) => {
                lock(&cache.local_problems).remove(PROBLEM_KEY);
                Ok(())
            }
            Err(error) => {
                let problem = format!(
                    "the web UI still uses its previous certificate: {error:#}; fix that, and run `systemctl reload plinthd`"
                );
                lock(&cache.local_problems).insert(PROBLEM_KEY, problem.clone());

                Err(anyhow::Error::msg(problem))
            }
        }
    }

    /// Problems with the server itself.
    pub fn problems(&self) -> Vec<String> {
        lock(&self.handle.cache.local_problems).values().cloned().collect()
    }
}

impl Drop for WebServer {
    fn drop(&mut self) {
        self.handle.cache.shut_down();
    }
}

/// TLS is required on any address other than loopback, so that passwords never cross a network unencrypted.
fn is_encrypted(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

fn now_ms() -> u64 {
    reactor::clock::unix_time().as_millis() as u64
}

/// Generates a random 256-bit token in hex.
fn token() -> std::io::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)
        .map_err(|e| std::io::Error::other(format!("cannot get random bytes: {e}")))?;
    Ok(base::hex::encode(&bytes))
}

/// Runs blocking work outside the server's thread.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await?
}
