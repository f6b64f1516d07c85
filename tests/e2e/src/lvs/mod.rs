//! Load balancing: real connections from many clients through directors to four real servers.
//!
//! Each case has its own network ([`net`]), and is registered once for each forwarding path.

mod client;
mod config_reload;
mod director;
mod failover;
mod fixture;
mod health_checks;
mod host_network;
mod iscsi_drain;
mod keepalived_command;
mod ldirectord;
mod load;
mod masquerade;
mod net;
mod packets;
mod persistence;
mod real_server;
mod restarts;
mod scheduler_model;
mod scheduling;
mod scripting;
mod service_config;
mod sys;
mod tunnel;

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use fixture::{ForwardingPath, LvsFixture};
use interop::target::{Implementation, Programs};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use testkit::wait::until;

use crate::CaseRegistry;
use crate::cluster::ClusterOptions;
use crate::target_fixture::Tmpfs;

/// The timeout for anything that must eventually happen. It is not a performance limit.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The programs, files and options of one case.
pub struct LvsEnv {
    programs: Programs,
    scratch: Tmpfs,
    runs: u32,
    token_ms: u32,
}

type CaseBody = fn(&mut LvsFixture) -> Result<()>;

const CASES: &[(&str, CaseBody)] = &[
    ("vrrp_failover_keeps_flows", failover::vrrp_failover),
    ("cluster_failover_keeps_flows", failover::cluster_failover),
    ("blocked_sync_catches_up", failover::blocked_sync_catches_up),
    ("schedulers_match_ip_vs", scheduling::schedulers_match_ip_vs),
    ("thresholds_weights_and_flags", scheduling::thresholds_weights_and_flags),
    ("persistence", persistence::persistence_modes),
    ("firewall_marks", persistence::firewall_marks),
    ("transfers_are_intact", packets::transfers),
    ("icmp_errors_and_path_mtu", packets::icmp_errors_and_path_mtu),
    ("fragments", packets::fragments),
    ("local_real_servers", packets::local_real_servers),
    ("restarts_keep_flows", restarts::all),
    ("host_changes_keep_flows", host_network::host_changes_keep_flows),
    ("clients_on_director", host_network::clients_on_director),
    ("masquerade_follows_the_firewall", masquerade::follows_the_firewall),
    ("full_table_keeps_flows", host_network::full_table_keeps_flows),
    ("ldirectord_drives_ipvsadm", ldirectord::drives_ipvsadm),
    ("health_checks_and_drain", health_checks::health_checks_and_drain),
    ("drain_moves_iscsi_sessions", iscsi_drain::drain_moves_iscsi_sessions),
    ("equal_checks_are_merged", health_checks::equal_checks_are_merged),
    ("reload_changes_only_differences", config_reload::reload_changes_only_differences),
    ("manual_changes_last_until_reload", config_reload::manual_changes_last_until_reload),
    ("counters_and_metrics", scripting::counters),
    ("save_and_restore", scripting::save_and_restore),
    ("init_scripts", scripting::init_scripts),
    ("fixture_works_with_nftables", scripting::fixture_works_with_nftables),
];

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    let options = &registry.options.clusters;
    registry.add("e2e::lvs::unloaded_files_and_signals", move |scratch| {
        run(scratch, options, ForwardingPath::Packet, config_reload::unloaded_files_and_signals)
    });
    registry.add("e2e::lvs::keepalived_command_controls_plinthd", move |scratch| {
        run(scratch, options, ForwardingPath::Packet, keepalived_command::controls_plinthd)
    });
    registry.add("e2e::lvs::keepalived_command_in_another_namespace", move |scratch| {
        run(scratch, options, ForwardingPath::Packet, keepalived_command::runs_in_another_namespace)
    });
    registry.add("e2e::lvs::keepalived_command_stop_fails_over", move |scratch| {
        run(scratch, options, ForwardingPath::Tc, keepalived_command::stop_fails_over)
    });

    for &(name, body) in CASES {
        for path in [ForwardingPath::Xdp, ForwardingPath::Tc, ForwardingPath::Packet] {
            let name = match (name, path) {
                ("health_checks_and_drain", ForwardingPath::Packet) => "smoke::load_balancer".to_owned(),
                _ => format!("e2e::lvs::{name}::{}", path.name()),
            };
            registry.add(&name, move |scratch| run(scratch, options, path, body));
        }
    }
}

fn run(
    scratch: &std::path::Path,
    options: &ClusterOptions,
    path: ForwardingPath,
    body: CaseBody,
) -> Result<()> {
    interop::apt::require(&[("nftables", "nft"), ("ethtool", "ethtool")])?;
    let limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit })?;

    let env = LvsEnv {
        programs: Programs::locate(Implementation::Ours, scratch)?,
        scratch: Tmpfs::mount(&scratch.join("lvs"), 512)?,
        runs: options.runs,
        token_ms: options.token,
    };

    let mut fixture = LvsFixture::create(&env, path)?;
    let done = body(&mut fixture).map_err(|error| anyhow!("{error:#}{}", fixture.diagnostics()));
    done.and(fixture.save_logs())
}

/// Asserts that `found` equals `expected`.
fn assert_equal<T: PartialEq + Debug>(what: &str, found: &T, expected: &T) -> Result<()> {
    ensure!(found == expected, "{what}: found {found:?}, expected {expected:?}");
    Ok(())
}

/// Waits until `observe` returns `expected`.
fn wait_for_value<T: PartialEq + Debug>(
    what: &str,
    expected: &T,
    mut observe: impl FnMut() -> Result<T>,
) -> Result<()> {
    let mut last = None;
    let waited = until(WAIT_TIMEOUT, what, || Ok((*last.insert(observe()?) == *expected).then_some(())));
    waited.with_context(|| format!("expected {expected:?}, last saw {last:?}"))
}

/// Asserts that `text` contains all of `expected`.
fn assert_contains(text: &str, expected: &[&str]) -> Result<()> {
    let missing = expected.iter().find(|word| !text.contains(**word));
    missing.map_or(Ok(()), |word| Err(anyhow!("no {word:?} in:\n{text}")))
}

/// Runs part of a case, and adds its name to any error.
fn step<T>(what: impl std::fmt::Display, work: impl FnOnce() -> Result<T>) -> Result<T> {
    work().with_context(|| what.to_string())
}
