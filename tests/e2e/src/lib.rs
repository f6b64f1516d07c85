//! End-to-end tests: real daemons in network namespaces, which are killed, partitioned and sent invalid input.
//!
//! The test target `e2e` runs the cases with [`testkit::suite`]. Each case builds its own hosts, and needs root.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod admin;
mod ansible;
mod attached;
mod backup;
mod cases;
mod client;
mod cluster;
mod daemon;
mod guards;
mod hostile;
mod idle;
mod initiator;
mod lvs;
mod monitoring;
mod net;
mod page;
mod records;
mod replica;
mod storage;
mod tour;
mod volumes;
mod worker;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use interop::packages::{self, Need};
use interop::target::Kind;
use testkit::suite::{Case, Suite};

use crate::daemon::World;

/// The timeout of cases that can take several minutes on a loaded machine.
const LONG_TIMEOUT: Duration = Duration::from_secs(900);

/// The suite's own command-line options.
#[derive(clap::Args)]
pub struct Options {
    /// The iSCSI target to test; `stock` registers only the cases that apply to tgt
    #[arg(long, value_enum, default_value = "ours")]
    target: Kind,
    #[command(flatten)]
    hardness: initiator::Hardness,
    #[command(flatten)]
    clusters: cluster::ClusterOptions,
    /// Also validates the dashboard against Grafana's schema, which comes from npm
    #[arg(long)]
    grafana: bool,
}

/// Registers all cases.
pub fn register<'a>(options: &'a Options, suite: &mut Suite<'a>) {
    let registry = &mut Registry { suite, options };
    cases::register(registry);
    idle::register(registry);
    hostile::register(registry);
    if options.target == Kind::Ours {
        storage::register(registry);
        admin::register(registry);
        guards::register(registry);
        attached::register(registry);
        records::register(registry);
        replica::register(registry);
        initiator::register(registry);
        volumes::register(registry);
        backup::register(registry);
        cluster::register(registry);
        lvs::register(registry);
        tour::register(registry);
        page::register(registry);
        monitoring::register(registry);
        ansible::register(registry);
    }
}

/// Adds cases to the suite, together with the setup that they have in common.
struct Registry<'s, 'a> {
    suite: &'s mut Suite<'a>,
    options: &'a Options,
}

impl<'a> Registry<'_, 'a> {
    /// Adds a case. `body` gets an empty scratch directory.
    fn add(&mut self, name: &str, body: impl FnOnce(&Path) -> Result<()> + 'a) -> &mut Case<'a> {
        let needs = packages_for(name);
        self.suite.add(name, move || {
            packages::require(needs)?;
            body(&std::env::temp_dir())
        })
    }

    /// Adds a case that runs on a target host and an initiator host.
    fn add_on_two_hosts(&mut self, name: &str, body: impl FnOnce(&World) -> Result<()> + 'a) {
        let kind = self.options.target;
        self.add(name, move |scratch| body(&World::new(kind, scratch)?));
    }
}

/// The packages to install before a case starts. Smoke tests get only what they use. Fixtures add their own packages.
fn packages_for(name: &str) -> &'static [Need<'static>] {
    const IP: Need<'_> = ("iproute2", "ip");
    const KILL: Need<'_> = ("procps", "kill");
    const EXT4: Need<'_> = ("e2fsprogs", "mkfs.ext4");
    const GFS2: Need<'_> = ("gfs2-utils", "fsck.gfs2");
    match name.strip_prefix("smoke::") {
        Some("replicator") => &[IP, KILL, EXT4],
        Some("gfs2") => &[IP, KILL, GFS2],
        Some(_) => &[IP, KILL],
        None => {
            &[IP, KILL, EXT4, GFS2, ("libiscsi-bin", "iscsi-ls"), ("fio", "fio"), ("fuse3", "fusermount3")]
        }
    }
}
