//! Which snapshots a schedule keeps over months.

use super::*;

#[test]
fn schedule_keeps_the_last_snapshot_of_each_period() {
    // Midnight of Friday, 1 January 2027.
    let start = 1_798_761_600;
    let retention = Retention { hourly: 3, daily: 3, weekly: 3, monthly: 3 };
    let settings = ScheduleSettings { volumes: words("v"), every_seconds: 1800, keep: 2, retention };
    let mut fixture = Fixture { now: start, ..Fixture::latest() }
        .after(&[volume("v", ""), Edit::SetSchedule("s".into(), settings)]);
    fixture.reopen();

    // Until noon of Wednesday, 10 March.
    for run in 1..=68 * 48 + 24 {
        fixture.now = start + run * 1800;
        fixture.run(&Edit::RunSchedule("s".into())).unwrap();
    }

    let kept = fixture.catalog.snapshots.values().map(|snapshot| {
        let time = time::UtcDateTime::from_unix_timestamp(snapshot.created as i64).unwrap();
        format!("{}-{} {}:{:02}", time.month() as u8, time.day(), time.hour(), time.minute())
    });
    assert_eq!(
        Vec::from_iter(kept),
        [
            "1-31 23:30",
            "2-28 23:30",
            "3-7 23:30",
            "3-8 23:30",
            "3-9 23:30",
            "3-10 10:30",
            "3-10 11:30",
            "3-10 12:00"
        ]
    );
}
