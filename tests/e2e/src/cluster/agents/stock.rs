//! Tests Debian's unmodified agents. A volume group, its file system, a target with a LUN, an address and nginx move as one
//! group, and Pacemaker's Stateful is promoted according to its own scores.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use base::Root;
use ha_conf::rm::Role::{Promoted, Started};
use interop::apt;
use interop::star_network::{Host, NON_MEMBER};
use testkit::command::TestCommand;

use super::fixture::{AgentCluster, NODES};
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::WAIT_TIMEOUT;
use crate::raw_initiator::RawInitiator;

const ADDRESS: &str = "10.79.0.60";
const IQN: &str = "iqn.2026-11.org.plinth.e2e:stock";
const AGENTS: &[&str] = &[
    "heartbeat/IPaddr2",
    "heartbeat/Filesystem",
    "heartbeat/LVM-activate",
    "heartbeat/iSCSITarget",
    "heartbeat/iSCSILogicalUnit",
    "heartbeat/nginx",
    "pacemaker/Stateful",
];

const SERVICES: &str = r#"
<group id="san" resource-stickiness="100">
  <primitive id="san-group" agent="ocf:heartbeat:LVM-activate"><params vgname="web" vg_access_mode="system_id"/></primitive>
  <primitive id="san-files" agent="ocf:heartbeat:Filesystem">
    <params device="/dev/web/data" directory="DIR/web" fstype="ext4" force_unmount="safe"/></primitive>
  <primitive id="san-address" agent="ocf:heartbeat:IPaddr2"><params ip="ADDRESS" cidr_netmask="24" arp_count="1"/></primitive>
  <primitive id="san-target" agent="ocf:heartbeat:iSCSITarget"><params implementation="tgt" iqn="IQN" tid="7" allowed_initiators="ALL"/></primitive>
  <primitive id="san-lun" agent="ocf:heartbeat:iSCSILogicalUnit">
    <params implementation="tgt" target_iqn="IQN" lun="1" path="DIR/lun" scsi_sn="stock1"/></primitive>
  <primitive id="san-server" agent="ocf:heartbeat:nginx">
    <params configfile="DIR/web/nginx.conf" httpd="STOCK/usr/sbin/nginx"/><op name="monitor" interval="1s" timeout="60s"/></primitive>
</group>
<location rsc="san" node="web1" score="10"/>
<clone id="states" promotable="1"><primitive id="state" agent="ocf:pacemaker:Stateful"/></clone>"#;

const NGINX: &str = "user root;
pid DIR/web/nginx.pid;
error_log DIR/web/error.log;
events {}
http {
  access_log off;
  client_body_temp_path DIR/web/t; proxy_temp_path DIR/web/t; fastcgi_temp_path DIR/web/t; uwsgi_temp_path DIR/web/t; scgi_temp_path DIR/web/t;
  server {
    listen 8080;
    root DIR/web;
  }
}
";

/// A wrapper script that gives an agent the environment it would have if it were installed.
const AGENT_WRAPPER: &str = r#"export PATH="$HA_SBIN_DIR:DIR/bin:OURS:$PATH" HA_BIN=STOCK/usr/libexec/heartbeat
export LD_LIBRARY_PATH=STOCK/usr/lib/$(uname -m)-linux-gnu:STOCK/lib/$(uname -m)-linux-gnu:STOCK/usr/lib
exec STOCK/usr/lib/ocf/resource.d/AGENT "$@""#;

fn write_script(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("the script's path has no parent directory")?)?;
    fs::write(path, format!("#!/bin/sh\n{text}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

fn prepare(env: &ClusterEnv, pair: &AgentCluster<'_>, stock: &Path) -> Result<()> {
    let substitutions = [("DIR", &*pair.dir), ("STOCK", stock), ("OURS", &env.programs.dir)];
    let substitute = |text: &str| {
        // Replace whole words only, so that `HA_SBIN_DIR` is preserved.
        let text = text.replace("_DIR", "\0").replace("IQN", IQN).replace("ADDRESS", ADDRESS);
        substitutions
            .iter()
            .fold(text, |text, (word, path)| text.replace(word, &path.to_string_lossy()))
            .replace('\0', "_DIR")
    };

    // Stub out systemctl, because LVM-activate would otherwise add a dependency to the host's real systemd.
    write_script(&pair.dir.join("bin/systemctl"), "echo After=blk-availability.service")?;
    for id in NODES {
        let ocf = pair.on(id).node.root().join("usr/lib/ocf");
        for agent in AGENTS {
            write_script(
                &ocf.join("resource.d").join(agent),
                &substitute(&AGENT_WRAPPER.replace("AGENT", agent)),
            )?;
        }

        symlink(stock.join("usr/lib/ocf/lib"), ocf.join("lib"))?;
        symlink("../../lib/heartbeat/ocf-shellfuncs", ocf.join("resource.d/heartbeat/.ocf-shellfuncs"))?;
    }

    for agent in AGENTS.iter().map(|agent| format!("ocf:{}", agent.replace('/', ":"))) {
        let described = ha_engine::agents::describe(&Root::new(pair.on(1).node.root()), &agent)
            .map_err(anyhow::Error::msg)?;
        ensure!(agent.ends_with(&described.name) && !described.parameters.is_empty(), "{described:?}");
    }

    let content = pair.dir.join("content");
    fs::create_dir(&content)?;
    fs::write(content.join("nginx.conf"), substitute(NGINX))?;
    fs::write(content.join("page"), "from the volume")?;
    pair.create_volume_group("web", "--systemid=web1", &content)?;
    pair.create_disk("lun", 4)?;

    pair.configure(&substitute(SERVICES))
}

/// Asserts that a client reaches every resource on node `id`, and that nothing is left on the other node.
fn assert_serves_on(env: &ClusterEnv, pair: &AgentCluster<'_>, id: u8) -> Result<()> {
    let status = pair.wait_for_role("san-", Started, &[&format!("web{id}")])?;
    ensure!(
        status.instances.iter().filter(|one| one.resource.starts_with("san-")).count() == 6,
        "{status:#?}"
    );

    let page = env.star.run_in_namespace(NON_MEMBER, || {
        let mut server = TcpStream::connect((ADDRESS, 8080))?;
        let mut page = String::new();
        server.set_read_timeout(Some(WAIT_TIMEOUT))?;
        server.write_all(b"GET /page HTTP/1.0\r\n\r\n")?;
        server.read_to_string(&mut page)?;

        let unit = TestCommand::new("iscsi-inq").args([
            "-e",
            "1",
            "-c",
            "128",
            &format!("iscsi://{ADDRESS}/{IQN}/1"),
        ]);

        Ok(page + &unit.success()?.stdout)
    })?;

    ensure!(page.contains("from the volume") && page.contains("stock1"), "{page}");
    let other = pair.on(3 - id);
    let left =
        ["ip -o addr", "tgtadm --op show --mode target", "plinth devices"].map(|command| other.ok(command));
    let left = left.into_iter().collect::<Result<String>>()?;

    ensure!(![ADDRESS, IQN, "/dev/web/data"].iter().any(|text| left.contains(text)), "{left}");
    Ok(())
}

fn check_promotion_by_scores(pair: &AgentCluster<'_>) -> Result<()> {
    let status = pair.wait_for_role("state", Started, &["web1", "web2"])?;
    let first =
        status.instances.iter().find(|one| one.role == Some(Promoted)).context("no instance is promoted")?;
    let (high, low) = if first.node == "web1" { (1, 2) } else { (2, 1) };
    let scores =
        [pair.on(high).ok("crm_attribute -p state -G -q")?, pair.on(low).ok("crm_master -r state -G")?];

    ensure!(scores == ["10\n", "scope=status name=master-state value=5\n"], "{scores:?}");
    let name = pair.on(low).ok("crm_node -n")?;
    pair.on(low).ok(&format!("crm_attribute --promotion=state -N {} -v 1000", name.trim()))?;
    pair.on(high).ok("crm_master -r state -D")?;
    pair.wait_for_role("state", Promoted, &[&format!("web{low}")])?;

    let state = fs::read_to_string(pair.on(low).node.root().join("run/Stateful-state.state"))?;
    ensure!(state == "Promoted\n" && pair.on(1).ok("crm_node -l")? == "1 web1 member\n2 web2 member\n");

    for (invalid, code) in
        [("-n color -v red", 3), ("-p state -N nowhere -v 1", 1), ("-p state -v much", 64), ("-p -G", 64)]
    {
        let output = pair.on(1).run(&format!("crm_attribute {invalid}"))?;
        ensure!(output.code == Some(code), "{invalid}: {:?} {}", output.code, output.text());
    }
    Ok(())
}

/// Kills the nginx servers that the nodes started in the test's network namespaces.
fn kill_servers(env: &ClusterEnv) -> Result<()> {
    for id in NODES {
        let all =
            TestCommand::new("ip").args(["netns", "pids", &env.star.namespace(Host(id))]).success()?.stdout;
        for pid in all
            .lines()
            .filter(|pid| fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"nginx\n"))
        {
            TestCommand::new("kill").args(["-9", pid]).output()?;
        }
    }
    Ok(())
}

/// The address stops after the LUN. The session must end before a command can find the LUN missing.
fn move_with_a_session(env: &ClusterEnv, pair: &AgentCluster<'_>) -> Result<()> {
    let portal = format!("{ADDRESS}:3260").parse()?;
    let mut session = env.star.run_in_namespace(NON_MEMBER, || RawInitiator::login(portal, 1, IQN))?;
    session.clear_unit_attentions(1)?;

    let client = std::thread::spawn(move || {
        while let Ok(reply) = session.sync(1) {
            reply.expect_good()?;
        }
        Ok(())
    });

    pair.cluster.show(1, "clusvcadm -r san -m web2")?;
    client.join().ok().context("the client panicked")?
}

fn run_scenario(env: &ClusterEnv, pair: &mut AgentCluster<'_>, stock: &Path) -> Result<()> {
    prepare(env, pair, stock)?;
    assert_serves_on(env, pair, 1)?;

    check_promotion_by_scores(pair).context("a promotable clone")?;
    move_with_a_session(env, pair)?;
    assert_serves_on(env, pair, 2)?;

    pair.assert_no_failures()?;
    kill_servers(env)?;
    testkit::wait::until(WAIT_TIMEOUT, "the monitor detects that nginx has stopped", || {
        Ok(pair.status()?.failures.pop())
    })?;
    assert_serves_on(env, pair, 2).context("after nginx was killed")?;

    NODES.into_iter().try_for_each(|id| pair.cluster.member_mut(id).node.stop())?;
    ensure!(pair.cluster.fence_requests()?.is_empty(), "a node was fenced");
    Ok(())
}

/// Runs all checks of Debian's agents.
pub fn all(env: &ClusterEnv) -> Result<()> {
    apt::require(&[("gawk", "gawk"), ("psmisc", "fuser"), ("procps", "pgrep"), ("kmod", "modprobe")])?;
    let stock = apt::unpacked(&["resource-agents", "pacemaker-resource-agents", "nginx"], |root| {
        let programs = ["usr/sbin/nginx", "usr/libexec/heartbeat/send_arp"].map(|program| root.join(program));
        let found =
            TestCommand::new("ldd").args(programs).env("LD_LIBRARY_PATH", apt::libraries(root)?).output()?;
        Ok(found.ok() && !found.stdout.contains("not found"))
    })?;

    let mut pair = AgentCluster::start(env, "stock")?;
    let result = run_scenario(env, &mut pair, &stock);

    // Kill the servers before the nodes stop, because the servers use the nodes' file system.
    result.and(kill_servers(env))
}
