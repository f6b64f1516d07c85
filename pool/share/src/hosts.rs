//! Sends requests to a share's hosts, with a granted key or through root's ssh.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Result, anyhow, bail};
use base::text::escape_unprintable;
use base::{Root, shell_command};
use ha_admin::protocol::{HostRequest, Hosts, Reply, parse_reply};
use ha_admin::ssh::{RemoteCommand, SshError};
use pool_api::procedures::ShareInvitation;
use serde::de::DeserializeOwned;

use crate::client::{ClientFacts, ClientRequest, Inspection};
use crate::host_keys::HostKeys;

/// The facts about several hosts, by name.
pub type Facts = BTreeMap<String, ClientFacts>;

/// Hosts that accept neither a key nor ssh, each with the reason. The message has no secret, because all users see the errors of jobs.
#[derive(Debug, thiserror::Error)]
#[error(
    "{}; check that the host is up and that TCP port 5409 is open. If it is new, run `{}`",
    Vec::from_iter(.0.iter().map(|(host, reason)| format!("cannot reach {host}: {reason}"))).join("; "),
    shell_command!("plinth share invite").args(.0.keys())
)]
pub struct UnreachableHosts(pub BTreeMap<String, String>);

fn classify(host: &str, error: SshError) -> anyhow::Error {
    match error {
        SshError::Unreachable { reason, .. } => {
            UnreachableHosts([(host.to_owned(), format!("ssh: {reason}"))].into()).into()
        }
        SshError::ChannelFailed { reason, .. } => UnreachableHosts([(host.to_owned(), reason)].into()).into(),
        error => anyhow!("{host}: {error}"),
    }
}

/// Fails with the errors of all hosts. If they are merely unreachable, the error is [`UnreachableHosts`].
pub fn require_all<T>(results: Vec<Result<T>>) -> Result<Vec<T>> {
    let mut values = Vec::new();
    let mut unreachable = BTreeMap::new();
    let mut others = Vec::new();

    for result in results {
        match result.map_err(anyhow::Error::downcast::<UnreachableHosts>) {
            Ok(value) => values.push(value),
            Err(Ok(UnreachableHosts(hosts))) => unreachable.extend(hosts),
            Err(Err(error)) => others.push(format!("{error:#}")),
        }
    }

    if !others.is_empty() {
        bail!(others.join("\n"));
    }
    if !unreachable.is_empty() {
        bail!(UnreachableHosts(unreachable));
    }
    Ok(values)
}

/// The way to the hosts.
pub struct Clients(pub Hosts);

impl Clients {
    pub fn root(&self) -> &Root {
        &self.0.root
    }

    fn send(&self, host: &str, request: &impl HostRequest) -> Result<RemoteCommand> {
        let credentials = HostKeys::read(self.root(), host)?.credentials()?;
        self.0.send_with(host, credentials, request).map_err(|error| classify(host, error))
    }

    fn receive<R: DeserializeOwned>(host: &str, command: Result<RemoteCommand>) -> Result<R> {
        let reply: Reply = command?.reply().map_err(|error| classify(host, error))?;

        // The storage does not trust its hosts with its operator's terminal.
        parse_reply(host, reply).map_err(|error| anyhow!("{}", escape_unprintable(&error.to_string())))
    }

    pub fn call<R: DeserializeOwned>(&self, host: &str, request: &impl HostRequest) -> Result<R> {
        Clients::receive(host, self.send(host, request))
    }

    /// Sends each host its request concurrently, and returns the replies in the same order.
    pub fn call_each<R: DeserializeOwned, Q: HostRequest>(
        &self,
        hosts: &[String],
        request: impl Fn(&str) -> Q,
    ) -> Vec<Result<R>> {
        let started = Vec::from_iter(hosts.iter().map(|host| (host, self.send(host, &request(host)))));
        started.into_iter().map(|(host, command)| Clients::receive(host, command)).collect()
    }

    /// Makes a host that has just been reached stop accepting its pasted token.
    fn retire_token(&self, host: &str) -> Result<()> {
        let keys = HostKeys::read(self.root(), host)?;
        let Some(invitation) = keys.invitation.clone() else { return Ok(()) };

        let request =
            ClientRequest::ReplaceGrant { old: invitation.pasted_key()?.id, new: invitation.successor };
        if self.call(host, &request)? {
            keys.complete_invitation(self.root(), host)?;
        }
        Ok(())
    }

    /// Gathers the facts about each host. Every procedure begins with this.
    pub fn inspect_each(&self, hosts: &[String], inspection: &Inspection) -> Vec<Result<ClientFacts>> {
        let replies = self.call_each(hosts, |_| ClientRequest::InspectClient(inspection.clone()));
        let finish = |(host, reply): (&String, Result<ClientFacts>)| {
            reply.and_then(|facts| self.retire_token(host).map(|()| facts))
        };

        hosts.iter().zip(replies).map(finish).collect()
    }

    /// Like `inspect_each`, but fails unless all hosts reply.
    pub fn inspect_all(&self, hosts: &[String], inspection: &Inspection) -> Result<Facts> {
        Ok(hosts.iter().cloned().zip(require_all(self.inspect_each(hosts, inspection))?).collect())
    }

    /// The command to paste on each of the hosts.
    pub fn invitations(&self, UnreachableHosts(hosts): UnreachableHosts) -> Result<Vec<ShareInvitation>> {
        // The token goes through `echo`, which is built into every shell, so that it is in no process's arguments.
        let invite = |(host, reason): (String, String)| {
            let token = HostKeys::invite(self.root(), &host)?;
            let command = format!("{} | plinth share allow", shell_command!("echo {}", token));
            Ok(ShareInvitation { host, reason, command })
        };

        hosts.into_iter().map(invite).collect()
    }
}

/// The addresses in a pool's list of portals.
pub fn parse_portals(portals: &[String]) -> Result<Vec<SocketAddr>> {
    portals.iter().map(|portal| portal.parse().map_err(|_| anyhow!("invalid portal {portal:?}"))).collect()
}
