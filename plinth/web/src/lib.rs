//! The page by which a SAN is watched and steered: its server, which runs in the node daemon, and `plinth web`.
//!
//! ```text
//!   browser ─▶ http ─▶ guard ─▶ routes ─▶ overview ◀─ report ◀─ Station ◀─ lookouts ─▶ the control socket
//!                                 │           ▲                   │ history, timeline
//!                                 │           └─ peers ◀─ channel ─▶ other machines: their reports
//!                                 └─▶ explain, actions ─▶ the commands that an admin would type
//! ```
//!
//! No request of a browser for the state waits for the storage. Each part of the node has a lookout, a thread that asks it one question
//! at a time and leaves the answer in the `Station`: a part that hangs keeps its own lookout and nothing else, and is shown as that.
//! While nobody looks, lookouts ask only for what the timeline and the graphs need, and other machines are not asked at all.
//!
//! What explains or changes something is the command itself, in a process of its own: the page cannot do what the shell cannot.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod actions;
pub mod api;
mod channel;
mod command;
mod explain;
mod facts;
mod files;
mod groups;
mod guard;
mod history;
mod http;
mod lookouts;
mod members;
mod news;
mod overview;
mod peers;
mod report;
mod routes;
mod sessions;
mod station;
mod storage;
mod telling;
mod throttle;
mod timeline;
mod tls;
pub mod users;

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use base::{Root, lock};
use serde::{Deserialize, Serialize};

pub use command::{main, run};
pub use facts::ServedTarget;
#[cfg(feature = "fuzzing")]
pub use guard::fuzz as fuzz_request;
#[cfg(feature = "fuzzing")]
pub use overview::fuzz as fuzz_report;

use routes::Site;
use station::Station;

/// The operation of the control socket that answers with [`Listening`], or null.
pub const STATUS: &str = "web.status";
/// The one that answers with a [`ServedTarget`] for each target.
pub const TARGETS: &str = "web.targets";
/// Where machines tell each other their part, beside the witness's 5406.
pub const PEERS_PORT: u16 = 5407;

/// What the server keeps, below the root.
const STATE: &str = "/var/lib/plinth/web";
/// Threads for files, names and commands.
const WAITING_THREADS_MAX: usize = 64;

/// How the server is started.
#[derive(Clone, Debug)]
pub struct Options {
    /// Stands for `/`.
    pub root: Root,
    /// Where browsers are served.
    pub address: SocketAddr,
    /// Where other machines are, who are asked at the same port; none: [`PEERS_PORT`] at all addresses.
    pub peers: Option<SocketAddr>,
    /// What has the commands.
    pub program: PathBuf,
}

/// Where the page is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listening {
    /// For a browser.
    pub url: String,
    /// SHA-256 of the certificate; none without TLS.
    pub fingerprint: Option<String>,
}

/// A server that runs, until it is dropped.
pub struct Server {
    station: Arc<Station>,
    listening: Listening,
    _end: tokio::sync::oneshot::Sender<()>,
}

/// `ADDRESS:PORT`, or a `PORT` of this machine alone.
pub fn address(text: &str) -> Result<SocketAddr, String> {
    let port = text.parse::<u16>().map(|port| (Ipv4Addr::LOCALHOST, port).into());
    port.or_else(|_| text.parse()).map_err(|_| "as in 8443, 10.0.0.1:8443, 0.0.0.0:8443 or [::]:8443".into())
}

impl Server {
    /// Listens, and begins to look at the node.
    pub fn start(mut options: Options) -> anyhow::Result<Server> {
        // Commands are run in another folder.
        options.root = Root::new(std::path::absolute(options.root.dir())?);
        let asked = options.address;
        let listener = TcpListener::bind(asked).with_context(|| format!("TCP {asked}"))?;
        listener.set_nonblocking(true)?;
        options.address = listener.local_addr()?;
        let tls = is_encrypted(asked).then(|| tls::load(&options.root, asked.ip())).transpose()?;
        let (acceptor, fingerprint) = tls.unzip();
        let station = Arc::new(Station::new(options)?);
        let url = station.url(&station.host);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(WAITING_THREADS_MAX)
            .thread_name("web-waits")
            .on_thread_start(service::panics::isolate_thread)
            .build()?;
        let site = Arc::new(Site::new(Arc::clone(&station)));
        {
            let _within = runtime.enter();
            runtime.spawn(http::serve(listener.try_into()?, acceptor, site));
            runtime.spawn(telling::serve(Arc::clone(&station)));
        }
        let (end, ended) = tokio::sync::oneshot::channel();
        let server = Server { station, listening: Listening { url, fingerprint }, _end: end };
        let body = move || {
            service::panics::isolate_thread();
            let _ = runtime.block_on(ended);
            runtime.shutdown_background();
        };
        std::thread::Builder::new().name("web".into()).spawn(body)?;
        lookouts::start(&server.station)?;
        Ok(server)
    }

    /// Where it is.
    pub fn listening(&self) -> &Listening {
        &self.listening
    }

    /// What is wrong with the server itself.
    pub fn problems(&self) -> Vec<String> {
        lock(&self.station.own_problems).values().cloned().collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.station.end();
    }
}

/// Passwords cross no network in the clear.
fn is_encrypted(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_millis() as u64
}

/// 256 bits that nobody can guess, as text.
fn token() -> std::io::Result<String> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).map_err(|e| std::io::Error::other(format!("no randomness: {e}")))?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Does what may wait on another thread than the server's.
async fn aside<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| Err(e.to_string()))
}
