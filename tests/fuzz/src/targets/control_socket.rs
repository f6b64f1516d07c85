//! Fuzzes the node daemon's control socket. Each line must yield a request or an error, and request bodies are parsed as in the
//! daemon.

use std::io::BufReader;

use initiator_engine::api::ConnectParams;
use runtime::control::wire::{WireRequest, read_line};

use crate::FuzzTarget;

/// The input is a sequence of lines.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "control-socket",
    description: "requests on plinthd's control socket",
    input_bytes_max: 4096,
    run,
};

fn run(input: &[u8]) {
    // Use a small buffer, so that lines arrive in pieces.
    let mut lines = BufReader::with_capacity(16, input);
    for _ in 0..=input.len() {
        match read_line::<WireRequest>(&mut lines) {
            Ok(Some(request)) => {
                // Parse the body as `ConnectParams`, because that type covers most of the data that requests carry.
                if let Ok(connect) = serde_json::from_value::<ConnectParams>(request.body) {
                    let again =
                        serde_json::to_value(&connect).and_then(serde_json::from_value::<ConnectParams>);
                    assert_eq!(again.map(|c| format!("{c:?}")).ok(), Some(format!("{connect:?}")));
                }
            }
            Ok(None) => return,
            // The daemon closes the connection.
            Err(error) => return assert!(!error.to_string().is_empty()),
        }
    }

    panic!("read more lines than the input has bytes");
}
