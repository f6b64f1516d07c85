//! Tests of administrative commands and configuration changes.

use anyhow::{Result, ensure};
use ha_services::manager::api::PreviewRequest;

use super::fixture::{ServiceFixture, domains, prefers, primitive, service};
use crate::cluster::ClusterEnv;
use crate::cluster::fencing::assert_contains;
use crate::cluster::fixture::ClusterSpec;
use crate::cluster::log::now;

pub fn all(env: &ClusterEnv) -> Result<()> {
    let mut fixture = ServiceFixture::start(env, "commands", ClusterSpec::nodes(3))?;
    fixture.step("clusvcadm", |fixture| clusvcadm(fixture))?;
    fixture.step("a failed move leaves no constraint behind", |fixture| failed_move(fixture))?;
    fixture.step("a move's constraint is shown as a notice, and expires automatically", |fixture| {
        move_constraint_expires(fixture)
    })?;
    fixture.step("new parameters restart a resource, and a removed resource stops", |fixture| {
        parameter_changes(fixture)
    })?;
    fixture.step("an instance joins a clone that another one depends on", |fixture| interleaving(fixture))?;
    fixture.step("the owner of a frozen service dies", frozen_service_loses_owner)?;

    fixture.step("an unmanaged resource does not silently block a shutdown", unmanaged_resource_in_shutdown)
}

fn clusvcadm(fixture: &ServiceFixture) -> Result<()> {
    fixture.reset_with_config(&(domains(&[1, 2]) + &service("web", "domain=\"back\" autostart=\"0\"")))?;
    let up1 = "up web 1";
    let up2 = "up web 2";
    let down1 = "down web 1";
    let down2 = "down web 2";
    let calls: [(u8, &str, i32, &str, &[&str]); 20] = [
        (1, "clustat -s web", 119, "(none)", &[]),
        (2, "clusvcadm -e web", 0, "Success\nservice:web is now running on web2\n", &[up2]),
        (3, "clusvcadm -e web", 0, "Service is already running", &[]),
        (3, "clusvcadm -r web -m web3", 241, "Service not runnable", &[]),
        (3, "clusvcadm -r web", 0, "service:web is now running on web1\n", &[down2, up1]),
        (3, "clusvcadm -r web -m web2", 0, "service:web is now running on web2\n", &[down1, up2]),
        (1, "clusvcadm -R web", 0, "Success", &[down2, up2]),
        (1, "clusvcadm -Z web", 0, "Success", &[]),
        (1, "clusvcadm -d web", 245, "Failure: Service is frozen", &[]),
        (1, "clusvcadm -U web", 0, "Success", &[]),
        (1, "clusvcadm -s web", 0, "Success", &[down2]),
        (1, "clustat -s web", 110, "(web2)", &[]),
        (1, "clusvcadm -l", 0, "Resource groups locked", &[]),
        (1, "clusvcadm -e web", 255, "Failure", &[]),
        (1, "clusvcadm -S", 0, "Resource groups locked", &[]),
        (2, "clusvcadm -u", 0, "Resource groups unlocked", &[]),
        (3, "clusvcadm -e web", 0, "service:web is now running on web1\n", &[up1]),
        (2, "clusvcadm -d web", 0, "Success", &[down1]),
        (2, "clusvcadm -e web -F", 0, "service:web is now running on web1\n", &[up1]),
        (2, "clusvcadm -e zork", 252, "Service does not exist", &[]),
    ];

    for (at, command, code, expected, actions) in calls {
        assert_contains(&fixture.run_expecting(at, command, code)?.stdout, &[expected])?;
        fixture.expect_actions(at, actions)?;
    }
    Ok(())
}

fn failed_move(fixture: &ServiceFixture) -> Result<()> {
    fixture.reset_with_config(
        &(primitive("db", "resource-stickiness=\"100\"", "")
            + &prefers("db", &[1])
            + "<node name=\"web3\" standby=\"1\"/>"),
    )?;

    fixture.inject_fault("db.2.start", "printf 'ocf-exit-reason:no \\033[2Jdisk\\n' >&2; exit 1")?;
    let output = fixture.run_expecting(3, "clusvcadm -r db -m web2", 239)?;
    assert_contains(&output.stderr, &["db start on web2 returned 'error' (no"])?;

    fixture.expect_actions(3, &["down db 1", "up db 2", "down db 2", "up db 1"])?;
    let text = fixture.cluster.show(1, "crm_mon -1f")?;
    assert_contains(&text, &["Started web1", "Failed Resource Actions:\n  * db start on web2"])?;
    ensure!(
        !text.contains("is kept") && !(text + &output.stderr).contains('\x1b'),
        "a constraint remains, or the agent's escape sequence was printed"
    );

    fixture.clear_fault("db.2.start")?;
    fixture.run_expecting(1, "clusvcadm -c db", 0)?;
    fixture.expect_actions(1, &[])
}

fn move_constraint_expires(fixture: &ServiceFixture) -> Result<()> {
    let with = |more: &str| {
        let left =
            format!("<location id=\"cli-prefer-db\" rsc=\"db\" node=\"web2\" score=\"INFINITY\" {more}/>");
        primitive("db", "", "") + &prefers("db", &[1]) + &left
    };

    fixture.configure(1, &with(""))?;
    fixture.expect_actions(1, &["down db 1", "up db 2"])?;

    let text = fixture.cluster.show(3, "crm_mon -1")?;
    ensure!(text.starts_with("Notices:\n  * db is kept on web2 by cli-prefer-db"), "{text}");

    fixture.configure(1, &with(&format!("expires=\"{}\"", now().as_secs() + 2)))?;
    fixture.wait_until_running_on("db", &[1])?;
    fixture.expect_actions(1, &["down db 2", "up db 1"])
}

fn parameter_changes(fixture: &ServiceFixture) -> Result<()> {
    let member = |id: &str, value: &str| primitive(id, "", &format!("<params value=\"{value}\"/>"));
    let group = |members: &[String]| {
        format!("<group id=\"all\">{}</group>{}", members.concat(), prefers("all", &[2]))
    };
    let a = member("a", "x");
    let c = member("c", "x");

    fixture.reset_with_config(&group(&[a.clone(), member("b", "old"), c.clone()]))?;
    fixture.configure(1, &group(&[a.clone(), member("b", "new"), c.clone()]))?;
    fixture.expect_actions(1, &["down c 2 x", "down b 2 old", "up b 2 new", "up c 2 x"])?;

    let invalid = fixture.draft(&group(&[a.clone(), member("b", "new"), c.replace("<params", "<parms")]))?;
    assert_contains(&fixture.run_expecting(1, &format!("ccs_tool update {invalid}"), 1)?.text(), &["parms"])?;

    fixture.expect_actions(1, &[])?;
    fixture.configure(1, &group(&[a, member("b", "new")]))?;
    fixture.expect_actions(1, &["down c 2 x"])
}

fn interleaving(fixture: &ServiceFixture) -> Result<()> {
    let clones = |interleave: u8, standby: u8| {
        format!(
            "<node name=\"web3\" standby=\"{standby}\"/><clone id=\"lower\">{}</clone>\
             <clone id=\"upper\" interleave=\"{interleave}\">{}</clone><order first=\"lower\" then=\"upper\"/>",
            primitive("each-lower", "", ""),
            primitive("each-upper", "", "")
        )
    };

    fixture.reset_with_config(&clones(1, 1))?;
    fixture.configure(1, &clones(1, 0))?;
    fixture.expect_actions(1, &["up each-lower 3", "up each-upper 3"])?;
    fixture.configure(1, &clones(0, 1))?;
    fixture.new_journal_lines()?;

    let warned = fixture.cluster.member(1).run(&format!("rg_test test {}", fixture.draft(&clones(0, 0))?))?;
    assert_contains(&warned.stderr, &["upper restarts on all nodes", "interleave=\"1\""])?;

    let steps: Vec<Vec<String>> = fixture.request(
        2,
        "services.preview",
        &PreviewRequest { text: Some(fixture.text(&clones(0, 0))), request: None },
    )?;

    let previewed = steps
        .concat()
        .iter()
        .filter(|step| step.to_lowercase().contains("stop") && step.contains("each-upper"))
        .count();

    fixture.expect_actions(1, &[])?;
    fixture.configure(1, &clones(0, 0))?;

    let stops =
        fixture.new_journal_lines()?.iter().filter(|line| line.starts_with("down each-upper")).count();
    ensure!((previewed, stops) == (2, 2), "{stops} instances stopped, and the preview was {steps:?}");
    Ok(())
}

fn frozen_service_loses_owner(fixture: &mut ServiceFixture) -> Result<()> {
    fixture.reset_with_config(&(domains(&[3, 2, 1]) + &service("cold", "domain=\"stay\"")))?;
    fixture.run_expecting(1, "clusvcadm -Z cold", 0)?;

    let since = fixture.cluster.kill(3)?.at;
    fixture.cluster.wait_until_settled(&[1, 2])?;
    fixture.expect_actions(1, &["off - 3"])?;

    let output = fixture.cluster.member(1).run("clustat")?;
    assert_contains(&output.text(), &["[Z]", "Notice: service:cold is frozen"])?;

    fixture.cluster.member(1).wait_for_log(since, &["service:cold is frozen"])?;
    fixture.run_expecting(2, "clusvcadm -U cold", 0)?;
    fixture.expect_actions(1, &["up cold 2"])?;
    fixture.boot(&[3])?;

    fixture.expect_actions(3, &[])
}

fn unmanaged_resource_in_shutdown(fixture: &mut ServiceFixture) -> Result<()> {
    let group = |managed: u8| {
        let second = primitive("second", &format!("is-managed=\"{managed}\""), "");
        format!(
            "<group id=\"pair\">{}{second}</group>{}",
            primitive("first", "", ""),
            prefers("pair", &[3, 2])
        )
    };

    fixture.reset_with_config(&group(1))?;
    fixture.configure(1, &group(0))?;

    let since = fixture.stop(3)?;
    fixture.cluster.member(3).wait_for_log(
        since,
        &["these services keep running", "pair", "make them managed again", "plinth service release web3"],
    )?;

    fixture.expect_actions(1, &[])?;
    fixture.wait_for_output(
        1,
        "crm_mon -1",
        &[0],
        &["plinth service release web3", "Started web3 (unmanaged)"],
    )?;

    fixture.configure(1, &group(1))?;
    fixture.expect_actions(1, &[])?;

    // The first remedy: restart the node with the resource managed.
    fixture.boot(&[3])?;
    fixture.wait_until_idle(3)?;
    fixture.stop(3)?;
    fixture.wait_until_running_on("second", &[2])?;
    fixture.expect_actions(1, &["down second 3", "down first 3", "up first 2", "up second 2"])?;

    // The second remedy: power the node off and release it.
    fixture.boot(&[3])?;
    fixture.wait_until_running_on("second", &[3])?;
    fixture.configure(1, &group(0))?;
    fixture.stop(3)?;
    fixture.configure(1, &group(1))?;
    fixture.power_off(3)?;
    fixture.new_journal_lines()?;
    fixture.run_expecting(1, "plinth service release web3", 0)?;

    fixture.expect_actions(1, &["up first 2", "up second 2"])
}
