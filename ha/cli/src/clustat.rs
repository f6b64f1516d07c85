//! `clustat`: shows the members, the quorum state and the services.

use std::fmt::Write;
use std::time::Duration;

use base::text::escape_unprintable;
use ha_cluster::node::api::{ClusterStatus, MembershipState, NodeStanding, NodeStatus, QuorumDeviceStatus};
use ha_services::manager::api::{NodeState, ServiceStatus};
use tool::getopt::{JSON, OptionSpec};
use tool::{ParsedArgs, Terminal, time};

use crate::clustat_services::{self, ClustatServiceRow};
use crate::daemon_client;
use crate::mon::ServiceSnapshot;
use crate::xml_builder::escape;

/// How many characters of a member's name are shown: half of an 80-column terminal.
const NAME_WIDTH: usize = 40;
/// The exit code for an unknown member or service.
const EXIT_UNKNOWN_NAME: i32 = 255;

const USAGE: &str = "usage: clustat <options>
    -i <interval>      Refresh every <interval> seconds.  May not be used
                       with -x.
    -I                 Display local node ID and exit
    -m <member>        Display status of <member> and exit
    -s <service>       Display status of <service> and exit
    -v                 Display version & cluster plugin and exit
    -x                 Dump information as XML
    -Q                 Return 0 if quorate, 1 if not (no output)
    --json             Dump information as JSON
    -l                 Use long format for services
    -f                 Accepted for compatibility; ignored

";

#[derive(Default)]
struct ClustatOptions {
    refresh_seconds: Option<u64>,
    member: Option<String>,
    service: Option<String>,
    long: bool,
    xml: bool,
    json: bool,
    /// `Q` or `I`, if one of these options selects a single query instead of the status display.
    query_option: Option<char>,
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let options = match parse_options(args, t) {
        Ok(options) => options,
        Err(code) => return code,
    };
    loop {
        let cluster = match daemon_client::cluster(&t.root) {
            Ok(cluster) => cluster,
            Err(e) => {
                t.print_stderr(&format!("Could not connect to CMAN: {}\n", daemon_client::perror_text(&e)));
                return 1;
            }
        };

        match options.query_option {
            Some('Q') => return i32::from(!cluster.quorum.quorate),
            Some(_) => {
                t.print(&format!("0x{:08x}\n", cluster.me.0));
                return 0;
            }
            None => {}
        }

        if options.refresh_seconds.is_some() {
            // Move the cursor to the top left and clear the screen.
            t.print("\x1b[H\x1b[J");
        }

        let code = show(&options, &cluster, t);
        let Some(seconds) = options.refresh_seconds else { return code };
        if t.out.flush().is_err() {
            return code;
        }

        std::thread::sleep(Duration::from_secs(seconds));
    }
}

fn parse_options(args: &[String], t: &mut Terminal<'_>) -> Result<ClustatOptions, i32> {
    if args.iter().any(|a| a == "--help") {
        t.print(USAGE);
        return Err(0);
    }

    let Some(parsed) = ParsedArgs::read(args, &OptionSpec::short("fIls:m:i:xvQh?"), t) else {
        t.print(USAGE);
        return Err(1);
    };

    let mut options = ClustatOptions::default();
    for (letter, value) in parsed.options {
        match letter {
            'i' => options.refresh_seconds = Some(value.parse().unwrap_or(1).max(1)),
            'm' => options.member = Some(value),
            's' => options.service = Some(value),
            'l' => options.long = true,
            'x' => options.xml = true,
            'Q' | 'I' => options.query_option = Some(letter),
            'v' => {
                t.print(&format!("clustat (plinth {})\n", env!("CARGO_PKG_VERSION")));
                return Err(0);
            }
            'h' | '?' => {
                t.print(USAGE);
                return Err(0);
            }
            JSON => options.json = true,
            _ => {}
        }
    }

    if options.xml && options.refresh_seconds.is_some() {
        t.print("Error: Options '-i' and '-x' are mutually exclusive\n");
        return Err(1);
    }

    Ok(options)
}

/// One line of the member list.
struct MemberRow<'a> {
    name: &'a str,
    id: u32,
    up: bool,
    local: bool,
    /// The node is known to the cluster but not listed in cluster.conf.
    estranged: bool,
    disk: bool,
    /// The node takes part in running services.
    manager: bool,
}

fn node_row<'a>(c: &ClusterStatus, snapshot: &ServiceSnapshot, n: &'a NodeStatus) -> MemberRow<'a> {
    let is_participating =
        snapshot.node(&n.name).is_some_and(|n| matches!(n.state, NodeState::Online | NodeState::Leaving));
    let up = n.standing == NodeStanding::Member;
    MemberRow {
        name: &n.name,
        id: n.id.0,
        up,
        local: n.id == c.me,
        estranged: !n.configured,
        disk: false,
        manager: up && is_participating && !snapshot.status.services.is_empty(),
    }
}

fn disk_row(d: &QuorumDeviceStatus) -> MemberRow<'_> {
    MemberRow {
        name: &d.device,
        id: 0,
        up: d.online,
        local: false,
        estranged: false,
        disk: true,
        manager: false,
    }
}

fn rows<'a>(c: &'a ClusterStatus, snapshot: &ServiceSnapshot) -> Vec<MemberRow<'a>> {
    let all = c.nodes.iter().map(|n| node_row(c, snapshot, n)).chain(c.disk.iter().map(disk_row));
    // Omit nodes that are both offline and absent from cluster.conf.
    all.filter(|row| row.up || !row.estranged).collect()
}

/// Fetches the service status. The result is empty if the daemon runs no services or the request fails.
fn services(t: &mut Terminal<'_>) -> ServiceSnapshot {
    ServiceSnapshot::fetch(&t.root).unwrap_or_else(|e| {
        if !daemon_client::is_not_in_cluster(&e) {
            t.print_stderr(&format!(
                "Service information unavailable: {}\n",
                escape_unprintable(&e.to_string())
            ));
        }
        ServiceSnapshot::default()
    })
}

fn show(options: &ClustatOptions, cluster: &ClusterStatus, t: &mut Terminal<'_>) -> i32 {
    let member = options.member.as_deref();
    let service = options.service.as_deref();
    let snapshot = services(t);
    let show_all = member.is_none() && service.is_none();
    let mut rows = rows(cluster, &snapshot);

    rows.retain(|row| show_all || member == Some(row.name));
    let services = if show_all {
        snapshot.status.services.iter().collect()
    } else {
        Vec::from_iter(service.and_then(|name| snapshot.service(name)))
    };

    // Without a coordinator, a node knows only about the services that it runs itself.
    let is_known =
        |status: &&ServiceStatus| snapshot.status.coordinator.is_some() || !status.owners.is_empty();
    let services: Vec<&ServiceStatus> = services.into_iter().filter(is_known).collect();
    let groups: Vec<ClustatServiceRow> =
        services.iter().map(|status| ClustatServiceRow::of(&snapshot, status)).collect();

    if let Some(name) = service.filter(|_| groups.is_empty()) {
        t.print_stderr(&match snapshot.service(name) {
            Some(_) => format!("Service states unavailable: {}\n", snapshot.notices().join("; ")),
            None => format!("clustat: unknown service {name:?}\n"),
        });
    }

    let member_code = member.map(|_| rows.first().map_or(EXIT_UNKNOWN_NAME, |row| i32::from(!row.up)));
    let service_code =
        service.map(|_| groups.first().map_or(EXIT_UNKNOWN_NAME, ClustatServiceRow::exit_code));
    let code = member_code.filter(|code| *code != 0).or(service_code).unwrap_or(0);

    if options.json {
        if snapshot.status.services.is_empty() {
            return t.json(cluster).map_or(1, |()| code);
        }

        let mut all = serde_json::json!(cluster);
        all["services"] = serde_json::json!(services);
        all["notices"] = snapshot.notices().into();
        return t.json(&all).map_or(1, |()| code);
    }

    if options.xml {
        t.print(&xml(cluster, (show_all || member.is_some()).then_some(&rows), &groups, show_all));
        return code;
    }

    if show_all {
        // Notices go to stderr, because scripts search stdout for service names.
        for notice in snapshot.notices().iter() {
            t.print_stderr(&format!("Notice: {notice}\n"));
        }

        let now = time::ctime(time::now());
        t.print(&format!("Cluster Status for {} @ {now}\n", cluster.name));

        let state = if cluster.quorum.quorate { "Quorate" } else { "Inquorate" };
        t.print(&format!("Member Status: {state}\n\n{}\n", list(&rows)));
    } else if !rows.is_empty() {
        t.print(&list(&rows));
    }

    if !groups.is_empty() {
        t.print(&if options.long {
            clustat_services::long(&groups)
        } else {
            clustat_services::list(&groups)
        });
    }

    code
}

fn list(rows: &[MemberRow]) -> String {
    let w = NAME_WIDTH;
    let mut text =
        format!(" {:w$.w$}{:4} Status\n {:w$.w$}{:4} ------\n", "Member Name", "ID", "------ ----", "----");

    for row in rows {
        let _ =
            write!(text, " {:w$.w$} {:>4} {}", row.name, row.id, if row.up { "Online" } else { "Offline" });
        let notes = [
            (row.local, ", Local"),
            (row.estranged, ", Estranged"),
            (row.manager, ", rgmanager"),
            (row.disk, ", Quorum Disk"),
        ];

        text.extend(notes.iter().filter(|(is_set, _)| *is_set).map(|(_, note)| *note));
        text.push('\n');
    }

    text
}

fn xml(
    c: &ClusterStatus,
    rows: Option<&[MemberRow]>,
    groups: &[ClustatServiceRow],
    show_all: bool,
) -> String {
    let mut text = String::from("<?xml version=\"1.0\"?>\n<clustat version=\"4.1.1\">\n");
    if show_all {
        let name = escape(&c.name);
        let quorate = u8::from(c.quorum.quorate && c.state == MembershipState::Member);
        let member = quorate & u8::from(rows.into_iter().flatten().any(|row| row.local && row.manager));
        let _ = write!(
            text,
            "  <cluster name=\"{name}\" id=\"{}\" generation=\"{}\"/>\n  <quorum quorate=\"{quorate}\" groupmember=\"{member}\"/>\n",
            c.id, c.generation
        );
    }

    text.extend(rows.map(nodes_xml));
    if !groups.is_empty() {
        text.push_str(&clustat_services::xml(groups));
    }

    text + "</clustat>\n"
}

fn nodes_xml(rows: &[MemberRow]) -> String {
    let mut text = String::from("  <nodes>\n");
    for row in rows {
        let _ = writeln!(
            text,
            "    <node name=\"{}\" state=\"{}\" local=\"{}\" estranged=\"{}\" rgmanager=\"{}\" rgmanager_master=\"0\" \
             qdisk=\"{}\" nodeid=\"0x{:08x}\"/>",
            escape(row.name),
            u8::from(row.up),
            u8::from(row.local),
            u8::from(row.estranged),
            u8::from(row.manager),
            u8::from(row.disk),
            row.id
        );
    }

    text + "  </nodes>\n"
}
