//! The state dumps that signals request. They have keepalived's layout, but only the fields that Plinth records.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use base::Root;
use lvs_core::model::vrrp::{VrrpCounters, VrrpInstanceView, VrrpState};
use serde_json::{Value, json};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Dump {
    Data,
    Stats,
    StatsAndClear,
    Json,
}

/// The values of [`STATS_FIELDS`].
type Stats = [u64; STATS_FIELDS.len()];

/// Each counter's JSON key, and the text that precedes it in keepalived.stats.
const STATS_FIELDS: [(&str, &str); 10] = [
    ("advert_rcvd", "  Advertisements:\n    Received"),
    ("advert_sent", "    Sent"),
    ("become_master", "  Became master"),
    ("release_master", "  Released master"),
    ("packet_len_err", "  Packet Errors:\n    Length"),
    ("ip_ttl_err", "    TTL"),
    ("invalid_type_rcvd", "    Invalid Type"),
    ("advert_interval_err", "    Advertisement Interval"),
    ("authtype_mismatch", "  Authentication Errors:\n    Type Mismatch"),
    ("auth_failure", "    Failure"),
];

fn stats(counters: &VrrpCounters) -> Stats {
    let refused = |kind: &str| counters.refused.get(kind).copied().unwrap_or(0);
    [
        counters.received,
        counters.sent,
        counters.became_master,
        counters.released.values().sum(),
        refused("length"),
        refused("ttl"),
        refused("type"),
        refused("interval"),
        refused("authentication"),
        refused("password"),
    ]
}

/// Writes the dumps of one process.
pub struct DumpWriter {
    directory: PathBuf,
    /// Each instance's counters when they were last cleared. The counters themselves keep counting, because they are also metrics.
    cleared: BTreeMap<String, Stats>,
}

impl DumpWriter {
    pub fn new(root: &Root) -> DumpWriter {
        let directory = std::env::var_os("TMPDIR").map(PathBuf::from).filter(|path| path.is_absolute());
        DumpWriter { directory: directory.unwrap_or_else(|| root.join("/tmp")), cleared: BTreeMap::new() }
    }

    pub fn write(&mut self, dump: Dump, views: &[VrrpInstanceView]) -> Result<()> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
        let (name, text) = match dump {
            Dump::Data => {
                let instances: String = views.iter().map(|view| data_text(view, now)).collect();
                ("keepalived.data", format!("------< VRRP Topology >------\n{instances}"))
            }
            Dump::Stats | Dump::StatsAndClear => {
                ("keepalived.stats", views.iter().map(|view| self.stats_text(view)).collect())
            }
            Dump::Json => (
                "keepalived.json",
                views.iter().map(|view| self.json(view, now)).collect::<Value>().to_string(),
            ),
        };

        let path = self.directory.join(name);
        replace_file(&path, &text).with_context(|| format!("cannot write {}", path.display()))?;

        if dump == Dump::StatsAndClear {
            self.cleared = views.iter().map(|view| (view.name.clone(), stats(&view.counters))).collect();
        }
        Ok(())
    }

    fn stats_since_clear(&self, view: &VrrpInstanceView) -> Stats {
        let current = stats(&view.counters);

        // If a counter has decreased, the instance was restarted after the counters were cleared.
        let cleared = self
            .cleared
            .get(&view.name)
            .filter(|cleared| cleared.iter().zip(current).all(|(old, new)| *old <= new));

        cleared.map_or(current, |cleared| std::array::from_fn(|at| current[at] - cleared[at]))
    }

    fn stats_text(&self, view: &VrrpInstanceView) -> String {
        let fields = STATS_FIELDS.iter().zip(self.stats_since_clear(view));
        let lines = fields.map(|((_, label), count)| format!("{label}: {count}\n"));
        std::iter::once(format!("VRRP Instance: {}\n", view.name)).chain(lines).collect()
    }

    fn json(&self, view: &VrrpInstanceView, now: Duration) -> Value {
        let state = match view.state {
            VrrpState::Init => 0,
            VrrpState::Backup => 1,
            VrrpState::Master => 2,
            VrrpState::Fault => 3,
            VrrpState::Stop => 98,
        };

        let data = json!({
            "iname": view.name,
            "ifp_ifname": view.interface,
            "last_transition": last_transition(view, now),
            "vrid": view.id,
            "base_priority": view.priority,
            "effective_priority": view.effective_priority,
            "vipset": view.state == VrrpState::Master,
            "state": state,
            "version": view.version,
            "vips": view.addresses,
        });

        let stats: BTreeMap<_, _> =
            STATS_FIELDS.iter().map(|(key, _)| *key).zip(self.stats_since_clear(view)).collect();
        json!({ "data": data, "stats": stats })
    }
}

/// The time of the last state change, in seconds since 1970.
fn last_transition(view: &VrrpInstanceView, now: Duration) -> f64 {
    now.saturating_sub(Duration::from_millis(view.since_ms)).as_secs_f64()
}

fn data_text(view: &VrrpInstanceView, now: Duration) -> String {
    let mut lines = vec![
        format!(" VRRP Instance = {}", view.name),
        format!("   VRRP Version = {}", view.version),
        format!("   State = {}", view.state.as_str()),
    ];

    if let Some(master) = view.master {
        lines.push(format!("   Master router = {}", master.address));
        lines.push(format!("   Master priority = {}", master.priority));
    }

    lines.extend([
        format!("   Last transition = {:.6}", last_transition(view, now)),
        format!("   Interface = {}", view.interface),
        format!("   Virtual Router ID = {}", view.id),
        format!("   Priority = {}", view.priority),
        format!("   Effective priority = {}", view.effective_priority),
        format!("   Virtual IP ({}):", view.addresses.len()),
    ]);

    lines.extend(view.addresses.iter().map(|ip| format!("     {ip}")));
    lines.join("\n") + "\n"
}

/// Replaces a file in a directory that every user can write to, without following a link that another user has put there.
fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension(format!("{}.new", std::process::id()));
    let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(text.as_bytes()).and_then(|()| std::fs::rename(&temporary, path)).inspect_err(|_| {
        // The first error is the one to report.
        let _ = std::fs::remove_file(&temporary);
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn master(sent: u64) -> [VrrpInstanceView; 1] {
        let counters = VrrpCounters { sent, refused: [("ttl".into(), 2)].into(), ..VrrpCounters::default() };
        [VrrpInstanceView {
            name: "WEB".into(),
            state: VrrpState::Master,
            counters,
            ..VrrpInstanceView::default()
        }]
    }

    #[test]
    fn counters_restart_from_zero_after_a_clear() {
        let directory = tempfile::tempdir().unwrap();
        let mut writer = DumpWriter { directory: directory.path().into(), cleared: BTreeMap::new() };
        let read = |name| std::fs::read_to_string(directory.path().join(name)).unwrap();
        writer.write(Dump::StatsAndClear, &master(7)).unwrap();

        let text = read("keepalived.stats");
        assert!(
            text.starts_with("VRRP Instance: WEB\n  Advertisements:\n    Received: 0\n    Sent: 7\n"),
            "{text}"
        );
        assert!(text.contains("    TTL: 2\n"), "{text}");

        writer.write(Dump::Json, &master(10)).unwrap();
        let json: Value = serde_json::from_str(&read("keepalived.json")).unwrap();
        assert_eq!(
            [&json[0]["data"]["state"], &json[0]["stats"]["advert_sent"], &json[0]["stats"]["ip_ttl_err"]],
            [2, 3, 0]
        );
    }

    #[test]
    fn dump_replaces_a_symbolic_link_instead_of_following_it() {
        let directory = tempfile::tempdir().unwrap();
        let [other, dump] = ["other", "keepalived.data"].map(|name| directory.path().join(name));
        std::fs::write(&other, "unchanged").unwrap();
        std::os::unix::fs::symlink(&other, &dump).unwrap();
        replace_file(&dump, "state").unwrap();
        assert_eq!([other, dump].map(|path| std::fs::read_to_string(path).unwrap()), ["unchanged", "state"]);
    }
}
