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
    /// Connections for each scheduler
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(50..=5000))]
    connections: u16,
    /// On the stock kernel ours plays all ways and all schedulers with each of its paths, and not only the ways at tc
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
    let mut in_guest = |part, who| stock_kernel.play(part, who, args.connections);
    let on_host = |part, who| guest::play(part, who, args.connections);
    step("ipvsadm, call by call", || {
        ipvsadm_calls::compare(
            &in_guest(TestSection::Calls, Forwarder::Stock)?,
            &on_host(TestSection::Calls, Forwarder::Packet)?,
        )
    })?;

    let stock = in_guest(TestSection::Schedulers, Forwarder::Stock)?;
    for who in [Forwarder::Packet, Forwarder::Tc, Forwarder::Xdp] {
        step(&format!("schedulers, --{}", who.name()), || {
            compare(&stock, &on_host(TestSection::Schedulers, who)?)
        })?;
    }
    let paths = [Forwarder::Kernel, Forwarder::Packet, Forwarder::Tc, Forwarder::Xdp];
    for who in paths.into_iter().filter(|_| args.everywhere) {
        let name = format!("schedulers on a stock kernel, --{}", who.name());
        step(&name, || compare(&stock, &in_guest(TestSection::Schedulers, who)?))?;
    }

    let stock = in_guest(TestSection::Ways, Forwarder::Stock)?;
    for who in paths.into_iter().filter(|who| args.everywhere || *who == Forwarder::Tc) {
        let name = format!("NAT, direct routing and tunnels on a stock kernel, --{}", who.name());
        step(&name, || compare(&stock, &in_guest(TestSection::Ways, who)?))?;
    }
    step("stock ipvsadm lists what our daemon put into ip_vs", || {
        in_guest(TestSection::Driven, Forwarder::Kernel).map(drop)
    })
}
