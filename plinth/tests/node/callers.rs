//! Tests how commands and daemons treat their callers: output streams, permissions and inherited file descriptors.

use std::fs::File;
use std::io::PipeReader;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use runtime::control;
use testkit::wait::wait_for_value;

use crate::rig::{PLINTH, Rig, text, tool};

/// A user and group ID that owns no file on this host.
const UNPRIVILEGED_ID: u32 = 61234;

/// Runs a bash command line in which `plinth` runs the binary under test and `node` runs the daemon.
fn shell(rig: &Rig, line: &str) -> Output {
    let node =
        format!("node() {{ plinth plinthd --engines target --iscsi portal=127.0.0.1:{} \"$@\"; }}", rig.port);
    let mut bash = Command::new("timeout");
    bash.args(["60", "bash", "-c", &format!("plinth() {{ {PLINTH} \"$@\"; }}; {node}; {line}")]);

    bash.env("PLINTH_ROOT", rig.root.dir()).env_remove("TGT_IPC_SOCKET").output().unwrap()
}

#[test]
fn closed_or_full_output_does_not_panic() {
    let rig = Rig::new();
    for args in
        [&["--help"][..], &["--version"], &["status", "--help"], &["plinthd", "--help"], &["iscsi-iname"]]
    {
        let full = rig.command(args).stdout(File::create("/dev/full").unwrap()).output().unwrap();
        let output = text(&full);
        assert_eq!(full.status.code(), Some(1), "{args:?}: {output}");
        assert!(output.contains("could not write the output: No space left"), "{args:?}: {output}");

        let (reader, writer): (PipeReader, _) = std::io::pipe().unwrap();
        drop(reader);

        let closed = rig.command(args).stdout(writer).output().unwrap();
        assert_eq!((closed.status.code(), text(&closed)), (Some(0), String::new()), "{args:?}");
    }

    let usage_error =
        rig.command(&["frobnicate"]).stderr(File::create("/dev/full").unwrap()).status().unwrap();
    assert_eq!(usage_error.code(), Some(2));
}

#[test]
fn background_daemon_closes_inherited_descriptors() {
    let rig = Rig::new();

    // The command substitution ends only when stdout and stderr are both closed. The lock is free only when no process holds the
    // inherited descriptor.
    let line = "cd \"$PLINTH_ROOT\"; exec 9>caller; flock 9; output=$(node 2>&1); echo \"$? $output\"";
    let result = shell(&rig, &format!("{line}; exec 9>&-; flock -n caller echo free; plinth status"));
    stop_daemon(&rig);

    let output = text(&result);
    assert!(
        result.status.success() && output.starts_with('0') && output.contains("free\n"),
        "{}: {output}",
        result.status
    );

    let refused = shell(&rig, "node --view-group no-such-group");
    assert!(
        refused.status.code() == Some(1) && text(&refused).contains("no such group"),
        "{}",
        text(&refused)
    );
}

/// Stops a daemon that runs in the background.
fn stop_daemon(rig: &Rig) {
    let pid = std::fs::read_to_string(rig.path("run/plinth/plinthd.pid")).unwrap();
    tool("kill", &[pid.trim()]);
    let program = Path::new("/proc").join(pid.trim()).join("exe");
    wait_for_value("the daemon to exit", || std::fs::read_link(&program).is_err().then_some(()));
}

/// Lists the files and directories under `dir` that are group- or world-writable.
fn writable_by_others(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        let file = entry.metadata().unwrap();
        if file.is_dir() {
            found.extend(writable_by_others(&entry.path()));
        }

        if (file.is_dir() || file.is_file()) && file.mode() & 0o022 != 0 {
            found.push(format!("{:o} {}", file.mode(), entry.path().display()));
        }
    }

    found
}

#[test]
fn daemon_files_are_not_writable_by_others_with_any_umask_needs_root() {
    let rig = Rig::new();
    let image = rig.image("disk.img", 16);
    std::fs::set_permissions(&image, std::fs::Permissions::from_mode(0o600)).unwrap();

    let line = format!("umask 0; node && plinth attach {image} && plinth detach {image}");
    let result = shell(&rig, &line);
    let found = writable_by_others(rig.root.dir());
    stop_daemon(&rig);
    assert!(result.status.success(), "{}", text(&result));
    assert_eq!(found, Vec::<String>::new());
}

#[test]
fn view_group_has_read_only_access_needs_root() {
    let mut rig = Rig::new();
    rig.start(&["--engines", "target", "--view-group", &UNPRIVILEGED_ID.to_string()]);

    let image = rig.image("disk.img", 16);

    // Other users can access neither the test's directory nor the build directory.
    std::fs::set_permissions(rig.root.dir(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let program = rig.path("plinth");

    // Copy in a separate process, because a binary that this process has open for writing cannot be executed.
    tool("cp", &[PLINTH, program.to_str().unwrap()]);
    let run_as = |group: u32, args: &[&str]| {
        let mut command = Command::new(&program);
        command
            .args(args)
            .env("PLINTH_ROOT", rig.root.dir())
            .uid(UNPRIVILEGED_ID)
            .gid(group)
            .current_dir("/");

        command.output().unwrap()
    };

    for args in [&["status"][..], &["devices"], &["explain", "/dev/loop99999"], &["attach", &image]] {
        let refused = run_as(UNPRIVILEGED_ID + 1, args);
        assert_eq!(refused.status.code(), Some(1), "{args:?}: {}", text(&refused));
        assert!(text(&refused).contains("this user may not access"), "{args:?}: {}", text(&refused));
    }

    let allowed = run_as(UNPRIVILEGED_ID, &["status"]);
    assert!(allowed.status.success() && text(&allowed).contains("target     running"), "{}", text(&allowed));
    assert!(run_as(UNPRIVILEGED_ID, &["devices"]).status.success());

    let refused = run_as(UNPRIVILEGED_ID, &["attach", &image]);
    assert!(
        refused.status.code() == Some(1) && text(&refused).contains("may not access"),
        "{}",
        text(&refused)
    );
    assert_eq!(rig.stop_with_signal("TERM"), Some(0), "{}", rig.log());
}

#[test]
fn stalled_log_reader_does_not_block_the_daemon() {
    let mut rig = Rig::new();
    let (reader, writer) = std::io::pipe().unwrap();
    let portal = format!("portal=127.0.0.1:{}", rig.port);
    let mut daemon = rig.command(&["plinthd", "-f", "--debug", "--engines", "target", "--iscsi", &portal]);

    rig.adopt(daemon.stdin(Stdio::null()).stderr(writer).spawn().unwrap());
    drop(daemon);

    // Each request logs a line of about 100 bytes, and a pipe holds 64 KiB.
    let root = rig.root.root().clone();
    let limit = std::time::Duration::from_secs(60);
    let mut client = control::ControlClient::connect(&root).unwrap();

    for _ in 0..2000 {
        let _: serde_json::Value = client.call("attachments", &(), limit).unwrap();
    }

    assert_eq!(rig.stop_with_signal("TERM"), Some(0));
    drop(reader);
}
