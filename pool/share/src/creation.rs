//! Creates a share, either empty or from a snapshot.

use std::collections::BTreeSet;
use std::slice::from_ref;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use base::shell_command;
use pool_api::procedures::{NewShare, Share, ShareState};
use pool_catalog::api::{Edit, NewVolume, typed};
use pool_catalog::{ErrorKind, SIZE_STEP_BYTES};

use crate::checks::seed;
use crate::client::{ClientRequest, Inspection, MountCheck};
use crate::cluster::Cluster;
use crate::conf::{self, PoolFence};
use crate::hosts::Facts;
use crate::layout::Layout;
use crate::shares::{OpenShare, Shares, resumable};

/// How often the operator learns how far the formatting has come.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const FORMAT_STEP: &str = "create the volume group and GFS2";

/// A creation that has passed all checks.
struct CheckedCreation {
    facts: Facts,
    fence: PoolFence,
    /// The name of the hosts' cluster, if they have one.
    cluster: Option<String>,
    /// How far an earlier attempt has come.
    state: Option<ShareState>,
    volume: NewVolume,
}

/// Fails unless `new` repeats the request that has created `share`.
fn check_is_repetition(share: &Share, new: &NewShare, snapshot: Option<&str>) -> Result<()> {
    let path = share.path();
    ensure!(
        share.state != ShareState::Deleting,
        "share {path} is being deleted; run `{}` first",
        shell_command!("plinth share delete {}", path)
    );

    let differences = [
        (share.snapshot.as_deref() != snapshot, "other contents; choose a different name"),
        (
            share.size_bytes != new.size_bytes.div_ceil(SIZE_STEP_BYTES).saturating_mul(SIZE_STEP_BYTES),
            "another size; see `plinth share grow`",
        ),
        (
            BTreeSet::from_iter(&share.hosts) != BTreeSet::from_iter(&new.hosts),
            "other hosts; see `plinth share list`",
        ),
        (share.mount != new.mount, "another mount point; see `plinth share list`"),
    ];

    match differences.iter().find(|(differs, _)| *differs) {
        Some((_, what)) => bail!(ErrorKind::Exists.error(format!("share {path} already exists with {what}"))),
        None => Ok(()),
    }
}

impl Shares<'_> {
    /// Creates a share, and returns once all of its hosts have mounted it.
    pub fn create(&mut self, pool: &str, new: &NewShare) -> Result<Share> {
        new.check()?;
        self.create_from(pool, new, None)
    }

    /// With `snapshot`, the share is a read-only clone of it.
    pub(crate) fn create_from(
        &mut self,
        pool: &str,
        new: &NewShare,
        snapshot: Option<&str>,
    ) -> Result<Share> {
        let _lock = self.lock()?;
        let CheckedCreation { facts, fence, state, volume, .. } = self.check_creation(pool, new, snapshot)?;

        self.register_hosts(&facts)?;
        if state.is_none() {
            self.operator.step(&[], &format!("create volume {pool}/{}", new.name));
            self.pools.edit(pool, Edit::CreateVolume(NewVolume { hosts: new.hosts.clone(), ..volume }))?;
        }

        self.build(pool, new, &facts, &fence).map_err(resumable)
    }

    /// Runs the checks of [`Shares::create`], and returns its steps, each with its hosts. Changes nothing.
    pub fn plan_creation(&mut self, pool: &str, new: &NewShare) -> Result<Vec<(Vec<String>, String)>> {
        new.check()?;
        let CheckedCreation { facts, cluster, state, .. } = self.check_creation(pool, new, None)?;
        let hosts = &new.hosts;
        let leader = Vec::from_iter(seed(&facts).map(|(host, _)| host).or(facts.keys().next()).cloned());

        let mut steps = Vec::new();
        for host in self.new_hosts(&facts)? {
            steps.push((Vec::new(), format!("create host {}", host.name)));
        }
        if state.is_none() {
            steps.push((Vec::new(), format!("create volume {pool}/{}", new.name)));
        }

        let join = cluster.map_or("form a new cluster".to_owned(), |name| format!("join cluster {name}"));
        steps.push((hosts.clone(), join));
        steps.push((hosts.clone(), "connect to the pool".to_owned()));
        steps.push((hosts.clone(), "check the fence devices".to_owned()));

        let state = state.unwrap_or(ShareState::New);
        if state == ShareState::New && hosts.len() > 1 {
            steps.push((
                leader.clone(),
                "fence a host as a test, unless that could interrupt something".to_owned(),
            ));
        }
        if state <= ShareState::Formatting {
            steps.push((leader, FORMAT_STEP.to_owned()));
        }

        steps.push((hosts.clone(), format!("mount {}, now and at boot", new.mount)));
        Ok(steps)
    }

    fn check_creation(
        &mut self,
        pool: &str,
        new: &NewShare,
        snapshot: Option<&str>,
    ) -> Result<CheckedCreation> {
        let existing = self.find(pool, &new.name)?.map(|open| open.share);
        if let Some(share) = &existing {
            check_is_repetition(share, new, snapshot)?;
        }

        self.operator.step(&new.hosts, "check the host");
        let group = existing
            .as_ref()
            .map_or_else(|| Layout::group_name(pool, &new.name), |share| share.group.clone());
        let names = Layout { group, wwn: String::new() };
        let inspection = Inspection {
            names: new.hosts.clone(),
            portals: self.portals(pool)?.1,
            mount: Some(MountCheck { device: names.device(), directory: new.mount.clone() }),
        };
        let facts = self.clients.inspect_all(&new.hosts, &inspection)?;
        let (fence, draft) = self.check(pool, &facts)?;

        let cluster = draft.as_ref().map(|draft| draft.cluster().text("name").to_owned());
        if let Some(owner) = existing.as_ref().and_then(|share| share.cluster.as_deref()) {
            ensure!(
                cluster.as_deref() == Some(owner),
                "share {pool}/{} belongs to cluster {owner}, and its hosts have left that cluster",
                new.name
            );
        }

        let id = names.resources().clone;
        let is_taken = draft.is_some_and(|draft| draft.is_used(&id));
        let may_be_defined = existing.as_ref().is_some_and(|share| share.state >= ShareState::Formatted);
        ensure!(
            may_be_defined || !is_taken,
            "the hosts' cluster already has a resource {id}; choose a different name"
        );

        let volume = NewVolume {
            name: new.name.clone(),
            size_bytes: Some(new.size_bytes),
            source: snapshot.map(str::to_owned),
            labels: Share::initial_labels(&new.mount, &names.group),
            ..NewVolume::default()
        };
        if existing.is_none() {
            self.pools.send(pool, typed::Check(Edit::CreateVolume(volume.clone())))?;
        }

        Ok(CheckedCreation { facts, fence, cluster, state: existing.map(|share| share.state), volume })
    }

    fn build(&mut self, pool: &str, new: &NewShare, facts: &Facts, fence: &PoolFence) -> Result<Share> {
        let hosts = &new.hosts;
        let mut open = self.open(pool, &new.name)?;
        let cluster = self.join_hosts(facts, fence)?;

        self.connect(&open.volume, hosts)?;
        self.drill_fences(hosts)?;

        if open.share.state == ShareState::New {
            self.test_fence(&cluster, &open, hosts)?;

            let is_written = self.pools.send(pool, typed::Volume(new.name.clone()))?.written;
            ensure!(
                !is_written || open.share.snapshot.is_some(),
                "a host has written to volume {pool}/{}, so it was not formatted; if you do not need that data, delete the share",
                new.name
            );

            open.share.cluster = Some(cluster.name.clone());
            self.set_state(&mut open.share, ShareState::Formatting)?;
        }

        if open.share.state == ShareState::Formatting {
            self.format(&cluster, &open)?;
            self.set_state(&mut open.share, ShareState::Formatted)?;
        }

        self.operator.step(hosts, &format!("mount {}, now and at boot", new.mount));
        let is_read_only = open.share.snapshot.is_some();
        let draft = self.edit_conf(&cluster, |draft| {
            conf::add_share(draft, &open.layout, &new.mount, is_read_only, hosts)
        })?;
        self.await_mounts(&cluster, (&open.layout, &draft), hosts, &[])?;

        self.set_state(&mut open.share, ShareState::Ready)?;
        Ok(self.open(pool, &new.name)?.share)
    }

    /// Really fences a host, unless that could interrupt something.
    fn test_fence(&mut self, cluster: &Cluster, open: &OpenShare, hosts: &[String]) -> Result<()> {
        let draft = self.edit_conf(cluster, |_| Ok(()))?;
        if !conf::serves_only_shares(&draft) || !conf::is_idle(&draft) {
            return Ok(());
        }

        for victim in hosts.iter().filter(|host| **host != cluster.leader) {
            // A fence also detaches the host's other disks.
            if self.clients.call::<usize>(victim, &ClientRequest::CountDisks)? == 1 {
                self.operator.step(from_ref(&cluster.leader), &format!("fence {victim} as a test"));
                self.clients.call::<()>(&cluster.leader, &ClientRequest::TestFence(victim.clone()))?;

                return self.connect(&open.volume, from_ref(victim));
            }
        }
        Ok(())
    }

    fn format(&mut self, cluster: &Cluster, OpenShare { share, layout, .. }: &OpenShare) -> Result<()> {
        let lock_table = layout.lock_table(&cluster.name);
        let layout = layout.clone();
        let (description, request) = match share.snapshot {
            Some(_) => {
                ("import the snapshot's volume group", ClientRequest::ImportShare { layout, lock_table })
            }
            None => {
                let journals = u32::try_from(share.hosts.len())?;
                (FORMAT_STEP, ClientRequest::FormatShare { layout, lock_table, journals })
            }
        };

        self.operator.step(from_ref(&cluster.leader), description);
        self.call_with_progress(&cluster.leader, &request, share)
    }

    /// Sends a request that writes to a share's volume, and reports how much it has written until it has finished.
    fn call_with_progress(&mut self, host: &str, request: &ClientRequest, share: &Share) -> Result<()> {
        let Shares { pools, clients, operator } = self;
        let started = Instant::now();
        let (running, finished) = channel::<()>();

        std::thread::scope(|scope| {
            let call = scope.spawn(|| {
                let _running = running;
                clients.call(host, request)
            });

            while finished.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let progress = match pools.send(&share.pool, typed::Volume(share.name.clone())) {
                    Ok(volume) => format!("{} written", tool::size::text(volume.used_bytes)),
                    Err(error) => format!("waiting for the pool ({error})"),
                };
                operator.progress(
                    &[host.to_owned()],
                    &format!("{progress} after {} s", started.elapsed().as_secs()),
                );
            }

            call.join().map_err(|_| anyhow!("the request to {host} has panicked"))?
        })
    }
}
