//! Compares the load balancer with the stock software that it replaces.
//!
//! Stock ipvsadm and ip_vs run each part in a guest. Plinth runs the same part on the host or in the guest, and must produce the
//! same transcript.

mod director;
mod guest;
mod ipvsadm_calls;
mod kernel_ipvs;
mod net;
mod scenarios;
mod traffic;
mod vrrp;

use anyhow::Result;
use director::{Forwarder, compare};
pub use guest::guest_main;
use guest::{LvsGuest, TestSection};
use testkit::suite::{Suite, logs};

use crate::apt::RequiredPackage;
use crate::case_group::{CaseGroup, LONG_TIMEOUT, step};

/// Command-line options of this round.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    /// Number of connections for each scheduler
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(50..=5000))]
    connections: u16,
    /// On the stock kernel, test all forwarding methods and schedulers with each of Plinth's data paths, instead of only the
    /// forwarding methods at tc
    #[arg(long)]
    everywhere: bool,
}

const NEEDS: &[RequiredPackage<'_>] = &[
    ("iproute2", "ip"),
    ("nftables", "nft"),
    ("ethtool", "ethtool"),
    ("binutils", "strip"),
    ("netbase", "/etc/services"),
];

/// Registers the cases.
pub fn register<'a>(suite: &mut Suite<'a>, args: &'a Args) {
    let mut round = CaseGroup::new(suite, "lvs", NEEDS);
    round.add("qemu_matches_ipvsadm_and_ip_vs", || compare_with_ip_vs(args)).timeout(LONG_TIMEOUT);
    vrrp::register(&mut round);
}

fn compare_with_ip_vs(args: &Args) -> Result<()> {
    let mut stock_kernel = LvsGuest::boot(&logs()?)?;
    let mut in_guest = |part, forwarder| stock_kernel.play(part, forwarder, args.connections);
    let on_host = |part, forwarder| guest::play(part, forwarder, args.connections);
    step("ipvsadm, call by call", || {
        ipvsadm_calls::compare(
            &in_guest(TestSection::Calls, Forwarder::Stock)?,
            &on_host(TestSection::Calls, Forwarder::Packet)?,
        )
    })?;

    let stock = in_guest(TestSection::Schedulers, Forwarder::Stock)?;
    for forwarder in [Forwarder::Packet, Forwarder::Tc, Forwarder::Xdp] {
        step(&format!("schedulers, --{}", forwarder.name()), || {
            compare(&stock, &on_host(TestSection::Schedulers, forwarder)?)
        })?;
    }
    let paths = [Forwarder::Kernel, Forwarder::Packet, Forwarder::Tc, Forwarder::Xdp];
    for forwarder in paths.into_iter().filter(|_| args.everywhere) {
        let name = format!("schedulers on a stock kernel, --{}", forwarder.name());
        step(&name, || compare(&stock, &in_guest(TestSection::Schedulers, forwarder)?))?;
    }

    let stock = in_guest(TestSection::Ways, Forwarder::Stock)?;
    for forwarder in paths.into_iter().filter(|forwarder| args.everywhere || *forwarder == Forwarder::Tc) {
        let name = format!("NAT, direct routing and tunnels on a stock kernel, --{}", forwarder.name());
        step(&name, || compare(&stock, &in_guest(TestSection::Ways, forwarder)?))?;
    }
    step("stock ipvsadm lists what our daemon put into ip_vs", || {
        in_guest(TestSection::Driven, Forwarder::Kernel).map(drop)
    })
}
