//! Fuzzes data from the kernel: FUSE and NBD requests, and netlink messages. The kernel is trusted, but its versions differ, and
//! a panic in a parser would take down the host's devices.

use linux::fuse::wire::{HEAD_BYTES, Operation, Request, TRANSFER_BYTES_MAX, is_write, parse};
use linux::netlink::{Attributes, Message, ReceivedAttributes};
use remote::nbd;

use crate::FuzzTarget;

/// The input is one request.
pub const FUSE: FuzzTarget = FuzzTarget {
    name: "fuse",
    description: "requests from the kernel's FUSE client",
    input_bytes_max: 4096,
    run: fuse,
};
/// The input is the data that one receive call returns.
pub const NETLINK: FuzzTarget = FuzzTarget {
    name: "netlink",
    description: "netlink messages and attributes",
    input_bytes_max: 4096,
    run: netlink,
};
/// The input is the socket's byte stream, without the payloads of write requests.
pub const NBD: FuzzTarget = FuzzTarget {
    name: "nbd",
    description: "requests from the kernel's NBD client",
    input_bytes_max: 4096,
    run: attach::fuzz_nbd,
};
/// The input is everything that a server sends.
pub const NBD_SERVER: FuzzTarget = FuzzTarget {
    name: "nbd-server",
    description: "the handshake and the replies of an NBD server",
    input_bytes_max: 16384,
    run: nbd::fuzz_server,
};
/// The input is a URI, or an image name with its options.
pub const REMOTE_NAME: FuzzTarget = FuzzTarget {
    name: "remote-name",
    description: "names of NBD exports and Ceph images",
    input_bytes_max: 512,
    run: remote::fuzz_name,
};

fn fuse(input: &[u8]) {
    check_request(parse(input, input.len()).ok());

    // Most inputs fail the length check, so also try with a corrected length.
    let mut whole = input.to_vec();
    let Some(len) = whole.first_chunk_mut() else { return };
    *len = (input.len() as u32).to_ne_bytes();

    let request = parse(&whole, whole.len()).ok();
    check_request(request);

    if let Some(Request { operation: Operation::Write(range), .. }) = request {
        assert!(is_write(&whole) && range.len as usize + HEAD_BYTES == whole.len());
    }

    // For a write, the server has only the head in a contiguous buffer.
    if is_write(&whole) {
        check_request(parse(&whole[..whole.len().min(HEAD_BYTES)], whole.len()).ok());
    }
}

fn check_request(request: Option<Request<'_>>) {
    let Some(request) = request else { return };
    match request.operation {
        Operation::Init(offer) => drop(offer.negotiate(64, u64::MAX)),
        Operation::Read(range) | Operation::Write(range) | Operation::Readdir { range, .. } => {
            assert!(range.len as usize <= TRANSFER_BYTES_MAX, "{range:?}");
        }
        Operation::Symlink { name, target: other } | Operation::Rename { name, new_name: other, .. } => {
            assert!(!name.contains(&0) && !other.contains(&0), "{request:?}");
        }
        Operation::BatchForget(nodes) => assert!(nodes.count() <= 4096 / 16),
        _ => {}
    }
}

fn netlink(input: &[u8]) {
    let mut rest = input;
    let mut bytes = 0;

    while let Some(message) = Message::parse_next(&mut rest) {
        let written = message.to_bytes();
        bytes += written.len();
        assert_eq!(Message::parse_next(&mut &written[..]).as_ref(), Some(&message));

        // The header sizes of generic netlink, address and link messages.
        for &header in [4, 8, 16].iter() {
            check_attributes(message.attributes(header), 0);
        }
    }

    assert!(bytes <= input.len(), "parsed {bytes} bytes of messages from an input of {} bytes", input.len());
    check_attributes(ReceivedAttributes::new(input), 0);
}

fn check_attributes(fields: ReceivedAttributes<'_>, depth: u32) {
    let mut again = Attributes::new();
    for (kind, payload) in fields {
        again = again.bytes(kind, payload);
        assert!(fields.get(kind).is_some());

        let _ = (fields.u16(kind), fields.u32(kind), fields.u64(kind), fields.text(kind));
        if depth < 4 {
            check_attributes(ReceivedAttributes::new(payload), depth + 1);
        }
    }

    assert!(ReceivedAttributes::new(again.as_bytes()).eq(fields), "the attributes must round-trip");
}
