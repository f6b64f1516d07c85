//! Tests the initiator's session state machine against the target's, with real LUNs, over a virtual wire.

mod commands;
mod connection_loss;
mod fixture;
mod logins;
mod target_end;

use std::time::Duration;

use base::Entropy;
use base::random::SeededRandom;
use fixture::{PairFixture, call_initiator, config};
use initiator_core::session::SessionEndReason;

fn pattern(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SeededRandom::new(seed).fill(&mut bytes);
    bytes
}

#[test]
fn logs_in_reads_what_it_wrote_and_logs_out() {
    let mut r = PairFixture::new(config());
    r.up();

    for (i, len) in [512, 4096, 65536, 300 * 1024, 1 << 20].into_iter().enumerate() {
        let data = pattern(i as u64, len);
        let w = r.write(i as u64 * 4096, &data);
        r.expect_good(w);

        let read = r.read(i as u64 * 4096, len);
        assert!(r.expect_good(read) == data, "a read of {len} bytes returned different data");
    }

    call_initiator!(r, logout);
    r.run_until_idle();
    assert_eq!(r.ended, Some(SessionEndReason::LoggedOut));

    r.finish();
    assert_eq!(r.target.m.sessions().count(), 0);
}

#[test]
fn session_recovers_after_connection_loss() {
    let mut r = PairFixture::new(config());
    r.up();
    r.cut_all();
    r.wait(Duration::from_secs(1));
    assert_eq!(r.login_count(), 2);

    r.clear_unit_attentions();
    r.finish();
}

/// Covers every key that affects data transfer, and every digest, with pieces of every size.
#[test]
fn data_is_intact_with_any_negotiated_parameters() {
    use iscsi::params::DigestKind::{Crc32c, None as Plain};

    let mut seen = std::collections::BTreeSet::new();
    for variant in 0..64u64 {
        let mut c = config();
        let bit = |n: u64| variant >> n & 1 == 1;
        c.settings.session.initial_r2t = bit(0);
        c.settings.session.immediate_data = bit(1);
        c.settings.header_digest = vec![if bit(2) { Crc32c } else { Plain }];
        c.settings.data_digest = vec![if bit(3) { Crc32c } else { Plain }];
        c.settings.session.max_outstanding_r2t = if bit(4) { 4 } else { 1 };

        let small = bit(5);
        if small {
            c.settings.session.first_burst_len = 1536;
            c.settings.session.max_burst_len = 5120;
            c.settings.max_recv_len = 1024;
        }

        let mut far = target_end::TargetEnd::new(2);
        far.dir.params.max_recv_len = if small { 2048 } else { 65536 };

        let mut r = PairFixture::with(c, far, variant);
        r.chunk_bytes_max = if small { 3000 } else { 70_000 };
        r.up();

        let info = r.s.info();
        seen.insert((info.params.initial_r2t, info.params.immediate_data, info.params.max_burst_len));
        assert_eq!(info.connections[0].1.header_digest, if bit(2) { Crc32c } else { Plain });
        assert_eq!(info.connections[0].1.data_digest, if bit(3) { Crc32c } else { Plain });

        let mut model = vec![0; 512 * 4096];
        for round in 0..3 {
            let mut writes = vec![];
            for i in 0..4u64 {
                // Each write has its own quarter, because the writes may run in any order.
                let blocks = if round < 2 { 1 + r.rng.below(60) } else { 600 + r.rng.below(400) } as usize;
                let lba = i as usize * 1024 + r.rng.below(1024 - blocks as u64) as usize;
                let data = pattern(variant * 100 + round * 10 + i, blocks * 512);
                model[lba * 512..][..data.len()].copy_from_slice(&data);
                writes.push(r.write(lba as u64, &data));
            }

            for w in writes {
                drop(r.expect_good(w));
            }

            let reads: Vec<_> = (0..4u64)
                .map(|_| {
                    let blocks = 1 + r.rng.below(700) as usize;
                    let lba = r.rng.below(4096 - blocks as u64) as usize;
                    (lba, blocks, r.read(lba as u64, blocks * 512))
                })
                .collect();

            for (lba, blocks, token) in reads {
                assert!(r.expect_good(token) == model[lba * 512..][..blocks * 512], "variant {variant}");
            }
        }

        assert!(r.s.info().stats.r2t_pdus > 0);
        r.finish();
    }

    assert_eq!(seen.len(), 8);
}
