//! The trap's tables, in nft(8) syntax.
//!
//! Administrators save them with `nft list ruleset` and load them at boot, so the listing must name no interface except `lo`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lvs_core::model::{Family, Scheduling};

use crate::trap::bridges::Bridges;
use crate::trap::capture::CaptureSet;
use crate::trap::ruleset_names::{CHECKPOINT_EXPIRY_S, Checkpoint, SELECTOR_SETS, TABLE_NAME};
use crate::trap::stamp::{CAPTURED, CONSUMED, COPY, KIND_MASK, LINK_MASK, MAY_FRAGMENT, REPLY, SENT};

/// After fragment reassembly, and before connection tracking.
const PRIORITY_EARLY: i32 = -310;
/// After the administrator's chains have marked and dropped packets.
const PRIORITY_LATE: i32 = 1000;
/// Before the administrator's `input` chains.
const PRIORITY_FIRST: i32 = -1000;
/// After all of the administrator's `input` chains. Only conntrack's confirmation of connections comes later.
const PRIORITY_LAST: i32 = i32::MAX - 1;
/// Maximum number of recorded flows that go directly to a real server. Replies to further flows go through the daemon.
const DIRECT_FLOWS_MAX: usize = 65_536;
/// The MSS for connections over `lo`, whose largest segments would otherwise be a few bytes too large for a TAP device. The rule that
/// sets it never raises an MSS, because the kernel only lowers that option.
const LOOPBACK_MSS: u32 = 65_400;
/// The prefix of VRRP's virtual MAC addresses. They always count as local, because a failover adds such an address, and frames sent to
/// it must be served even before the rules are rewritten.
const VIRTUAL_MACS: u32 = 0x0000_5e00;

/// This bit is set in every interface index mask. Otherwise, if a mask equaled an interface's index, nft would list it as that
/// interface's name.
const NO_INDEX: u32 = 1 << 30;
/// Matches the TCP segments that can begin a connection.
const SYN_MATCH: &str = "tcp flags & (syn | rst) == syn";

/// The commands that rewrite one table in place, so that its hooks stay registered throughout.
struct NftTable {
    name: String,
    declarations: String,
    contents: String,
}

impl NftTable {
    fn new(family: &str) -> NftTable {
        let name = format!("{family} {TABLE_NAME}");
        NftTable {
            declarations: format!("add table {name}\n"),
            contents: format!("flush table {name}\n"),
            name,
        }
    }

    fn set(&mut self, set: &str, kind: &str) {
        let name = &self.name;
        self.declarations += &format!("add set {name} {set} {{ {kind}; }}\n");
        self.contents += &format!("flush set {name} {set}\n");
    }

    fn chain(&mut self, chain: &str, hook: &str, rules: &[String]) {
        let name = &self.name;
        let hook = if hook.is_empty() { String::new() } else { format!("{{ {hook}; }}") };
        self.declarations += &format!("add chain {name} {chain} {hook}\n");
        self.contents.extend(rules.iter().map(|rule| format!("add rule {name} {chain} {rule}\n")));
    }

    fn text(self) -> String {
        self.declarations + &self.contents
    }
}

/// Formats a priority in tc's class notation.
fn class(priority: u32) -> String {
    format!("{:x}:{:x}", priority >> 16, priority & 0xffff)
}

fn flag(bits: u32) -> String {
    format!("meta priority set meta priority | {}", class(bits))
}

fn jump_to_checkpoint(checkpoint: Checkpoint) -> String {
    format!("jump {}", checkpoint.name())
}

fn family_keyword(family: Family) -> &'static str {
    if family == Family::Inet { "ip" } else { "ip6" }
}

fn hex(mac: &[u8; 6]) -> String {
    format!("0x{}", base::hex::encode(mac))
}

/// A rule that accepts frames which a bridge forwards to another host.
fn bridged_frames_rule(bridges: &Bridges) -> Option<String> {
    let links = Vec::from_iter(bridges.links.values().map(|name| format!("\"{name}\""))).join(", ");
    let macs = Vec::from_iter(bridges.macs.iter().map(hex)).join(", ");
    (!links.is_empty()).then(|| {
        format!("meta iifname {{ {links} }} @ll,0,32 != {VIRTUAL_MACS:#x} @ll,0,48 != {{ {macs} }} accept")
    })
}

fn table_removal_commands(family: &str) -> String {
    format!("add table {family} {TABLE_NAME}\ndelete table {family} {TABLE_NAME}\n")
}

/// The commands that remove all of our tables.
pub fn removal() -> String {
    ["ip", "ip6", "netdev"].map(table_removal_commands).concat()
}

/// The commands that set up the tables for `capture`. Frames addressed to `mac` are those that the daemon reinjects.
pub fn text(capture: &CaptureSet, mac: [u8; 6], bridges: &Bridges, scheduling: Scheduling) -> String {
    let family_text = |family| {
        if capture.families.contains(&family) {
            FamilyRules::new(family).text(mac, bridges, scheduling)
        } else {
            table_removal_commands(family_keyword(family))
        }
    };
    stamp_rules() + &family_text(Family::Inet) + &family_text(Family::Inet6) + &elements(capture)
}

/// Adds the members of `capture` to the sets of existing tables.
pub fn elements(capture: &CaptureSet) -> String {
    let mut sets = BTreeMap::<(Family, String), BTreeSet<String>>::new();
    let mut add =
        |family, set: &str, element| sets.entry((family, set.to_owned())).or_default().insert(element);

    for (set, endpoints) in [("services", &capture.services), ("servers", &capture.servers)] {
        for (protocol, endpoint) in endpoints {
            let family = Family::of(endpoint.ip());
            let host = format!("{} . {}", endpoint.ip(), protocol.number());

            match endpoint.port() {
                0 => add(family, &format!("{set}_all_ports"), host),
                port => add(family, set, format!("{host} . {port}")),
            };
        }
    }

    for (_, endpoint) in &capture.servers {
        let number = match endpoint.ip() {
            IpAddr::V4(ip) => u128::from(ip.to_bits()),
            IpAddr::V6(ip) => ip.to_bits(),
        };
        add(Family::of(endpoint.ip()), "server_hosts", format!("{number:#x}"));
    }

    for (family, mark) in &capture.marks {
        add(*family, "marks", mark.to_string());
    }

    let line = |((family, set), members): ((Family, String), BTreeSet<String>)| {
        format!(
            "add element {} {TABLE_NAME} {set} {{ {} }}\n",
            family_keyword(family),
            Vec::from_iter(members).join(", ")
        )
    };

    sets.into_iter().map(line).collect()
}

/// The rules that write the stamp into each captured frame. nft cannot copy a number into a field of another type, so the stamp
/// is copied bit by bit. A zero byte costs only one rule.
fn stamp_rules() -> String {
    let mut table = NftTable::new("netdev");
    let mut rules = vec![format!("meta priority & {} != {} accept", class(KIND_MASK), class(CAPTURED))];
    rules.push("@ll,0,32 set 0 @ll,32,32 set 0 @ll,64,32 set 0".into());

    for byte in 0..8 {
        let has = |bits: u32| match bits << (24 - byte % 4 * 8) {
            bits if byte < 4 => format!("meta priority & {} != 0:0", class(bits)),
            bits => format!("meta mark & {bits:#x} != 0"),
        };

        let field = format!("@ll,{},8", byte * 8);
        let bits = (0..8).map(|bit| format!("{} {field} set {field} | {}", has(1 << bit), 1 << bit));
        table.chain(&format!("byte{byte}"), "", &bits.collect::<Vec<_>>());
        rules.push(format!("{} jump byte{byte}", has(0xff)));
    }

    table.chain(
        "stamp_copies",
        &format!("type filter hook egress device \"lo\" priority {PRIORITY_LATE}"),
        &rules,
    );

    // Delete the chain that earlier releases attached to the TAP device.
    table.chain("stamp", "", &[]);
    table.contents += &format!("delete chain {} stamp\n", table.name);
    table.text()
}

/// The table of one address family.
struct FamilyRules {
    family: Family,
    ip: &'static str,
    table: NftTable,
}

impl FamilyRules {
    fn new(family: Family) -> FamilyRules {
        FamilyRules { family, ip: family_keyword(family), table: NftTable::new(family_keyword(family)) }
    }

    fn select_by_family(&self, v4: &str, v6: &str) -> String {
        if self.family == Family::Inet { v4 } else { v6 }.to_owned()
    }

    fn text(mut self, mac: [u8; 6], bridges: &Bridges, scheduling: Scheduling) -> String {
        let address = self.select_by_family("ipv4_addr", "ipv6_addr");
        for set in ["services", "servers"] {
            self.table.set(set, &format!("type {address} . inet_proto . inet_service"));
            self.table.set(&format!("{set}_all_ports"), &format!("type {address} . inet_proto"));
        }

        self.table.set("server_hosts", &format!("typeof {}", self.quoted_destination()));
        self.table.set("marks", "type mark");
        self.table.declarations += &format!(
            "add set {} direct {{ type {address} . inet_proto . inet_service . {address} . inet_service; \
             flags dynamic, timeout; timeout 15m; size {DIRECT_FLOWS_MAX}; }}\n",
            self.table.name
        );

        self.checkpoints(&address, scheduling);
        self.inbound_hooks(mac, bridges, scheduling);
        self.outbound_hooks();
        self.add_handoff_chains();

        // No rule jumps to this chain. The mere existence of a `tproxy` rule makes the kernel reassemble fragments, without tracking
        // connections.
        self.table.chain("reassembly", "", &["meta l4proto udp tproxy to :1".into()]);
        self.table.text()
    }

    /// The chains and sets of [`crate::trap::blocked_services`]. The sets keep their elements when the table is written again.
    fn checkpoints(&mut self, address: &str, scheduling: Scheduling) {
        let host = format!("{} daddr . meta l4proto", self.ip);
        let keys = [
            (format!("{address} . inet_proto . inet_service"), format!("{host} . th dport")),
            (format!("{address} . inet_proto"), host),
            ("mark".to_owned(), "meta mark".to_owned()),
        ];

        for name in Checkpoint::ALL.map(Checkpoint::name) {
            let mut rules = vec![
                "meta l4proto != { 6, 17 } return".to_owned(),
                "tcp flags & (syn | rst) != syn return".into(),
            ];

            for (selector, (kind, key)) in SELECTOR_SETS.into_iter().zip(&keys) {
                self.table.declarations += &format!(
                    "add set {} {name}_{selector} {{ type {kind}; flags dynamic, timeout; timeout {CHECKPOINT_EXPIRY_S}s; }}\n",
                    self.table.name
                );
                if scheduling == Scheduling::AfterFirewall || selector == "marks" {
                    rules.push(format!("{key} @{selector} update @{name}_{selector} {{ {key} }}"));
                }
            }

            self.table.chain(name, "", &rules);
        }
    }

    /// The nft expression for the destination address of the packet that an ICMP error quotes.
    fn quoted_destination(&self) -> String {
        self.select_by_family("@th,192,32", "@th,256,128")
    }

    /// Rules that apply `action` if the source (`s`) or destination (`d`) is in `set`.
    fn match_set(&self, side: char, set: &str, action: &str) -> [String; 2] {
        let host = format!("{} {side}addr . meta l4proto", self.ip);
        [format!("{host} . th {side}port @{set} {action}"), format!("{host} @{set}_all_ports {action}")]
    }

    /// The nft expression for a flow's key in the `direct` set. `side` says whether the server is the source (`s`) or the destination
    /// (`d`).
    fn flow(&self, side: char) -> String {
        let ip = self.ip;
        let other = if side == 's' { 'd' } else { 's' };
        format!("{ip} {side}addr . meta l4proto . th {side}port . {ip} {other}addr . th {other}port")
    }

    /// Rules that apply `action` to a server's replies, except those to a client that connected to it directly.
    fn replies(&self, action: &str) -> Vec<String> {
        [&[format!("{} @direct accept", self.flow('s'))], &self.match_set('s', "servers", action)[..]]
            .concat()
    }

    /// Rules that apply `action` to packets for a service, by address or by mark.
    fn requests(&self, action: &str) -> Vec<String> {
        let rules = ["meta l4proto != { 6, 17 } accept".into(), format!("meta mark @marks {action}")];
        [rules, self.match_set('d', "services", action)].concat()
    }

    /// Rules for ICMP errors. An error about a packet to a server must not continue unchanged, so it is captured. Any other error
    /// is copied, because only the daemon knows whether it concerns a service.
    fn errors(&self, take: &str, copy: &str) -> Vec<String> {
        let error = self.select_by_family("icmp type { 3, 4, 11, 12 }", "icmpv6 type < 128");
        let quoted = self.quoted_destination();
        vec![format!("{error} {quoted} @server_hosts goto {take}"), format!("{error} goto {copy}")]
    }

    fn direct_flow_rules(&self) -> Vec<String> {
        self.match_set('d', "servers", &format!("update @direct {{ {} }}", self.flow('d'))).to_vec()
    }

    /// Adds the `prerouting` and `input` chains. A packet that can start a connection is tracked, routed, and captured at the end of
    /// `input`, as with ip_vs. Later segments and replies are not tracked, and are captured at the end of `prerouting`, because they
    /// belong to connections that the firewall has already admitted.
    fn inbound_hooks(&mut self, mac: [u8; 6], bridges: &Bridges, scheduling: Scheduling) {
        let reinjected = format!("@ll,0,48 {}", hex(&mac));
        let mut exemptions = vec!["iif lo accept".to_owned(), "meta pkttype != host accept".into()];
        exemptions.extend(bridged_frames_rule(bridges));

        let mut first_packets = vec!["meta l4proto != { 6, 17 } accept".to_owned()];
        if scheduling == Scheduling::AfterFirewall {
            for start in [SYN_MATCH, "meta l4proto udp"] {
                first_packets
                    .extend(self.match_set('d', "services", "accept").map(|rule| format!("{start} {rule}")));
            }
        }

        // Only routing knows whether a marked packet is for this host, so a connection's first marked packet always continues to
        // `input`.
        let established = |action: &str| {
            let marked = format!("meta mark @marks tcp flags & syn == 0 fib daddr type local {action}");
            [&first_packets[..], &self.match_set('d', "services", action), &[marked]].concat()
        };

        let untrack = "notrack accept";
        let early = [
            exemptions.clone(),
            vec![format!("{reinjected} accept"), jump_to_checkpoint(Checkpoint::Arrived)],
            established(untrack),
            self.replies(untrack),
        ];

        let leftovers = [
            format!("iif lo meta priority {} drop", class(CONSUMED)),
            // A copy comes back here if no tc filter diverts it, as after a boot with a saved ruleset.
            format!("iif lo meta priority & {} == {} drop", class(KIND_MASK), class(CAPTURED)),
            format!("iif lo fib saddr type != local {}", jump_to_checkpoint(Checkpoint::Returned)),
        ];

        let late = [
            leftovers.to_vec(),
            exemptions,
            vec![format!("{reinjected} goto forwarded"), jump_to_checkpoint(Checkpoint::Prerouted)],
            self.errors("take_in", "copy_in"),
            established("goto take_in"),
            self.replies("goto take_reply"),
            self.direct_flow_rules(),
        ];

        let mut input = vec!["iif lo accept".to_owned(), "meta pkttype != host accept".into()];
        input.push(format!("{reinjected} @ll,80,16 0 accept"));

        let routed = [&input[..], &[jump_to_checkpoint(Checkpoint::Routed)]].concat();
        self.table.chain("routed", &format!("type filter hook input priority {PRIORITY_FIRST}"), &routed);
        input.push(jump_to_checkpoint(Checkpoint::Admitted));
        input.extend(self.requests("goto take_in"));

        self.table.chain(
            "untrack_in",
            &format!("type filter hook prerouting priority {PRIORITY_EARLY}"),
            &early.concat(),
        );

        self.table.chain(
            "incoming",
            &format!("type filter hook prerouting priority {PRIORITY_LATE}"),
            &late.concat(),
        );

        self.table.chain("admitted", &format!("type filter hook input priority {PRIORITY_LAST}"), &input);
    }

    fn outbound_hooks(&mut self) {
        let sent = format!("meta priority {}", class(SENT));
        // Remove the flow from the `direct` set, because an earlier direct flow may have used the same ports.
        let forget = format!("meta l4proto {{ 6, 17 }} delete @direct {{ {} }}", self.flow('d'));
        self.table.chain("forwarded", "", &[forget, format!("{sent} meta priority set 0:0")]);
        let early = [format!("{sent} notrack")];
        self.table.chain(
            "untrack_out",
            &format!("type filter hook output priority {PRIORITY_EARLY}"),
            &early,
        );

        let mut rules = vec![format!("meta priority & {} == {} accept", class(KIND_MASK), class(CAPTURED))];
        rules.push(format!("{sent} goto forwarded"));
        rules.push(format!("oif lo tcp flags & syn != 0 tcp option maxseg size set {LOOPBACK_MSS}"));
        rules.extend(self.errors("take_out", "copy_out"));
        rules.extend(
            [self.requests("goto take_out"), self.replies("goto take_out"), self.direct_flow_rules()]
                .concat(),
        );
        self.table.chain("outgoing", &format!("type route hook output priority {PRIORITY_LATE}"), &rules);
    }

    fn add_handoff_chains(&mut self) {
        let has = |mask: u32| format!("meta iif & {} != 0", mask | NO_INDEX);
        let bits = |range: std::ops::Range<u32>| {
            range.map(|bit| format!("{} {}", has(1 << bit), flag(1 << bit))).collect::<Vec<_>>()
        };

        self.table.chain("link_high", "", &bits(6..LINK_MASK.count_ones()));
        self.table.chain(
            "link",
            "",
            &[bits(0..6), vec![format!("{} jump link_high", has(LINK_MASK & !63))]].concat(),
        );

        let loopback = self.select_by_family("127.0.0.1", "::1");
        let mut dup = vec![format!("dup to {loopback} device \"lo\"")];

        if self.family == Family::Inet {
            dup.insert(0, format!("ip frag-off & 0x4000 == 0 {}", flag(MAY_FRAGMENT)));
        }

        self.table.chain("hand_over", "", &dup);

        // A drop on the output path would cause an error on the sender's socket, and TCP would treat the segment as unsent.
        let consume = format!("meta priority set {} {} daddr set {loopback}", class(CONSUMED), self.ip);
        for chain in ["take_in", "take_reply"] {
            // Routing would have dropped these packets. A server must not mistake a remote sender for this host.
            self.table.chain(chain, "", &["fib saddr type { local, broadcast, multicast } drop".into()]);
        }

        for (chain, flags, last) in [
            ("take_in", CAPTURED, "drop"),
            ("take_reply", CAPTURED | REPLY, "drop"),
            ("copy_in", CAPTURED | COPY, "meta priority set 0:0"),
            ("take_out", CAPTURED, &consume),
            ("copy_out", CAPTURED | COPY, "meta priority set 0:0"),
        ] {
            let link = if chain.ends_with("_out") { "" } else { "jump link" };
            let rules =
                [format!("meta priority set {} {link}", class(flags)), "jump hand_over".into(), last.into()];
            self.table.chain(chain, "", &rules);
        }
    }
}
