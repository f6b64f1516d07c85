//! Tests a `pvmove` that waits for the daemon. The mock daemon copies nothing, so the move never finishes.

use std::thread::JoinHandle;
use std::time::Duration;

use super::*;

/// Starts `pvmove` on another thread, and returns when the command polls the daemon for progress.
fn start_waiting_pvmove(host: &Arc<TestHost>) -> (ControlServer, JoinHandle<(i32, String, String)>) {
    host.run_ok("vgcreate -s 1m vg %0 %1");
    host.run_with_input("lvcreate -an -L 4m -n data vg %0", "");
    let root = host.test_dir.root().clone();
    let daemon =
        Arc::new(MockDaemon { root: root.clone(), active: Mutex::default(), requests: Mutex::default() });
    let server = ControlServer::bind(&root.join(control::SOCKET), daemon.clone()).unwrap();
    let host = Arc::clone(host);
    let command = std::thread::spawn(move || host.run_with_input("pvmove %0", ""));
    let is_polling = || {
        let requests = daemon.requests.lock().unwrap();
        requests.iter().skip_while(|op| *op != api::Commit::NAME).any(|op| op == api::ListVolumes::NAME)
    };
    while !is_polling() {
        assert!(!command.is_finished(), "pvmove exited early: {:?}", command.join());
        std::thread::sleep(Duration::from_millis(10));
    }
    (server, command)
}

#[test]
fn aborted_move_is_not_reported_as_complete() {
    let host = Arc::new(TestHost::new(2));
    let (_server, command) = start_waiting_pvmove(&host);
    host.run_ok("pvmove --abort");
    let (code, out, err) = command.join().unwrap();
    assert_eq!(code, 0, "{err}");
    assert!(out.ends_with("/disks/0: No pvmove in progress - already finished or aborted.\n"), "{out}");
}

#[test]
fn waiting_pvmove_fails_after_the_daemon_exits() {
    let host = Arc::new(TestHost::new(2));
    let (server, command) = start_waiting_pvmove(&host);
    drop(server);
    let (code, _, err) = command.join().unwrap();
    assert_eq!((code, err.contains("the node daemon has stopped")), (5, true), "{err}");
}
