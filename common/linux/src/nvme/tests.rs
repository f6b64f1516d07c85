//! Tests against a copy of the layout that Linux 6.1 and 6.12 have in sysfs.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use base::Root;
use nvme::Key;
use rustix::io::Errno;

use super::fabrics::ConnectOptions;
use super::*;

const SUBSYSTEM: &str = "nqn.2001-04.com.example:tank";
const HOST: &str = "nqn.2001-04.com.example:web1";
const HOST_ID: &str = "11111111-1111-4111-8111-111111111111";

struct FakeHost {
    _directory: tempfile::TempDir,
    root: Root,
}

impl FakeHost {
    fn new() -> FakeHost {
        let directory = tempfile::tempdir().unwrap();
        let host = FakeHost { root: Root::new(directory.path()), _directory: directory };

        host.write("/dev/nvme-fabrics", "instance=-1,cntlid=-1,transport=%s,dhchap_secret=%s");
        host.write("/sys/module/nvme_core/parameters/multipath", "Y");
        host
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{text}\n")).unwrap();
    }

    fn attribute(&self, controller: u8, name: &str) -> Option<String> {
        fs::read_to_string(self.root.join(format!("/sys/class/nvme/nvme{controller}/{name}"))).ok()
    }

    fn mode(&self, path: &str) -> u32 {
        fs::metadata(self.root.join(path)).unwrap().permissions().mode() & 0o777
    }

    fn add_controller(&self, number: u8, state: &str, secret: &str) {
        let address = format!("traddr=192.0.2.{number},trsvcid=4420,src_addr=192.0.2.99");
        let attributes = [
            ("transport", "tcp"),
            ("address", &address),
            ("subsysnqn", SUBSYSTEM),
            ("hostnqn", HOST),
            ("hostid", HOST_ID),
            ("state", state),
            ("dhchap_secret", secret),
        ];

        for (name, value) in attributes {
            self.write(&format!("/sys/class/nvme/nvme{number}/{name}"), value);
        }
    }

    fn add_path(&self, controller: u8, name: &str, id: u32, ana_state: Option<&str>) {
        let directory = format!("/sys/class/nvme/nvme{controller}/{name}");
        self.write(&format!("{directory}/nsid"), &id.to_string());
        self.write(&format!("{directory}/nguid"), &format!("30000000-0000-{id:04}-0000-000000000000"));
        self.write(&format!("{directory}/size"), "2048");

        if let Some(state) = ana_state {
            self.write(&format!("{directory}/ana_state"), state);
        }
    }

    fn controllers(&self) -> Controllers {
        Controllers::of(&self.root, SUBSYSTEM).unwrap()
    }
}

fn identity() -> HostIdentity {
    HostIdentity { nqn: HOST.to_owned(), id: HOST_ID.to_owned() }
}

fn subsystem(portals: &[u8], key: Option<Key>) -> Subsystem {
    let portals = portals.iter().map(|number| ([192, 0, 2, *number], 4420).into()).collect();

    Subsystem { nqn: SUBSYSTEM.to_owned(), portals, host: "web1".to_owned(), key }
}

#[test]
fn paths_of_a_namespace_are_merged_and_local_disks_are_ignored() {
    let host = FakeHost::new();
    host.write("/sys/class/nvme/nvme0/transport", "pcie");
    host.add_controller(1, "live", "none");
    host.add_controller(2, "connecting", "none");
    host.add_path(1, "nvme1c1n3", 7, Some("inaccessible"));
    host.add_path(2, "nvme1c2n3", 7, Some("optimized"));

    let [namespace] = &Controllers::read(&host.root).unwrap().namespaces()[..] else { panic!() };
    assert_eq!((namespace.paths, namespace.live_paths, namespace.is_reachable), (2, 1, false));

    let path = &namespace.path;
    assert_eq!((path.id, path.device.as_str(), path.size_bytes), (7, "nvme1n3", 1 << 20));
    assert_eq!(path.wwn(), "3000000000000007");
    assert!(path.has_wwn(path.wwn()) && !path.has_wwn("3000000000000008"));
    assert_eq!(path.stable_name(), "/dev/disk/by-id/nvme-eui.30000000000000070000000000000000");

    host.add_path(1, "nvme1c1n3", 7, Some("optimized"));
    assert!(host.controllers().namespaces()[0].is_reachable);
}

#[test]
fn without_native_multipath_only_one_portal_is_allowed() {
    let host = FakeHost::new();
    host.write("/sys/module/nvme_core/parameters/multipath", "N");
    host.add_controller(1, "live", "none");
    host.add_path(1, "nvme1n1", 7, None);

    let [namespace] = &host.controllers().namespaces()[..] else { panic!() };
    assert!(namespace.is_reachable && namespace.path.device == "nvme1n1");

    let fabrics = Fabrics::new(&host.root, None);
    let check = |portals| Connector::new(&fabrics, &identity(), &subsystem(portals, None)).map(drop);
    check(&[1]).unwrap();
    assert!(matches!(check(&[1, 2]), Err(NvmeError::NoMultipath(_))));
    assert!(matches!(check(&[2]), Err(NvmeError::NoMultipath(_))));
}

#[test]
fn kernel_without_authentication_is_refused_even_if_it_lists_the_option() {
    let host = FakeHost::new();
    let check =
        |key| Connector::new(&Fabrics::new(&host.root, None), &identity(), &subsystem(&[1], key)).map(drop);
    let key = || Some(Key::new([1; 32]));

    host.write("/proc/kallsyms", "0 T nvme_init_ctrl\t[nvme_core]\n0 T nvme_auth_negotiate\t[nvme_core]");
    check(key()).unwrap();

    host.write("/proc/kallsyms", "0 T nvme_init_ctrl\t[nvme_core]");
    let message = check(key()).unwrap_err().to_string();
    assert!(message.contains("`plinth host update web1 --no-chap`"), "{message}");
    check(None).unwrap();

    host.write("/proc/kallsyms", "");
    host.write("/dev/nvme-fabrics", "instance=-1,cntlid=-1,transport=%s");
    assert!(matches!(check(key()), Err(NvmeError::NoAuthentication(_))));
}

#[test]
fn connection_never_expires_and_its_errors_are_told_apart() {
    let (identity, key) = (identity(), Key::new([1; 32]));
    let portal = "[2001:db8::5]:4420".parse().unwrap();
    let options = ConnectOptions {
        identity: &identity,
        subsystem: SUBSYSTEM,
        portal,
        key: Some(&key),
        is_duplicate: false,
    };

    let expected = format!(
        "transport=tcp,traddr=2001:db8::5,trsvcid=4420,nqn={SUBSYSTEM},hostnqn={HOST},hostid={HOST_ID},ctrl_loss_tmo=-1,\
         reconnect_delay=2,dhchap_secret={}",
        key.reveal()
    );
    assert_eq!(options.text().unwrap(), expected);

    let is_temporary = |errno: Errno| options.error(errno.into()).is_temporary();
    assert!([Errno::IO, Errno::BUSY, Errno::CONNREFUSED].into_iter().all(is_temporary));
    assert!(![Errno::KEYREJECTED, Errno::NOKEY].into_iter().any(is_temporary));

    assert!(ConnectOptions { subsystem: "nqn.a,tls", ..options }.text().is_err());
}

#[test]
fn secret_is_rotated_on_every_controller_that_has_one() {
    let host = FakeHost::new();
    let (old, new) = (Key::new([1; 32]), Key::new([2; 32]));
    host.add_controller(1, "live", &old.reveal());
    host.add_controller(2, "connecting", &old.reveal());

    // This one cannot get a secret, and cannot be replaced either.
    host.add_controller(3, "connecting", "none");
    host.add_path(3, "nvme1c3n1", 7, Some("optimized"));

    let (fabrics, identity) = (Fabrics::new(&host.root, None), identity());
    let subsystem = subsystem(&[1, 2, 3], Some(new.clone()));
    let connector = Connector::new(&fabrics, &identity, &subsystem).unwrap();

    assert!(connector.connect_missing().unwrap().is_empty());
    assert!(matches!(connector.update_key().unwrap()[..], [NvmeError::OnlyPath(_)]));
    assert_eq!(
        [1, 2].map(|number| host.attribute(number, "dhchap_secret").unwrap()),
        [new.reveal(), new.reveal()]
    );
    assert_eq!(host.mode("/sys/class/nvme/nvme1/dhchap_secret"), 0o600);
    assert_eq!(host.attribute(3, "delete_controller"), None);

    host.add_path(1, "nvme1c1n1", 7, Some("optimized"));
    assert!(connector.update_key().unwrap().is_empty());
    assert!(host.attribute(3, "delete_controller").is_some());
}

#[test]
fn stale_namespace_does_not_cost_another_its_last_path() {
    let host = FakeHost::new();
    host.add_controller(1, "live", "none");
    host.add_controller(2, "connecting", "none");
    host.add_path(2, "nvme1c2n1", 7, Some("optimized"));
    host.add_path(2, "nvme1c2n2", 8, Some("optimized"));

    host.controllers().drop_namespaces(|path| path.id == 7).unwrap();
    assert_eq!(host.attribute(2, "delete_controller"), None);

    host.add_path(1, "nvme1c1n2", 8, Some("optimized"));
    host.controllers().drop_namespaces(|path| path.id == 7).unwrap();
    assert_eq!([1, 2].map(|number| host.attribute(number, "delete_controller").is_some()), [false, true]);
}

#[test]
fn identity_is_created_once_and_keeps_the_id_that_is_in_use() {
    let host = FakeHost::new();
    let read = |host: &FakeHost, nqn| HostIdentity::read_or_create(&host.root, nqn, &host.controllers());

    host.write("/etc/nvme/hostnqn", "");
    let first = read(&host, None).unwrap();
    assert_eq!(first.nqn, format!("nqn.2014-08.org.nvmexpress:uuid:{}", first.id));
    assert_eq!(read(&host, Some(HOST)).unwrap(), first);

    host.write("/etc/nvme/hostid", "web1");
    assert!(matches!(read(&host, None), Err(NvmeError::Invalid { .. })));

    let connected = FakeHost::new();
    connected.add_controller(1, "live", "none");
    assert_eq!(read(&connected, Some(HOST)).unwrap(), identity());
}

#[test]
fn saved_secret_is_private() {
    let host = FakeHost::new();
    let path = host.root.join("/var/saved.json");
    let mut saved = SavedSubsystems::read(&path).unwrap();

    saved.insert(subsystem(&[1], None));
    saved.insert(subsystem(&[1, 2], Some(Key::new([1; 32]))));
    saved.write(&path).unwrap();

    assert_eq!((saved.0.len(), host.mode("/var/saved.json")), (1, 0o600));
    assert_eq!(SavedSubsystems::read(&path).unwrap(), saved);
}
