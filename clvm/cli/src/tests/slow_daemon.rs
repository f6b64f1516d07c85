//! Requests to a daemon that takes longer to reply than a report waits.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use clvm_api::helper::{IsActive, Volumes};
use clvm_engine::api::ActiveVolume;
use runtime::control::{self, ControlServer};
use tool::Terminal;

use super::MockDaemon;
use crate::admin::perform;
use crate::daemon::{STATUS_TIMEOUT, active_volumes, status_timeout};

#[test]
fn resource_agent_waits_for_a_slow_daemon() {
    let directory = world::TestDir::new();
    let root = directory.root();
    let volume = ActiveVolume { group: "vg".into(), name: "data".into(), ..ActiveVolume::default() };
    let daemon = MockDaemon { root: root.clone(), active: vec![volume].into(), requests: Mutex::default() };
    let daemon = Arc::new(daemon);
    let _server = ControlServer::bind(&root.join(control::SOCKET), daemon.clone()).unwrap();

    std::thread::scope(|scope| {
        let stall = daemon.active.lock().unwrap();
        let volumes = Volumes { group: "vg".into(), volume: None };
        let built_in = scope.spawn(|| perform(root, IsActive { volumes }));
        let script = scope.spawn(|| {
            Terminal::capture(root, "", |t| {
                t.variables.insert("OCF_RESOURCE_INSTANCE".into(), "data".into());
                i32::from(active_volumes(root, status_timeout(t)).is_err())
            })
        });

        std::thread::sleep(STATUS_TIMEOUT + Duration::from_secs(1));
        drop(stall);

        assert!(built_in.join().unwrap().unwrap());
        assert_eq!(script.join().unwrap().0, 0);
    });
}
