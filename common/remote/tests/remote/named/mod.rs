//! Tests remote disk names, and disks served by a small NBD server on a Unix socket.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::remote;
use ::remote::nbd::wire::{self, NbdCommand};
use block::{BlockDevice, IoErrorKind};
use reactor::BlockingDevice;
use testkit::wait::wait_for;
use world::disk::contract;

const BYTES: usize = 1 << 20;
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct ServerState {
    cache: Vec<u8>,
    stable_storage: Vec<u8>,
    is_down: bool,
    /// If set, the server crashes at the next flush. The value says whether it stays down afterwards.
    dies_at_flush: Option<bool>,
    connections: u32,
    disconnects: u32,
}

/// An NBD server that serves one client at a time.
struct Server {
    state: Arc<Mutex<ServerState>>,
    name: String,
    _dir: tempfile::TempDir,
}

fn serve(mut client: UnixStream, state: &Mutex<ServerState>) -> io::Result<()> {
    if state.lock().unwrap().is_down {
        return Ok(());
    }

    client.write_all(b"NBDMAGICIHAVEOPT\0\x03")?;
    client.read_exact(&mut [0; 4 + 16 + 8])?;

    let reply_prefix = b"\0\x03\xe8\x89\x04\x55\x65\xa9\0\0\0\x07";
    let size = (BYTES as u64).to_be_bytes();
    state.lock().unwrap().connections += 1;

    client.write_all(
        &[
            &reply_prefix[..],
            b"\0\0\0\x03\0\0\0\x0c\0\0",
            &size,
            b"\0\x05",
            reply_prefix,
            b"\0\0\0\x01\0\0\0\0",
        ]
        .concat(),
    )?;

    loop {
        let mut head = [0; wire::REQUEST_BYTES];
        client.read_exact(&mut head)?;

        let request = wire::parse(&head).unwrap();
        let mut state = state.lock().unwrap();
        let range = request.offset as usize..request.offset as usize + request.len as usize;

        match (request.kind, state.dies_at_flush) {
            (NbdCommand::Flush, Some(stays_down)) => {
                state.cache = state.stable_storage.clone();
                state.is_down = stays_down;
                state.dies_at_flush = None;
                return Ok(());
            }
            (NbdCommand::Flush, None) => state.stable_storage = state.cache.clone(),
            (NbdCommand::Write { .. }, _) => client.read_exact(&mut state.cache[range.clone()])?,
            (NbdCommand::Disconnect, _) => {
                state.disconnects += 1;
                return Ok(());
            }
            _ => {}
        }

        client.write_all(&wire::reply(request.cookie, 0))?;
        client.write_all(if request.kind == NbdCommand::Read { &state.cache[range] } else { &[] })?;
    }
}

impl Server {
    fn start(dies_at_flush: Option<bool>) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();

        let state = ServerState {
            cache: vec![0; BYTES],
            stable_storage: vec![0; BYTES],
            dies_at_flush,
            ..ServerState::default()
        };

        let state = Arc::new(Mutex::new(state));
        let server_state = Arc::clone(&state);
        std::thread::spawn(move || {
            for client in listener.incoming() {
                drop(serve(client.unwrap(), &server_state));
            }
        });

        Server { state, name: format!("nbd+unix:///?socket={}", socket.display()), _dir: dir }
    }
}

#[test]
fn disk_is_opened_once_and_closed_with_last_channel() {
    let server = Server::start(None);
    let other = format!("{}&x-timeout=500", server.name);
    let disk = remote::open(&server.name).unwrap();
    let same = remote::open(&other).unwrap();

    assert!(Arc::ptr_eq(&disk, &same) && disk.view().names == [server.name.clone(), other]);
    let user = BlockingDevice::open(disk).unwrap();
    drop(same);
    user.write(512, &[7; 512], false).unwrap();
    drop(user);
    wait_for("the opening thread has dropped its reference", || remote::find(&server.name).is_none());

    let again = BlockingDevice::open(remote::open(&server.name).unwrap()).unwrap();
    assert_eq!(again.read(512, 512).unwrap()[..], [7; 512]);

    let state = server.state.lock().unwrap();
    assert_eq!(
        (state.connections, state.disconnects, state.stable_storage[512]),
        (2, 1, 7),
        "closing the disk must flush it"
    );
}

#[test]
fn flush_fails_after_server_cache_loss_until_the_data_is_rewritten() {
    let server = Server::start(Some(false));
    let user = BlockingDevice::open(remote::open(&server.name).unwrap()).unwrap();
    user.write(0, &vec![3; BYTES], false).unwrap();
    assert_eq!(user.flush().unwrap_err().kind, IoErrorKind::Medium);

    user.write(0, &vec![3; BYTES], false).unwrap();
    user.flush().unwrap();

    let state = server.state.lock().unwrap();
    assert!(state.connections == 2 && state.stable_storage == vec![3; BYTES]);
}

#[test]
fn possible_write_loss_fails_flushes_even_after_reopen() {
    let server = Server::start(Some(true));
    let name = format!("{}&x-timeout=3", server.name);
    let disk = remote::open(&name).unwrap();
    let user = BlockingDevice::open(disk.clone()).unwrap();

    user.write(0, &[1; 1024], false).unwrap();
    assert_eq!(user.flush().unwrap_err().kind, IoErrorKind::TimedOut);

    wait_for("the disk is reported as lost", || {
        disk.view().problem.unwrap().ends_with("requests fail until it is back")
            && disk.write_loss().is_some()
    });

    drop((disk, user));
    remote::wait_closed(TEST_TIMEOUT);
    server.state.lock().unwrap().is_down = false;

    let user = BlockingDevice::open(remote::open(&server.name).unwrap()).unwrap();
    user.write(0, &[1; 512], false).unwrap();
    assert!(user.flush().is_err());

    user.write(512, &[1; 512], false).unwrap();
    user.flush().unwrap();
}

#[test]
fn remote_names_are_normalized_and_validated() {
    assert!(
        remote::is_same("nbd://far/a", "nbd://FAR:10809/%61")
            && !remote::is_same("nbd://far/a", "nbd://far/b")
    );
    assert!(
        remote::is_same("rbd:disk", "rbd:rbd/disk:id=admin:timeout=5")
            && !remote::is_same("rbd:a", "rbd:a@s")
    );
    assert!(!remote::is_name("/dev/rbd0") && !remote::is_name("nbd+1.img") && remote::is_name("nbds://far"));

    for invalid in
        ["rbd:", "rbd:a/", "rbd:a@", "rbd:a/b/c/d", "rbd:a:conf=here", "rbd:a:id=", "rbd:a:timeout=0"]
    {
        assert!(remote::check(invalid).unwrap_err().to_string().contains("expected "), "{invalid}");
    }

    let error = remote::open("rbd:pool/a:cephx_key=secret").unwrap_err().to_string();
    assert!(
        error.starts_with("rbd:pool/a: unknown option `cephx_key`") && !error.contains("secret"),
        "{error}"
    );
}

#[test]
fn nbd_export_keeps_the_device_contract() {
    let server = Server::start(None);
    let disk = remote::open(&server.name).unwrap();
    let blocking = BlockingDevice::open(disk.clone()).unwrap();

    contract::check_from_outside(&*disk, &contract::Client::new(move |request| blocking.run(request)));
}
