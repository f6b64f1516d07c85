//! What all procedures on shares have in common: the pool, the hosts and the operator.

use std::fs::File;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail, ensure};
use base::shell_command;
use base::text::escape_unprintable;
use ha_admin::protocol::Hosts;
use pool_api::PoolClient;
use pool_api::procedures::{Share, ShareInvitation, ShareState, check_share_hosts};
use pool_catalog::ErrorKind;
use pool_catalog::api::{Edit, NewHost, VolumeUpdate, VolumeView, typed};
use tool::Terminal;

use crate::client::{ClientRequest, Connection, Inspection};
use crate::conf::PoolFence;
use crate::hosts::{Clients, Facts, UnreachableHosts, parse_portals, require_all};
use crate::layout::Layout;

const LOCK_PATH: &str = "/run/plinth/share.lock";

/// Whoever has started a procedure.
pub trait Operator {
    /// A step begins on these hosts, or on the storage if there are none.
    fn step(&mut self, hosts: &[String], description: &str);

    /// The current step is still running on these hosts.
    fn progress(&mut self, hosts: &[String], description: &str);

    /// Something needs attention, but does not stop the procedure.
    fn warn(&mut self, warning: &str);

    /// Fails unless the operator agrees.
    fn confirm(&mut self, question: &str) -> Result<()>;
}

/// A share with its volume.
pub(crate) struct OpenShare {
    pub share: Share,
    pub volume: VolumeView,
    pub layout: Layout,
}

/// The procedures on shares. They run on a storage node.
pub struct Shares<'a> {
    pub(crate) pools: PoolClient,
    pub(crate) clients: Clients,
    pub(crate) operator: &'a mut dyn Operator,
}

impl<'a> Shares<'a> {
    /// `hosts` has the remote shell for the hosts that have granted no key.
    pub fn new(pools: PoolClient, hosts: Hosts, operator: &'a mut dyn Operator) -> Shares<'a> {
        Shares { pools, clients: Clients(hosts), operator }
    }

    /// Lets this host's root grant a storage cluster the right to command it.
    pub fn allow(t: &Terminal<'_>, token: &str) -> Result<()> {
        let key = ha_admin::channel::grants::key_of(&token.parse().ok().context(
            "standard input has no valid token; copy the whole command that the storage node has printed",
        )?);

        ha_admin::channel::grants::add(&t.root, key)?;
        ha_admin::files::open_channel(&t.root)?;
        Ok(ha_admin::units::enable_at_boot(&t.root)?)
    }

    /// Returns the command to paste on each of the hosts that cannot be reached.
    pub fn invite(&self, hosts: &[String]) -> Result<Vec<ShareInvitation>> {
        check_share_hosts(hosts)?;

        match require_all(self.clients.inspect_each(hosts, &Inspection::default())) {
            Ok(_) => Ok(Vec::new()),
            Err(error) => self.invitations(error.downcast()?),
        }
    }

    /// The commands to paste on the hosts that a procedure has not reached.
    pub fn invitations(&self, hosts: UnreachableHosts) -> Result<Vec<ShareInvitation>> {
        self.clients.invitations(hosts)
    }

    /// Keeps this node's procedures apart. Those of different nodes meet at the locks and versions of the hosts' cluster.
    pub(crate) fn lock(&self) -> Result<File> {
        let lock = runtime::service::lock::acquire(&self.clients.root().join(LOCK_PATH));
        lock.context("cannot change a share while another `plinth share` is running on this node")
    }

    /// Passes on what a host has reported.
    pub(crate) fn warn_of(&mut self, host: &str, warnings: Vec<String>) {
        for warning in warnings {
            self.operator.warn(&format!("{host}: {}", escape_unprintable(&warning)));
        }
    }

    pub(crate) fn find(&self, pool: &str, name: &str) -> Result<Option<OpenShare>> {
        self.pools.send(pool, typed::Identity)?;
        let volume = match self.pools.send(pool, typed::Volume(name.to_owned())) {
            Err(error) if error.kind == ErrorKind::NotFound => return Ok(None),
            volume => volume?,
        };
        if !Share::is_on(&volume) {
            bail!(
                ErrorKind::Exists
                    .error(format!("{pool}/{name} is an ordinary volume, not a share; it was not changed"))
            );
        }

        let share = Share::of(&volume)?;
        Ok(Some(OpenShare { layout: Layout::of(&share, &volume.wwn), share, volume }))
    }

    pub(crate) fn open(&self, pool: &str, name: &str) -> Result<OpenShare> {
        let missing = || {
            ErrorKind::NotFound.error(format!("share {pool}/{name} does not exist; see `plinth share list`"))
        };
        Ok(self.find(pool, name)?.ok_or_else(missing)?)
    }

    /// Opens a share that is complete, and is not a snapshot.
    pub(crate) fn open_for_change(&self, pool: &str, name: &str) -> Result<OpenShare> {
        let open = self.open(pool, name)?;
        if let Some(problem) = unfinished(&open.share) {
            bail!(problem);
        }

        ensure!(
            open.share.snapshot.is_none(),
            "{pool}/{name} is a mounted snapshot, which cannot be changed"
        );
        Ok(open)
    }

    pub(crate) fn set_state(&self, share: &mut Share, state: ShareState) -> Result<()> {
        share.state = state;
        let update = VolumeUpdate { labels: share.progress_labels(), ..VolumeUpdate::default() };

        self.pools.edit(&share.pool, Edit::UpdateVolume(share.name.clone(), update))?;
        Ok(())
    }

    /// The pool's target and portals.
    pub(crate) fn portals(&self, pool: &str) -> Result<(String, Vec<SocketAddr>)> {
        let portals = parse_portals(&self.pools.send(pool, typed::Pool)?.portals)?;
        Ok((self.pools.pool(pool)?.target, portals))
    }

    /// Checks that the hosts can form a cluster that uses the pool. Returns its fence device, and its configuration if it exists.
    pub(crate) fn check(
        &self,
        pool: &str,
        facts: &Facts,
    ) -> Result<(PoolFence, Option<ha_conf::draft::Draft>)> {
        let root = self.clients.root();
        if let Some(host) = facts.keys().find(|host| self.clients.0.is_local(host)) {
            bail!("{host} is this storage node; a share's hosts must be other machines");
        }

        let storage_cluster = ha_admin::files::read_conf(root)?.as_deref().map(ha_admin::names::cluster_name);
        let draft = crate::checks::check_hosts(facts, storage_cluster.as_deref())?;

        let (target, portals) = self.portals(pool)?;
        let is_common =
            |portal: &&SocketAddr| facts.values().all(|host| host.reachable_portals.contains(portal));
        let common = portals.iter().find(is_common).with_context(|| {
            let cut_off = facts.iter().filter(|(_, host)| host.reachable_portals.len() < portals.len());
            format!(
                "no portal of pool {pool} is reachable from all hosts; check the routes of {}, and allow plinth-iscsi in the \
                 firewalls of the storage nodes",
                Vec::from_iter(cut_off.map(|(name, _)| name.as_str())).join(", ")
            )
        })?;

        let addresses = portals.iter().map(SocketAddr::ip).collect();
        Ok((PoolFence::new(pool, &target, addresses, common.ip()), draft))
    }

    /// The hosts that the pool does not have yet.
    pub(crate) fn new_hosts(&self, facts: &Facts) -> Result<Vec<NewHost>> {
        let known = self.pools.hosts(None)?;
        let mut new = Vec::new();

        for (name, facts) in facts {
            let Some(initiator) = facts.initiator.as_deref() else { continue };
            let initiator = pool_catalog::names::initiator(initiator).context(name.clone())?;

            match known.iter().find(|host| host.name == *name) {
                Some(host) => ensure!(
                    host.initiators.contains(&initiator),
                    "the pool's host {name} has another initiator name than that machine; if both are the same, run `{}`",
                    shell_command!("plinth host update {} --add-initiator {}", name, initiator)
                ),
                None => new.push(NewHost {
                    name: name.clone(),
                    initiators: vec![initiator],
                    ..NewHost::default()
                }),
            }
        }
        Ok(new)
    }

    /// Creates the hosts that the pool does not have yet. The others keep their secrets.
    pub(crate) fn register_hosts(&mut self, facts: &Facts) -> Result<()> {
        for host in self.new_hosts(facts)? {
            self.operator.step(&[], &format!("create host {}", host.name));
            self.pools.create_host(None, host)?;
        }
        Ok(())
    }

    /// Logs the hosts in on every portal, and makes them see the volume with its current size.
    pub(crate) fn connect(&mut self, volume: &VolumeView, hosts: &[String]) -> Result<()> {
        self.operator.step(hosts, "connect to the pool");
        let (target, portals) = self.portals(&volume.pool)?;
        let records = self.pools.send(&volume.pool, typed::Access)?.hosts;

        let replies = self.clients.call_each(hosts, |host| {
            ClientRequest::ConnectDisk(Connection {
                target: target.clone(),
                portals: portals.clone(),
                user: host.to_owned(),
                secret: records.get(host).and_then(|record| record.secret.clone()),
                wwn: volume.wwn.clone(),
                size_bytes: volume.size_bytes,
            })
        });

        for (host, warnings) in hosts.iter().zip(require_all(replies)?) {
            self.warn_of(host, warnings);
        }
        Ok(())
    }

    /// Makes hosts drop a disk that was unmapped. It would otherwise stay until their next login.
    pub(crate) fn rescan(&mut self, volume: &VolumeView, hosts: &[String]) {
        let replies =
            self.clients.call_each::<(), _>(hosts, |_| ClientRequest::RescanTarget(volume.target.clone()));

        for error in replies.into_iter().filter_map(Result::err) {
            self.operator.warn(&format!("the share's disk may still be listed on a host: {error:#}"));
        }
    }
}

/// Says how to finish an interrupted creation or deletion.
pub(crate) fn unfinished(share: &Share) -> Option<String> {
    let path = share.path();
    let deletion = shell_command!("plinth share delete {}", path);

    match share.state {
        ShareState::Ready => None,
        ShareState::Deleting => Some(format!("the deletion of share {path} is unfinished; run `{deletion}`")),
        _ => Some(format!(
            "the creation of share {path} is unfinished; repeat that command, or run `{deletion}`"
        )),
    }
}

/// Adds the advice for an error that comes after the first change.
pub(crate) fn resumable(error: anyhow::Error) -> anyhow::Error {
    let message = format!("{error:#}\ncompleted steps are kept; run the same command again to resume");
    let kind = error.downcast::<pool_catalog::PoolError>().map_or(ErrorKind::Refused, |error| error.kind);

    kind.error(message).into()
}
