//! The protocol to other hosts. The local host handles a request in this process. Any other host handles it in
//! `plinth host-request`, which exchanges JSON on its standard streams. The administration channel starts that command, or
//! else ssh does.
use std::collections::BTreeMap;
use std::io::Read;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use base::Root;
use ha_engine::agents::AddressLocality;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tool::Terminal;

use crate::channel::client::{ExchangeError, exchange};
use crate::channel::credentials::{self, Credential};
pub use crate::channel::server::COMMAND;
use crate::channel::server::{EXIT_NOT_PERMITTED, INVITATION_OPTION, SERVED_CLUSTER_OPTION};
use crate::error::{Error, Result, refuse, refuse_all};
use crate::files;
use crate::names::{host_name, resolve};
use crate::ssh::{Prompts, RemoteCommand, Ssh, SshError, check_host};

/// The version of [`VersionedRequest`] and its replies.
const VERSION: u32 = 1;
const REQUEST_BYTES_MAX: u64 = 16 << 20;

/// An enum of requests. The names of its variants must be unique among all implementations.
pub trait HostRequest: Clone + Serialize + DeserializeOwned {
    /// Performs the request on this host.
    fn perform(self, root: &Root) -> Result<Value>;

    /// Performs the request for a cluster whose witness or storage server this host is. Returns `None` unless
    /// the request concerns only that cluster's own key and vote.
    fn perform_for_served(self, _root: &Root, _cluster: &str) -> Option<Result<Value>> {
        None
    }
}

#[derive(Serialize, Deserialize)]
struct VersionedRequest<R> {
    version: u32,
    request: R,
}

/// The result of a request, or its problems.
pub type Reply = Result<Value, Vec<String>>;

/// Serves a request of the host that holds the invitation with the given ID.
pub type Admission = fn(&Terminal<'_>, &str, &[u8]) -> Result<Value>;

/// Encodes a request.
pub(crate) fn encode(request: &impl Serialize) -> String {
    json!(VersionedRequest { version: VERSION, request }).to_string()
}

/// Parses a request. The error never quotes the input, because that may contain a key.
pub fn parse_request<Q: DeserializeOwned>(bytes: &[u8]) -> Result<Q> {
    let invalid = |_| Error::from("invalid request; both hosts need the same release of Plinth".to_owned());
    let VersionedRequest::<Value> { version, request } = serde_json::from_slice(bytes).map_err(invalid)?;
    if version != VERSION {
        return refuse(format!(
            "unsupported request version {version}; this release supports version {VERSION}"
        ));
    }

    serde_json::from_value(request).map_err(invalid)
}

/// Runs `plinth host-request`: reads one request, performs it, and prints the reply. Its options, which the
/// channel's listener sets, restrict what the request may do.
pub fn serve<Q: HostRequest>(args: &[String], t: &mut Terminal<'_>, admit: Admission) -> i32 {
    let mut bytes = Vec::new();
    let read = Read::take(&mut *t.input, REQUEST_BYTES_MAX).read_to_end(&mut bytes);

    let root = &t.root;
    let result = match (read, args.get(1..).unwrap_or_default()) {
        (Err(error), _) => Some(refuse(format!("standard input: {error}"))),
        (Ok(_), []) => Some(parse_request(&bytes).and_then(|request: Q| request.perform(root))),
        (Ok(_), [option, cluster]) if option == SERVED_CLUSTER_OPTION => {
            parse_request(&bytes).ok().and_then(|request: Q| request.perform_for_served(root, cluster))
        }
        (Ok(_), [option, id]) if option == INVITATION_OPTION => Some(admit(t, id, &bytes)),
        (Ok(_), _) => None,
    };
    let Some(result) = result else { return EXIT_NOT_PERMITTED };

    t.print(&format!("{}\n", json!(result.map_err(|error| error.messages()))));
    0
}

/// Tries each credential, and then ssh. A request that may have arrived is never sent again.
fn deliver(
    host: &str,
    credentials: &[Credential],
    request: &str,
    through_ssh: impl FnOnce() -> Result<String, SshError>,
) -> Result<String, SshError> {
    let failed = |reason| SshError::ChannelFailed { host: host.to_owned(), reason };

    // Only the last refusal on each port matters, because the credentials for it are ordered from the strongest to the weakest.
    let mut errors = BTreeMap::new();
    for credential in credentials {
        if matches!(errors.get(&credential.port), Some(ExchangeError::Unreachable(..))) {
            continue;
        }

        match exchange(host, credential, request) {
            Ok(reply) => return Ok(reply),
            Err(ExchangeError::Failed(reason)) => return Err(SshError::Failed(reason)),
            Err(error) if error.had_no_effect() => drop(errors.insert(credential.port, error)),
            Err(error) => return Err(failed(error.to_string())),
        }
    }

    // The daemon's port is the higher one, and its refusal says more than pcsd's.
    let errors = Vec::from_iter(errors.into_values().rev());
    through_ssh().map_err(|error| match (error, errors.first()) {
        (SshError::Unreachable { .. }, Some(refusal @ ExchangeError::NotPermitted)) => {
            SshError::Failed(format!("{refusal}; run the command on {host} itself"))
        }
        (SshError::Unreachable { .. }, Some(_)) => {
            failed(Vec::from_iter(errors.iter().map(ToString::to_string)).join("; "))
        }
        (error, _) => error,
    })
}

fn remote_reply(command: Result<RemoteCommand, SshError>) -> Reply {
    command.and_then(RemoteCommand::reply).unwrap_or_else(|error| Err(vec![error.to_string()]))
}

/// Decodes the reply of `host`, and prefixes its problems with that name.
pub fn parse_reply<R: DeserializeOwned>(host: &str, reply: Reply) -> Result<R> {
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
    /// The remote shell, for hosts that the administration channel does not reach.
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
            || check_host(name).is_ok() && resolve(name).into_iter().any(is_own)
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
        self.send_or_run(name, request, &[COMMAND], encode(request))
    }

    /// Like `send`, but if it comes to ssh, runs `plinth` with `args` and `input` instead.
    pub fn send_or_run(
        &self,
        name: &str,
        request: &impl HostRequest,
        args: &'static [&'static str],
        input: String,
    ) -> Result<RemoteCommand, SshError> {
        check_host(name)?;
        let credentials =
            credentials::for_host(&self.root, name).map_err(|error| SshError::Failed(error.to_string()))?;

        self.start(name, credentials, request, args, input)
    }

    /// Like `send`, for a host outside this cluster. It tries only these credentials before ssh.
    pub fn send_with(
        &self,
        name: &str,
        credentials: Vec<Credential>,
        request: &impl HostRequest,
    ) -> Result<RemoteCommand, SshError> {
        check_host(name)?;
        self.start(name, credentials, request, &[COMMAND], encode(request))
    }

    fn start(
        &self,
        name: &str,
        credentials: Vec<Credential>,
        request: &impl HostRequest,
        args: &'static [&'static str],
        input: String,
    ) -> Result<RemoteCommand, SshError> {
        if credentials.is_empty() {
            return self.ssh.spawn(name, args, &input);
        }

        let (host, ssh, request) = (name.to_owned(), self.ssh.clone(), encode(request));
        RemoteCommand::on_thread(name, move || {
            deliver(&host, &credentials, &request, || ssh.spawn(&host, args, &input)?.output())
        })
    }

    /// Sends `request` to a witness or storage server that cluster.conf need not list.
    pub fn call_server(&self, name: &str, request: &impl HostRequest) -> Result {
        let conf = ha_engine::cluster::configured(&self.root).map_err(|error| error.to_string())?;
        let key = ha_engine::cluster::read_key(&self.root).map_err(|error| error.to_string())?;
        let credentials = [Credential::served_cluster(&conf.name, &key)];
        let (host, ssh, request) = (name.to_owned(), self.ssh.clone(), encode(request));

        let command = RemoteCommand::on_thread(name, move || {
            deliver(&host, &credentials, &request, || ssh.spawn(&host, &[COMMAND], &request)?.output())
        });
        parse_reply(name, remote_reply(command))
    }

    /// Sends `request` through root's ssh, even to this host.
    pub fn call_through_ssh(&self, name: &str, request: &impl HostRequest) -> Result {
        parse_reply(name, remote_reply(self.ssh.spawn(name, &[COMMAND], &encode(request))))
    }

    /// Sends `request` to one host.
    pub fn call<R: DeserializeOwned>(&self, name: &str, request: &impl HostRequest) -> Result<R> {
        self.call_all(&[name], request).remove(0)
    }
}
