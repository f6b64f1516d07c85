//! The REST API.

use anyhow::Result;

use super::cost::Cost;
use super::http::HttpClient;
use super::lvm2::{Lvm2, Lvm2Costs};
use super::report::Report;

/// A request's method, path and body. `$n` stands for the number of the run.
#[derive(Clone, Copy)]
pub struct Call(&'static str, &'static str, &'static str);

impl Call {
    pub fn measure(self, api: &HttpClient) -> Result<Cost> {
        let Call(method, path, body) = self;

        Cost::of_runs(|run| {
            let [path, body] = [path, body].map(|text| text.replace("$n", &run.to_string()));
            api.send(method, &path, &body)
        })
    }
}

const VOLUMES: &str = "pools/tank/volumes";
const VOLUME: &str = "pools/tank/volumes/new$n";
const MAPPING: &str = "pools/tank/volumes/new$n/mappings/demo";

pub const CREATE: Call = Call("POST", VOLUMES, r#"{"name": "new$n", "size_bytes": 1073741824}"#);
pub const MAP: Call = Call("PUT", MAPPING, "{}");
pub const RESIZE: Call = Call("PATCH", VOLUME, r#"{"size_bytes": 2147483648}"#);
pub const CLONE: Call = Call("POST", VOLUMES, r#"{"name": "clone$n", "source": "new$n"}"#);
pub const SHOW: Call = Call("GET", VOLUME, "");
pub const SEARCH: Call = Call("GET", "pools/tank/volumes?search=clone", "");
pub const SHOW_POOL: Call = Call("GET", "pools/tank", "");
pub const UNMAP: Call = Call("DELETE", MAPPING, "");
pub const DELETE_CLONE: Call = Call("DELETE", "pools/tank/volumes/clone$n", "");
pub const DELETE: Call = Call("DELETE", VOLUME, "");

/// Each row's name, request and baseline. Together, the rows leave the pool as they found it.
const ROWS: [(&str, Call, Lvm2); 17] = [
    ("create a volume", CREATE, Lvm2::Create),
    ("map", MAP, Lvm2::Change),
    ("resize", RESIZE, Lvm2::Change),
    (
        "snapshot",
        Call("POST", "pools/tank/snapshots", r#"{"name": "s", "volumes": ["new$n"]}"#),
        Lvm2::Create,
    ),
    ("clone", CLONE, Lvm2::Create),
    ("roll back", Call("POST", "pools/tank/volumes/new$n/rollback", r#"{"snapshot": "s"}"#), Lvm2::Change),
    ("show a volume", SHOW, Lvm2::Show),
    ("list volumes", Call("GET", VOLUMES, ""), Lvm2::List),
    ("list 20 volumes", Call("GET", "pools/tank/volumes?limit=20", ""), Lvm2::Show),
    ("list snapshots", Call("GET", "pools/tank/snapshots", ""), Lvm2::List),
    ("show a host", Call("GET", "hosts/demo", ""), Lvm2::Show),
    ("list hosts", Call("GET", "hosts", ""), Lvm2::List),
    ("show the pool", SHOW_POOL, Lvm2::Summary),
    ("unmap", UNMAP, Lvm2::Change),
    ("delete a snapshot", Call("DELETE", "pools/tank/volumes/new$n/snapshots/s", ""), Lvm2::Remove),
    ("delete a clone", DELETE_CLONE, Lvm2::Remove),
    ("delete a volume", DELETE, Lvm2::Remove),
];

pub fn measure(api: &HttpClient, lvm2: &Lvm2Costs, size: &str, report: &mut Report) -> Result<()> {
    for (name, call, baseline) in ROWS {
        report.add(&format!("REST: {name}"), size, call.measure(api)?, lvm2.of(baseline));
    }
    Ok(())
}
