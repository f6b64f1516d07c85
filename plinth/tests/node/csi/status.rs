//! Tests what the driver reports: capacity, health, labels and its own liveness.

use std::io::{Read, Write};
use std::net::TcpStream;

use pool_csi::messages::{
    Capacity, CreateVolume, GetCapacity, ObjectId, StringMap, VolumeEntry, VolumeState,
};
use testkit::wait::wait_for_value;

use super::{Driver, READ_WRITE_ONCE, capability, mib};

#[test]
fn capacity_and_condition_follow_the_pool() {
    let driver = Driver::start();
    let id = ObjectId { id: driver.create("v", capability(false, READ_WRITE_ONCE), None).unwrap() };
    let request = GetCapacity { parameters: [("pool".into(), "tank".into())].into() };
    let capacity = || driver.call::<Capacity>("Controller/GetCapacity", &request).unwrap();
    let condition = || {
        let state: VolumeState = driver.call("Controller/ControllerGetVolume", &id).unwrap();
        state.status.unwrap().condition.unwrap()
    };

    let empty = capacity();
    assert!(empty.maximum_volume_size.unwrap().value > empty.available_bytes, "volumes are thin");
    assert!(!condition().abnormal);

    driver.rig.run(&["volume", "create", "tank/reserved", "--size", "64M", "--reserve"]);
    assert_eq!(capacity().available_bytes, empty.available_bytes - (64 << 20));

    let rest = format!("{}M", capacity().available_bytes >> 20);
    driver.rig.run(&["volume", "create", "tank/rest", "--size", &rest, "--reserve"]);
    assert_eq!(capacity().available_bytes, 0);
    assert!(condition().abnormal);
}

#[test]
fn volume_is_labeled_with_its_claim() {
    let driver = Driver::start();
    let parameters = [
        ("pool", "tank"),
        ("csi.storage.k8s.io/pvc/name", "data"),
        ("csi.storage.k8s.io/pvc/namespace", "shop"),
    ];
    let request = CreateVolume {
        name: "v".into(),
        capacity_range: mib(16),
        volume_capabilities: vec![capability(false, READ_WRITE_ONCE)],
        parameters: StringMap::from(parameters.map(|(key, value)| (key.into(), value.into()))),
        ..CreateVolume::default()
    };

    for _ in 0..2 {
        let id = driver
            .call::<VolumeEntry>("Controller/CreateVolume", &request)
            .unwrap()
            .volume
            .unwrap()
            .volume_id;
        let labels = &driver.rig.json(&["volume", "show", &id])["labels"];
        assert_eq!(*labels, serde_json::json!({ "k8s.claim": "data", "k8s.namespace": "shop" }));
    }
}

#[test]
fn liveness_probe_is_answered() {
    let mut driver = Driver::start();
    let port = testkit::ports::reserve_port();
    driver.restart(&[&format!("--health-port={port}")]);

    let mut socket = wait_for_value("the port", || TcpStream::connect(format!("127.0.0.1:{port}")).ok());
    let mut reply = String::new();
    socket.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    socket.read_to_string(&mut reply).unwrap();

    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
}
