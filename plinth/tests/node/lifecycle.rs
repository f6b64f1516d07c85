//! Tests of daemon startup and shutdown.

use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::process::{Command, Stdio};
use std::time::Instant;

use testkit::wait::wait_for_value;

use crate::rig::{Rig, exists, text};

#[test]
fn daemon_starts_stops_and_restarts_after_a_kill() {
    let mut rig = Rig::new();
    let no_daemon = rig.try_run(&["status"]);
    assert_eq!(no_daemon.status.code(), Some(20), "{}", text(&no_daemon));
    assert!(text(&no_daemon).contains("cannot connect to the node daemon"), "{}", text(&no_daemon));
    rig.start(&[]);
    let status = rig.json(&["status"]);
    for (engine, file) in
        [("target", "targets.conf"), ("initiator", "initiatorname.iscsi"), ("replicator", "drbd.conf")]
    {
        let engines = status["engines"].as_array().unwrap();
        let state = engines.iter().find(|e| e["engine"] == engine).unwrap();
        assert_eq!(state["running"], false, "{status}");
        assert!(state["why"].as_str().unwrap().contains(file), "{status}");
    }
    assert_eq!(status["degraded"].as_array().unwrap().len(), 0, "{status}");
    let second = rig.try_run(&["plinthd", "--foreground"]);
    assert_eq!(second.status.code(), Some(1));
    assert!(text(&second).contains("another daemon is already running (pid"), "{}", text(&second));
    let refused = rig.try_run(&["iscsiadm", "-m", "session"]);
    assert!(!refused.status.success() && !text(&refused).is_empty());

    // Killing the daemon releases its lock, and the next daemon replaces the leftover files.
    rig.stop_with_signal("KILL");
    assert!(exists(&rig.path("run/plinth/control")));
    rig.start(&[]);
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
    assert!(!exists(&rig.path("run/plinth/control")) && !exists(&rig.path("run/plinth/plinthd.pid")));
}

#[test]
fn status_of_a_fresh_host_or_a_witness_names_no_unused_subsystem() {
    let lines =
        |rig: &Rig| Vec::from_iter(text(&rig.try_run(&["status"])).lines().skip(1).map(str::to_owned));
    let mut rig = Rig::new();
    rig.start(&[]);
    assert_eq!(lines(&rig), [""; 0]);

    rig.stop_with_signal("TERM");
    rig.run(&["keygen"]);
    std::fs::create_dir(rig.path("/etc/cluster/keys")).unwrap();
    std::fs::rename(rig.path("/etc/cluster/key"), rig.path("/etc/cluster/keys/web")).unwrap();
    let address = format!("127.0.0.1:{}", testkit::ports::reserve_port());
    rig.start(&["--witness", &address]);

    let heading = format!("Witness at {address}");
    assert_eq!(lines(&rig), ["  witness    running", "", &heading, "  web: no node has the vote"]);
}

#[test]
fn subsystems_start_when_their_config_appears() {
    let mut rig = Rig::new();
    rig.start(&[]);

    let image = rig.image("disk.img", 16);
    let conf = |extra_lines: &str| {
        format!("<target iqn.2026-01.com.example:t>\n backing-store {image}\n{extra_lines}</target>\n")
    };

    rig.write("/etc/tgt/targets.conf", &conf(""));
    rig.signal("HUP");
    wait_for_value("the target", || {
        let status = rig.json(&["status"]);
        (status["target"]["targets"][0]["units"][0]["path"] == image.as_str()).then_some(())
    });

    let show = rig.run(&["tgtadm", "--mode", "target", "--op", "show"]);
    assert!(show.contains("iqn.2026-01.com.example:t"), "{show}");

    // tgtadm stops the target but not the daemon. SIGHUP restarts the target.
    rig.run(&["tgtadm", "--mode", "target", "--op", "delete", "--tid", "1", "--force"]);
    rig.run(&["tgtadm", "--mode", "system", "--op", "delete"]);

    let status = wait_for_value("the target to stop", || {
        Some(rig.json(&["status"])).filter(|s| s["target"].is_null() && s["degraded"][0].is_string())
    });
    assert!(status["degraded"][0].as_str().unwrap().contains("stopped by tgtadm"), "{status}");

    rig.signal("HUP");
    wait_for_value("the target to restart", || {
        (rig.json(&["status"])["target"]["targets"][0]["tid"] == 1).then_some(())
    });

    // A LUN whose backing file is missing at startup comes online when the file reappears.
    rig.stop_with_signal("KILL");
    std::fs::rename(&image, rig.path("away.img")).unwrap();
    rig.start(&[]);

    let missing = || rig.json(&["status"])["target"]["targets"][0]["units"][0]["missing"].as_bool();
    assert_eq!(missing(), Some(true));

    std::fs::rename(rig.path("away.img"), &image).unwrap();
    wait_for_value("the LUN to come online", || (missing() == Some(false)).then_some(()));
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn daemon_forks_to_the_background_once_ready() {
    let rig = Rig::new();

    // This returns only if neither the daemon nor its HTTP process keeps the pipes open.
    let started = rig.command(&["plinthd", "--web", "0"]).output().unwrap();
    assert!(started.status.success(), "{}", text(&started));

    // The daemon must be ready when the command returns, so do not wait.
    let pid = rig.json(&["status"])["pid"].as_u64().unwrap().to_string();
    assert_eq!(std::fs::read_to_string(rig.path("run/plinth/plinthd.pid")).unwrap().trim(), pid);

    crate::rig::tool("kill", &[&pid]);
    wait_for_value("the daemon to exit", || (!exists(&rig.path("run/plinth/plinthd.pid"))).then_some(()));
}

/// Imitates what systemd does for a unit with Type=notify, WatchdogSec= and socket activation.
#[test]
fn socket_activation_and_sd_notify_work() {
    let rig = Rig::new();
    rig.write("/etc/tgt/targets.conf", "");
    std::fs::create_dir_all(rig.path("run/plinth")).unwrap();

    let socket = UnixListener::bind(rig.path("run/plinth/control")).unwrap();
    let notify_socket = UnixDatagram::bind(rig.path("notify")).unwrap();
    notify_socket.set_read_timeout(Some(std::time::Duration::from_secs(120))).unwrap();

    // A command issued before the daemon starts waits for its reply instead of failing.
    let early = rig.command(&["status", "--json"]).stdout(Stdio::piped()).spawn().unwrap();

    // The shell passes the socket on the descriptor that a supervisor would use, then execs the daemon.
    let script =
        "exec 3<&0; LISTEN_FDS=1 LISTEN_PID=$$ exec \"$0\" plinthd --foreground --iscsi portal=127.0.0.1:$1";
    let mut daemon = Command::new("sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_plinth"), &rig.port.to_string()])
        .env("PLINTH_ROOT", rig.root.dir())
        .env("NOTIFY_SOCKET", rig.path("notify"))
        .env("WATCHDOG_USEC", "1000000")
        .stdin(OwnedFd::from(socket))
        .stderr(Stdio::null())
        .spawn()
        .unwrap();

    let wait_for = |prefix: &str| {
        let mut buf = [0; 4096];
        loop {
            match notify_socket.recv(&mut buf) {
                Ok(len) if buf[..len].starts_with(prefix.as_bytes()) => return,
                Ok(_) => {}
                // If the process is briefly stopped during a receive that has a timeout, the kernel returns EINTR instead of
                // restarting the receive.
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Err(e) => panic!("waiting for {prefix}: {e}"),
            }
        }
    };

    wait_for("READY=1");
    assert!(early.wait_with_output().unwrap().status.success());

    wait_for("STATUS=");
    wait_for("WATCHDOG=1");

    // For the first few seconds, the target waits for a file that is in use. The target's state is unavailable during that time.
    let image = std::fs::File::open(rig.image("disk.img", 1)).unwrap();
    image.lock().unwrap();
    rig.run(&["tgtadm", "--mode", "target", "--op", "new", "--tid", "1", "-T", "iqn.2026-01.com.example:t"]);

    let new = ["tgtadm", "--mode", "logicalunit", "--op", "new", "--tid", "1", "--lun", "1", "-b"];
    let mut slow = rig.command(&new).arg(rig.path("disk.img")).stderr(Stdio::null()).spawn().unwrap();
    let started_at = Instant::now();
    let mut pings = 0;

    while slow.try_wait().unwrap().is_none() {
        wait_for("WATCHDOG=1");
        pings += 1;
    }

    assert!(pings + 1 >= started_at.elapsed().as_secs(), "{pings} in {:?}", started_at.elapsed());
    crate::rig::tool("kill", &[&daemon.id().to_string()]);
    wait_for("STOPPING=1");
    assert!(daemon.wait().unwrap().success());
    assert!(exists(&rig.path("run/plinth/control")), "the daemon must not remove the supervisor's socket");
}
