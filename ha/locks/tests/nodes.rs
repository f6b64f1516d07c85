//! Locks of a node that is alone in its cluster.
#![allow(clippy::unwrap_used)]

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use base::{Epoch, Incarnation, Life, Mono, NodeId};
use ha_dlm::Mode;
use ha_node::group::{Members, News};
use ha_stream::Terms;
use plinth_ha_locks::api::{GivesUp, Wanted};
use plinth_ha_locks::{Cluster, Locks, Member, Trouble};

const ME: NodeId = NodeId(1);

struct Alone;

/// What is said comes back.
struct Group(Mutex<VecDeque<News>>, Condvar);

impl Member for Group {
    fn next(&self, patience: Duration) -> Option<News> {
        let waits = |news: &mut VecDeque<News>| news.is_empty();
        let news = self.1.wait_timeout_while(self.0.lock().unwrap(), patience, waits);
        news.unwrap().0.pop_front()
    }

    fn send(&self, bytes: &[u8]) -> Result<(), String> {
        let news = News::Message { from: ME, bytes: bytes.to_vec().into() };
        self.0.lock().unwrap().push_back(news);
        self.1.notify_all();
        Ok(())
    }

    fn released(&self) {}

    fn acts_until(&self) -> Mono {
        Mono::NEVER
    }
}

impl Cluster for Alone {
    fn me(&self) -> Result<NodeId, String> {
        Ok(ME)
    }

    fn join(&self, _: &str) -> Result<Arc<dyn Member>, String> {
        let life = Life { cluster: "c".into(), node: ME, incarnation: Incarnation(1), epoch: Epoch(1) };
        let members = Members { place: 1, all: vec![ME], joined: vec![life.clone()], ..Members::default() };
        let news = [News::Members(members), News::Active { life, epoch: Epoch(1) }];
        Ok(Arc::new(Group(Mutex::new(news.into()), Condvar::new())))
    }

    fn terms(&self, _: NodeId) -> Result<Terms, String> {
        Err("there is no other node".into())
    }

    fn addresses(&self, _: NodeId) -> Vec<IpAddr> {
        // Other tests of this machine have others.
        let [high, low] = (std::process::id() as u16).to_be_bytes();
        vec![Ipv4Addr::new(127, 83, high, low).into()]
    }
}

fn lock(locks: &Locks, mode: Mode) -> Result<u64, Trouble> {
    let (lockspace, name, pid) = ("clvmd".to_owned(), "volume".to_owned(), std::process::id());
    locks.lock(&Wanted { lockspace, name, mode, patience_ms: 0, pid }).map(|held| held.lock)
}

#[test]
fn a_right_beside_others_becomes_one_alone_without_a_gap() {
    let locks = Locks::start(Arc::new(Alone)).unwrap();
    let convert =
        |lock: u64, mode: Mode, patience: Duration| locks.convert(("clvmd", lock), "volume", mode, patience);
    let modes = || {
        let mut all: Vec<_> =
            locks.why("clvmd", "volume").unwrap().holders.into_iter().map(|party| party.mode).collect();
        all.sort_unstable();
        all
    };
    let (one, other) = (lock(&locks, Mode::Cr).unwrap(), lock(&locks, Mode::Cr).unwrap());
    for patience in [Duration::ZERO, Duration::from_millis(20)] {
        assert!(matches!(convert(one, Mode::Ex, patience), Err(Trouble::Busy(_))));
        assert_eq!(modes(), [Some(Mode::Cr); 2], "it stays what it was");
    }
    let gives = |lock| GivesUp { lockspace: "clvmd".into(), lock, value: None };
    locks.unlock(&gives(other)).unwrap();
    convert(one, Mode::Ex, Duration::ZERO).unwrap();
    assert!(matches!(lock(&locks, Mode::Cr), Err(Trouble::Busy(_))));
    convert(one, Mode::Cr, Duration::ZERO).unwrap();
    lock(&locks, Mode::Cr).unwrap();
    locks.unlock(&gives(one)).unwrap();
    assert!(matches!(convert(one, Mode::Ex, Duration::ZERO), Err(Trouble::Refused(_))), "it is gone");
}
