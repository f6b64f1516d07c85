//! Tests a store whose metadata area is torn more than once.

use std::sync::Weak;

use block::{Features, Geometry, ResizeWatcher};

use super::*;

/// A device or channel that writes only the first sector of each FUA write, which tears every commit.
#[derive(Debug)]
struct TornCommits<T>(T);

impl BlockDevice for TornCommits<Arc<dyn BlockDevice>> {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }

    fn features(&self) -> Features {
        self.0.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(TornCommits(self.0.open(context)?)))
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.0.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.0)]
    }
}

impl Channel for TornCommits<Rc<dyn Channel>> {
    fn submit(&self, mut request: Request) {
        if matches!(request.op, Op::Write { fua: true }) {
            let sector = Buf::copy_of(&request.bufs[0][..512]);
            request.bufs = Bufs::from_iter([sector]);
            request.len = 512;
        }
        self.0.submit(request);
    }
}

#[test]
fn second_torn_commit_does_not_revive_stale_exceptions() {
    let mut host = SimHost::new(1, &[SIZE]);
    let before = host.fill(&mut SeededRandom::new(1));
    host.store(1, 8).unwrap();
    // The first torn commit left only the second sector of the area. It maps origin chunk 200 to store chunk 34.
    let mut sector = [0; 512];
    sector[..8].copy_from_slice(&200_u64.to_le_bytes());
    sector[8..16].copy_from_slice(&34_u64.to_le_bytes());
    let disk = host.disk(1).open(&host.context).unwrap();
    host.write(&*disk, 4096 + 512, &sector).unwrap();
    drop(disk);
    host.crash();

    // The second one fills the first sector, and reuses store chunk 34. The origin keeps its contents, as it would if the power
    // failed during the commit.
    let mut store = host.store(1, 8).unwrap();
    Arc::get_mut(&mut store).unwrap().device = Arc::new(TornCommits(host.disk(1)));
    let origin = host.origin(&[store]);
    host.write(&*origin, 0, &before[..40 * 4096]).unwrap();
    drop(origin);
    host.crash();

    let store = host.store(1, 8).unwrap();
    let snapshot = host.snapshot(&store);
    assert!(host.read_all(&*snapshot).unwrap() == before, "a stale exception changed the snapshot");
    assert_eq!(store.missing(0, 40), Some(32), "only the first sector of the commit is on disk");
}
