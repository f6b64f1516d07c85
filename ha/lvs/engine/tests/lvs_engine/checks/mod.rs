//! Tests of health checks against mock servers on the loopback interface.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod checker;
mod network;
mod schedule;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::thread::{JoinHandle, spawn};

use lvs_core::model::check::{Check, Probe};
use lvs_engine::checks::run_check_once;
use lvs_engine::checks::schedule::CheckOutcome;

fn check(address: SocketAddr, probe: Probe) -> Check {
    Check { timeout_ms: 60_000, ..Check::new(address, probe) }
}

/// Runs the check once, and returns "up" or the reason for failure.
fn verdict(check: &Check) -> String {
    match run_check_once(check) {
        CheckOutcome::Passed(None) => "up".into(),
        CheckOutcome::Passed(Some(weight)) => format!("weight {weight}"),
        CheckOutcome::Failed(reason) => reason,
        CheckOutcome::NotRun(reason) => format!("untried: {reason}"),
    }
}

/// Starts a server that sends one of `replies` on each connection. Its thread returns all bytes received.
fn server(replies: Vec<Vec<u8>>) -> (SocketAddr, JoinHandle<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let serve = move || {
        let mut received = Vec::new();
        for reply in replies {
            let mut stream = listener.accept().unwrap().0;
            let _ = stream.write_all(&reply);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let _ = stream.read_to_end(&mut received);
        }

        received
    };

    (address, spawn(serve))
}

/// Probes a server that replies with `reply`. Returns the verdict and what the server received.
fn probe_with_reply(probe: &Probe, reply: impl AsRef<[u8]>) -> (String, String) {
    let (address, received) = server(vec![reply.as_ref().into()]);
    (verdict(&check(address, probe.clone())), String::from_utf8_lossy(&received.join().unwrap()).into())
}
