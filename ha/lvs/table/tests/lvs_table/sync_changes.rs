//! Tests of the changes that a table reports and the entries that it adopts.

use lvs_model::{
    Connection, ExpireScope, Family, FlowState, ForwardMethod, Persistence, Plane, Protocol, Scheduler,
};
use plinth_lvs_table::CHANGES_MAX;

use crate::{ACK, FIN, SYN, TableFixture, server};

impl TableFixture {
    fn watched(mut self) -> TableFixture {
        self.table.watch(true).unwrap();
        self
    }

    fn news(&mut self) -> Vec<Connection> {
        self.table.changes(self.now()).unwrap().connections
    }

    fn mark_announced(&mut self) -> Vec<(FlowState, u32)> {
        self.news().iter().map(|c| (c.state, c.expires_ms.div_ceil(1000))).collect()
    }

    fn adopt(&mut self, mark_announced: &[Connection]) {
        assert_eq!(self.table.adopt(mark_announced, self.now()), Ok(0));
    }
}

#[test]
fn tcp_is_synced_once_established_and_refreshed_before_half_timeout() {
    let mut rig = TableFixture::tcp(Scheduler::Rr, &[1]).watched();
    let tuple = rig.tuple(1, 1);
    rig.to(tuple, SYN);
    assert_eq!(rig.mark_announced(), []);
    rig.to(tuple, ACK);
    assert_eq!(rig.mark_announced(), [(FlowState::Established, 900)]);
    rig.pass(100);
    rig.to(tuple, ACK);
    assert_eq!(rig.mark_announced(), []);
    rig.pass(349);
    assert_eq!(rig.mark_announced(), [(FlowState::Established, 551)]);
    rig.pass(500);
    assert_eq!(rig.mark_announced(), []);
    rig.to(tuple, ACK);
    assert_eq!(rig.mark_announced(), [(FlowState::Established, 900)]);
    rig.to(tuple, FIN);
    assert_eq!(rig.mark_announced(), [(FlowState::CloseWait, 60)]);
    rig.table.end(&rig.service.key, server(1), ExpireScope::All).unwrap();
    assert_eq!(rig.mark_announced(), [(FlowState::CloseWait, 0)]);
}

#[test]
fn change_queue_overflow_is_reported() {
    let mut rig = TableFixture::new(Protocol::Udp, Scheduler::Rr, ForwardMethod::Route, &[1]).watched();
    rig.next(CHANGES_MAX + 1);
    let changes = rig.table.changes(rig.now()).unwrap();
    assert_eq!((changes.connections.len(), changes.overflowed), (CHANGES_MAX, true));
    assert_eq!(rig.table.changes(rig.now()).unwrap(), Default::default());
}

#[test]
fn adopted_entry_is_not_echoed_and_counts_once_its_server_is_added() {
    let [mut first, mut second] =
        [&[1, 1][..], &[1]].map(|weights| TableFixture::tcp(Scheduler::Rr, weights).watched());
    let tuple = first.tuple(1, 1);
    assert_eq!([SYN, ACK].map(|flags| first.to(tuple, flags)), [2, 2]);
    second.adopt(&first.news());
    second.pass(600);
    second.update_overload(2, 1);
    assert_eq!((second.figures(2).active, second.mark_announced()), (1, vec![]));
    assert_eq!((second.to(tuple, ACK), second.mark_announced()), (2, vec![(FlowState::Established, 900)]));
}

#[test]
fn local_entry_is_not_replaced_by_conflicting_or_relayed_update() {
    let mut rig = TableFixture::tcp(Scheduler::Rr, &[1, 1]);
    assert_eq!([SYN, ACK].map(|flags| rig.to(rig.tuple(1, 1), flags)), [2, 2]);
    let own = rig.all()[0];
    for mark_announced in [
        Connection { server: server(1), ..own },
        Connection { server: server(1), expires_ms: 0, ..own },
        Connection { state: FlowState::Close, is_adopted: true, ..own },
        Connection { expires_ms: 5000, ..own },
    ] {
        rig.adopt(&[mark_announced]);
        assert_eq!(rig.all(), [own]);
    }
    rig.adopt(&[Connection { state: FlowState::FinWait, ..own }]);
    assert_eq!((rig.all()[0].is_adopted, rig.figures(2).inactive), (true, 1));
    rig.adopt(&[Connection { expires_ms: 0, ..own }]);
    assert_eq!(rig.all(), []);
}

#[test]
fn most_recent_packet_wins_a_conflict_between_directors() {
    let mut rig = TableFixture::tcp(Scheduler::Rr, &[1, 1]);
    assert_eq!([SYN, ACK].map(|flags| rig.to(rig.tuple(1, 1), flags)), [2, 2]);
    rig.pass(10);
    let own = rig.all()[0];
    let other = |expires_ms| Connection { server: server(1), expires_ms, ..own };
    // Older entries, and one of unknown age.
    for mark_announced in
        [Connection { state: FlowState::FinWait, expires_ms: 100_000, ..own }, other(880_000), other(901_000)]
    {
        rig.adopt(&[mark_announced]);
        assert_eq!(rig.all(), [own]);
    }
    rig.adopt(&[other(895_000)]);
    assert_eq!([1, 2].map(|n| rig.figures(n).active), [1, 0]);
}

#[test]
fn an_adopted_connection_keeps_its_template() {
    let [mut first, mut second] = [(); 2].map(|()| {
        let mut rig = TableFixture::tcp(Scheduler::Rr, &[1, 1]).watched();
        rig.change(|service| {
            service.persistence = Some(Persistence { timeout_s: 5, mask: Family::Inet.mask(32) });
        });
        rig
    });
    first.next(1);
    assert_eq!([SYN, ACK].map(|flags| first.to(first.tuple(9, 1), flags)), [1, 1]);
    second.adopt(&first.news());
    second.pass(600);
    assert_eq!(second.to(second.tuple(9, 2), SYN), 1);
}
