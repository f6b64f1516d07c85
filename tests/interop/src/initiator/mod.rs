//! Tests Plinth's initiator against stock tgtd, a stock kernel's LIO target in QEMU, and Plinth's own tgtd.
//!
//! Each peer has one target with one thin LUN and requires mutual CHAP. `plinthd` runs under its own root and logs in using the
//! records that `iscsiadm` creates. The tests check the attached block device, its data after another login, and the commands'
//! output and exit codes.

mod peer;
mod steps;

use anyhow::Result;
use peer::PeerTarget;
use testkit::suite::{Suite, logs};

use crate::case_group::{CaseGroup, LONG_TIMEOUT, step};
use crate::target::{Implementation, Programs};

/// A target to run against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerKind {
    /// Debian's tgt.
    Stock,
    /// Plinth's target.
    Plinth,
    /// A stock kernel's LIO target, in QEMU.
    Lio,
}

/// Command-line options of this round.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Amount of data to write and compare, in MiB
    #[arg(long, default_value_t = 48, value_parser = clap::value_parser!(u64).range(1..=65536))]
    pub mib: u64,
}

/// Registers the cases.
pub fn register<'a>(suite: &mut Suite<'a>, args: &'a Args) {
    let mut round =
        CaseGroup::new(suite, "initiator", &[("util-linux", "blkdiscard"), ("fuse3", "fusermount3")]);
    round.add("works_with_stock_tgtd", || run(PeerKind::Stock, args.mib));
    round.add("works_with_our_tgtd", || run(PeerKind::Plinth, args.mib));
    round.add("qemu_works_with_lio", || run(PeerKind::Lio, args.mib)).timeout(LONG_TIMEOUT);
}

fn run(peer_kind: PeerKind, mib: u64) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let ours = Programs::locate(Implementation::Ours, scratch.path())?;
    let peer = PeerTarget::start(peer_kind, &ours, &scratch.path().join("peer"), &logs()?, mib)?;
    let mut round = steps::PeerFixture::start(peer, &ours, &scratch.path().join("node"), mib)?;

    step("discovery", || round.discovery())?;
    step("wrong secrets are refused, each with its exit code", || round.wrong_secrets())?;

    for digest in ["None", "CRC32C"] {
        step(&format!("mutual CHAP, digests {digest}: {mib} MiB written, compared, unmapped"), || {
            round.patterns(digest)
        })?;
    }

    step("a second login, and two logouts", || round.repeated_login_and_logout())?;
    step("both daemons stop cleanly", || round.finish())
}
