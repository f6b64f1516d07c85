//! Tests the client against an in-memory server that loses writes, delays them, and sends invalid replies.
#![allow(clippy::unwrap_used)]

mod handshake;
mod simulation;

use std::time::Duration;

use block::write_journal::HeapMemory;
use block::{IoErrorKind, Op, Request};
use proptest::prelude::*;
use remote::nbd::wire::{NbdCommand, RequestHeader, reply};
use remote::nbd::{Export, ExportAddress, ServerAddress};
use simulation::{ALL_FLAGS, SECTORS, TIMEOUT, World};

#[test]
fn reconnect_without_a_loss_reports_none() {
    let mut w = World::new(ALL_FLAGS);
    w.write(0, 4, 1, false).unwrap();
    w.write(1, 1, 2, true).unwrap();
    w.write(3, 2, 3, false).unwrap();
    w.run(Request::new(Op::Discard, 4 * 512, 512)).unwrap();
    w.disconnect();
    w.connect();

    w.run(Request::flush()).unwrap();
    assert_eq!(w.durable(0, 6), [1, 2, 1, 3, 0, 0]);
    assert_eq!(w.client.take_write_loss(), None);
}

#[test]
fn write_that_the_server_lost_is_reported() {
    let mut w = World::new(ALL_FLAGS);
    w.write(2, 1, 1, false).unwrap();
    w.crash();
    w.connect();
    w.serve();

    assert_eq!(w.client.take_write_loss().unwrap().offset, Some(2 * 512));
}

#[test]
fn restarted_client_reports_only_what_the_server_has_lost() {
    for is_lost in [false, true] {
        let memory = HeapMemory::new(4096);
        let mut w = World::new(ALL_FLAGS);
        w.restart(&memory);
        w.write(0, 12, 1, false).unwrap();
        w.write(1, 1, 2, true).unwrap();
        w.run(Request::new(Op::Discard, 4 * 512, 512)).unwrap();

        // The server executes this write, but the client does not live to see the reply.
        w.submit(simulation::write(2, 1, 3, false));
        w.receive_commands();
        let delivered = w.received.remove(0);
        w.execute(&delivered);
        if is_lost {
            w.crash();
        }

        // The second restart must still know of the loss.
        for _ in 0..2 {
            w.restart(&memory);
            w.serve();
            assert_eq!(w.client.take_write_loss().is_some(), is_lost);
        }

        assert_eq!(w.durable(0, 3), if is_lost { [0, 2, 0] } else { [1, 2, 3] });
    }
}

#[test]
fn reconnect_keeps_another_clients_write() {
    let mut w = World::new(ALL_FLAGS);
    w.write(0, 2, 1, false).unwrap();

    let foreign = RequestHeader { cookie: 0, kind: NbdCommand::Write { fua: true }, offset: 0, len: 512 };
    w.execute(&(foreign, vec![2; 512]));
    w.disconnect();
    w.connect();

    assert_eq!(w.read(0, 2).unwrap(), [2, 1]);
}

#[test]
fn unanswered_newer_write_is_not_mistaken_for_a_loss() {
    let mut w = World::new(ALL_FLAGS);
    w.write(0, 2, 1, false).unwrap();

    let newer = w.submit(simulation::write(1, 1, 2, false));
    w.receive_commands();
    let delivered = w.received.remove(0);
    w.execute(&delivered);
    w.disconnect();
    w.connect();
    w.serve();

    assert_eq!((w.outcome(newer).unwrap().result, w.client.take_write_loss()), (Ok(()), None));
}

#[test]
fn writes_are_flushed_in_background() {
    let mut w = World::new(ALL_FLAGS);
    w.write(0, 1, 7, false).unwrap();
    assert_eq!(w.durable(0, 1), [0]);

    w.advance_time(Duration::from_secs(1));
    assert_eq!(w.durable(0, 1), [7]);
    assert!(!w.client.is_busy());
}

#[test]
fn requests_time_out_and_unflushed_writes_are_reported_lost() {
    let mut w = World::new(ALL_FLAGS);
    w.write(0, 1, 1, false).unwrap();
    w.crash();

    let flush = w.submit(Request::flush());
    w.advance_time(TIMEOUT - Duration::from_secs(1));
    assert!(w.outcome(flush).is_none() && w.client.take_write_loss().is_none());

    w.advance_time(Duration::from_secs(1));
    assert_eq!(w.outcome(flush).unwrap().result.unwrap_err().kind, IoErrorKind::TimedOut);
    assert!(w.client.take_write_loss().is_some());
    assert_eq!(w.read(0, 1).unwrap_err().kind, IoErrorKind::TimedOut, "later requests must fail immediately");

    w.connect();
    assert_eq!(w.read(0, 1).unwrap(), [0], "a write must not be sent again");
}

#[test]
fn failed_background_flush_is_reported_as_loss() {
    let mut w = World::new(ALL_FLAGS);
    w.write(0, 1, 1, false).unwrap();
    w.failing_command = Some(NbdCommand::Flush);
    w.advance_time(Duration::from_secs(1));
    assert_eq!(w.client.take_write_loss().unwrap().kind, IoErrorKind::Medium);
}

#[test]
fn reconnect_to_changed_export_is_refused() {
    let mut w = World::new(ALL_FLAGS);
    w.crash();

    let original = w.export;
    let others = [
        Export { bytes: original.bytes + 512, ..original },
        Export { flags: ALL_FLAGS | Export::READ_ONLY, ..original },
        Export { flags: ALL_FLAGS & !Export::FUA, ..original },
        Export { block: 4096, ..original },
    ];

    for other in others {
        assert!(w.client.connected(w.now, &other).is_err(), "{other:?}");
    }

    w.connect();
}

/// Makes the server execute an old connection's write late, after the client has reconnected, resent that write and sent a newer
/// write.
fn stale_overwrite_world() -> World {
    let mut w = World::new(ALL_FLAGS);
    let old = w.submit(simulation::write(2, 2, 1, false));
    w.receive_commands();

    let stale_write = w.received.remove(0);
    w.disconnect();
    w.connect();
    w.serve();
    assert_eq!(w.outcome(old).unwrap().result, Ok(()));

    w.write(3, 1, 2, true).unwrap();
    assert_eq!(w.read(2, 2).unwrap(), [1, 2]);

    w.execute(&stale_write);
    w
}

#[test]
fn block_overwritten_by_stale_connection_fails_until_rewritten() {
    let mut w = stale_overwrite_world();
    assert_eq!(w.read(2, 1).unwrap(), [1]);
    assert_eq!(w.read(0, 8).unwrap_err().offset, Some(3 * 512));
    assert!(w.run(Request::flush()).is_err());

    w.write(3, 1, 1, false).unwrap();
    assert_eq!(w.read(2, 2).unwrap(), [1, 1], "the same bytes are valid once a user has written them");

    w.run(Request::flush()).unwrap();
}

#[test]
fn stale_overwrite_is_detected_in_background() {
    let mut w = stale_overwrite_world();
    w.advance_time(Duration::from_secs(10));
    assert_eq!(w.client.stale_overwrite(), Some(3 * 512));

    w.client.accept_stale_overwrites();
    assert_eq!(w.read(3, 1).unwrap(), [1]);

    w.advance_time(Duration::from_secs(300));
    assert!(!w.client.is_busy());
}

#[test]
fn invalid_reply_or_timeout_drops_connection() {
    for invalid_reply in [reply(99, 0), reply(0, 108), [0x55; 16]] {
        let mut w = World::new(ALL_FLAGS);
        let read = w.submit(simulation::read(0, 1));
        w.receive_commands();
        assert!(w.client.received(w.now, &invalid_reply).is_err(), "{invalid_reply:?}");

        w.disconnect();
        w.connect();
        w.serve();
        assert_eq!(w.outcome(read).unwrap().result, Ok(()));
    }

    let mut w = World::new(ALL_FLAGS);
    let read = w.submit(simulation::read(0, 1));

    for _ in 0..2 {
        assert!(w.outcome(read).is_none());
        w.receive_commands();
        w.now = w.now + TIMEOUT / 2;
        assert!(w.client.tick(w.now).is_err());

        w.disconnect();
        w.connect();
    }

    assert_eq!(w.outcome(read).unwrap().result.unwrap_err().kind, IoErrorKind::TimedOut);
}

#[test]
fn read_only_export_rejects_writes() {
    let mut w = World::new(Export::READ_ONLY);
    assert_eq!(w.write(0, 1, 1, false).unwrap_err().kind, IoErrorKind::ReadOnly);
    assert_eq!(w.read(SECTORS, 1).unwrap_err().kind, IoErrorKind::OutOfRange);
}

#[test]
fn uris_parse_and_invalid_ones_are_rejected() {
    let parse = |uri: &str| uri.parse::<ExportAddress>().map(|a| (a.server, a.export, a.timeout.as_secs()));
    assert_eq!(parse("nbd://Far"), Ok((ServerAddress::Tcp("far".into(), 10809), String::new(), 120)));
    assert_eq!(
        parse("nbd://[::1]:7//a%20b?x-timeout=5"),
        Ok((ServerAddress::Tcp("::1".into(), 7), "/a b".into(), 5))
    );
    assert_eq!(
        parse("nbd+unix:///d?socket=/run/s"),
        Ok((ServerAddress::Unix("/run/s".into()), "d".into(), 120))
    );

    let invalid_uris = "nbd:far:1 nbd:///d nbd://far:0 nbd://u@far nbds://far nbd+unix:///d nbd+unix:///?socket=s nbd://far/%0 \
                 nbd://far/%00 nbd://far?socket=/s nbd://far?tls=1 nbd://far?x-timeout=0";
    for uri in invalid_uris.split(' ') {
        assert!(parse(uri).is_err(), "{uri}");
    }
}

proptest! {
    /// Runs one user against any server feature set, with disconnects at any moment. The disk must match the completed requests,
    /// and a flush must make them durable, unless a crash has lost writes and the client reports that.
    #[test]
    fn disconnects_lose_no_data_unnoticed(
        flags in prop::sample::select(vec![ALL_FLAGS, Export::FLUSH, Export::FUA, 0]),
        steps in prop::collection::vec((0..6u8, 0..SECTORS - 9, 1..10u64, 0..8usize, any::<bool>()), 1..40),
    ) {
        let (mut w, mut disk) = (World::new(flags), vec![0; SECTORS as usize]);
        let mut has_crashed = false;
        for (number, (operation, at, len, reply_count, crashes)) in (1..).zip(steps) {
            let range = at as usize..(at + len) as usize;
            let request = w.submit(match operation {
                0..=2 => simulation::write(at, len, number, operation == 2),
                3 => Request::new(Op::WriteZeroes { unmap: crashes }, at * 512, len * 512),
                4 => Request::flush(),
                _ => simulation::read(at, len),
            });
            for _ in 0..2 {
                (0..reply_count).for_each(|_| _ = w.reply_to_one());
                if crashes { w.crash() } else { w.disconnect() }
                w.connect();
            }
            w.serve();
            let done = w.outcome(request).unwrap();

            has_crashed |= crashes;
            if w.client.take_write_loss().is_some() {
                prop_assert!(has_crashed);
                w.write(0, SECTORS, 0, true).unwrap();
                disk.fill(0);
                has_crashed = false;
                continue;
            }

            prop_assert_eq!(done.result, Ok(()));
            match operation {
                0..=3 => disk[range.clone()].fill(if operation == 3 { 0 } else { number }),
                4 => prop_assert_eq!(&w.durable(0, SECTORS), &disk),
                _ => prop_assert_eq!(&simulation::sectors(&done), &disk[range.clone()]),
            }
            prop_assert!(operation != 2 || w.durable(at, len) == disk[range]);
        }
        prop_assert_eq!((w.read(0, SECTORS), w.client.take_write_loss()), (Ok(disk), None));
    }

    #[test]
    fn each_request_completes_once_for_arbitrary_replies(replies in prop::collection::vec((0..14u64, prop::sample::select(vec![0, 0, 0, 5, 108])), 0..80)) {
        remote::nbd::fuzz_server(&replies.into_iter().flat_map(|(cookie, error)| reply(cookie, error)).collect::<Vec<u8>>());
    }
}
