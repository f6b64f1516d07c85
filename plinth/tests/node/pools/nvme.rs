//! Tests a pool's NVMe/TCP controllers.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use serde_json::json;
use testkit::nvme::{Command, Controller, Host, Queue, number};
use testkit::ports::reserve_port;
use testkit::wait::wait_for;

use super::Pool;

const COMPARE: u8 = 0x05;
const REGISTER: u8 = 0x0d;
const ACQUIRE: u8 = 0x11;
const RESERVATION_CONFLICT: u16 = 0x83;

struct Site {
    pool: Pool,
    address: SocketAddr,
}

impl Site {
    fn new() -> Site {
        let address = SocketAddr::from(([127, 0, 0, 1], reserve_port()));

        Site { pool: Pool::new(&["--threads", "2", "--nvme-port", &address.port().to_string()]), address }
    }

    fn create_host(&self, name: &str, options: &str) -> Host {
        let nqn = format!("nqn.2001-04.com.example:{name}");
        let host = self.pool.run(format!("host create {name} --nqn {nqn} {options}").trim());

        Host::new(self.address, &self.pool.target.replacen("iqn", "nqn", 1), &nqn, host["secret"].as_str())
    }

    /// Creates the host n with namespace 1.
    fn with_volume() -> (Site, Host) {
        let site = Site::new();
        let host = site.create_host("n", "");
        site.pool.run("volume create tank/db --size 1G --host n");

        (site, host)
    }
}

fn read(controller: &mut Controller, lba: u64, len: usize) -> Vec<u8> {
    controller.run(Command::read(1, lba, len)).unwrap().ok().unwrap().data
}

fn status(controller: &mut Controller, command: Command) -> u16 {
    controller.run(command).unwrap().status
}

fn is_closed(queue: &mut Queue) -> bool {
    match queue.stream.read_to_end(&mut Vec::new()) {
        Ok(_) => true,
        Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
    }
}

#[test]
fn listener_exists_only_while_a_host_has_an_nqn() {
    let site = Site::new();
    assert!(TcpStream::connect(site.address).is_err());
    assert_eq!(site.pool.run("pool show tank")["nvme"], json!(null));

    let host = site.create_host("n", "");
    let portal = site.address.to_string();
    assert_eq!(
        site.pool.run("pool show tank")["nvme"],
        json!({ "subsystem": host.subsystem, "portals": [portal] })
    );
    assert_eq!(host.discover().unwrap(), [(host.subsystem.clone(), portal)]);
    assert_eq!(Host { name: "nqn.2001-04.com.example:other".into(), ..host }.discover().unwrap(), []);

    site.pool.run("host delete n --yes");
    assert!(TcpStream::connect(site.address).is_err());
}

#[test]
fn commands_of_all_sizes_work_on_all_queues_and_survive_a_crash() {
    let (mut site, host) = Site::with_volume();
    let pattern = |len: usize| Vec::from_iter((0..len).map(|at| (at / 511 + len / 512) as u8));

    for has_digests in [false, true] {
        let mut controller = Host { has_digests, ..host.clone() }.connect(3).unwrap();
        for (queue, len) in [(0, 512), (1, 8192), (2, 20_480), (1, 1 << 20)] {
            controller.io[queue].run(Command::write(1, 8, &pattern(len))).unwrap().ok().unwrap();
            assert!(read(&mut controller, 8, len) == pattern(len), "{len} bytes, digests {has_digests}");
        }

        let writes = (0..100)
            .map(|slot| controller.io[0].submit(Command::write(1, slot << 11, &pattern(256 << 10))).unwrap());
        for id in Vec::from_iter(writes) {
            controller.io[0].wait(id).unwrap().ok().unwrap();
        }
    }

    let mut controller = host.connect(1).unwrap();
    let compare = |data: &[u8]| Command::on_blocks(COMPARE, 1, 0, 512).sending(data);
    let ranges =
        [[0, 1 << 20, 2048, 0], [0, 1 << 19, 1 << 20 | 4096, 0]].map(|range| range.map(u32::to_le_bytes));
    let deallocate =
        Command::new(0x09, 1).dword(10, 1).dword(11, 4).sending(ranges.as_flattened().as_flattened());
    let commands = [
        compare(&pattern(256 << 10)),
        compare(&vec![0; 256 << 10]),
        deallocate,
        Command::on_blocks(0x08, 1, 1, 65_536),
        Command::write(1, 1 << 21, &[1; 512]),
        Command::read(2, 0, 512),
        Command::read(1, 0, 512).reading(1024),
        Command::read(1, 0, 2 << 20),
        Command::new(0x42, 1),
        Command::new(0x00, 1),
    ];
    assert_eq!(
        commands.map(|command| status(&mut controller, command)),
        [0, 0x285, 0, 0, 0x80, 0x0b, 0x0f, 2, 1, 0]
    );

    site.pool.rig.stop_with_signal("KILL");
    site.pool.rig.start(&["--nvme-port", &site.address.port().to_string()]);
    let mut controller = testkit::wait::wait_for_value("the subsystem", || host.connect(1).ok());
    wait_for("the pool", || controller.is_accessible().unwrap());

    assert!(read(&mut controller, 0, 1024) == [&pattern(256 << 10)[..512], &[0; 512]].concat());
    assert!(read(&mut controller, 99 << 11, 4096) == [0; 4096], "the blocks were deallocated");
}

#[test]
fn fused_compare_and_write_is_one_operation() {
    let (_site, host) = Site::with_volume();
    let mut controller = host.connect(1).unwrap();
    let mut pair = |first: Command, second: Command| {
        let ids = [first, second].map(|command| controller.io[0].submit(command).unwrap());
        ids.map(|id| controller.io[0].wait(id).unwrap().status)
    };
    let compare =
        |value, len| Command::on_blocks(COMPARE, 1, 0, len / 512).sending(&vec![value; len]).set(1, [0x41]);
    let write = |value, len| Command::write(1, 0, &vec![value; len]).set(1, [0x42]);

    assert_eq!(pair(compare(0, 512), write(1, 512)), [0, 0]);
    assert_eq!(pair(compare(0, 512), write(2, 512)), [0x285, 9]);

    // The data of the first command arrives after that of the second.
    assert_eq!(pair(compare(1, 512).set(39, [0x5a]), write(3, 512)), [0, 0]);

    assert_eq!(pair(compare(3, 512), write(4, 1024)), [2, 9]);
    assert_eq!(pair(compare(3, 512), Command::read(1, 0, 512)), [0x0a, 0]);
    assert_eq!(pair(Command::read(1, 0, 512), write(5, 512)), [0, 0x0a]);
    assert_eq!(pair(compare(3, 128 << 10), write(6, 128 << 10)), [0x14, 9]);
    assert_eq!(read(&mut controller, 0, 512), [3; 512]);
}

#[test]
fn reservation_belongs_to_a_host_on_all_of_its_paths() {
    let (site, first) = Site::with_volume();
    let second = site.create_host("m", "--no-chap");
    site.pool.run("volume map tank/db --host m");
    let [mut a, mut other_path, mut b] = [&first, &first, &second].map(|host| host.connect(2).unwrap());
    let write = || Command::write(1, 0, &[1; 512]);

    // Write Exclusive. The hosts have the same ID, as clones of one machine do.
    assert_eq!(status(&mut a, Command::reservation(REGISTER, 1, 3 << 30, &[0, 0xa])), 0);
    assert_eq!(status(&mut a, Command::reservation(REGISTER, 1, 0, &[0, 0xa])), 0);
    assert_eq!(status(&mut a, Command::reservation(REGISTER, 1, 0, &[0, 0xc])), RESERVATION_CONFLICT);
    assert_eq!(status(&mut a, Command::reservation(ACQUIRE, 1, 1 << 8, &[0xa, 0])), 0);
    assert_eq!(
        [&mut other_path, &mut b].map(|path| path.io[1].run(write()).unwrap().status),
        [0, RESERVATION_CONFLICT]
    );
    assert_eq!(status(&mut b, Command::reservation(REGISTER, 1, 1 | 8, &[0, 0])), RESERVATION_CONFLICT);

    // Preempt and Abort, to Exclusive Access.
    assert_eq!(status(&mut b, Command::reservation(REGISTER, 1, 0, &[0, 0xb])), 0);
    assert_eq!(status(&mut b, Command::reservation(ACQUIRE, 1, 2 | 2 << 8, &[0xb, 0xa])), 0);
    assert_eq!([&mut other_path, &mut b].map(|path| status(path, write())), [RESERVATION_CONFLICT, 0]);

    let report =
        a.run(Command::new(0x0e, 1).dword(10, 63).dword(11, 1).reading(256)).unwrap().ok().unwrap().data;
    assert_eq!(
        (report[4], number(&report, 5, 2), report[9]),
        (2, 1, 1),
        "type, registrants, and persistence"
    );
    assert_eq!((report[66], number(&report, 72, 8), &report[80..96]), (1, 0xb, &[0x1d; 16][..]));

    assert_eq!(status(&mut b, Command::reservation(0x15, 1, 1, &[0xb, 0])), 0);
    assert_eq!(status(&mut a, write()), 0);
}

#[test]
fn host_gets_nothing_without_its_secret_or_a_mapping() {
    let (site, host) = Site::with_volume();
    let mut victim = host.connect(1).unwrap();
    let unmapped = site.create_host("m", "");

    let mut controller = unmapped.connect(1).unwrap();
    assert_eq!(
        (controller.namespaces().unwrap(), status(&mut controller, Command::read(1, 0, 512))),
        (vec![], 0x0b)
    );

    for stranger in [
        Host { name: "nqn.2001-04.com.example:x".into(), ..host.clone() },
        Host { subsystem: "nqn.x".into(), ..host.clone() },
    ] {
        let refusal = Queue::open(site.address, false).unwrap().connect(&stranger, 0, u16::MAX).unwrap();
        assert_eq!((refusal.status, refusal.may_retry), (0x184, true));
    }
    assert_eq!(
        Queue::open(site.address, false).unwrap().connect(&unmapped, 2, victim.id).unwrap().status,
        0x182
    );

    // An impostor can neither use nor end the victim's controller.
    let impostor = Host { secret: unmapped.secret, ..host };
    for (number, controller) in [(0, u16::MAX), (1, victim.id), (2, victim.id)] {
        let mut queue = Queue::open(site.address, false).unwrap();
        queue.connect(&impostor, number, controller).unwrap().ok().unwrap();

        for command in [Command::read(1, 0, 512), Command::fabrics(0x00).dword(11, 0x14).dword(12, 1)] {
            assert_eq!(queue.run(command).unwrap().status, 0x191);
        }
        assert!(!queue.authenticate(&impostor).unwrap() && is_closed(&mut queue));
    }

    assert_eq!(read(&mut victim, 0, 512), [0; 512]);
    site.pool.run("volume map tank/db --host n --read-only");
    assert_eq!(status(&mut victim, Command::write(1, 0, &[1; 512])), 0x20);
}

#[test]
fn rotation_ends_only_the_controllers_that_lack_the_new_secret() {
    let (site, old) = Site::with_volume();
    let [mut rotated, mut forgotten] = [(); 2].map(|()| old.connect(1).unwrap());

    let reply = site.pool.run("host update n --chap --keep-old-secret");
    let new = Host { secret: reply["secret"].as_str().map(str::to_owned), ..old.clone() };
    assert!(rotated.admin.authenticate(&new).unwrap() && rotated.io[0].authenticate(&new).unwrap());

    let mistyped = Host { secret: site.create_host("m", "").secret, ..old.clone() };
    assert!(!forgotten.io[0].authenticate(&mistyped).unwrap());
    assert_eq!(read(&mut forgotten, 0, 512), [0; 512]);

    site.pool.run("host update n --drop-old-secret");
    assert!(forgotten.run(Command::read(1, 0, 512)).is_err() && old.connect(0).is_err());
    assert_eq!(read(&mut rotated, 0, 512), [0; 512]);

    site.pool.run("host disconnect n");
    assert!(is_closed(&mut rotated.io[0]));
}

#[test]
fn host_is_told_of_new_resized_and_removed_volumes() {
    let (site, host) = Site::with_volume();
    let mut controller = host.connect(1).unwrap();
    let mut changed_by = |line: &str| {
        assert!(controller.is_accessible().unwrap());
        site.pool.run(line);

        assert_eq!(controller.next_notice().unwrap(), 0x04, "{line}");
        let id = number(&controller.admin.run(Command::log(0x04, 4096)).unwrap().data, 0, 8) as u32;
        let namespace = controller.admin.run(Command::identify(0, id)).unwrap().data;
        let last_block =
            controller.run(Command::read(id, number(&namespace, 0, 8).saturating_sub(1), 512)).unwrap();

        (id, number(&namespace, 0, 8) >> 11, last_block.status, base::hex::encode(&namespace[104..120]))
    };

    let wwn = site.pool.run("volume show tank/db")["wwn"].as_str().unwrap().to_owned();
    assert_eq!(changed_by("volume resize tank/db --size 2G"), (1, 2048, 0, wwn));
    assert!(matches!(changed_by("volume create tank/logs --size 8M --host n"), (2, 8, 0, _)));
    assert!(matches!(changed_by("volume unmap tank/logs --host n"), (2, 0, 0x0b, _)));

    site.pool.run("snapshot create tank/db@monday");
    assert!(matches!(changed_by("snapshot map tank/db@monday --host n"), (3, 2048, 0, _)));
}

#[test]
fn rollback_spares_the_mapping_only_of_a_host_that_has_shut_down() {
    let (site, host) = Site::with_volume();
    site.pool.run("snapshot create tank/db@monday");
    let mappings_after = |end: fn(Controller)| {
        let controller = host.connect(1).unwrap();
        site.pool.refuses("snapshot rollback tank/db@monday --yes", "host n");
        end(controller);

        wait_for("the controller to end", || site.pool.run("host show n")["connected"] == false);
        site.pool.run("snapshot rollback tank/db@monday --yes");
        site.pool.run("volume show tank/db")["mappings"].as_array().unwrap().len()
    };

    assert_eq!([|controller: Controller| controller.shut_down().unwrap(), drop].map(mappings_after), [1, 0]);
}

#[test]
fn volume_has_one_transport_and_can_switch_while_unmapped() {
    let site = Site::new();
    let host = site.create_host("n", "--group web");
    site.pool.run("volume create tank/db --size 1G --host b");
    assert!(site.pool.write("b", 1, 7));

    site.pool
        .refuses("volume map tank/db --host web", "through iSCSI to host b and through NVMe/TCP to host n");
    site.pool.refuses("host update b --add-nqn nqn.2001-04.com.example:b", "both iSCSI names and NQNs");
    site.pool.refuses(
        "host update a --add-nqn nqn.x --remove-initiator iqn.2001-04.com.example:a",
        "--chap generates one",
    );
    site.pool.refuses(
        "host update b --add-nqn nqn.x --remove-initiator iqn.2001-04.com.example:b",
        "while it has volume db",
    );

    site.pool.run("volume unmap tank/db --host b");
    assert_eq!(site.pool.run("volume map tank/db --host web")["nvme"]["subsystem"], host.subsystem);
    site.pool.refuses("host update b --add-group web", "switch its transport");
    assert_eq!(read(&mut host.connect(1).unwrap(), 0, 4096), [7; 4096]);

    // An iSCSI initiator that calls itself by the NQN would be a second transport.
    let url =
        format!("iscsi://n%{}@127.0.0.1:{}/{}/1", host.secret.unwrap(), site.pool.rig.port, site.pool.target);
    assert!(
        !site
            .pool
            .rig
            .try_run(&["iscsi", "read", "--initiator", &host.name, &url, "--length", "512"])
            .status
            .success()
    );
}

#[test]
fn silent_host_loses_all_of_its_queues() {
    let (_site, host) = Site::with_volume();
    let mut controller = host.connect(2).unwrap();
    controller.admin.run(Command::new(0x09, 0).dword(10, 0x0f).dword(11, 100)).unwrap().ok().unwrap();

    assert!(controller.io.iter_mut().chain([&mut controller.admin]).all(is_closed));
}

#[test]
fn damaged_or_oversized_input_is_refused() {
    let (site, host) = Site::with_volume();
    let mut controller = Host { has_digests: true, ..host.clone() }.connect(1).unwrap();
    let damaged = |queue: &mut Queue, at: usize| {
        let (id, mut capsule) = queue.capsule(Command::write(1, 0, &[1; 512]));
        capsule[at] ^= 0x40;
        queue.stream.write_all(&capsule).unwrap();
        queue
            .wait(id)
            .map(|completion| (completion.status, completion.may_retry))
            .map_err(|error| error.to_string())
    };

    assert_eq!(damaged(&mut controller.io[0], 100), Ok((0x22, true)));
    assert_eq!(read(&mut controller, 0, 512), [0; 512]);
    assert_eq!(damaged(&mut controller.io[0], 50), Err("fatal transport error 3".into()));

    // A capsule that announces a gigabyte is refused before its data.
    assert_eq!(damaged(&mut host.connect(1).unwrap().io[0], 7), Err("fatal transport error 5".into()));

    let mut browser = Queue::open(site.address, false).unwrap();
    browser.stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    assert!(is_closed(&mut browser));
}
