//! Tests of the checker thread, and of script and file checks.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::sync::mpsc::channel;
use std::time::Duration;

use lvs_core::model::check::{Check, Probe};
use lvs_core::model::desired::Script;
use lvs_engine::checks::{Checker, run_script};
use testkit::wait::wait_for_value;

use crate::checks::{check, verdict};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn local(probe: Probe) -> Check {
    check(([127, 0, 0, 1], 0).into(), probe)
}

fn sh(text: &str) -> Script {
    Script { args: vec!["sh".into(), "-c".into(), text.into()], ..Script::default() }
}

#[test]
fn state_change_notifies_and_removed_check_kills_its_process_tree() {
    let directory = tempfile::tempdir().unwrap();
    let flag = directory.path().join("flag");
    let pid = directory.path().join("pid");
    let watched =
        Check { interval_ms: 10, fall: 1, ..local(Probe::Maintenance(vec![flag.display().to_string()])) };
    let script = sh(&format!("sleep 600 & echo $! > {}; wait", pid.display()));
    let hangs = Check { timeout_ms: 600_000, ..local(Probe::Script { script, sets_weight: false }) };

    let (sender, woken) = channel();
    let checker = Checker::start(Box::new(move || sender.send(()).unwrap())).unwrap();
    let next = || woken.recv_timeout(TEST_TIMEOUT).map(|()| checker.health()[&watched].is_up).unwrap();
    checker.set(&[watched.clone(), hangs].into());
    assert_eq!(next(), Some(true));

    fs::write(&flag, "").unwrap();
    assert_eq!(next(), Some(false));

    let child: u32 =
        wait_for_value("the script starts", || fs::read_to_string(&pid).ok()?.trim().parse().ok());
    checker.set(&[watched.clone()].into());
    assert_eq!(checker.health()[&watched].is_up, Some(false));

    wait_for_value("the script's child exits", || {
        (!fs::read_to_string(format!("/proc/{child}/stat")).is_ok_and(|stat| !stat.contains(") Z")))
            .then_some(())
    });

    fs::remove_file(&flag).unwrap();
    assert_eq!(next(), Some(true));
}

#[test]
fn script_exit_status_sets_health_and_weight() {
    let of = |text, sets_weight| verdict(&local(Probe::Script { script: sh(text), sets_weight }));
    assert_eq!(
        [of("exit 0", true), of("exit 1", true), of("exit 12", true)],
        ["up", "exit code 1", "weight 10"]
    );
    assert_eq!([of("exit 12", false), of("kill -9 $$", true)], ["exit code 12", "killed by signal 9"]);
    assert_eq!(
        run_script(&sh("sleep 600"), Duration::from_millis(50)).unwrap_err().to_string(),
        "sh: timed out after 0.05 s"
    );
}

#[test]
fn script_runs_as_the_configured_user_needs_root() {
    let as_user = |user: &str| Script {
        user: Some(user.into()),
        ..sh("test $(id -un) = $USER -a $HOME = ~nobody -a $(id -G) = 65534")
    };

    assert_eq!(
        run_script(&as_user("nobody"), TEST_TIMEOUT).map_err(|error| error.to_string()),
        Ok(0),
        "this needs root"
    );
    assert_eq!(
        run_script(&as_user("no one"), TEST_TIMEOUT).unwrap_err().to_string(),
        "sh: unknown user no one"
    );
}

#[test]
fn guarded_script_must_be_writable_only_by_root_needs_root() {
    let directory = tempfile::tempdir().unwrap();
    let inner = directory.path().join("inner");
    let link = directory.path().join("link");
    fs::create_dir(&inner).unwrap();
    symlink("/bin/true", inner.join("program")).unwrap();
    symlink("inner/program", &link).unwrap();
    let run = |is_guarded| {
        run_script(
            &Script {
                args: vec![link.display().to_string()],
                requires_secure_path: is_guarded,
                ..Script::default()
            },
            TEST_TIMEOUT,
        )
    };
    assert_eq!(run(true).map_err(|error| error.to_string()), Ok(0), "this needs root");
    fs::set_permissions(&inner, Permissions::from_mode(0o777)).unwrap();
    assert!(
        run(true)
            .unwrap_err()
            .to_string()
            .contains(&format!("{} is writable by non-root users", inner.display()))
    );
    assert_eq!(run(false).map_err(|error| error.to_string()), Ok(0));

    let path = directory.path().join("a.conf").display().to_string();
    let service =
        format!("virtual_server fwmark 1 {{\nquorum_up {} root\nreal_server 10.0.0.1\n}}\n", link.display());
    let read = |more: &str| {
        fs::write(&path, format!("{service}{more}")).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o666)).unwrap();
        lvs_core::conf::read(&path, &mut lvs_engine::checks::SystemFiles::default())
    };
    let notices = read("").unwrap().notices;
    assert!(
        notices[0].contains("is writable by non-root users, who can use it")
            && notices[1].contains("runs as root, and ")
            && notices[1].ends_with("is writable by non-root users"),
        "{notices:?}"
    );
    assert!(
        read("global_defs { enable_script_security }")
            .unwrap_err()
            .message
            .ends_with("enable_script_security is set")
    );
}

#[test]
fn file_check_derives_health_and_weight_from_number() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("number").display().to_string();
    let of =
        |factor, reverse| verdict(&local(Probe::File { path: path.clone(), factor, reverse, weight: 10 }));

    assert_eq!([of(0, false), of(0, true), of(2, false)], ["up", "the file's value is 0", "up"]);
    fs::write(&path, "3\n").unwrap();
    assert_eq!(
        [of(0, false), of(0, true), of(2, false), of(9, true)],
        ["the file's value is 3", "up", "weight 16", "weight 0"]
    );

    fs::write(&path, "three").unwrap();
    assert!(of(1, false).starts_with("untried"));
}
