//! Replays the call sequences of programs that drive `iscsiadm`, and checks the output that they rely on.

use crate::mock_daemon::Fixture;

const A: &str = "iqn.2020-01.com.example:a";
const PORTAL: &str = "10.0.2.2:3260";

/// Runs a call that must exit with one of `codes`, and returns its stdout and stderr.
#[track_caller]
fn call(fixture: &Fixture, line: &str, codes: &[i32]) -> (String, String) {
    let (code, out, err) = fixture.run(line);
    assert!(codes.contains(&code), "{line}: {code}\n{out}{err}");
    (out, err)
}

fn set_default_discovery(fixture: &Fixture) {
    fixture.set_discovered_targets(&[(A, "10.0.2.2")]);
}

/// OpenStack's os-brick treats any output on stderr as a failure, whatever the exit code.
#[test]
fn openstack_os_brick_workflow_succeeds() {
    let fixture = Fixture::new();
    let node = format!("-m node -T {A} -p {PORTAL}");
    let (_, err) = call(&fixture, &node, &[0, 21, 255]);
    assert!(!err.is_empty(), "no record yet");

    std::fs::write(fixture.dir.path().join("etc/iscsi/iscsid.conf"), "node.starup = automatic\n").unwrap();
    let quiet = |more: &str, codes: &[i32]| {
        let (out, err) = call(&fixture, &format!("{node} {more}"), codes);
        assert_eq!(err, "", "{more}");
        out
    };

    quiet("--interface default --op new", &[0, 6]);
    quiet("--op update -n node.session.scan -v manual", &[0]);

    for (key, value) in [("authmethod", "CHAP"), ("username", "bob"), ("password", "secretsecret12")] {
        quiet(&format!("--op update -n node.session.auth.{key} -v {value}"), &[0]);
    }

    call(&fixture, "-m session", &[0, 21, 255]);
    quiet("--login", &[0, 15, 255]);
    quiet("--op update -n node.startup -v automatic", &[0]);

    let (out, err) = call(&fixture, "-m session", &[0, 21, 255]);
    assert_eq!(
        (out.as_str(), err.as_str()),
        ("tcp: [1] 10.0.2.2:3260,1 iqn.2020-01.com.example:a (non-flash)\n", "")
    );

    let login = fixture.daemon.state.lock().unwrap().logins.pop().unwrap();
    assert!(login.attach && !login.scan);

    quiet("--rescan", &[0]);
    quiet("--op update -n node.startup -v manual", &[0, 21, 255]);
    quiet("--logout", &[0, 21, 255]);
    quiet("--op delete", &[0, 21, 255]);
    assert_eq!(call(&fixture, "-m node", &[21]).0, "");
}

/// Kubernetes' csi-lib-iscsi creates a record in addition to the discovered one, and must end up with one session.
#[test]
fn kubernetes_csi_workflow_succeeds() {
    let fixture = Fixture::new();
    set_default_discovery(&fixture);

    let discovery = format!("-m discoverydb -t sendtargets -p {PORTAL} -I default");
    call(&fixture, &format!("{discovery} -o new"), &[0]);
    call(&fixture, &format!("{discovery} --discover"), &[0]);

    let node = format!("-m node -T {A} -p {PORTAL}");
    call(&fixture, &format!("{node} -I default -o new"), &[0]);

    let update = "-n node.session.auth.authmethod -v CHAP -n node.session.auth.username -v bob \
                  -n node.session.auth.password -v secretsecret12";
    call(&fixture, &format!("{node} -l"), &[0]);
    assert_eq!(
        fixture.daemon.state.lock().unwrap().sessions.len(),
        1,
        "two records must result in one session"
    );

    call(&fixture, &format!("{node} -u"), &[0]);
    call(&fixture, &format!("{node} -o update {update}"), &[0]);
    assert_eq!(call(&fixture, "-m node", &[0]).0, format!("{PORTAL},1 {A}\n"), "one record is left");

    call(&fixture, &format!("{node} -l"), &[0]);
    let state = fixture.daemon.state.lock().unwrap();
    assert_eq!(state.logins.last().unwrap().connect.account.as_ref().unwrap().user, "bob");

    drop(state);
    call(&fixture, &format!("{node} -u"), &[0]);
    call(&fixture, &format!("-m node -T {A} -o delete"), &[0]);
}

/// The kubelet copies an interface one setting at a time from its `show` output. The copy's name contains colons.
#[test]
fn kubelet_workflow_succeeds() {
    let fixture = Fixture::new();
    let shown = call(&fixture, "-m iface -I default -o show", &[0]).0;
    let copy = format!("-m iface -I {PORTAL}:volume");
    call(&fixture, &format!("{copy} -o new"), &[0]);

    for line in shown.lines().filter(|l| l.starts_with("iface.") && !l.contains("<empty>")) {
        let [key, "=", value] = line.split_whitespace().collect::<Vec<_>>()[..] else { panic!("{line}") };
        if key != "iface.iscsi_ifacename" {
            call(&fixture, &format!("{copy} -o update -n {key} -v {value}"), &[0]);
        }
    }

    call(
        &fixture,
        &format!("{copy} -o update -n iface.initiatorname -v iqn.1993-08.org.debian:01:guest"),
        &[0],
    );

    set_default_discovery(&fixture);
    let discovery = format!("-m discoverydb -t sendtargets -p {PORTAL} -I {PORTAL}:volume");
    call(&fixture, &format!("{discovery} -o new"), &[0]);
    call(&fixture, &format!("{discovery} --discover"), &[0]);
    call(&fixture, &format!("-m node -p {PORTAL} -T {A} -I {PORTAL}:volume --login"), &[0]);
    call(&fixture, &format!("-m node -p {PORTAL} -T {A} -o update -n node.startup -v manual"), &[0]);
    call(&fixture, &format!("-m node -p {PORTAL} -T {A} -I {PORTAL}:volume --logout"), &[0]);
    call(&fixture, &format!("-m node -p {PORTAL} -T {A} -I {PORTAL}:volume -o delete"), &[0]);
    call(&fixture, &format!("{copy} -o delete"), &[0]);
}

/// Ansible's open_iscsi treats a line with more than two words as an error.
#[test]
fn ansible_open_iscsi_workflow_succeeds() {
    let fixture = Fixture::new();
    call(&fixture, "--mode node", &[21]);
    set_default_discovery(&fixture);
    call(&fixture, &format!("--mode discovery --type sendtargets --portal {PORTAL}"), &[0]);

    let nodes = call(&fixture, "--mode node", &[0]).0;
    assert!(nodes.lines().all(|l| l.split_whitespace().count() == 2), "{nodes}");

    let node = format!("--mode node --targetname {A}");
    call(&fixture, "--mode session", &[21]);
    call(&fixture, &format!("{node} --op=update --name node.session.auth.authmethod --value CHAP"), &[0]);
    call(&fixture, &format!("{node} --op=update --name node.session.auth.username --value bob"), &[0]);

    call(
        &fixture,
        &format!("{node} --op=update --name node.session.auth.password --value secretsecret12"),
        &[0],
    );

    call(&fixture, &format!("{node} --login --portal {PORTAL}"), &[0]);
    assert!(call(&fixture, "--mode session", &[0]).0.contains(&format!("{PORTAL},1 {A}")));
    assert!(call(&fixture, &node, &[0]).0.contains("\nnode.startup = manual\n"));

    call(&fixture, &format!("{node} --op=update --name node.startup --value automatic"), &[0]);
    assert!(call(&fixture, &node, &[0]).0.contains("\nnode.startup = automatic\n"));

    call(&fixture, &format!("--mode node --rescan -T {A}"), &[0]);
    call(&fixture, "--mode session --rescan", &[0]);
    call(&fixture, &format!("{node} --logout"), &[0]);
}

/// libvirt finds its interface by the last value in a line, and a session by the second and fourth words. Proxmox makes the same
/// calls.
#[test]
fn libvirt_and_proxmox_workflows_succeed() {
    let fixture = Fixture::new();
    let name = "iqn.1993-08.org.debian:01:guest";
    call(&fixture, "--mode iface --interface libvirt-iface-0abc --op new", &[0]);

    let set = format!(
        "--mode iface --interface libvirt-iface-0abc --op update --name iface.initiatorname --value {name}"
    );
    call(&fixture, &set, &[0]);

    let ifaces = call(&fixture, "--mode iface", &[0]).0;
    let line = ifaces.lines().find(|l| l.rsplit(',').next() == Some(name)).unwrap();
    assert_eq!(line.split(' ').next(), Some("libvirt-iface-0abc"));

    set_default_discovery(&fixture);
    let out = call(
        &fixture,
        &format!("--mode discovery --type sendtargets --portal {PORTAL} --op nonpersistent"),
        &[0],
    )
    .0;

    assert_eq!(out, format!("{PORTAL},1 {A}\n"));
    call(&fixture, "--mode node", &[21]);
    call(&fixture, &format!("--mode discovery --type sendtargets --portal {PORTAL}"), &[0]);

    call(
        &fixture,
        &format!("--mode node --portal {PORTAL} --target {A} --op update --name node.startup --value manual"),
        &[0],
    );

    call(
        &fixture,
        &format!("--mode node --portal {PORTAL} --targetname {A} --interface libvirt-iface-0abc --login"),
        &[0],
    );

    let sessions = call(&fixture, "--mode session", &[0]).0;
    let words: Vec<&str> = sessions.split_whitespace().collect();
    assert_eq!((words[1], words[3]), ("[1]", A));

    call(&fixture, "--mode session -r 1 -R", &[0]);
    call(
        &fixture,
        &format!("--mode node --portal {PORTAL} --targetname {A} --interface libvirt-iface-0abc --logout"),
        &[0],
    );
}
