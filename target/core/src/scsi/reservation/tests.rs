//! Tests each reservation rule, and checks the invariants on random command sequences.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::scsi::TargetPort;

const REGISTER: u8 = 0;
const RESERVE: u8 = 1;
const RELEASE: u8 = 2;
const CLEAR: u8 = 3;
const PREEMPT: u8 = 4;
const PREEMPT_AND_ABORT: u8 = 5;
const IGNORE: u8 = 6;
const MOVE: u8 = 7;

const READ: [u8; 10] = [0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0];
const WRITE: [u8; 10] = [0x2a, 0, 0, 0, 0, 0, 0, 0, 1, 0];

fn port(n: u8) -> InitiatorPort {
    InitiatorPort { name: format!("iqn.2003-01.host:{}", n / 2), isid: [0x40, 0, 0, 0, 0, n % 2] }
}

fn nexus(n: u8, portal_group: u16) -> Nexus {
    Nexus {
        id: NexusId(u64::from(n) << 16 | u64::from(portal_group)),
        initiator: Arc::new(port(n)),
        target: Arc::new(TargetPort { name: "iqn.2003-01.target:t".into(), portal_group }),
    }
}

fn basic_parameters(key: u64, action_key: u64, flags: u8) -> Vec<u8> {
    let mut v = key.to_be_bytes().to_vec();
    v.extend(action_key.to_be_bytes());
    v.extend([0, 0, 0, 0, flags, 0, 0, 0]);
    v
}

fn cdb(action: u8, kind: u8, len: usize) -> [u8; 10] {
    let mut c = [0x5f, action, kind, 0, 0, 0, 0, 0, 0, 0];
    c[5..9].copy_from_slice(&(len as u32).to_be_bytes());
    c
}

type Outcome = Result<ReservationEffect, ReservationError>;

fn pr_out(r: &mut Reservations, nexus: &Nexus, action: u8, kind: u8, key: u64, action_key: u64) -> Outcome {
    let data = basic_parameters(key, action_key, 0);
    pr_out_raw(r, nexus, action, kind, &data)
}

fn pr_out_raw(r: &mut Reservations, nexus: &Nexus, action: u8, kind: u8, data: &[u8]) -> Outcome {
    let result = r.handle_pr_out(nexus, &cdb(action, kind, data.len()), data);
    assert_eq!(r.check(), Ok(()));
    result
}

fn pr_in(r: &Reservations, nexus: &Nexus, action: u8) -> Vec<u8> {
    r.handle_pr_in(nexus, &[0x5e, action, 0, 0, 0, 0, 0, 0xff, 0xff, 0]).unwrap()
}

fn keys(r: &Reservations, nexus: &Nexus) -> Vec<u64> {
    let bytes = pr_in(r, nexus, 0);
    assert_eq!(u32::from_be_bytes(bytes[4..8].try_into().unwrap()) as usize, bytes.len() - 8);
    bytes[8..].chunks(8).map(|c| u64::from_be_bytes(c.try_into().unwrap())).collect()
}

fn generation(r: &Reservations, nexus: &Nexus) -> u32 {
    u32::from_be_bytes(pr_in(r, nexus, 0)[..4].try_into().unwrap())
}

/// Returns the key and type that READ RESERVATION reports.
fn reserved_as(r: &Reservations, nexus: &Nexus) -> Option<(u64, u8)> {
    let bytes = pr_in(r, nexus, 1);
    (bytes.len() > 8).then(|| {
        assert_eq!((bytes.len(), bytes[7]), (24, 16));
        (u64::from_be_bytes(bytes[8..16].try_into().unwrap()), bytes[21])
    })
}

/// Three nexuses, registered with the keys 1, 2, 3.
fn three_registrants() -> (Reservations, [Nexus; 3]) {
    let mut r = Reservations::default();
    let n = [nexus(0, 1), nexus(1, 1), nexus(2, 1)];
    for (i, nexus) in n.iter().enumerate() {
        r.attach(nexus);
        pr_out(&mut r, nexus, REGISTER, 0, 0, i as u64 + 1).unwrap();
    }
    (r, n)
}

#[test]
fn register_follows_table_61() {
    let mut r = Reservations::default();
    let a = nexus(0, 1);
    r.attach(&a);
    assert_eq!(pr_out(&mut r, &a, REGISTER, 0, 0, 0), Ok(ReservationEffect::default()));
    assert_eq!(generation(&r, &a), 0, "a no-op must not change the generation");
    assert_eq!(pr_out(&mut r, &a, REGISTER, 0, 7, 8), Err(ReservationError::Conflict));

    pr_out(&mut r, &a, REGISTER, 0, 0, 8).unwrap();
    assert_eq!((keys(&r, &a), generation(&r, &a)), (vec![8], 1));
    assert_eq!(pr_out(&mut r, &a, REGISTER, 0, 0, 9), Err(ReservationError::Conflict));

    pr_out(&mut r, &a, REGISTER, 0, 8, 9).unwrap();
    assert_eq!((keys(&r, &a), generation(&r, &a)), (vec![9], 2));

    pr_out(&mut r, &a, IGNORE, 0, 77, 10).unwrap();
    assert_eq!(keys(&r, &a), [10]);

    pr_out(&mut r, &a, REGISTER, 0, 10, 0).unwrap();
    assert_eq!((keys(&r, &a), generation(&r, &a)), (vec![], 4));
    assert_eq!(pr_out(&mut r, &a, IGNORE, 0, 1, 0), Ok(ReservationEffect::default()));
}

#[test]
fn each_reservation_type_excludes_the_right_initiators() {
    // Columns: type, whether other registrants may read and write, whether unregistered initiators may read and write.
    let table = [
        (1, true, false, true, false),
        (3, false, false, false, false),
        (5, true, true, true, false),
        (6, true, true, false, false),
        (7, true, true, true, false),
        (8, true, true, false, false),
    ];
    for (kind, reg_read, reg_write, read, write) in table {
        let (mut r, [a, b, _]) = three_registrants();
        let unregistered = nexus(3, 1);
        pr_out(&mut r, &a, RESERVE, kind, 1, 0).unwrap();

        let may = |r: &Reservations, nexus: &Nexus| {
            (!r.view(nexus).conflicts(&READ), !r.view(nexus).conflicts(&WRITE))
        };
        assert_eq!(may(&r, &a), (true, true), "type {kind}: holder");
        assert_eq!(may(&r, &b), (reg_read, reg_write), "type {kind}: registered");
        assert_eq!(may(&r, &unregistered), (read, write), "type {kind}: not registered");

        let key = if kind >= 7 { 0 } else { 1 };
        assert_eq!(reserved_as(&r, &unregistered), Some((key, kind)));

        // Repeating the reservation has no effect. Another type or another nexus causes a conflict.
        assert_eq!(pr_out(&mut r, &a, RESERVE, kind, 1, 0), Ok(ReservationEffect::default()));
        let other = if kind == 1 { 3 } else { 1 };
        assert_eq!(pr_out(&mut r, &a, RESERVE, other, 1, 0), Err(ReservationError::Conflict));

        let again = pr_out(&mut r, &b, RESERVE, kind, 2, 0);
        assert_eq!(again.is_ok(), kind >= 7, "every registrant holds an all registrants reservation");
        assert_eq!(pr_out(&mut r, &unregistered, RESERVE, kind, 0, 0), Err(ReservationError::Conflict));
    }
}

#[test]
fn unregistering_the_holder_releases_the_reservation() {
    for kind in [1, 3, 5, 6] {
        let (mut r, [a, b, c]) = three_registrants();
        pr_out(&mut r, &a, RESERVE, kind, 1, 0).unwrap();

        let effect = pr_out(&mut r, &a, REGISTER, 0, 1, 0).unwrap();
        assert_eq!(reserved_as(&r, &b), None, "type {kind}");

        let notified: Vec<_> = effect.attentions.iter().map(|x| x.0).collect();
        let expected = if kind >= 5 { vec![b.id, c.id] } else { vec![] };
        assert_eq!(notified, expected, "type {kind}");
        assert!(effect.attentions.iter().all(|x| x.1 == ReservationAttention::ReservationsReleased));
    }
    for kind in [7, 8] {
        let (mut r, [a, b, c]) = three_registrants();
        pr_out(&mut r, &a, RESERVE, kind, 1, 0).unwrap();

        for (nexus, key) in [(&a, 1), (&c, 3)] {
            assert_eq!(pr_out(&mut r, nexus, REGISTER, 0, key, 0), Ok(ReservationEffect::default()));
            assert_eq!(
                reserved_as(&r, &a),
                Some((0, kind)),
                "the other registrants still hold the reservation"
            );
        }

        pr_out(&mut r, &b, REGISTER, 0, 2, 0).unwrap();
        assert_eq!(reserved_as(&r, &a), None, "the last registrant has unregistered");
    }
}

#[test]
fn release_requires_holder_and_matching_type() {
    for kind in [1, 3, 5, 6, 7, 8] {
        let (mut r, [a, b, c]) = three_registrants();
        assert_eq!(
            pr_out(&mut r, &a, RELEASE, kind, 1, 0),
            Ok(ReservationEffect::default()),
            "nothing to release"
        );

        pr_out(&mut r, &a, RESERVE, kind, 1, 0).unwrap();
        let before = generation(&r, &a);
        assert_eq!(pr_out(&mut r, &a, RELEASE, kind, 9, 0), Err(ReservationError::Conflict), "wrong key");

        let wrong = if kind == 1 { 3 } else { 1 };
        assert_eq!(pr_out(&mut r, &a, RELEASE, wrong, 1, 0), Err(ReservationError::InvalidRelease));
        assert_eq!(
            pr_out(&mut r, &a, RELEASE, kind | 0x10, 1, 0),
            Err(ReservationError::InvalidRelease),
            "wrong scope"
        );

        if kind < 7 {
            assert_eq!(pr_out(&mut r, &b, RELEASE, kind, 2, 0), Ok(ReservationEffect::default()));
            assert!(reserved_as(&r, &b).is_some(), "a non-holder released the reservation");
        }

        let effect = pr_out(&mut r, &a, RELEASE, kind, 1, 0).unwrap();
        assert_eq!(reserved_as(&r, &b), None);

        let notified = if kind >= 5 { vec![b.id, c.id] } else { vec![] };
        assert_eq!(effect.attentions.iter().map(|x| x.0).collect::<Vec<_>>(), notified, "type {kind}");
        assert_eq!(generation(&r, &a), before, "RESERVE and RELEASE must not change the generation");
    }
}

#[test]
fn clear_notifies_every_registrant_except_the_sender() {
    let (mut r, [a, b, c]) = three_registrants();
    pr_out(&mut r, &a, RESERVE, 3, 1, 0).unwrap();
    assert_eq!(pr_out(&mut r, &b, CLEAR, 0, 1, 0), Err(ReservationError::Conflict));

    let effect = pr_out(&mut r, &b, CLEAR, 0, 2, 0).unwrap();
    let raised = ReservationAttention::ReservationsPreempted;
    assert_eq!(effect.attentions, [(a.id, raised), (c.id, raised)]);
    assert_eq!((keys(&r, &a), reserved_as(&r, &a), generation(&r, &a)), (vec![], None, 4));
}

#[test]
fn preempt_without_a_reservation_removes_registrations() {
    let (mut r, [a, b, _]) = three_registrants();
    assert_eq!(
        pr_out(&mut r, &b, PREEMPT, 3, 2, 0),
        Err(ReservationError::InvalidFieldInParameters(8, None))
    );
    assert_eq!(pr_out(&mut r, &b, PREEMPT, 3, 2, 99), Err(ReservationError::Conflict));

    let effect = pr_out(&mut r, &b, PREEMPT, 3, 2, 1).unwrap();
    assert_eq!(effect.attentions, [(a.id, ReservationAttention::RegistrationsPreempted)]);
    assert_eq!((keys(&r, &a), reserved_as(&r, &a), generation(&r, &a)), (vec![2, 3], None, 4));
    assert!(effect.abort.is_empty());
    assert_eq!(
        pr_out(&mut r, &a, PREEMPT, 3, 1, 2),
        Err(ReservationError::Conflict),
        "not registered any more"
    );
}

#[test]
fn preempt_of_the_holder_takes_the_reservation_over() {
    let (mut r, [a, b, c]) = three_registrants();
    pr_out(&mut r, &a, RESERVE, 5, 1, 0).unwrap();
    assert_eq!(pr_out(&mut r, &b, PREEMPT, 2, 2, 1), Err(ReservationError::InvalidFieldInCdb(2, Some(3))));
    assert_eq!(pr_out(&mut r, &b, PREEMPT, 0x13, 2, 1), Err(ReservationError::InvalidFieldInCdb(2, Some(7))));

    let effect = pr_out(&mut r, &b, PREEMPT_AND_ABORT, 6, 2, 1).unwrap();
    assert_eq!(
        effect.attentions,
        [
            (a.id, ReservationAttention::RegistrationsPreempted),
            (c.id, ReservationAttention::ReservationsReleased)
        ]
    );
    assert_eq!(effect.abort, [a.id]);
    assert_eq!((keys(&r, &a), reserved_as(&r, &a)), (vec![2, 3], Some((2, 6))));

    // If the type does not change, the remaining registrants are not notified.
    let effect = pr_out(&mut r, &c, PREEMPT, 6, 3, 2).unwrap();
    assert_eq!(effect.attentions, [(b.id, ReservationAttention::RegistrationsPreempted)]);

    // The holder may preempt itself to change the type, and stays registered.
    pr_out(&mut r, &c, PREEMPT, 1, 3, 3).unwrap();
    assert_eq!((keys(&r, &a), reserved_as(&r, &a)), (vec![3], Some((3, 1))));
}

#[test]
fn preempt_takes_all_registrants_reservation_only_with_key_zero() {
    let (mut r, [a, b, c]) = three_registrants();
    pr_out(&mut r, &a, RESERVE, 7, 1, 0).unwrap();

    let effect = pr_out(&mut r, &a, PREEMPT, 3, 1, 2).unwrap();
    assert_eq!(effect.attentions, [(b.id, ReservationAttention::RegistrationsPreempted)]);
    assert_eq!(
        (keys(&r, &a), reserved_as(&r, &a)),
        (vec![1, 3], Some((0, 7))),
        "only a registration must be removed"
    );

    let effect = pr_out(&mut r, &c, PREEMPT_AND_ABORT, 3, 3, 0).unwrap();
    assert_eq!(effect.attentions, [(a.id, ReservationAttention::RegistrationsPreempted)]);
    assert_eq!(effect.abort, [a.id]);
    assert_eq!((keys(&r, &a), reserved_as(&r, &a)), (vec![3], Some((3, 3))));
}

#[test]
fn preempt_removes_all_nexuses_with_the_same_key() {
    let (mut r, [a, b, c]) = three_registrants();
    pr_out(&mut r, &b, REGISTER, 0, 2, 1).unwrap();
    pr_out(&mut r, &a, RESERVE, 1, 1, 0).unwrap();

    let effect = pr_out(&mut r, &c, PREEMPT_AND_ABORT, 1, 3, 1).unwrap();
    assert_eq!(effect.abort, [a.id, b.id]);
    assert_eq!((keys(&r, &a), reserved_as(&r, &a)), (vec![3], Some((3, 1))));

    // A non-holder that preempts its own key loses its registration without a unit attention, and its tasks are not aborted.
    let (mut r, [a, ..]) = three_registrants();
    assert_eq!(pr_out(&mut r, &a, PREEMPT_AND_ABORT, 1, 1, 1), Ok(ReservationEffect::default()));
    assert_eq!(keys(&r, &a), [2, 3]);
}

#[test]
fn scsi2_reservations_and_registrations_exclude_each_other() {
    let mut r = Reservations::default();
    let a = nexus(0, 1);
    let b = nexus(1, 1);
    r.attach(&a);
    r.attach(&b);
    let reserve = [0x16, 0, 0, 0, 0, 0];
    let release = [0x17, 0, 0, 0, 0, 0];
    for _ in 0..2 {
        r.reserve(&a, &reserve).unwrap();
    }
    assert_eq!(r.reserve(&b, &reserve), Err(ReservationError::Conflict));
    assert_eq!(r.release(&b, &release), Ok(()), "RELEASE by a non-holder must have no effect");
    assert_eq!((r.view(&a), r.view(&b)), (NexusAccess::Free, NexusAccess::Legacy));
    for nexus in [&a, &b] {
        assert_eq!(pr_out(&mut r, nexus, IGNORE, 0, 0, 1), Err(ReservationError::Conflict));
        assert_eq!(
            r.handle_pr_in(nexus, &[0x5e, 0, 0, 0, 0, 0, 0, 0, 8, 0]),
            Err(ReservationError::Conflict)
        );
    }
    r.release(&a, &release).unwrap();
    r.reserve(&b, &reserve).unwrap();
    r.detach(b.id);
    assert_eq!(r.view(&a), NexusAccess::Free, "nexus loss must release the reservation");
    r.reserve(&a, &reserve).unwrap();
    r.reset();
    assert_eq!(r.view(&b), NexusAccess::Free, "a reset must release the reservation");

    pr_out(&mut r, &a, IGNORE, 0, 0, 1).unwrap();
    for nexus in [&a, &b] {
        assert_eq!(
            r.reserve(nexus, &reserve),
            Err(ReservationError::Conflict),
            "registrations, no reservation"
        );
        assert_eq!(r.release(nexus, &release), Err(ReservationError::Conflict));
    }
    pr_out(&mut r, &a, RESERVE, 1, 1, 0).unwrap();
    assert_eq!((r.reserve(&a, &reserve), r.release(&a, &release)), (Ok(()), Ok(())), "CRH");
    assert_eq!(reserved_as(&r, &a), Some((1, 1)), "the persistent reservation must be unchanged");
    assert_eq!(r.reserve(&b, &reserve), Err(ReservationError::Conflict));
    assert_eq!(
        r.reserve(&a, &[0x16, 0x10, 0, 0, 0, 0]),
        Err(ReservationError::InvalidFieldInCdb(1, Some(4)))
    );
    assert_eq!(
        r.reserve(&a, &[0x56, 0x02, 0, 0, 0, 0, 0, 0, 0, 0]),
        Err(ReservationError::InvalidFieldInCdb(1, Some(1)))
    );
}

#[test]
fn registration_survives_session_loss_and_reset() {
    let (mut r, [a, b, _]) = three_registrants();
    pr_out(&mut r, &a, RESERVE, 3, 1, 0).unwrap();
    r.detach(a.id);
    r.reset();
    assert_eq!(r.view(&b), NexusAccess::ExclusiveAccess);

    let back = Nexus { id: NexusId(999), ..a.clone() };
    r.attach(&back);
    assert_eq!(r.view(&back), NexusAccess::Free);

    let unregistered = nexus(0, 2);
    assert_eq!(
        r.view(&unregistered),
        NexusAccess::ExclusiveAccess,
        "the same initiator through another port is another nexus"
    );

    pr_out(&mut r, &back, RELEASE, 3, 1, 0).unwrap();
}

fn with_ids(key: u64, flags: u8, ids: &[Vec<u8>]) -> Vec<u8> {
    let mut v = basic_parameters(0, key, flags);
    let all = ids.concat();
    v.extend((all.len() as u32).to_be_bytes());
    v.extend(all);
    v
}

fn port_id(p: &InitiatorPort) -> Vec<u8> {
    let mut v = Vec::new();
    TransportId::write_port(p, &mut v);
    v
}

fn device_id(name: &str) -> Vec<u8> {
    let n = (name.len() + 1).next_multiple_of(4).max(20);
    let mut v = vec![5, 0, 0, n as u8];
    v.extend(name.as_bytes());
    v.resize(4 + n, 0);
    v
}

#[test]
fn spec_i_pt_and_all_tg_pt_register_others() {
    let mut r = Reservations::default();
    r.set_ports(vec![1, 2]);

    let a = nexus(0, 1);
    r.attach(&a);
    r.attach(&nexus(2, 1));
    r.attach(&nexus(3, 1));

    let unknown = with_ids(5, 0x08, &[device_id("iqn.nobody")]);
    assert!(matches!(
        pr_out_raw(&mut r, &a, REGISTER, 0, &unknown),
        Err(ReservationError::InvalidFieldInParameters(32, None))
    ));
    assert!(keys(&r, &a).is_empty(), "nothing was changed");

    // Name one port individually, and both ports of one device. A port that is named twice counts once.
    let device = device_id("iqn.2003-01.HOST:1");
    let ids = [port_id(&port(9)), device.clone(), port_id(&port(0)), device];
    let data = with_ids(5, 0x08 | 0x04, &ids);
    assert_eq!(
        pr_out_raw(&mut r, &a, IGNORE, 0, &data),
        Err(ReservationError::InvalidFieldInParameters(20, Some(3))),
        "SPEC_I_PT is valid only for REGISTER"
    );

    pr_out_raw(&mut r, &a, REGISTER, 0, &data).unwrap();
    assert_eq!(keys(&r, &a), vec![5; 8], "four initiator ports on two target ports");
    assert_eq!(
        pr_out_raw(&mut r, &a, REGISTER, 0, &{
            let mut d = data.clone();
            d[..8].copy_from_slice(&5u64.to_be_bytes());
            d
        }),
        Err(ReservationError::InvalidFieldInCdb(1, Some(4))),
        "a registered nexus must not use SPEC_I_PT"
    );

    let full = pr_in(&r, &a, 3);
    let mut at = 8;
    let mut seen = Vec::new();

    while at < full.len() {
        let length = u32::from_be_bytes(full[at + 20..at + 24].try_into().unwrap()) as usize;
        let (id, n) = TransportId::parse(&full[at + 24..]).unwrap();
        assert_eq!(n, length);

        let TransportId::Port(p) = id else { panic!("format 01b expected") };
        seen.push((p, u16::from_be_bytes(full[at + 18..at + 20].try_into().unwrap())));
        at += 24 + length;
    }

    seen.sort();
    let mut expected: Vec<_> = [0, 2, 3, 9].iter().flat_map(|&n| [(port(n), 1), (port(n), 2)]).collect();
    expected.sort();
    assert_eq!(seen, expected);

    // Unregister on every target port at once.
    pr_out_raw(&mut r, &a, REGISTER, 0, &basic_parameters(5, 0, 0x04)).unwrap();
    assert_eq!(keys(&r, &a).len(), 6);
}

#[test]
fn malformed_parameter_lists_are_refused() {
    let (mut r, [a, ..]) = three_registrants();
    let length = Err(ReservationError::ParameterListLength);
    let good = basic_parameters(1, 5, 0);
    assert_eq!(pr_out_raw(&mut r, &a, REGISTER, 0, &good[..23]), length);
    assert_eq!(pr_out_raw(&mut r, &a, REGISTER, 0, &[&good[..], &[0]].concat()), length);
    assert_eq!(pr_out_raw(&mut r, &a, REGISTER, 0, &[]), length);
    assert_eq!(
        r.handle_pr_out(&a, &cdb(REGISTER, 0, 24), &good[..10]),
        length,
        "less data than the CDB specifies"
    );

    let mut ids = with_ids(5, 0x08, &[port_id(&port(9))]);
    ids[27] += 4;
    assert_eq!(pr_out_raw(&mut r, &nexus(5, 1), REGISTER, 0, &ids), length, "list longer than the data");
    assert_eq!(pr_out_raw(&mut r, &a, MOVE, 0, &good[..20]), length);
    assert_eq!(pr_out_raw(&mut r, &a, 8, 0, &good), Err(ReservationError::InvalidFieldInCdb(1, Some(4))));
    assert_eq!(
        pr_out_raw(&mut r, &a, RESERVE, 4, &basic_parameters(1, 0, 0)),
        Err(ReservationError::InvalidFieldInCdb(2, Some(3)))
    );
    assert_eq!(r.handle_pr_out(&a, &[0x5f], &[]), Err(ReservationError::InvalidFieldInCdb(0, None)));

    for action in 4..32 {
        let cdb = [0x5e, action, 0, 0, 0, 0, 0, 1, 0, 0];
        assert_eq!(r.handle_pr_in(&a, &cdb), Err(ReservationError::InvalidFieldInCdb(1, Some(4))));
    }
}

#[test]
fn registrations_are_limited_by_capacity() {
    let mut r = Reservations::new(3);
    for n in 0..3 {
        pr_out(&mut r, &nexus(n, 1), REGISTER, 0, 0, 1).unwrap();
    }

    assert_eq!(
        pr_out(&mut r, &nexus(3, 1), REGISTER, 0, 0, 1),
        Err(ReservationError::NoRegistrationResources)
    );

    pr_out(&mut r, &nexus(0, 1), REGISTER, 0, 1, 2).unwrap();
    pr_out(&mut r, &nexus(0, 1), REGISTER, 0, 2, 0).unwrap();

    let two = with_ids(7, 0x08, &[port_id(&port(9))]);
    assert_eq!(
        pr_out_raw(&mut r, &nexus(4, 1), REGISTER, 0, &two),
        Err(ReservationError::NoRegistrationResources)
    );
    assert_eq!(r.registrations().count(), 2, "all or nothing");

    let many: Vec<_> = (20..60).map(|n| port_id(&port(n))).collect();
    assert_eq!(
        pr_out_raw(&mut r, &nexus(4, 1), REGISTER, 0, &with_ids(7, 0x08, &many)),
        Err(ReservationError::NoRegistrationResources)
    );
}

fn move_to(key: u64, action_key: u64, flags: u8, group: u16, id: &[u8]) -> Vec<u8> {
    let mut v = key.to_be_bytes().to_vec();
    v.extend(action_key.to_be_bytes());
    v.extend([0, flags]);
    v.extend(group.to_be_bytes());
    v.extend((id.len() as u32).to_be_bytes());
    v.extend(id);
    v
}

#[test]
fn register_and_move_transfers_the_reservation() {
    let (mut r, [a, b, c]) = three_registrants();
    r.set_ports(vec![1, 2]);

    let d = nexus(6, 2);
    let to_d = port_id(&d.initiator);
    let good = move_to(1, 44, 0x02, 2, &to_d);
    assert_eq!(
        pr_out_raw(&mut r, &nexus(7, 1), MOVE, 0, &good),
        Err(ReservationError::Conflict),
        "not registered"
    );
    assert_eq!(
        pr_out_raw(&mut r, &a, MOVE, 0, &good),
        Err(ReservationError::InvalidFieldInCdb(1, Some(4))),
        "nothing to move"
    );

    pr_out(&mut r, &a, RESERVE, 6, 1, 0).unwrap();
    assert_eq!(
        pr_out_raw(&mut r, &b, MOVE, 0, &move_to(2, 44, 0, 2, &to_d)),
        Err(ReservationError::InvalidFieldInCdb(1, Some(4)))
    );

    let bad = [
        (move_to(9, 44, 0, 2, &to_d), ReservationError::Conflict),
        (move_to(1, 0, 0, 2, &to_d), ReservationError::InvalidFieldInParameters(8, None)),
        (move_to(1, 44, 0, 3, &to_d), ReservationError::InvalidFieldInParameters(18, None)),
        (move_to(1, 44, 0, 1, &port_id(&a.initiator)), ReservationError::InvalidFieldInParameters(24, None)),
        (move_to(1, 44, 0, 2, &[]), ReservationError::InvalidFieldInParameters(24, None)),
        (
            move_to(1, 44, 0, 1, &device_id("iqn.2003-01.host:0")),
            ReservationError::InvalidFieldInParameters(24, None),
        ),
    ];

    for (data, refusal) in bad {
        assert_eq!(pr_out_raw(&mut r, &a, MOVE, 0, &data), Err(refusal));
    }

    pr_out_raw(&mut r, &a, MOVE, 0, &good).unwrap();
    assert_eq!((keys(&r, &a), reserved_as(&r, &a)), (vec![2, 3, 44], Some((44, 6))));
    assert_eq!(
        (r.view(&a), r.view(&c), r.view(&d)),
        (NexusAccess::ExclusiveAccess, NexusAccess::Free, NexusAccess::Free)
    );

    // Move to a nexus that is already registered, and keep the sender's registration.
    pr_out_raw(&mut r, &d, MOVE, 0, &move_to(44, 55, 0, 1, &port_id(&b.initiator))).unwrap();
    assert_eq!((keys(&r, &a), reserved_as(&r, &a)), (vec![55, 3, 44], Some((55, 6))));
    assert_eq!(generation(&r, &a), 5);
}

#[test]
fn allocation_length_truncates_data_but_not_length_fields() {
    let (r, [a, ..]) = three_registrants();
    for action in 0..4 {
        let whole = pr_in(&r, &a, action);
        for n in 0..whole.len() {
            let cut = r.handle_pr_in(&a, &[0x5e, action, 0, 0, 0, 0, 0, 0, n as u8, 0]).unwrap();
            assert_eq!(cut, whole[..n.min(whole.len())]);
        }
    }
}

#[test]
fn report_capabilities_reflects_features_and_aptpl_state() {
    let (mut r, [a, ..]) = three_registrants();
    assert_eq!(pr_in(&r, &a, 2), [0, 8, 0x1d, 0x90, 0xea, 0x01, 0, 0]);
    pr_out_raw(&mut r, &a, IGNORE, 0, &basic_parameters(0, 1, 1)).unwrap();
    assert_eq!(pr_in(&r, &a, 2)[3], 0x91, "APTPL is active");
}

#[test]
fn aptpl_changes_are_persisted_before_good_status() {
    let (mut r, [a, b, _]) = three_registrants();
    assert_eq!(pr_out(&mut r, &b, REGISTER, 0, 2, 22).unwrap().persist, None, "APTPL was never requested");

    let ticket = pr_out_raw(&mut r, &a, REGISTER, 0, &basic_parameters(1, 11, 1))
        .unwrap()
        .persist
        .expect("must be written");

    // After a failed write, the next command persists the state, even if that command changes nothing.
    pr_out(&mut r, &a, RESERVE, 3, 11, 0).unwrap();
    let again = pr_out(&mut r, &a, RESERVE, 3, 11, 0).unwrap().persist.expect("not written yet");
    assert!(again > ticket);

    r.persisted(again);
    assert_eq!(pr_out(&mut r, &a, RESERVE, 3, 11, 0).unwrap().persist, None);

    let image = r.image().unwrap();
    let mut after = Reservations::default();
    after.restore(&image).unwrap();
    after.check().unwrap();
    assert_eq!(after.image().unwrap(), image);
    assert_eq!((keys(&after, &a), reserved_as(&after, &a)), (vec![11, 22, 3], Some((11, 3))));
    assert_eq!(generation(&after, &a), 0);
    assert_eq!(after.restore(&image), Err(ImageError::InUse));

    // Without APTPL, the persisted state must be erased.
    let off = pr_out_raw(&mut after, &a, REGISTER, 0, &basic_parameters(11, 12, 0))
        .unwrap()
        .persist
        .expect("must be erased");

    assert_eq!(after.image(), None);
    after.persisted(off);
    assert_eq!(pr_out(&mut after, &a, RELEASE, 3, 12, 0).unwrap().persist, None);
}

#[test]
fn corrupt_aptpl_image_is_rejected_with_error_location() {
    let (mut r, [a, ..]) = three_registrants();
    pr_out_raw(&mut r, &a, IGNORE, 0, &basic_parameters(0, 1, 1)).unwrap();
    pr_out(&mut r, &a, RESERVE, 6, 1, 0).unwrap();

    let good = serde_json::to_value(r.image().unwrap()).unwrap();
    let broken: [(&str, serde_json::Value, &str); 10] = [
        ("/version", 2.into(), "unknown format version 2"),
        ("/registrations/1/initiator", "".into(), "registration 1: the initiator name"),
        ("/registrations/1/initiator", "x".repeat(224).into(), "registration 1: the initiator name"),
        ("/registrations/0/isid", "40".into(), "registration 0: isid"),
        ("/registrations/0/isid", "+00000000000".into(), "registration 0: isid"),
        ("/registrations/2/key", "0000000000000000".into(), "registration 2: the key is 0"),
        ("/registrations/2/key", "zz".into(), "registration 2: key"),
        ("/registrations/1/isid", "400000000000".into(), "registration 1: the same nexus"),
        ("/reservation/type", 2.into(), "unknown type"),
        ("/reservation/holder", 3.into(), "not registered"),
    ];

    for (pointer, value, text) in broken {
        let mut image = good.clone();
        *image.pointer_mut(pointer).unwrap() = value;

        let image: AptplImage = serde_json::from_value(image).unwrap();
        let mut fresh = Reservations::default();
        let error = fresh.restore(&image).unwrap_err().to_string();
        assert!(error.contains(text), "{pointer}: {error}");
        assert_eq!(fresh.registrations().count(), 0);
    }

    let small = Reservations::new(2).restore(&r.image().unwrap());
    assert_eq!(small, Err(ImageError::TooManyRegistrations(3, 2)));

    let mut extra = good;
    extra["more"] = 1.into();
    assert!(serde_json::from_value::<AptplImage>(extra).is_err());
}

#[derive(Clone, Debug)]
enum RandomStep {
    Out { nexus: u8, action: u8, kind: u8, key: u64, action_key: u64, flags: u8, other: u8 },
    Raw { nexus: u8, cdb: [u8; 10], data: Vec<u8> },
    Reserve(u8),
    Release(u8),
    Detach(u8),
    Attach(u8),
    Reset,
}

fn step_strategy() -> impl Strategy<Value = RandomStep> {
    let nexus = 0..5u8;
    let fields = (0..8u8, prop_oneof![1..9u8, Just(0x11)], 0..4u64, 0..4u64, prop_oneof![0..16u8]);
    prop_oneof![
        12 => (nexus.clone(), fields, 0..5u8).prop_map(|(nexus, (action, kind, key, action_key, flags), other)| {
            RandomStep::Out { nexus, action, kind, key, action_key, flags, other }
        }),
        2 => (nexus.clone(), any::<[u8; 10]>(), proptest::collection::vec(any::<u8>(), 0..80))
            .prop_map(|(nexus, cdb, data)| RandomStep::Raw { nexus, cdb, data }),
        1 => nexus.clone().prop_map(RandomStep::Reserve),
        1 => nexus.clone().prop_map(RandomStep::Release),
        1 => nexus.clone().prop_map(RandomStep::Detach),
        1 => nexus.prop_map(RandomStep::Attach),
        1 => Just(RandomStep::Reset),
    ]
}

fn nexus_of(n: u8) -> Nexus {
    nexus(n, u16::from(n % 2) + 1)
}

/// Builds a well-formed parameter list for any service action.
fn list(action: u8, key: u64, action_key: u64, flags: u8, other: u8) -> Vec<u8> {
    let id = port_id(&nexus_of(other).initiator);
    if action == MOVE {
        return move_to(key, action_key, flags, u16::from(other % 2) + 1, &id);
    }

    let mut v = basic_parameters(key, action_key, flags & 0x0d);
    if flags & 0x08 != 0 {
        v.extend((id.len() as u32).to_be_bytes());
        v.extend(id);
    }
    v
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    /// The state machine's invariants hold after any command sequence, and each nexus's access follows from the registrations.
    #[test]
    fn any_sequence_keeps_the_invariants(sequence in proptest::collection::vec(step_strategy(), 1..60)) {
        let mut r = Reservations::new(6);
        for n in 0..5 {
            r.attach(&nexus_of(n));
        }
        for m in sequence {
            let before = (r.registrants.clone(), r.reservation.clone(), r.generation);
            let epoch = r.epoch();
            let views: Vec<_> = (0..5).map(|n| r.view(&nexus_of(n))).collect();
            let outcome = match m {
                RandomStep::Out { nexus, action, kind, key, action_key, flags, other } => {
                    let data = list(action, key, action_key, flags, other);
                    Some((nexus_of(nexus), r.handle_pr_out(&nexus_of(nexus), &cdb(action, kind, data.len()), &data)))
                }
                RandomStep::Raw { nexus, cdb, data } => {
                    let _ = r.handle_pr_in(&nexus_of(nexus), &cdb);
                    Some((nexus_of(nexus), r.handle_pr_out(&nexus_of(nexus), &cdb, &data)))
                }
                RandomStep::Reserve(n) => { let _ = r.reserve(&nexus_of(n), &[0x16, 0, 0, 0, 0, 0]); None }
                RandomStep::Release(n) => { let _ = r.release(&nexus_of(n), &[0x17, 0, 0, 0, 0, 0]); None }
                RandomStep::Detach(n) => { r.detach(nexus_of(n).id); None }
                RandomStep::Attach(n) => { r.attach(&nexus_of(n)); None }
                RandomStep::Reset => { r.reset(); None }
            };
            prop_assert_eq!(r.check(), Ok(()));
            match outcome {
                None => prop_assert_eq!(&before, &(r.registrants.clone(), r.reservation.clone(), r.generation)),
                Some((_, Err(_))) => {
                    prop_assert_eq!(&before, &(r.registrants.clone(), r.reservation.clone(), r.generation));
                }
                Some((nexus, Ok(effect))) => {
                    prop_assert!(effect.attentions.iter().all(|a| a.0 != nexus.id), "the sender got a unit attention");
                    prop_assert!(!effect.abort.contains(&nexus.id), "the sender's own tasks were aborted");
                    prop_assert!(effect.attentions.iter().all(|a| r.attached.iter().any(|n| n.id == a.0)));
                    if let Some(ticket) = effect.persist {
                        r.persisted(ticket);
                    }
                }
            }
            check_access_matches_model(&r)?;
            let now: Vec<_> = (0..5).map(|n| r.view(&nexus_of(n))).collect();
            prop_assert!(views == now || r.epoch() != epoch, "a view changed within an epoch");
            if let Some(image) = r.image() {
                let text = serde_json::to_vec(&image).unwrap();
                let mut copy = Reservations::new(6);
                copy.restore(&serde_json::from_slice(&text).unwrap()).unwrap();
                prop_assert_eq!(copy.check(), Ok(()));
                prop_assert_eq!(copy.image(), Some(image));
                // SCSI-2 reservations do not survive.
                r.reset();
                for n in 0..5 {
                    prop_assert_eq!(copy.view(&nexus_of(n)), r.view(&nexus_of(n)));
                }
            }
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(action in 0..32u8, kind: u8, data in proptest::collection::vec(any::<u8>(), 0..300)) {
        let (mut r, [a, ..]) = three_registrants();
        let _ = pr_out_raw(&mut r, &a, RESERVE, 5, &basic_parameters(1, 0, 0));
        let _ = pr_out_raw(&mut r, &a, action, kind, &data);
        let _ = TransportId::parse(&data);
        let mut id = vec![0x45, 0, 0, (data.len() & 0xfc) as u8];
        id.extend(&data);
        let _ = TransportId::parse(&id);
    }
}

/// Checks each nexus's access against a model derived only from what PERSISTENT RESERVE IN reports.
fn check_access_matches_model(r: &Reservations) -> Result<(), TestCaseError> {
    let unregistered = nexus(40, 9);
    let Ok(full) = r.handle_pr_in(&unregistered, &[0x5e, 3, 0, 0, 0, 0, 0, 0xff, 0xff, 0]) else {
        // With a SCSI-2 reservation, only the holder has access.
        let free = (0..5).filter(|&n| r.view(&nexus_of(n)) == NexusAccess::Free).count();
        prop_assert_eq!(free, 1);
        prop_assert_eq!(r.view(&unregistered), NexusAccess::Legacy);

        return Ok(());
    };

    let mut holders = BTreeMap::new();
    let mut kind = 0;
    let mut at = 8;
    while at < full.len() {
        let length = u32::from_be_bytes(full[at + 20..at + 24].try_into().unwrap()) as usize;
        let group = u16::from_be_bytes(full[at + 18..at + 20].try_into().unwrap());
        let Ok((TransportId::Port(p), _)) = TransportId::parse(&full[at + 24..]) else {
            panic!("not a port")
        };

        if full[at + 12] == 1 {
            kind = full[at + 13];
        }

        holders.insert((p, group), full[at + 12] == 1);
        at += 24 + length;
    }

    let count = holders.values().filter(|&&h| h).count();
    prop_assert!(count <= 1 || (kind >= 7 && count == holders.len()), "{} holders of type {}", count, kind);

    let reserved = pr_in(r, &unregistered, 1).len() > 8;
    prop_assert_eq!(reserved, count > 0, "a reservation has a registered holder");

    for n in (0..5).map(nexus_of).chain([unregistered]) {
        let entry = holders.get(&((*n.initiator).clone(), n.target.portal_group));
        let passes = !reserved || entry == Some(&true) || (entry.is_some() && kind >= 5);
        let (reads, writes) = match (passes, kind) {
            (true, _) => (true, true),
            (false, 1 | 5 | 7) => (true, false),
            (false, _) => (false, false),
        };

        let view = r.view(&n);
        prop_assert_eq!((!view.conflicts(&READ), !view.conflicts(&WRITE)), (reads, writes), "type {}", kind);
    }

    Ok(())
}
