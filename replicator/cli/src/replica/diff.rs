//! `plinth replica diff`: lists what this node and its peer have written since their data diverged.

use std::fmt::Write;
use std::fs::File;
use std::io::Read;

use anyhow::{anyhow, bail};
use base::shell_command;
use replicator_engine::api::{DeviceRange, DiffRequest, DivergedWrites, op};
use serde::Serialize;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, Table, Terminal, size};

/// Maximum size of the other node's list. No node produces a larger one.
const LIST_BYTES_MAX: u64 = 64 << 20;

/// Which node wrote a range of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum WrittenBy {
    ThisNode,
    OtherNode,
    Both,
}

impl WrittenBy {
    const ALL: [WrittenBy; 3] = [WrittenBy::ThisNode, WrittenBy::OtherNode, WrittenBy::Both];

    const fn label(self) -> &'static str {
        match self {
            WrittenBy::ThisNode => "this node",
            WrittenBy::OtherNode => "the other node",
            WrittenBy::Both => "both",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
struct DiffRange {
    #[serde(flatten)]
    bytes: DeviceRange,
    by: WrittenBy,
}

/// What two nodes wrote to a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct VolumeDiff {
    resource: String,
    volume: u16,
    /// The data generation from which the nodes diverged; see [`DivergedWrites`].
    #[serde(rename = "parted_from")]
    common_generation: String,
    listed_to: u64,
    size_bytes: u64,
    ranges: Vec<DiffRange>,
}

/// Parses `RESOURCE[/VOLUME]`.
pub(super) fn parse_diff_request(text: &str) -> anyhow::Result<DiffRequest> {
    if text.starts_with('/') {
        bail!("expected a resource such as r0 or a volume such as r0/1, not a device path");
    }
    let Some((resource, volume)) = text.split_once('/') else {
        return Ok(DiffRequest { resource: text.to_owned(), volume: None });
    };

    let volume = volume
        .parse()
        .map_err(|_| anyhow!("invalid volume {volume:?}: expected a number from 0 to 65535"))?;
    Ok(DiffRequest { resource: resource.to_owned(), volume: Some(volume) })
}

pub(super) fn run(
    request: &DiffRequest,
    peer_list_path: Option<&str>,
    json: bool,
    t: &mut Terminal<'_>,
) -> Result<i32, ExitError> {
    let local: Vec<DivergedWrites> =
        crate::daemon_client::query::<op::Diff>(t, request, LONG_REQUEST_TIMEOUT)?;
    let Some(peer_list_path) = peer_list_path else {
        if json {
            t.json(&local)?;
        } else {
            for written in local.iter() {
                t.print(&format_local_writes(written));
            }
        }
        return Ok(0);
    };

    let other = read_list(peer_list_path, t)?;
    let pairs = local.iter().map(|local| {
        let is_same_volume =
            |other: &&DivergedWrites| (&other.resource, other.volume) == (&local.resource, local.volume);
        let name = format!("{}/{}", local.resource, local.volume);
        let other = other.iter().find(is_same_volume);
        let other = other.ok_or_else(|| {
            format!(
                "{peer_list_path} has no list for {name}; it must be the output of `{}` on the other node",
                shell_command!("plinth replica diff --json {}", local.resource)
            )
        })?;

        compare(local, other).map_err(|e| format!("{name}: {e}"))
    });

    let compared: Vec<VolumeDiff> = pairs.collect::<Result<_, _>>()?;
    if json {
        t.json(&compared)?;
    } else {
        for compared in compared.iter() {
            t.print(&format_comparison(compared));
        }
    }

    Ok(0)
}

/// Reads the other node's list. `-` means standard input.
fn read_list(from: &str, t: &mut Terminal<'_>) -> Result<Vec<DivergedWrites>, ExitError> {
    let mut text = Vec::new();
    let limit = LIST_BYTES_MAX + 1;
    let read = match from {
        "-" => Read::take(&mut *t.input, limit).read_to_end(&mut text),
        file => File::open(file).and_then(|file| file.take(limit).read_to_end(&mut text)),
    };

    read.map_err(|e| format!("{from}: {e}"))?;
    if text.len() as u64 > LIST_BYTES_MAX {
        return Err(format!(
            "{from} is larger than {}, which is too large for a node's list",
            size::text(LIST_BYTES_MAX)
        )
        .into());
    }

    let invalid =
        |e| format!("{from}: {e}; expected the output of `plinth replica diff --json` on the other node");
    Ok(serde_json::from_slice(&text).map_err(invalid)?)
}

/// Sorts the ranges, clips them at `end`, and merges those that overlap or touch.
fn normalize_ranges(ranges: &[DeviceRange], end: u64) -> Vec<DeviceRange> {
    let mut sorted: Vec<(u64, u64)> = ranges
        .iter()
        .map(|range| (range.offset.min(end), range.offset.saturating_add(range.bytes).min(end)))
        .filter(|(from, to)| from < to)
        .collect();

    sorted.sort_unstable();
    let mut merged: Vec<DeviceRange> = Vec::new();

    for (from, to) in sorted {
        match merged.last_mut().filter(|last| last.offset + last.bytes >= from) {
            Some(last) => last.bytes = last.bytes.max(to - last.offset),
            None => merged.push(DeviceRange { offset: from, bytes: to - from }),
        }
    }
    merged
}

/// Determines which node wrote each range.
fn compare(local: &DivergedWrites, other: &DivergedWrites) -> anyhow::Result<VolumeDiff> {
    // A node that received no writes while disconnected is still at the common generation.
    let has_diverged = |w: &DivergedWrites| w.common_generation.bytes().any(|digit| digit != b'0');

    // Two nodes never start the same generation, so a list with this node's new generation must be its own.
    if has_diverged(local) && local.generation == other.generation {
        bail!(
            "this list is from this node itself; run `{}` on the other node",
            shell_command!("plinth replica diff --json {}", local.resource)
        );
    }

    let [local_base, peer_base] =
        [local, other].map(|w| if has_diverged(w) { &w.common_generation } else { &w.generation });
    if local_base != peer_base {
        bail!(
            "the lists start from different data generations ({local_base} on this node, {peer_base} on the other); either one list is stale, or \
             the nodes diverged long ago and all data may differ"
        );
    }

    let listed_to = local.listed_to.min(other.listed_to);
    let lists = [&local.ranges, &other.ranges].map(|ranges| normalize_ranges(ranges, listed_to));

    // The set of nodes that wrote a byte can change only at the start or end of a range.
    let edges = |(list, node): (&Vec<DeviceRange>, usize)| {
        let edge = move |range: &DeviceRange| {
            [(range.offset, node, true), (range.offset + range.bytes, node, false)]
        };
        list.iter().flat_map(edge).collect::<Vec<_>>()
    };

    let mut all: Vec<(u64, usize, bool)> = lists.iter().zip(0..).flat_map(edges).collect();
    all.sort_unstable();

    let mut wrote = [false; 2];
    let mut from = 0;
    let mut ranges: Vec<DiffRange> = Vec::new();

    for (at, node, begins) in all {
        let by = match wrote {
            [true, true] => Some(WrittenBy::Both),
            [true, false] => Some(WrittenBy::ThisNode),
            [false, true] => Some(WrittenBy::OtherNode),
            [false, false] => None,
        };

        if let Some(by) = by.filter(|_| at > from) {
            ranges.push(DiffRange { bytes: DeviceRange { offset: from, bytes: at - from }, by });
        }

        (wrote[node], from) = (begins, at);
    }

    Ok(VolumeDiff {
        resource: local.resource.clone(),
        volume: local.volume,
        common_generation: local.common_generation.clone(),
        listed_to,
        size_bytes: local.size_bytes,
        ranges,
    })
}

fn truncation_notice(listed_to: u64, size_bytes: u64) -> String {
    if listed_to >= size_bytes {
        return String::new();
    }
    format!("Too many ranges: those after byte {listed_to} are not listed, and there may be many more.\n")
}

fn format_local_writes(written: &DivergedWrites) -> String {
    let name = format!("{}/{} ({})", written.resource, written.volume, written.device);
    if written.ranges.is_empty() {
        return format!("{name}: this node has no writes that the peer lacks.\n");
    }

    let bytes = size::text(written.bytes);
    let n = written.ranges.len();
    let ranges = if n == 1 { "range" } else { "ranges" };
    let mut out =
        format!("{name}: {bytes} written on this node since the nodes diverged, in {n} {ranges}:\n");
    let mut table = Table::new(["OFFSET", "SIZE"]).align_right(0).align_right(1).indent(2);

    table.extend(written.ranges.iter().map(|r| [r.offset.to_string(), size::text(r.bytes)]));
    let resource = &written.resource;
    let _ = writeln!(
        out,
        "{table}{}To compare with the other node's writes, run `{}` there, and then `{}` here.",
        truncation_notice(written.listed_to, written.size_bytes),
        shell_command!("plinth replica diff --json {}", resource),
        shell_command!("plinth replica diff {} --with FILE", resource)
    );

    out
}

fn format_comparison(compared: &VolumeDiff) -> String {
    let total = |by: WrittenBy| {
        let parts = compared.ranges.iter().filter(|part| part.by == by);
        format!("{} by {}", size::text(parts.map(|part| part.bytes.bytes).sum()), by.label())
    };

    let all = size::text(compared.ranges.iter().map(|part| part.bytes.bytes).sum());
    let mut out = format!(
        "{}/{}: {all} may differ; written since the nodes diverged: {}\n",
        compared.resource,
        compared.volume,
        WrittenBy::ALL.map(total).join(", ")
    );

    if !compared.ranges.is_empty() {
        let mut table = Table::new(["OFFSET", "SIZE", "WRITTEN BY"]).align_right(0).align_right(1).indent(2);
        let row =
            |p: &DiffRange| [p.bytes.offset.to_string(), size::text(p.bytes.bytes), p.by.label().to_owned()];
        table.extend(compared.ranges.iter().map(row));
        out += &table.to_string();
    }

    out + &truncation_notice(compared.listed_to, compared.size_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local_writes(ranges: &[(u64, u64)]) -> DivergedWrites {
        DivergedWrites {
            resource: "r0".into(),
            volume: 0,
            device: "/dev/drbd0".into(),
            generation: "FE6A24C104CC8244".into(),
            common_generation: "55A1B82359FE3AE8".into(),
            bytes: ranges.iter().fold(0, |sum, range| sum.saturating_add(range.1)),
            ranges: ranges.iter().map(|&(offset, bytes)| DeviceRange { offset, bytes }).collect(),
            listed_to: 1 << 20,
            size_bytes: 1 << 20,
        }
    }

    fn peer_writes(ranges: &[(u64, u64)]) -> DivergedWrites {
        DivergedWrites { generation: "0B1E39C5D7A21F60".into(), ..local_writes(ranges) }
    }

    #[test]
    fn diff_attributes_each_range_to_the_nodes_that_wrote_it() {
        let local = local_writes(&[(0, 8192), (16384, 4096), (65536, 4096)]);
        let other = peer_writes(&[(4096, 8192), (16384, 4096), (69632, 4096)]);
        let found = compare(&local, &other).unwrap();
        let part = |offset, bytes, by| DiffRange { bytes: DeviceRange { offset, bytes }, by };
        let expected = [
            part(0, 4096, WrittenBy::ThisNode),
            part(4096, 4096, WrittenBy::Both),
            part(8192, 4096, WrittenBy::OtherNode),
            part(16384, 4096, WrittenBy::Both),
            part(65536, 4096, WrittenBy::ThisNode),
            part(69632, 4096, WrittenBy::OtherNode),
        ];

        assert_eq!(found.ranges, expected);
        assert!(
            format_comparison(&found)
                .contains("8.0 KiB by this node, 8.0 KiB by the other node, 8.0 KiB by both"),
            "{}",
            format_comparison(&found)
        );
        assert_eq!(compare(&local_writes(&[]), &peer_writes(&[])).unwrap().ranges, []);
    }

    #[test]
    fn invalid_peer_ranges_are_clamped_and_stale_lists_are_rejected() {
        let local = local_writes(&[(0, 4096)]);
        let malformed = peer_writes(&[
            (u64::MAX, u64::MAX),
            (8192, 0),
            (12288, u64::MAX),
            (4096, 4096),
            (4096, 100),
            (0, 4096),
        ]);

        let ranges = compare(&local, &malformed).unwrap().ranges;
        let end = ranges.iter().map(|part| part.bytes.offset + part.bytes.bytes).max();
        assert_eq!((ranges.len(), end), (3, Some(1 << 20)), "{ranges:?}");

        let old = DivergedWrites { common_generation: "1".into(), ..malformed };
        assert!(compare(&local, &old).unwrap_err().to_string().contains("either one list is stale"));
    }

    #[test]
    fn peer_without_diverged_writes_is_compared_by_common_generation() {
        let local = local_writes(&[(0, 4096)]);
        let idle = DivergedWrites {
            generation: local.common_generation.clone(),
            common_generation: "0".repeat(16),
            ..local_writes(&[])
        };

        assert_eq!(compare(&local, &idle).unwrap().ranges.len(), 1);
        let unrelated = DivergedWrites { generation: "1".into(), ..idle };
        assert!(compare(&local, &unrelated).is_err());
        assert!(compare(&local, &local).unwrap_err().to_string().contains("this node itself"));
    }

    #[test]
    fn volume_argument_uses_drbdadm_syntax() {
        assert_eq!(parse_diff_request("r0").unwrap(), DiffRequest { resource: "r0".into(), volume: None });
        assert_eq!(
            parse_diff_request("r0/1").unwrap(),
            DiffRequest { resource: "r0".into(), volume: Some(1) }
        );
        assert!(parse_diff_request("r0/x").unwrap_err().to_string().contains("from 0 to 65535"));
        assert!(
            parse_diff_request("/dev/drbd0")
                .unwrap_err()
                .to_string()
                .contains("expected a resource such as r0")
        );
    }

    #[test]
    fn truncated_range_list_is_reported() {
        let long = DivergedWrites { listed_to: 8192, ..peer_writes(&[(0, 4096)]) };
        assert!(format_local_writes(&long).contains("after byte 8192 are not listed"));
        let compared = compare(&local_writes(&[(0, 4096), (16384, 4096)]), &long).unwrap();
        assert!(compared.ranges.len() == 1 && format_comparison(&compared).contains("after byte 8192"));
    }
}
