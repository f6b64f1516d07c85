//! Tests of the changes that a table reports and the entries that it adopts.

use lvs_core::model::{
    Connection, ExpireScope, Family, FlowState, ForwardMethod, Persistence, Plane, Protocol, Scheduler,
};
use lvs_core::table::CHANGES_MAX;

use crate::table::{ACK, FIN, SYN, TableFixture, server};

impl TableFixture {
    fn with_change_tracking(mut self) -> TableFixture {
        self.table.track_changes(true).unwrap();
        self
    }

    fn changes(&mut self) -> Vec<Connection> {
        self.table.changes(self.now()).unwrap().connections
    }

    fn reported_states(&mut self) -> Vec<(FlowState, u32)> {
        self.changes().iter().map(|c| (c.state, c.expires_ms.div_ceil(1000))).collect()
    }

    fn adopt(&mut self, entries: &[Connection]) {
        assert_eq!(self.table.adopt(entries, self.now()), Ok(0));
    }
}

#[test]
fn tcp_is_synced_once_established_and_refreshed_before_half_timeout() {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1]).with_change_tracking();
    let tuple = fixture.tuple(1, 1);
    fixture.server_for(tuple, SYN);
    assert_eq!(fixture.reported_states(), []);

    fixture.server_for(tuple, ACK);
    assert_eq!(fixture.reported_states(), [(FlowState::Established, 900)]);

    fixture.advance(100);
    fixture.server_for(tuple, ACK);
    assert_eq!(fixture.reported_states(), []);

    fixture.advance(349);
    assert_eq!(fixture.reported_states(), [(FlowState::Established, 551)]);

    fixture.advance(500);
    assert_eq!(fixture.reported_states(), []);

    fixture.server_for(tuple, ACK);
    assert_eq!(fixture.reported_states(), [(FlowState::Established, 900)]);

    fixture.server_for(tuple, FIN);
    assert_eq!(fixture.reported_states(), [(FlowState::CloseWait, 60)]);

    fixture.table.expire_connections(&fixture.service.key, server(1), ExpireScope::All).unwrap();
    assert_eq!(fixture.reported_states(), [(FlowState::CloseWait, 0)]);
}

#[test]
fn change_queue_overflow_is_reported() {
    let mut fixture =
        TableFixture::new(Protocol::Udp, Scheduler::Rr, ForwardMethod::Route, &[1]).with_change_tracking();
    fixture.schedule_new_clients(CHANGES_MAX + 1);

    let changes = fixture.table.changes(fixture.now()).unwrap();
    assert_eq!((changes.connections.len(), changes.overflowed), (CHANGES_MAX, true));
    assert_eq!(fixture.table.changes(fixture.now()).unwrap(), Default::default());
}

#[test]
fn adopted_entry_is_not_echoed_and_counts_once_its_server_is_added() {
    let [mut first, mut second] =
        [&[1, 1][..], &[1]].map(|weights| TableFixture::tcp(Scheduler::Rr, weights).with_change_tracking());
    let tuple = first.tuple(1, 1);
    assert_eq!([SYN, ACK].map(|flags| first.server_for(tuple, flags)), [2, 2]);

    second.adopt(&first.changes());
    second.advance(600);
    second.set_weight(2, 1);
    assert_eq!((second.server_stats(2).active, second.reported_states()), (1, vec![]));
    assert_eq!(
        (second.server_for(tuple, ACK), second.reported_states()),
        (2, vec![(FlowState::Established, 900)])
    );
}

#[test]
fn local_entry_is_not_replaced_by_conflicting_or_relayed_update() {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1, 1]);
    assert_eq!([SYN, ACK].map(|flags| fixture.server_for(fixture.tuple(1, 1), flags)), [2, 2]);

    let local = fixture.connections()[0];
    for update in [
        Connection { server: server(1), ..local },
        Connection { server: server(1), expires_ms: 0, ..local },
        Connection { state: FlowState::Close, is_adopted: true, ..local },
        Connection { expires_ms: 5000, ..local },
    ] {
        fixture.adopt(&[update]);
        assert_eq!(fixture.connections(), [local]);
    }

    fixture.adopt(&[Connection { state: FlowState::FinWait, ..local }]);
    assert_eq!((fixture.connections()[0].is_adopted, fixture.server_stats(2).inactive), (true, 1));

    fixture.adopt(&[Connection { expires_ms: 0, ..local }]);
    assert_eq!(fixture.connections(), []);
}

#[test]
fn most_recent_packet_wins_a_conflict_between_directors() {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1, 1]);
    assert_eq!([SYN, ACK].map(|flags| fixture.server_for(fixture.tuple(1, 1), flags)), [2, 2]);

    fixture.advance(10);
    let local = fixture.connections()[0];
    let other = |expires_ms| Connection { server: server(1), expires_ms, ..local };

    // Older entries, and one of unknown age.
    for update in [
        Connection { state: FlowState::FinWait, expires_ms: 100_000, ..local },
        other(880_000),
        other(901_000),
    ] {
        fixture.adopt(&[update]);
        assert_eq!(fixture.connections(), [local]);
    }

    fixture.adopt(&[other(895_000)]);
    assert_eq!([1, 2].map(|n| fixture.server_stats(n).active), [1, 0]);
}

#[test]
fn an_adopted_connection_keeps_its_template() {
    let [mut first, mut second] = [(); 2].map(|()| {
        let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1, 1]).with_change_tracking();
        fixture.change(|service| {
            service.persistence = Some(Persistence { timeout_s: 5, mask: Family::Inet.mask(32) });
        });
        fixture
    });

    first.schedule_new_clients(1);
    assert_eq!([SYN, ACK].map(|flags| first.server_for(first.tuple(9, 1), flags)), [1, 1]);

    second.adopt(&first.changes());
    second.advance(600);
    assert_eq!(second.server_for(second.tuple(9, 2), SYN), 1);
}
