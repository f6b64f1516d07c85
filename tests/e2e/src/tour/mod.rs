//! Tests of `plinth demo --cluster`: the documented tour, the script that the demo prints, and the ways in which it ends.

mod cleanup;
mod fixture;
mod parser;

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context, Result, ensure};
pub use fixture::{Demo, DemoStatus, UserHost};

use crate::{CaseRegistry, LONG_TIMEOUT};

const TOUR: &str = include_str!("../../../../docs/start/tour.md");
/// Separates the output of two commands.
const OUTPUT_SEPARATOR: &str = "-- the next command --\n";

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry.add("e2e::tour::documented_commands_work", tour).timeout(LONG_TIMEOUT);
    registry.add("e2e::tour::printed_script_builds_san", printed).timeout(LONG_TIMEOUT);
    registry
        .add("e2e::tour::sigint_at_main_steps_leaves_nothing", |scratch| cleanup::interrupted(scratch, true))
        .timeout(LONG_TIMEOUT);

    registry
        .add("e2e::tour::sigint_at_other_steps_leaves_nothing", |scratch| {
            cleanup::interrupted(scratch, false)
        })
        .timeout(LONG_TIMEOUT);

    registry
        .add("e2e::tour::killed_demo_leaves_no_device", cleanup::killed_demo_leaves_no_device)
        .timeout(LONG_TIMEOUT);
    registry
        .add("e2e::tour::two_demos_run_side_by_side", cleanup::two_demos_run_concurrently)
        .timeout(LONG_TIMEOUT);
    registry.add("e2e::tour::invalid_requests_are_refused", cleanup::refusals).timeout(LONG_TIMEOUT);
    registry.add("e2e::tour::two_nodes_survive_one_death", two).timeout(LONG_TIMEOUT);
}

/// Runs all commands in one shell, as a reader would. The shell stops its demo on exit, whatever goes wrong.
fn tour(scratch: &Path) -> Result<()> {
    let host = UserHost::create(scratch)?;
    let all = parser::parse_commands(TOUR);
    ensure!(all.len() > 20, "the tour has only {} commands", all.len());

    let mut script = "exec 2>&1\ntrap 'plinth demo stop >/dev/null 2>&1' EXIT\n".to_owned();
    all.iter().try_for_each(|typed| write!(script, "{}\nprintf %s '{OUTPUT_SEPARATOR}'\n", typed.command))?;

    let output = host.command("bash").args(["-c", &script]).limit(3 * fixture::WAIT_TIMEOUT).output()?;
    let mut printed = output.stdout.split(OUTPUT_SEPARATOR);

    for typed in &all {
        let printed = printed.next().with_context(|| format!("`{}` was not reached", typed.command))?;
        ensure!(
            crate::cluster::output_matches(&typed.expected_output, printed),
            "`{}` printed\n{printed}\nexpected\n{}\n\nThe demo's log:\n{}",
            typed.command,
            typed.expected_output.join("\n"),
            interop::target::tail(&host.dir().join("demo.log"), 25)
        );
    }

    ensure!(!output.timed_out, "the tour timed out");
    host.is_clean("plinth-demo")
}

/// Requests the web site until each of `nodes` has responded. Every request must succeed.
fn wait_for_responses(demo: &Demo, site: &str, nodes: &[&str]) -> Result<()> {
    let mut pages = String::new();
    testkit::wait::until(fixture::WAIT_TIMEOUT, &format!("{nodes:?} respond"), || {
        pages += &demo.user_host.get(&format!("http://{site}/"))?;
        Ok(nodes.iter().all(|node| pages.contains(&format!("Hello from {node}"))).then_some(()))
    })
}

/// Runs the printed script with non-default addresses.
fn printed(scratch: &Path) -> Result<()> {
    let host = UserHost::create(scratch)?;
    host.command("ip").args("route add blackhole 10.77.0.0/23".split(' ')).success()?;
    host.command("plinth").args("demo --cluster 3 --print make-san".split(' ')).success()?;
    host.is_clean("plinth-demo")?;

    let demo = Demo::launch(&host, "bare", &["3", "--bare"])?.ready()?;
    let hosts = demo.status()?.hosts;
    let addresses = hosts.iter().map(|info| format!("{}={}", info.name.to_uppercase(), info.address));
    let script = host.command("env").args(addresses).args(["SITE=10.77.2.200", "SOURCE=10.77.2.201"]);

    script.args(["SSH=plinth demo --dir bare on", "sh", "make-san"]).success()?;
    wait_for_responses(&demo, "10.77.2.200", &["web1", "web2", "web3"])?;
    demo.on("web1", "echo both > /srv/mirror/file").success()?;

    let read = demo.on("web2", "drbdadm role r0; cat /srv/mirror/file").success()?.stdout;
    ensure!(read == "Primary/Primary\nboth\n", "web2 printed {read:?}");
    Ok(())
}

fn two(scratch: &Path) -> Result<()> {
    let demo = Demo::start(scratch, 2)?;
    let status: DemoStatus = demo.status()?;
    ensure!(status.directors == ["web1"] && status.problems.is_empty(), "{status:?}");
    ensure!(status.user == "admin" && status.password.len() == 16, "{status:?}");

    for host in &status.hosts {
        let metrics =
            demo.on(&host.name, &format!("curl -fsS http://{}/metrics", host.metrics)).success()?.stdout;
        ensure!(metrics.contains("plinth_degraded"), "the metrics of {}: {metrics}", host.name);
        let page = demo.user_host.command("curl").args(["-fsSk", &host.page]).success()?.stdout;
        ensure!(page.contains("<html"), "the web UI of {}: {page}", host.name);
    }

    demo.verb("kill web2").success()?;
    demo.on("web1", "echo alone > /srv/mirror/file; sync /srv/mirror/file").success()?;
    demo.verb("start web2").success()?;
    demo.wait_until_healthy()?;

    let read = demo.on("web2", "cat /srv/mirror/file").success()?.stdout;
    ensure!(read == "alone\n", "web2 reads {read:?}");
    wait_for_responses(&demo, &status.address.to_string(), &["web1", "web2"])
}
