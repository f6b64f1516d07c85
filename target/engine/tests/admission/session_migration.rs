//! Tests sessions that move between reactors, and fast-path reads, which need no task.

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::thread::ThreadId;
use std::time::Instant;

use block::MemoryDevice;

use super::*;

/// A device that blocks each submitting thread briefly, and records that thread's ID.
#[derive(Debug)]
struct BlockingDevice(MemoryDevice, Arc<Mutex<HashSet<ThreadId>>>);

struct BlockingChannel(Rc<dyn Channel>, Arc<Mutex<HashSet<ThreadId>>>);

impl BlockDevice for BlockingDevice {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn features(&self) -> Features {
        self.0.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(BlockingChannel(self.0.open(context)?, Arc::clone(&self.1))))
    }

    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}

impl Channel for BlockingChannel {
    fn submit(&self, request: Request) {
        self.1.lock().unwrap().insert(std::thread::current().id());
        std::thread::sleep(Duration::from_millis(5));
        self.0.submit(request);
    }
}

fn login(rig: &Rig, name: &str) -> Client {
    Client::login(rig.at, &format!("{WEB1}.{name}"), Some(&node("4/12/17"))).unwrap().unwrap()
}

#[test]
fn migrated_session_can_be_reinstated_and_fenced() {
    let dir = tempfile::tempdir().unwrap();
    let registry = Arc::<Registry>::default();
    let threads = Arc::default();
    registry
        .insert("heavy", Arc::new(BlockingDevice(MemoryDevice::new(MIB, BLOCK), Arc::clone(&threads))))
        .unwrap();

    let rig = Rig::start(dir.path(), &registry);
    rig.configure("heavy");

    // Connections are assigned to the reactors round-robin.
    let [mut one, _idle, mut two] = ["one", "idle", "two"].map(|name| login(&rig, name));
    let thread_count = || threads.lock().unwrap().len();
    assert_eq!((one.read(0).unwrap(), two.read(0).unwrap(), thread_count()), (0, 0, 1));

    let is_finished = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (block, client) in (0..).zip([&mut one, &mut two]) {
            let is_finished = &is_finished;
            scope.spawn(move || {
                for round in (0..=255).cycle().take_while(|_| !is_finished.load(Ordering::Acquire)) {
                    client.write(block, BLOCK, &[round; BLOCK as usize]).unwrap();
                    assert_eq!(client.wait_for_status().unwrap(), 0);
                    client.start_read(block, 1).unwrap();
                    assert_eq!(client.data().unwrap(), [round; BLOCK as usize]);
                }
            });
        }

        let started = Instant::now();
        while thread_count() < 2 && started.elapsed() < TEST_TIMEOUT {
            std::thread::sleep(Duration::from_millis(20));
        }

        is_finished.store(true, Ordering::Release);
    });
    assert_eq!(thread_count(), 2);

    let mut again = ["one", "two"].map(|name| login(&rig, name));
    assert!(one.read(0).is_err() && two.read(0).is_err(), "the old sessions must be closed");
    assert!(again.iter_mut().all(|client| client.read(0).unwrap() == 0));

    rig.daemon.admission().close(&node("4/12/17"), &[], TEST_TIMEOUT).unwrap();
    assert!(again.iter_mut().all(|client| client.read(0).is_err()));
}

/// Exports a file from `dir`. Returns the daemon, a client that accepts long PDUs and has already read once, and the file's
/// contents.
fn export_file(dir: &Path, options: &str) -> (Rig, Client, Vec<u8>) {
    let data: Vec<u8> = (0..32u32 << 20).map(|i| (i.wrapping_mul(0x9e37_79b9) >> 25) as u8).collect();
    std::fs::write(dir.join("disk"), &data).unwrap();

    let rig = Rig::start(dir, &Arc::default());
    rig.configure(&format!("{}{options}", dir.join("disk").display()));

    let mut client = Client::connect(rig.at).unwrap();
    let text = format!("InitiatorName={WEB1}\0TargetName={TARGET}\0MaxRecvDataSegmentLength=262144\0");
    client
        .log_in((iscsi::pdu::LoginStage::Operational, iscsi::pdu::LoginStage::FullFeature), &text)
        .unwrap()
        .unwrap();
    assert_eq!(client.read(0).unwrap(), 0);

    (rig, client, data)
}

#[test]
fn full_window_of_zero_copy_reads_reaches_slow_reader() {
    for dir in [tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap()] {
        let (_rig, mut client, data) = export_file(dir.path(), ",bsopts=zero-copy");
        let mut expected: HashSet<&[u8]> = (0..128).map(|n| &data[n * 499 * 512..][..501 * 512]).collect();

        for n in 0..128 {
            client.start_read(n * 499, 501).unwrap();
        }

        for _ in 0..128 {
            assert!(expected.remove(&client.data().unwrap()[..]));
        }
    }
}

#[test]
fn later_write_affects_in_flight_read_only_with_zero_copy() {
    for (options, is_zero_copy) in [("", false), (",bsopts=zero-copy", true)] {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let (_rig, mut client, data) = export_file(dir.path(), options);
        client.start_read(0, 512).unwrap();
        client.wait_for_input().unwrap();

        let file = std::fs::File::options().write(true).open(dir.path().join("disk")).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[0xff; 512], 511 * 512).unwrap();
        assert_eq!(client.data().unwrap() != data[..512 * 512], is_zero_copy);
    }
}

#[test]
fn no_read_overtakes_an_ordered_write() {
    let dir = tempfile::tempdir().unwrap();
    let (_rig, mut client, _) = export_file(dir.path(), "");

    for round in 0..40 {
        client.attribute = iscsi::pdu::TaskAttribute::Ordered;
        client.write(0, BLOCK, &[round; BLOCK as usize]).unwrap();
        client.attribute = iscsi::pdu::TaskAttribute::Simple;
        client.start_read(0, 1).unwrap();
        assert_eq!(client.wait_for_status().unwrap(), 0);
        assert_eq!(client.data().unwrap(), [round; BLOCK as usize]);
    }
}
