//! Tests of administrative commands and configuration changes.

use anyhow::{Result, ensure};
use ha_manager::api::PreviewRequest;

use super::fixture::{ServiceFixture, domains, prefers, primitive, service};
use crate::cluster::ClusterEnv;
use crate::cluster::fencing::has;
use crate::cluster::log::now;

pub fn all(world: &ClusterEnv) -> Result<()> {
    let mut site = ServiceFixture::start(world, "commands", 3, "")?;
    site.step("clusvcadm", |site| clusvcadm(site))?;
    site.step("a move that fails leaves nothing behind", |site| failed_move(site))?;
    site.step("what a move has left is said on top, and ends by itself", |site| expiring(site))?;
    site.step("new parameters restart a resource, and one that is taken out stops", |site| changes(site))?;
    site.step("an instance joins a clone that another one depends on", |site| interleaving(site))?;
    site.step("the owner of a frozen service dies", frozen)?;
    site.step("a resource that is not managed holds up no shutdown in silence", unmanaged)
}

fn clusvcadm(site: &ServiceFixture) -> Result<()> {
    site.begin(&(domains(&[1, 2]) + &service("web", "domain=\"back\" autostart=\"0\"")))?;
    let (up1, up2, down1, down2) = ("up web 1", "up web 2", "down web 1", "down web 2");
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
    for (at, command, code, words, done) in calls {
        has(&site.ends(at, command, code)?.stdout, &[words])?;
        site.did(at, done)?;
    }
    Ok(())
}

fn failed_move(site: &ServiceFixture) -> Result<()> {
    site.begin(
        &(primitive("db", "resource-stickiness=\"100\"", "")
            + &prefers("db", &[1])
            + "<node name=\"web3\" standby=\"1\"/>"),
    )?;
    site.fault("db.2.start", "printf 'ocf-exit-reason:no \\033[2Jdisk\\n' >&2; exit 1")?;
    let said = site.ends(3, "clusvcadm -r db -m web2", 239)?;
    has(&said.stderr, &["db start on web2 returned 'error' (no"])?;
    site.did(3, &["down db 1", "up db 2", "down db 2", "up db 1"])?;
    let text = site.cluster.show(1, "crm_mon -1f")?;
    has(&text, &["Started web1", "Failed Resource Actions:\n  * db start on web2"])?;
    ensure!(
        !text.contains("is kept") && !(text + &said.stderr).contains('\x1b'),
        "a constraint, or the agent's escape"
    );
    site.mend("db.2.start")?;
    site.ends(1, "clusvcadm -c db", 0)?;
    site.did(1, &[])
}

fn expiring(site: &ServiceFixture) -> Result<()> {
    let with = |more: &str| {
        let left =
            format!("<location id=\"cli-prefer-db\" rsc=\"db\" node=\"web2\" score=\"INFINITY\" {more}/>");
        primitive("db", "", "") + &prefers("db", &[1]) + &left
    };
    site.configure(1, &with(""))?;
    site.did(1, &["down db 1", "up db 2"])?;
    let text = site.cluster.show(3, "crm_mon -1")?;
    ensure!(text.starts_with("Notices:\n  * db is kept on web2 by cli-prefer-db"), "{text}");
    site.configure(1, &with(&format!("expires=\"{}\"", now().as_secs() + 2)))?;
    site.runs("db", &[1])?;
    site.did(1, &["down db 2", "up db 1"])
}

fn changes(site: &ServiceFixture) -> Result<()> {
    let member = |id: &str, value: &str| primitive(id, "", &format!("<params value=\"{value}\"/>"));
    let group = |members: &[String]| {
        format!("<group id=\"all\">{}</group>{}", members.concat(), prefers("all", &[2]))
    };
    let (a, c) = (member("a", "x"), member("c", "x"));
    site.begin(&group(&[a.clone(), member("b", "old"), c.clone()]))?;
    site.configure(1, &group(&[a.clone(), member("b", "new"), c.clone()]))?;
    site.did(1, &["down c 2 x", "down b 2 old", "up b 2 new", "up c 2 x"])?;
    let mistaken = site.draft(&group(&[a.clone(), member("b", "new"), c.replace("<params", "<parms")]))?;
    has(&site.ends(1, &format!("ccs_tool update {mistaken}"), 1)?.text(), &["parms"])?;
    site.did(1, &[])?;
    site.configure(1, &group(&[a, member("b", "new")]))?;
    site.did(1, &["down c 2 x"])
}

fn interleaving(site: &ServiceFixture) -> Result<()> {
    let clones = |interleave: u8, standby: u8| {
        format!(
            "<node name=\"web3\" standby=\"{standby}\"/><clone id=\"lower\">{}</clone>\
             <clone id=\"upper\" interleave=\"{interleave}\">{}</clone><order first=\"lower\" then=\"upper\"/>",
            primitive("each-lower", "", ""),
            primitive("each-upper", "", "")
        )
    };
    site.begin(&clones(1, 1))?;
    site.configure(1, &clones(1, 0))?;
    site.did(1, &["up each-lower 3", "up each-upper 3"])?;
    site.configure(1, &clones(0, 1))?;
    site.news()?;
    let warned = site.cluster.member(1).run(&format!("rg_test test {}", site.draft(&clones(0, 0))?))?;
    has(&warned.stderr, &["upper restarts on all nodes", "interleave=\"1\""])?;
    let steps: Vec<Vec<String>> = site.ask(
        2,
        "services.preview",
        &PreviewRequest { text: Some(site.text(&clones(0, 0))), wish: None },
    )?;
    let foreseen = steps
        .concat()
        .iter()
        .filter(|step| step.to_lowercase().contains("stop") && step.contains("each-upper"))
        .count();
    site.did(1, &[])?;
    site.configure(1, &clones(0, 0))?;
    let stops = site.news()?.iter().filter(|line| line.starts_with("down each-upper")).count();
    ensure!((foreseen, stops) == (2, 2), "{stops} instances stopped, and it said beforehand {steps:?}");
    Ok(())
}

fn frozen(site: &mut ServiceFixture) -> Result<()> {
    site.begin(&(domains(&[3, 2, 1]) + &service("cold", "domain=\"stay\"")))?;
    site.ends(1, "clusvcadm -Z cold", 0)?;
    let since = site.cluster.kill(3)?.at;
    site.cluster.settles(&[1, 2])?;
    site.did(1, &["off - 3"])?;
    let said = site.cluster.member(1).run("clustat")?;
    has(&said.text(), &["[Z]", "Notice: service:cold is frozen"])?;
    site.cluster.member(1).says(since, &["service:cold is frozen"])?;
    site.ends(2, "clusvcadm -U cold", 0)?;
    site.did(1, &["up cold 2"])?;
    site.boot(&[3])?;
    site.did(3, &[])
}

fn unmanaged(site: &mut ServiceFixture) -> Result<()> {
    let group = |managed: u8| {
        let second = primitive("second", &format!("is-managed=\"{managed}\""), "");
        format!(
            "<group id=\"pair\">{}{second}</group>{}",
            primitive("first", "", ""),
            prefers("pair", &[3, 2])
        )
    };
    site.begin(&group(1))?;
    site.configure(1, &group(0))?;
    let since = site.stop(3)?;
    site.cluster
        .member(3)
        .says(since, &["go on running", "pair", "have them managed", "plinth service release web3"])?;
    site.did(1, &[])?;
    has(&site.cluster.show(1, "crm_mon -1")?, &["plinth service release web3", "Started web3 (unmanaged)"])?;
    site.configure(1, &group(1))?;
    site.did(1, &[])?;
    // The first remedy: restart the node with the resource managed.
    site.boot(&[3])?;
    site.stop(3)?;
    site.runs("second", &[2])?;
    site.did(1, &["down second 3", "down first 3", "up first 2", "up second 2"])?;
    // The second remedy: power the node off and release it.
    site.boot(&[3])?;
    site.runs("second", &[3])?;
    site.configure(1, &group(0))?;
    site.stop(3)?;
    site.configure(1, &group(1))?;
    site.power_off(3)?;
    site.news()?;
    site.ends(1, "plinth service release web3", 0)?;
    site.did(1, &["up first 2", "up second 2"])
}
