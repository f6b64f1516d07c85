//! Tests of tunnel forwarding. Not every kernel has tunnel devices, so a thread on the server decapsulates the packets.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use lvs_core::model::{Family, ForwardMethod, Tunnel, TunnelChecksum};
use lvs_core::packet::Ip;
use rustix::net::sockopt::{Timeout, set_socket_recv_buffer_size_force, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, recv, sendto};

use crate::trap::hosts::{FAMILIES, TestNetwork, at, exchange, ip};

/// Stops the thread, even if the test fails.
struct StopGuard<'a>(&'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn assert_tunnel_forwards(net: &mut TestNetwork, tunnel: Tunnel, inner: Family, outer: Family, port: u16) {
    let (from, header_bytes) = match tunnel {
        Tunnel::Gue { port, .. } => (net.server.udp(at(outer, 2, 2, port)).into(), 4),
        Tunnel::Gre { .. } => (net.server.raw(outer, 47), 8),
        Tunnel::Ipip => (net.server.raw(outer, if inner == Family::Inet { 4 } else { 41 }), 0),
    };

    let has_header = outer == Family::Inet && !matches!(tunnel, Tunnel::Gue { .. });
    let header_bytes = header_bytes + if has_header { 20 } else { 0 };
    let to = net.server.raw(inner, 255);
    set_socket_timeout(&from, Timeout::Recv, Some(Duration::from_millis(20))).unwrap();
    set_socket_recv_buffer_size_force(&from, 8 << 20).unwrap();

    let service = at(inner, 9, 1, port);
    let should_stop = AtomicBool::new(false);
    net.serve(service, at(outer, 2, 2, port), ForwardMethod::Tunnel(tunnel));

    thread::scope(|scope| {
        scope.spawn(|| {
            let mut buffer = vec![0; 1 << 16];
            while !should_stop.load(Ordering::Relaxed) {
                let Ok((bytes, _)) = recv(&from, &mut buffer[..], RecvFlags::empty()) else { continue };
                let packet = &buffer[header_bytes..bytes];
                let destination = Ip::parse(packet).unwrap().destination;
                sendto(&to, packet, SendFlags::empty(), &SocketAddr::new(destination, 0)).unwrap();
            }
        });

        let _stop_guard = StopGuard(&should_stop);
        assert_eq!(exchange(&net.client, service, &net.server, service), ip(inner, 1, 2));
    });
}

#[test]
fn tunnels_carry_all_inner_and_outer_address_families_needs_root() {
    let mut net = TestNetwork::with_direct_return();
    let gue = Tunnel::Gue { port: 6080, checksum: TunnelChecksum::Outer };
    let mut port = 80;

    // Each tunnel has a smaller MTU than the previous one, which the client must discover.
    for outer in FAMILIES {
        for tunnel in [Tunnel::Ipip, Tunnel::Gre { checksum: true }, gue] {
            for inner in FAMILIES {
                port += 1;
                assert_tunnel_forwards(&mut net, tunnel, inner, outer, port);
            }
        }
    }

    assert!(net.client.sh("ip route get 10.9.0.1; ip route get fd00:9::1").matches("mtu 1448").count() == 2);
}
