//! Tests the resource limits of one initiator, and that other initiators are still served.

use iscsi::pdu::*;
use target_core::session::*;

use crate::common::*;

fn from(ip: &str) -> PeerInfo {
    let peer = format!("{ip}:40000").parse().unwrap();
    PeerInfo { peer, local: "10.0.0.1:3260".parse().unwrap(), portal_group: 1 }
}

fn connect(w: &mut Harness, ip: &str) -> Result<ConnId, ConnectionRefusal> {
    let id = w.machine.accept(cx!(w), from(ip))?;
    w.wires.insert(id, SimulatedLink::default());
    w.run_until_idle();
    Ok(id)
}

/// Connects an initiator from `ip`, with `number` in its ISID.
fn initiator(w: &mut Harness, ip: &str, number: u8) -> TestInitiator {
    TestInitiator {
        conn: connect(w, ip).unwrap(),
        isid: [0x80, 0, 0, 1, 0, number],
        ..TestInitiator::unconnected()
    }
}

#[test]
fn silent_connections_from_one_host_do_not_lock_out_others() {
    let limits = MachineConfig { unauthenticated_max: 8, connections_max: 16, ..MachineConfig::default() };
    let mut w = Harness::with(MockDirectory::new(), limits);
    let silent: Vec<ConnId> = (0..8).map(|_| connect(&mut w, "10.0.0.66").unwrap()).collect();
    assert_eq!(connect(&mut w, "10.0.0.66"), Err(ConnectionRefusal::TooManyUnauthenticated(8)));

    for n in 0..8 {
        let mut i = initiator(&mut w, "10.0.0.2", n);
        i.login(&mut w, &[]);
    }

    assert!(
        w.closed(silent[0]) && silent[1..].iter().all(|c| !w.closed(*c)),
        "only the oldest connection must be evicted"
    );

    connect(&mut w, "10.0.0.66").unwrap();
    w.wait(3);
    connect(&mut w, "10.0.0.66").unwrap();
    assert!(w.closed(silent[1]), "a stale unauthenticated connection must be evicted");
}

#[test]
fn lingering_discovery_sessions_count_as_unauthenticated() {
    let limits = MachineConfig { unauthenticated_max: 4, connections_max: 16, ..MachineConfig::default() };
    let mut w = Harness::with(MockDirectory::new(), limits);
    let names = text(&[("InitiatorName", INITIATOR), ("SessionType", "Discovery")]);
    let mut discovery_conns = Vec::new();

    for n in 0..4 {
        let mut i = initiator(&mut w, "10.0.0.66", n);
        let (pdu, _) = i.login_step(&mut w, LoginStage::Operational, Some(LoginStage::FullFeature), &names);
        assert_eq!(pdu.transit, Some(LoginStage::FullFeature));
        discovery_conns.push(i.conn);
    }

    connect(&mut w, "10.0.0.2").unwrap();
    assert!(w.closed(discovery_conns[0]) && !w.closed(discovery_conns[1]));
}

/// Sets up buffer space for two 16 MiB writes, and an initiator that takes all of it.
fn exhaust_write_buffers() -> (Harness, TestInitiator, SessionId) {
    let limits = MachineConfig { write_bytes_max: 32 << 20, ..MachineConfig::default() };
    let mut w = Harness::with(MockDirectory::new(), limits);
    let mut i = initiator(&mut w, "10.0.0.66", 1);
    i.login(&mut w, &[("MaxBurstLength", "16776192"), ("InitialR2T", "Yes")]);

    let session = w.session_up();
    for _ in 0..4 {
        let write = i.write10(16 << 20);
        i.start(&mut w, write);
    }

    (w, i, session)
}

#[test]
fn session_with_least_buffer_credit_is_served_first() {
    let (mut w, mut a, _) = exhaust_write_buffers();
    assert_eq!((a.recv_r2t(&mut w).itt, a.recv_r2t(&mut w).itt), (Tag(1), Tag(2)));
    assert!(a.has_received_nothing(&w), "its other commands wait");

    let mut b = initiator(&mut w, "10.0.0.2", 2);
    b.login(&mut w, &[]);

    let write = b.write10(512);
    b.start(&mut w, write);
    assert!(b.has_received_nothing(&w));

    // When the first command ends, its buffer space goes to the other session, although the first session asked earlier.
    a.tmf(&mut w, iscsi::pdu::TmfFunction::AbortTask, Tag(1), 100);
    assert_eq!(b.recv_r2t(&mut w).desired_len, 512);
}

#[test]
fn buffer_credit_of_stalled_host_goes_to_waiting_session() {
    let (mut w, a, _) = exhaust_write_buffers();
    let mut b = initiator(&mut w, "10.0.0.2", 2);
    b.login(&mut w, &[]);

    let write = b.write10(512);
    b.start(&mut w, write);

    for _ in 0..4 {
        w.wait(1);
    }

    assert!(!w.closed(a.conn) && b.has_received_nothing(&w), "a network may be slow for a moment");
    for _ in 0..3 {
        w.wait(1);
    }

    assert!(w.closed(a.conn));
    assert_eq!(b.recv_r2t(&mut w).desired_len, 512);

    w.wait(3600);
    assert_eq!(w.machine.sessions().count(), 1, "a session must stay open if no other one waits for buffers");
}

#[test]
fn host_that_sends_data_keeps_its_buffer_credit() {
    let (mut w, mut a, _) = exhaust_write_buffers();
    let first = a.recv_r2t(&mut w);
    let second = a.recv_r2t(&mut w);
    let mut b = initiator(&mut w, "10.0.0.2", 2);

    b.login(&mut w, &[]);
    let write = b.write10(512);
    b.start(&mut w, write);

    for n in 0..20 {
        w.wait(1);
        a.data_out(&mut w, first.itt, first.ttt, n, n * 8192, &pattern(8192), false);
    }

    assert!(!w.closed(a.conn), "command {:?} may wait while the other command's data arrives", second.itt);
}

#[test]
fn unread_reply_buffers_are_reclaimed_under_memory_pressure() {
    let (mut w, mut i, _) = logged_in(&[]);
    w.tx_chunk = 0;

    let read = i.read10(1 << 20);
    i.start(&mut w, read);

    let (task, ..) = w.take_command();
    w.complete_good(task, &pattern(1 << 20), 1 << 20);

    let batch = w.machine.take_tx(cx!(w), i.conn, 256, 1 << 20).unwrap();
    w.machine.reclaim_buffers(cx!(w), 1);
    w.run_until_idle();
    assert!(!w.closed(i.conn), "it may just be slow");

    w.wait(5);
    w.machine.reclaim_buffers(cx!(w), 1);
    w.run_until_idle();
    drop(batch);
    assert!(w.closed(i.conn));
    assert_eq!(w.machine.held_bytes(), 0);
}
