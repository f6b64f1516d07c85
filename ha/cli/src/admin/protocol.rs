//! The protocol to other hosts. The local host handles a request in this process. Any other host handles it in
//! `plinth host-request`, which ssh starts and which exchanges JSON on its standard streams.
use std::io::Read;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use base::Root;
use ha_engine::agents::AddressLocality;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tool::Terminal;

use crate::admin::error::{Error, Result, refuse, refuse_all};
use crate::admin::files;
use crate::admin::names::{host_name, resolve};
use crate::admin::ssh::{Prompts, RemoteCommand, Ssh, SshError};

/// The internal command that serves a request from another host.
pub const COMMAND: &str = "host-request";
/// The version of [`VersionedRequest`] and its replies.
const VERSION: u32 = 1;
const REQUEST_BYTES_MAX: u64 = 16 << 20;

/// An enum of requests. The names of its variants must be unique among all implementations.
pub trait HostRequest: Clone + Serialize + DeserializeOwned {
    /// Performs the request on this host.
    fn perform(self, root: &Root) -> Result<Value>;
}

#[derive(Serialize, Deserialize)]
struct VersionedRequest<R> {
    version: u32,
    request: R,
}

/// The result of a request, or its problems.
pub type Reply = Result<Value, Vec<String>>;

/// Parses a request. The error never quotes the input, because that may contain a key.
pub fn parse_request<Q: HostRequest>(bytes: &[u8]) -> Result<Q> {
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
pub fn serve<Q: HostRequest>(_: &[String], t: &mut Terminal<'_>) -> i32 {
    let mut bytes = Vec::new();
    let read = Read::take(&mut *t.input, REQUEST_BYTES_MAX).read_to_end(&mut bytes);
    let request = read.map_err(|e| format!("standard input: {e}").into()).and_then(|_| parse_request(&bytes));
    let reply = request.and_then(|request: Q| request.perform(&t.root)).map_err(|error| error.messages());

    t.print(&format!("{}\n", json!(reply)));
    0
}

fn remote_reply(command: Result<RemoteCommand, SshError>) -> Reply {
    command.and_then(RemoteCommand::reply).unwrap_or_else(|error| Err(vec![error.to_string()]))
}

fn parse_reply<R: DeserializeOwned>(host: &str, reply: Reply) -> Result<R> {
    let parse = |value| {
        serde_json::from_value(value).map_err(|_| vec![SshError::InvalidReply(host.into()).to_string()])
    };

    reply.and_then(parse).map_err(|problems| {
        Error::refused(problems.iter().map(|problem| format!("{host}: {problem}")).collect())
    })
}

/// Sends requests to hosts by name.
pub struct Hosts {
    /// The root of this host.
    pub root: Root,
    /// The remote shell.
    pub ssh: Ssh,
}

impl Hosts {
    /// Uses ssh without prompts.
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
            || crate::admin::ssh::check_host(name).is_ok() && resolve(name).into_iter().any(is_own)
    }

    /// Sends `request` to all `names` concurrently, and returns their replies in the same order.
    pub fn call_all<R: DeserializeOwned>(
        &self,
        names: &[impl AsRef<str>],
        request: &impl HostRequest,
    ) -> Vec<Result<R>> {
        let start = |name: &str| (!self.is_local(name)).then(|| self.send(name, request));
        let started: Vec<_> = names.iter().map(|name| (name.as_ref(), start(name.as_ref()))).collect();
        let finish = |(name, command): (&str, Option<Result<RemoteCommand, SshError>>)| {
            let reply = match command {
                None => request.clone().perform(&self.root).map_err(|error| error.messages()),
                Some(command) => remote_reply(command),
            };
            parse_reply(name, reply)
        };

        started.into_iter().map(finish).collect()
    }

    /// Like `call_all`, for hosts that are known to be other hosts, and with a time limit.
    pub fn call_remote<R: DeserializeOwned>(
        &self,
        names: &[&str],
        request: &impl HostRequest,
        limit: Duration,
    ) -> Vec<Result<R>> {
        let deadline = Instant::now() + limit;
        let started: Vec<_> = names.iter().map(|name| self.send(name, request)).collect();
        let finish = |(name, command): (&&str, Result<RemoteCommand, SshError>)| {
            parse_reply(name, remote_reply(command.and_then(|command| command.finish_by(deadline))))
        };

        names.iter().zip(started).map(finish).collect()
    }

    /// Sends `request` to all `names` concurrently, and fails with the errors of all hosts.
    pub fn require_all<R: DeserializeOwned>(
        &self,
        names: &[impl AsRef<str>],
        request: &impl HostRequest,
    ) -> Result<Vec<R>> {
        let results = self.call_all(names, request);
        refuse_all(
            results.iter().filter_map(|result| result.as_ref().err()).flat_map(Error::messages).collect(),
        )?;

        results.into_iter().collect()
    }

    /// Like `require_all`, for a request without a result.
    pub fn run_all(&self, names: &[impl AsRef<str>], request: &impl HostRequest) -> Result {
        self.require_all::<()>(names, request).map(drop)
    }

    /// Starts `request` on another host. The command prints a [`Reply`].
    pub fn send(&self, name: &str, request: &impl HostRequest) -> Result<RemoteCommand, SshError> {
        self.ssh.spawn(name, &[COMMAND], &json!(VersionedRequest { version: VERSION, request }).to_string())
    }

    /// Sends `request` to one host.
    pub fn call<R: DeserializeOwned>(&self, name: &str, request: &impl HostRequest) -> Result<R> {
        self.call_all(&[name], request).remove(0)
    }
}
