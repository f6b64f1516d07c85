//! The requests that cluster setup sends to a host. The local host handles them in this process. Any other host handles them in
//! `plinth host-request`, which ssh starts and which exchanges JSON on its standard streams.
//!
//! Every request except a shell command is idempotent, so a command that failed halfway can be run again.

pub mod daemon;
pub mod files;
pub mod membership_change;
pub mod shell;
pub mod sync_config;
pub mod sync_store;
pub mod units;

use std::io::Read;
use std::net::IpAddr;
use std::time::Duration;

use base::Root;
use ha_agents::AddressLocality;
use ha_conf::draft::Draft;
use ha_node::api::ClusterStatus;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tool::Terminal;

use self::files::Installation;
use self::membership_change::MembershipChange;
use self::sync_store::SyncRequest;
use crate::error::{Error, Result, refuse, refuse_all};
use crate::ssh::{Prompts, RemoteCommand, Ssh, SshError};

/// The internal command that serves a request from another host.
pub const COMMAND: &str = "host-request";
/// The version of [`VersionedRequest`] and its replies.
const VERSION: u32 = 1;
const REQUEST_BYTES_MAX: u64 = 16 << 20;
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A request to a host. Types that contain a key do not implement `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub enum Request {
    /// Changes nothing, and replies with `null`.
    Ping,
    /// Replies with [`HostFacts`].
    Inspect { names_to_resolve: Vec<String> },
    /// Writes cluster.conf and the key.
    Install(Installation),
    /// Leaves the cluster, and removes its files. Fails if `cluster` is given and the host belongs to another one.
    Destroy { cluster: Option<String> },
    /// Starts the daemon, and joins the cluster.
    Start,
    /// Stops all services on all members.
    Halt,
    /// Moves the services away, and leaves the cluster.
    Leave,
    /// Sets whether the daemon starts at boot.
    Enable(bool),
    /// Makes the running cluster adopt this cluster.conf. Replies with warnings.
    Activate(String),
    /// Changes the voters of the running cluster. Replies with a [`membership_change::ChangeReply`].
    Change(MembershipChange),
    /// Makes the host the witness of a cluster.
    AddWitnessKey { cluster: String, key: Vec<u8> },
    /// Undoes `AddWitnessKey`.
    RemoveWitnessKey { cluster: String, key: Vec<u8> },
    /// Runs a shell command. Replies with a [`shell::ShellOutput`].
    RunShell(String),
    /// Stores a file.
    WriteFile(shell::CopiedFile),
    /// A step of `csync2`.
    SyncFiles(Box<SyncRequest>),
}

#[derive(Serialize, Deserialize)]
struct VersionedRequest<R> {
    version: u32,
    request: R,
}

type Reply = Result<Value, Vec<String>>;

/// What cluster setup needs to know about a host.
#[derive(Clone, Serialize, Deserialize)]
pub struct HostFacts {
    /// Equal for two names only if they reach the same host.
    pub identity: String,
    /// The text of its cluster.conf.
    pub conf: Option<String>,
    pub key: Option<Vec<u8>>,
    /// The cluster that it has joined or is joining.
    pub cluster: Option<ClusterStatus>,
    /// The requested names that it cannot resolve.
    pub unresolved: Vec<String>,
}

impl HostFacts {
    /// The name of the cluster that the host belongs to. It is empty if cluster.conf is malformed.
    pub fn cluster_name(&self) -> Option<String> {
        let running = self.cluster.as_ref().map(|cluster| cluster.name.clone());
        running.or_else(|| self.conf.as_deref().map(cluster_name))
    }
}

/// The cluster's name in the cluster.conf `text`, which may be incomplete.
pub fn cluster_name(text: &str) -> String {
    Draft::open(text).map(|draft| draft.cluster().text("name").to_owned()).unwrap_or_default()
}

/// This host's name.
pub fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// The addresses of `name`. The result is empty if the name does not resolve.
pub fn resolve(name: &str) -> Vec<IpAddr> {
    ha_engine::addresses_of(name, 0, RESOLVE_TIMEOUT).unwrap_or_default().iter().map(|at| at.ip()).collect()
}

fn inspect(root: &Root, mut names: Vec<String>) -> Result<HostFacts> {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    names.retain(|name| resolve(name).is_empty());
    Ok(HostFacts {
        identity: format!("{} {} {}", boot_id.trim(), host_name(), root.dir().display()),
        conf: files::read_conf(root)?,
        key: files::read_key(root)?,
        cluster: daemon::cluster(root)?,
        unresolved: names,
    })
}

fn perform(root: &Root, request: Request) -> Reply {
    let done = |result: Result| result.map(|()| Value::Null);
    let result = match request {
        Request::Ping => Ok(Value::Null),
        Request::Inspect { names_to_resolve } => inspect(root, names_to_resolve).map(|facts| json!(facts)),
        Request::Install(installation) => done(files::install(root, &installation)),
        Request::Destroy { cluster } => done(files::destroy(root, cluster.as_deref())),
        Request::Start => done(daemon::join(root).and_then(|_| units::start_cluster_units(root))),
        Request::Halt => done(daemon::halt(root)),
        Request::Leave => done(daemon::leave(root).and_then(|()| units::stop_cluster_units(root))),
        Request::Enable(is_on) => done(units::enable_cluster(root, is_on)),
        Request::Activate(text) => daemon::activate(root, text).map(|warnings| json!(warnings)),
        Request::Change(change) => change.commit(root).map(|reply| json!(reply)),
        Request::RunShell(command) => shell::run(&command).map(|output| json!(output)),
        Request::WriteFile(file) => done(file.write()),
        Request::SyncFiles(request) => request.perform(root),
        Request::AddWitnessKey { cluster, key } => done(files::add_witness_key(root, &cluster, &key)),
        Request::RemoveWitnessKey { cluster, key } => done(files::remove_witness_key(root, &cluster, &key)),
    };
    result.map_err(|error| error.messages())
}

/// Parses a request. The error never quotes the input, because that may contain a key.
pub fn parse_request(bytes: &[u8]) -> Result<Request> {
    let invalid = |_| Error::from("invalid request; both hosts need the same release of Plinth".to_owned());
    let VersionedRequest::<Value> { version, request } = serde_json::from_slice(bytes).map_err(invalid)?;
    if version != VERSION {
        return refuse(format!(
            "unsupported request version {version}; this release supports version {VERSION}"
        ));
    }
    serde_json::from_value(request).map_err(invalid)
}

/// Runs `plinth host-request`: reads one request, performs it, and prints the reply.
pub fn serve(_: &[String], t: &mut Terminal<'_>) -> i32 {
    let mut bytes = Vec::new();
    let read = Read::take(&mut *t.input, REQUEST_BYTES_MAX).read_to_end(&mut bytes);
    let request = read.map_err(|e| format!("standard input: {e}").into()).and_then(|_| parse_request(&bytes));
    let reply = request.map_err(|error| error.messages()).and_then(|request| perform(&t.root, request));
    t.print(&format!("{}\n", json!(reply)));
    0
}

/// Sends requests to hosts by name.
pub struct Hosts {
    root: Root,
    pub ssh: Ssh,
}

impl Hosts {
    pub fn new(t: &Terminal<'_>) -> Hosts {
        Hosts { root: t.root.clone(), ssh: Ssh::new(t, None, Prompts::Forbidden) }
    }

    /// This host's node name, as far as it is known without a cluster.conf.
    pub fn local_name(&self) -> String {
        files::node_name(&self.root).unwrap_or_else(host_name)
    }

    /// Whether `name` refers to this host.
    pub fn is_local(&self, name: &str) -> bool {
        let node_name = files::node_name(&self.root);
        if name == "localhost" || node_name.as_ref().is_some_and(|own| base::text::same_name(own, name)) {
            return true;
        }
        // Nodes with their own root directories share the host's name and addresses.
        if node_name.is_some() && !self.root.is_system() {
            return false;
        }
        let is_own = |ip: IpAddr| AddressLocality::of(ip).is_ok_and(|at| at == AddressLocality::Local);
        ha_conf::is_same_host(name, &host_name())
            || crate::ssh::check_host(name).is_ok() && resolve(name).into_iter().any(is_own)
    }

    /// Sends `request` to all `names` concurrently, and returns their replies in the same order.
    pub fn call_all<R: DeserializeOwned>(
        &self,
        names: &[impl AsRef<str>],
        request: &Request,
    ) -> Vec<Result<R>> {
        let input = json!(VersionedRequest { version: VERSION, request }).to_string();
        let start = |name: &str| (!self.is_local(name)).then(|| self.ssh.spawn(name, &[COMMAND], &input));
        let started: Vec<_> = names.iter().map(|name| (name.as_ref(), start(name.as_ref()))).collect();
        let finish = |(name, command): (&str, Option<Result<RemoteCommand, SshError>>)| {
            let reply = match command {
                None => perform(&self.root, request.clone()),
                Some(command) => {
                    command.and_then(RemoteCommand::reply).unwrap_or_else(|e| Err(vec![e.to_string()]))
                }
            };
            let parse = |value| {
                serde_json::from_value(value)
                    .map_err(|_| vec![SshError::InvalidReply(name.into()).to_string()])
            };
            reply.and_then(parse).map_err(|problems| {
                Error::refused(problems.iter().map(|problem| format!("{name}: {problem}")).collect())
            })
        };
        started.into_iter().map(finish).collect()
    }

    /// Sends `request` to all `names` concurrently, and fails with the errors of all hosts.
    pub fn require_all<R: DeserializeOwned>(
        &self,
        names: &[impl AsRef<str>],
        request: &Request,
    ) -> Result<Vec<R>> {
        let results = self.call_all(names, request);
        refuse_all(
            results.iter().filter_map(|result| result.as_ref().err()).flat_map(Error::messages).collect(),
        )?;
        results.into_iter().collect()
    }

    /// Like `require_all`, for a request without a result.
    pub fn run_all(&self, names: &[impl AsRef<str>], request: &Request) -> Result {
        self.require_all::<()>(names, request).map(drop)
    }

    pub fn call<R: DeserializeOwned>(&self, name: &str, request: &Request) -> Result<R> {
        self.call_all(&[name], request).remove(0)
    }

    pub fn inspect(&self, name: &str) -> Result<HostFacts> {
        self.call(name, &Request::Inspect { names_to_resolve: Vec::new() })
    }

    pub fn inspect_all(&self, names: &[impl AsRef<str>]) -> Result<Vec<HostFacts>> {
        self.require_all(names, &Request::Inspect { names_to_resolve: Vec::new() })
    }
}
