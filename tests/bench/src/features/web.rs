//! The API requests that the web UI's pages make when they open, and while they stay open. The lists follow plinth/web/page. The
//! scripts and style sheets are left out, because they do not depend on the pool.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::cost::{Cost, Sample};
use super::demo::Demo;
use super::http::HttpClient;

/// How long a page stays open.
const OPEN_MS: u64 = 8000;

/// A path, and the interval in milliseconds at which a page repeats the request.
type Poll = (&'static str, u64);

/// The requests of the menu and the status bar.
const EVERY_PAGE: [Poll; 4] =
    [("overview?brief=true", 1500), ("health", 2000), ("jobs", 4000), ("pools", 4000)];

const ACTIVITY: Poll = ("pools/tank/activity", 2000);
const SCHEDULES: Poll = ("pools/tank/schedules", 4000);
const MIRRORS: Poll = ("pools/tank/mirrors", 4000);

struct Page {
    name: &'static str,
    polls: &'static [Poll],
    /// Whether to measure it while it stays open, too.
    stays_open: bool,
}

const PAGES: [Page; 5] = [
    Page {
        name: "dashboard",
        polls: &[
            ACTIVITY,
            SCHEDULES,
            MIRRORS,
            ("pools/tank/integrity", 10_000),
            ("history?kind=pool&name=tank&seconds=3600", 30_000),
        ],
        stays_open: true,
    },
    Page { name: "volumes", polls: &[("pools/tank/volumes", 4000)], stays_open: true },
    Page {
        name: "one volume",
        polls: &[
            ACTIVITY,
            SCHEDULES,
            MIRRORS,
            ("pools/tank/volumes/demo", 4000),
            ("pools/tank/snapshots?volume=demo", 4000),
            ("history?kind=volume&name=tank/demo&seconds=3600", 30_000),
        ],
        stays_open: false,
    },
    Page { name: "snapshots", polls: &[("pools/tank/snapshots", 4000)], stays_open: false },
    Page {
        name: "hosts",
        polls: &[ACTIVITY, ("hosts", 4000), ("pools/tank/stale-luns", 4000)],
        stays_open: false,
    },
];

impl Page {
    /// Sends the requests that are due in the first `duration_ms`, one at a time, and returns their sum.
    fn show(&self, browser: &HttpClient, duration_ms: u64) -> Result<Sample> {
        let mut schedule = Vec::new();
        for &(path, interval_ms) in EVERY_PAGE.iter().chain(self.polls) {
            schedule.extend((0..duration_ms.div_ceil(interval_ms)).map(|index| (index * interval_ms, path)));
        }
        schedule.sort_unstable();

        let began = Instant::now();
        let sleep_until = |ms| std::thread::sleep(Duration::from_millis(ms).saturating_sub(began.elapsed()));

        let mut total = Sample::default();
        for (due_ms, path) in schedule {
            sleep_until(due_ms);
            total += browser.send("GET", path, "")?;
        }

        // The nodes poll each other for as long as the page is open, and that is part of its CPU time.
        sleep_until(duration_ms);
        Ok(total)
    }
}

/// Returns the name and the cost of each row.
pub fn measure(demo: &Demo) -> Result<Vec<(String, Cost)>> {
    let browser = HttpClient::with_session(demo)?;
    let mut rows = Vec::new();

    for page in &PAGES {
        rows.push((format!("web UI: open {}", page.name), Cost::of_runs(|_| page.show(&browser, 1))?));

        if page.stays_open {
            let cost = Cost::of(|| Ok(vec![page.show(&browser, OPEN_MS)?]))?;
            rows.push((format!("web UI: show {} for {} s", page.name, OPEN_MS / 1000), cost));
        }
    }

    Ok(rows)
}
