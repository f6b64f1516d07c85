//! Tests the NBD handshake against scripted servers.

use std::io::{self, Cursor, Read, Write};

use remote::nbd::{Export, handshake};

struct ScriptedServer(Cursor<Vec<u8>>, Vec<u8>);

impl Read for ScriptedServer {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.read(bytes)
    }
}

impl Write for ScriptedServer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

const GREETING: &[u8] = b"NBDMAGICIHAVEOPT\0\x03";
const SIZE: &[u8] = b"\0\0\0\0\0\x10\0\0\0\x05";

fn reply(kind: u32, data: &[u8]) -> Vec<u8> {
    [
        &b"\0\x03\xe8\x89\x04\x55\x65\xa9\0\0\0\x07"[..],
        &kind.to_be_bytes(),
        &(data.len() as u32).to_be_bytes(),
        data,
    ]
    .concat()
}

fn sizes(sizes: [u32; 3]) -> Vec<u8> {
    reply(3, &[vec![0, 3], sizes.map(u32::to_be_bytes).concat()].concat())
}

fn run_handshake(server_output: &[&[u8]]) -> (Result<Export, String>, Vec<u8>) {
    let mut server = ScriptedServer(Cursor::new(server_output.concat()), Vec::new());
    (handshake(&mut server, "ab").map_err(|e| e.to_string()), server.1)
}

#[test]
fn handshake_reads_export_and_block_size_constraints() {
    let size = reply(3, &[b"\0\0", SIZE].concat());
    let (export, sent) = run_handshake(&[
        GREETING,
        &sizes([4096, 8192, 70_000]),
        &reply(3, b"\0\x01name"),
        &size,
        &reply(1, b""),
    ]);

    assert_eq!(
        export,
        Ok(Export { bytes: 1 << 20, flags: 5, block: 4096, preferred: 8192, payload: 69_632 })
    );
    assert_eq!(sent, b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x0a\0\0\0\x02ab\0\x01\0\x03");

    for invalid in [[0, 512, 512], [3, 512, 512], [65536; 3], [512, 512, 1], [512, 0, 512]] {
        assert!(run_handshake(&[GREETING, &sizes(invalid), &size, &reply(1, b"")]).0.is_err(), "{invalid:?}");
    }
}

#[test]
fn block_size_error_names_the_invalid_size() {
    let size = reply(3, &[b"\0\0", SIZE].concat());
    for (invalid, cause) in [
        ([3, 512, 512], "the minimum must"),
        ([512, 0, 512], "the preferred size must"),
        ([512, 512, 1], "the maximum must"),
    ] {
        let error = run_handshake(&[GREETING, &sizes(invalid), &size, &reply(1, b"")]).0.unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn handshake_falls_back_if_server_lacks_opt_go() {
    let (export, sent) =
        run_handshake(&[b"NBDMAGICIHAVEOPT\0\x01", &reply(1 << 31 | 1, b""), SIZE, &[0; 124]]);
    assert_eq!(export, Ok(Export::new(1 << 20, 5)));
    assert!(sent.ends_with(b"IHAVEOPT\0\0\0\x01\0\0\0\x02ab"));
}

#[test]
fn handshake_errors_state_the_cause() {
    let cases: [(&[&[u8]], &str); 7] = [
        (&[b"SSH-2.0-OpenSSH"], "not an NBD server"),
        (&[b"NBDMAGIC\0\0\x42\x02\x81\x86\x12\x53\0\0"], "fixed newstyle"),
        (&[GREETING, &reply(1 << 31 | 6, b"not\x1b here")], "no export `ab` (server message: not here)"),
        (&[GREETING, &reply(1 << 31 | 5, b"")], "TLS"),
        (&[GREETING, &reply(1, b"")], "did not report the export's size"),
        (&[GREETING, &reply(3, &[0; 9000])], "invalid reply to NBD_OPT_GO"),
        (&[GREETING, &reply(3, b"\0\x02").repeat(100)], "too many replies"),
    ];
    for (server_output, expected) in cases {
        let error = run_handshake(server_output).0.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
