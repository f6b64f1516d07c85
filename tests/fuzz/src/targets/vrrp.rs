//! Fuzzes the VRRP state machine with adverts, ARP and neighbour advertisements. For any input it must keep running, send only
//! valid packets, and become master once it is alone.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use base::Mono;
use lvs_core::model::vrrp::{Address, Instance, SyncGroup, VrrpConfig};
use lvs_core::vrrp::{AddressClaim, TrackedLink, VrrpAction, VrrpPacket, VrrpStateMachine, advert};

use crate::FuzzTarget;

/// The input is a sequence of records: a mode byte, a time byte, a length byte, and that many bytes.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "vrrp",
    description: "VRRP adverts, ARP packets and neighbour advertisements",
    input_bytes_max: 1024,
    run,
};

fn ip(is_v6: bool, last: u8) -> IpAddr {
    if is_v6 { Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, last.into()).into() } else { [10, 0, 0, last].into() }
}

fn setup() -> VrrpConfig {
    let instance = |id: u8| Instance {
        interface: "eth0".into(),
        id,
        version: if id == 1 { 2 } else { 3 },
        password: (id == 1).then_some(*b"password"),
        addresses: vec![Address::new(ip(id == 3, 100 + id))],
        peers: if id == 4 { vec![ip(false, 1)] } else { Vec::new() },
        ..Instance::new(id.to_string(), String::new())
    };

    let group =
        SyncGroup { name: "both".into(), members: vec!["2".into(), "3".into()], ..SyncGroup::default() };
    VrrpConfig { instances: (1..=4).map(instance).collect(), groups: vec![group], ..VrrpConfig::default() }
}

fn run(mut input: &[u8]) {
    let setup = setup();
    let mut state_machine = VrrpStateMachine::default();
    let mut now = Mono::ZERO;
    let link = TrackedLink { is_up: true, changes: 0, addresses: vec![ip(false, 2), ip(true, 2)] };

    state_machine.set(&setup, now);
    state_machine.set_links([("eth0".to_owned(), link)].into());
    state_machine.set_may_become_master(true);

    let run_once = |state_machine: &mut VrrpStateMachine, now| {
        assert!(state_machine.tick(now) > now, "the next deadline must be in the future");
        for (name, action) in state_machine.actions() {
            let instance = setup.instances.iter().find(|instance| instance.name == name);
            if let (Some(instance), VrrpAction::Send(packet)) = (instance, action) {
                assert!(advert::read(instance, &packet).is_ok(), "{packet:?}");
            }
        }
    };

    while let [mode, time, length, rest @ ..] = input {
        let (bytes, rest) = rest.split_at(rest.len().min((*length).into()));
        input = rest;
        now = now + Duration::from_millis(u64::from(*time) * 20);

        let instance = &setup.instances[usize::from(mode & 3)];
        let to = if instance.peers.is_empty() { instance.multicast_group() } else { ip(false, 2) };
        let other = Instance { advert_ms: u32::from(*time) * 160, ..instance.clone() };
        let from = ip(instance.is_v6(), mode >> 6);
        let valid_packet = advert::write(if mode & 8 == 0 { instance } else { &other }, *length, from, to);

        state_machine.handle_packet(
            &if mode & 4 == 0 { valid_packet } else { VrrpPacket { bytes: bytes.to_vec(), ..valid_packet } },
            now,
        );

        for claim in
            [AddressClaim::of_arp(bytes), AddressClaim::of_advertisement(bytes)].into_iter().flatten()
        {
            state_machine.claimed("eth0", claim, now);
        }

        run_once(&mut state_machine, now);
    }

    for _ in 0..90 {
        now = now + Duration::from_secs(2);
        run_once(&mut state_machine, now);
    }

    assert_eq!(state_machine.masters().count(), 4, "{:?}", state_machine.views(now));
}
