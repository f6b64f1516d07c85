//! The audit log of the whole cluster: its own records, together with those of every pool.

use anyhow::Result;
use pool_api::PoolClient;
use pool_api::operations::RemotePools;
use pool_catalog::PoolResult;
use pool_catalog::api::{Page, PageRequest, typed};
use schemars::JsonSchema;
use serde::Serialize;

use super::access::Access;
use super::endpoint::{Call, CallResult, Endpoint, Method};
use crate::api::Event;
use crate::facts::HostRole;
use crate::shared_state::{self, Standing};

/// A change that someone has made.
#[derive(Debug, Serialize, JsonSchema)]
struct Change {
    /// The time, in Unix seconds.
    time: u64,
    /// The log that has the record, such as `cluster` or `pool tank`.
    source: String,
    /// Orders the records of one source.
    sequence: u64,
    /// Who made the change.
    caller: String,
    /// What was changed.
    action: String,
}

impl Change {
    /// Returns `None` unless the event is someone's action.
    fn of_event(event: &Event, node: &str) -> Option<Change> {
        Some(Change {
            time: event.at_ms / 1000,
            source: format!("node {node}"),
            sequence: event.at_ms,
            caller: event.user.clone()?,
            action: event.text.clone(),
        })
    }

    /// Sorts the newest change first, and stays valid as a cursor while records are added.
    fn key(&self) -> String {
        format!("{:020} {} {:020}", u64::MAX - self.time, self.source, u64::MAX - self.sequence)
    }

    fn contains(&self, words: &[&str]) -> bool {
        let text = format!("{} {} {}", self.action, self.caller, self.source).to_lowercase();
        words.iter().all(|word| text.contains(word))
    }
}

/// A part of the audit log, newest first.
#[derive(Serialize, JsonSchema)]
struct AuditLog {
    #[serde(flatten)]
    page: Page<Change>,
    /// The sources whose records are missing, each with the reason.
    unreachable: Vec<String>,
}

#[derive(Default)]
struct Sources {
    changes: Vec<Change>,
    unreachable: Vec<String>,
}

impl Sources {
    fn add_cluster(&mut self, call: &Call) -> Result<()> {
        let cache = &call.app.cache;
        let root = &cache.options.root;

        match shared_state::status(root)?.1 {
            Standing::Inactive => {
                self.add_timelines(call);
                return Ok(());
            }
            Standing::Stale(cause) => {
                self.unreachable.push(format!("the cluster's latest records ({cause})"));
            }
            Standing::Current | Standing::Stopped => {}
        }

        let node = cache.name();
        let log = shared_state::audit_log(root);
        let unrecorded = cache.timeline.unrecorded();
        self.changes.extend(unrecorded.iter().filter_map(|event| Change::of_event(event, &node)));
        self.changes.extend(log?.into_iter().map(|entry| Change {
            time: entry.record.time,
            source: "cluster".into(),
            sequence: entry.number,
            caller: entry.record.actor,
            action: entry.record.action,
        }));
        Ok(())
    }

    /// Until all nodes are upgraded from release 0.4, each has its actions only in its timeline.
    fn add_timelines(&mut self, call: &Call) {
        let peers = &call.app.peers;
        tokio::runtime::Handle::current().block_on(peers.register_viewer());

        let silent = peers
            .snapshots()
            .into_iter()
            .filter(|host| host.role == HostRole::Node && host.received_report().is_none());
        self.unreachable.extend(silent.map(|host| format!("node {} (its web UI does not reply)", host.name)));

        for event in peers.events().events {
            self.changes.extend(Change::of_event(&event, &event.machine));
        }
    }

    fn add_pools(&mut self, client: &PoolClient) {
        let RemotePools { pools, unreached } = client.all_pools().unwrap_or_else(|error| RemotePools {
            pools: Vec::new(),
            unreached: vec![format!("the pools ({error})")],
        });
        self.unreachable.extend(unreached);

        for pool in &pools {
            match client.list(Some(pool), typed::Audit) {
                Ok(entries) => self.changes.extend(entries.into_iter().map(|entry| Change {
                    time: entry.time,
                    source: format!("pool {pool}"),
                    sequence: entry.sequence,
                    caller: entry.caller,
                    action: readable(&entry.action),
                })),
                Err(error) => self.unreachable.push(format!("pool {pool} ({error})")),
            }
        }
    }

    fn select(self, mut request: PageRequest) -> PoolResult<AuditLog> {
        let search = request.search.take().unwrap_or_default().to_lowercase();
        let words = Vec::from_iter(search.split_whitespace());
        let matches = self.changes.into_iter().filter(|change| change.contains(&words));

        let page =
            Page::select(matches.map(|change| (change.key(), change)), &request, |_, change| Ok(change))?;
        Ok(AuditLog { page, unreachable: self.unreachable })
    }
}

/// Puts the `name=value` words of a pool's record into plain language.
fn readable(action: &str) -> String {
    let (settings, words): (Vec<_>, Vec<_>) = action.split(' ').partition(|word| word.contains('='));
    let settings = settings.iter().filter_map(|word| word.split_once('='));
    let details = Vec::from_iter(settings.filter_map(|(name, value)| readable_setting(name, value)));

    match words.join(" ") {
        summary if details.is_empty() => summary,
        summary => format!("{summary} ({})", details.join("; ")),
    }
}

fn readable_setting(name: &str, value: &str) -> Option<String> {
    let label = match name {
        "chap" => "CHAP".to_owned(),
        "iops" => "IOPS limit".to_owned(),
        "bandwidth" => "bandwidth limit".to_owned(),
        "read-only" => name.to_owned(),
        _ => name.replace('-', " "),
    };

    Some(match (name, value, value.trim_end_matches('s').parse::<u64>()) {
        ("snapshots", "false", _) => return None,
        ("snapshots", "true", _) => "with its snapshots".into(),
        ("chap", "new-secret", _) => "new CHAP secret".into(),
        ("iops" | "bandwidth", "0", _) => format!("no {label}"),
        ("size", _, Ok(bytes)) => format!("size {}", tool::size::text(bytes)),
        ("bandwidth", _, Ok(bytes)) => format!("{label} {}/s", tool::size::text(bytes)),
        ("every", _, Ok(seconds)) => format!("every {}", tool::time::interval_text(seconds)),
        ("expires", _, Ok(time)) => format!("expires {}", tool::time::iso(time)),
        (_, "true", _) => format!("{label} on"),
        (_, "false", _) => format!("{label} off"),
        _ => format!("{label} {}", value.replace(',', ", ")),
    })
}

fn list(call: &Call, (): ()) -> CallResult<AuditLog> {
    let mut sources = Sources::default();
    if let Err(error) = sources.add_cluster(call) {
        sources.unreachable.push(format!("the cluster's records ({error:#})"));
    }
    sources.add_pools(&call.client);

    Ok(sources.select(call.page())?)
}

pub fn endpoint() -> Endpoint {
    Endpoint::privileged(Access::Admin, Method::Get, "/audit", "list_changes", list)
        .describe("Lists the changes to the cluster and to all pools, newest first, and names the logs that cannot be read.")
        .paged()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources(count: u64) -> Sources {
        let change = |sequence| Change {
            time: sequence / 4,
            source: format!("pool p{}", sequence % 4 / 2),
            sequence,
            caller: "user Ann".into(),
            action: format!("create volume v{sequence}"),
        };
        Sources { changes: (0..count).map(change).collect(), unreachable: Vec::new() }
    }

    #[test]
    fn pages_list_each_change_once_while_new_ones_arrive() {
        let mut seen = Vec::new();
        let mut request = PageRequest { limit: Some(7), ..PageRequest::default() };

        for count in (300..).step_by(4) {
            let page = sources(count).select(request.clone()).unwrap().page;
            seen.extend(page.items);
            request.after = page.next;
            if request.after.is_none() {
                break;
            }
        }

        assert!(seen.is_sorted_by_key(|change| std::cmp::Reverse(change.time)));
        let sequences = std::collections::BTreeSet::from_iter(seen.iter().map(|change| change.sequence));
        assert_eq!((seen.len(), sequences), (300, (0..300).collect()));
    }

    #[test]
    fn search_covers_the_whole_log_and_all_columns() {
        let request = PageRequest { search: Some("ann V299 p1".into()), ..PageRequest::default() };
        let page = sources(2000).select(request).unwrap().page;

        assert_eq!((page.total, page.items[0].sequence), (1, 299));
    }

    #[test]
    fn pool_records_show_no_raw_values() {
        for (stored, shown) in [
            ("create volume db size=1073741824 hosts=a,b", "create volume db (size 1.0 GiB; hosts a, b)"),
            (
                "update volume db iops=0 bandwidth=1048576 write-cache=false",
                "update volume db (no IOPS limit; bandwidth limit 1.0 MiB/s; write cache off)",
            ),
            ("delete volume db snapshots=false", "delete volume db"),
            ("set schedule s every=3600s keep=3", "set schedule s (every 1h; keep 3)"),
            ("rename volume a to b", "rename volume a to b"),
        ] {
            assert_eq!(readable(stored), shown);
        }
    }
}
