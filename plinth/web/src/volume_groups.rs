//! Reads the volume groups from disk with `vgs` and `lvs`. These commands take no lock, so that nothing waits for the web UI.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow};
use serde::Deserialize;

use crate::api::{HealthLevel, Volume, VolumeGroup};
use crate::facts::IdentifiedGroup;
use crate::status_cache::StatusCache;

const LVM_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

type Row = BTreeMap<String, String>;

#[derive(Deserialize)]
struct LvmReports {
    report: Vec<BTreeMap<String, Vec<Row>>>,
}

fn rows(cache: &StatusCache, command: &str, fields: &str) -> Result<Vec<Row>> {
    let argv = [
        command,
        "--readonly",
        "--reportformat",
        "json",
        "--units",
        "b",
        "--nosuffix",
        "--binary",
        "-o",
        fields,
    ];
    let (_, output) = cache.run(&argv, LVM_COMMAND_TIMEOUT)?;
    // Filter out warnings between the JSON lines, so that an unreadable group does not hide the others.
    let json: String =
        output.lines().filter(|line| line.trim_start().starts_with(['{', '}', ']', '"'])).collect();
    let reports: LvmReports = serde_json::from_str(&json).map_err(|_| {
        anyhow!("`{command}` failed: {}", output.lines().next().unwrap_or("no output").trim())
    })?;
    Ok(reports.report.into_iter().flat_map(BTreeMap::into_values).flatten().collect())
}

fn text(row: &Row, field: &str) -> String {
    row.get(field).cloned().unwrap_or_default()
}

fn number<T: std::str::FromStr + Default>(row: &Row, field: &str) -> T {
    text(row, field).parse().unwrap_or_default()
}

pub fn read(cache: &StatusCache) -> Result<Vec<IdentifiedGroup>> {
    let fields = "vg_uuid,vg_name,vg_clustered,vg_shared,vg_size,vg_free,pv_count,vg_missing_pv_count";
    let groups = rows(cache, "vgs", fields)?;
    let volumes =
        if groups.is_empty() { Vec::new() } else { rows(cache, "lvs", "vg_uuid,lv_name,lv_size,segtype")? };
    let group = |row: &Row| {
        let (uuid, missing_volumes) = (text(row, "vg_uuid"), number(row, "vg_missing_pv_count"));
        let volume = |row: &Row| Volume {
            name: text(row, "lv_name"),
            layout: text(row, "segtype"),
            size_bytes: number(row, "lv_size"),
            ..Volume::default()
        };
        let mut volumes: Vec<Volume> =
            volumes.iter().filter(|row| text(row, "vg_uuid") == uuid).map(volume).collect();
        // lvs prints one row per segment.
        volumes.dedup_by(|one, other| one.name == other.name);
        let group = VolumeGroup {
            name: text(row, "vg_name"),
            level: if missing_volumes > 0 { HealthLevel::Bad } else { HealthLevel::Ok },
            clustered: text(row, "vg_clustered") == "1" || text(row, "vg_shared") == "1",
            size_bytes: number(row, "vg_size"),
            free_bytes: number(row, "vg_free"),
            physical_volumes: number(row, "pv_count"),
            missing_volumes,
            volumes,
            ..VolumeGroup::default()
        };
        IdentifiedGroup { uuid, group }
    };
    Ok(groups.iter().map(group).collect())
}
