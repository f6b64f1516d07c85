//! Tests a `pvmove` that waits for the daemon. The mock daemon copies nothing, so the move never finishes.

use std::thread::JoinHandle;
use std::time::Duration;

use runtime::control;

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
fn atomic_move_is_tagged_and_thin_volume_moves_with_its_pool() {
    let host = TestHost::with_vg(2, &["lvcreate -an -l4 -V4m -T vg/pool -n thin %0"]);
    host.assert_refused("pvmove -n bogus %0", "Logical volume bogus not found.");

    let _server = host.daemon(Vec::new());
    host.succeeds("pvmove -b --atomic -n thin %0");
    assert_eq!(host.report("lvs -o lv_tags vg/pvmove0"), clvm_formats::volume::pvmove::ATOMIC_TAG);
}

#[test]
fn pv_tags_select_pvs_to_resize_and_remove() {
    let host = TestHost::with_vg(
        3,
        &["pvchange --addtag old %1 %2", "pvresize -y --setphysicalvolumesize 9m @old %1"],
    );

    assert_eq!(host.report("pvs -o pv_size"), "63.00 8.00 8.00");
    host.succeeds("vgreduce vg @old");
    assert_eq!(host.report("vgs -o pv_count"), "1");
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
