//! Tests that do not need ip_vs. `interop::lvs` tests the data plane itself.
#![allow(clippy::unwrap_used)]

use lvs_core::model::*;
use lvs_paths::kernel::ServersByService;

fn service_stats(key: ServiceKey, server: &str, forward: ForwardMethod) -> ServiceStats {
    let server = Server::new(server.parse().unwrap(), forward, 1);
    let counters = Counters::default();
    let server = ServerStats { server, active: 0, inactive: 0, templates: 0, is_overloaded: false, counters };
    ServiceStats { service: Service::new(key, Scheduler::Rr), counters, servers: vec![server] }
}

#[test]
fn kernel_connection_line_maps_to_service_and_forward_method() {
    let web = ServiceKey::Port { protocol: Protocol::Tcp, address: "10.0.0.1:80".parse().unwrap() };
    let marked = ServiceKey::Mark { mark: 7, family: Family::Inet };
    let servers = ServersByService::of(&[
        service_stats(web, "10.1.0.1:81", ForwardMethod::Nat),
        service_stats(marked, "10.1.0.2:0", ForwardMethod::Route),
    ]);

    let read = |line| {
        servers.connection(line).map(|c| (c.service, c.server.port(), c.forward, c.state, c.is_template))
    };
    let line = "TCP 0A020001 03E8 0A000001 0050 0A010001 0051 ESTABLISHED SYNC       899";

    assert_eq!(read(line), Some((web, 81, ForwardMethod::Nat, FlowState::Established, false)));
    assert_eq!(servers.connection(line).map(|c| (c.expires_ms, c.is_adopted)), Some((899_000, true)));

    let udp = "UDP 0A020001 03E8 0A000005 0035 0A010002 0035 UDP         LOCAL      299";
    assert_eq!(read(udp), Some((marked, 0, ForwardMethod::Route, FlowState::Udp, false)));

    let template = "IP  0A020000 0000 00000007 0000 0A010002 0000 ASSURED     LOCAL       59";
    assert_eq!(read(template), Some((marked, 0, ForwardMethod::Route, FlowState::None, true)));
    assert_eq!(read("Pro FromIP   FPrt ToIP     TPrt DestIP   DPrt State       Origin Expires"), None);
    assert_eq!(read("SCTP 0A020001 03E8 0A000001 0050 0A010001 0051 ESTABLISHED LOCAL 1"), None);
}
