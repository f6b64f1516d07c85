//! Finds the administrator's firewall chains that service traffic would traverse with ip_vs, but may bypass with the trap.

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

use base::bytes::ne32;
use linux::netlink::{Message, ReceivedAttributes, Socket};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use crate::trap::ruleset_names::TABLE_NAME;
use crate::trap::sys;

const NFT_MSG_GETCHAIN: u16 = 10 << 8 | 4;
pub const NFT_MSG_GETRULE: u16 = 10 << 8 | 7;
/// The size of `struct nfgenmsg`.
pub const HEADER_BYTES: usize = 4;
/// The table attribute of both chains and rules.
const NFTA_TABLE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_POLICY: u16 = 5;
pub const NFTA_RULE_CHAIN: u16 = 2;
pub const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_LOOKUP_DREG: u16 = 3;
const DROP: u32 = 0;
const VERDICT_REGISTER: u32 = 0;

const IPT_SO_GET_INFO: i32 = 64;
const IPT_SO_GET_ENTRIES: i32 = 65;
/// The kernel's size limit for a legacy iptables table.
const LEGACY_BYTES_MAX: usize = 512 << 20;

/// Returns the names of a message's family, table and chain.
pub fn chain_of(message: &Message, name: u16) -> Option<[&str; 3]> {
    let family = match i32::from(*message.body.first()?) {
        libc::NFPROTO_INET => "inet",
        libc::NFPROTO_IPV4 => "ip",
        libc::NFPROTO_IPV6 => "ip6",
        _ => return None,
    };

    let fields = message.attributes(HEADER_BYTES);
    Some([family, fields.text(NFTA_TABLE)?, fields.text(name)?])
}

/// The kind of base chain to look for. The discriminant is the number of its netfilter hook.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BaseChainKind {
    /// An `input` chain that can drop.
    Filter = 1,
    /// A `postrouting` chain that can change the source address.
    SourceNat = 4,
}

enum ExpressionEffect<'a> {
    Matches,
    JumpsTo(&'a str),
}

/// Classifies one expression of a rule.
///
/// In an expression, netlink attribute 1 is the name and attribute 2 is the data. In a verdict, attribute 1 is the code and
/// attribute 2 is the chain.
fn effect(expression: ReceivedAttributes<'_>, kind: BaseChainKind) -> Option<ExpressionEffect<'_>> {
    let name = expression.text(1)?;
    let is_filter = kind == BaseChainKind::Filter;
    if !is_filter && ["masq", "nat"].contains(&name) {
        return Some(ExpressionEffect::Matches);
    }

    let data = expression.nested(2)?;
    let may_drop = match name {
        "target" if !is_filter => {
            return matches!(data.text(1)?, "MASQUERADE" | "SNAT").then_some(ExpressionEffect::Matches);
        }
        "reject" | "queue" => true,
        "target" => matches!(data.text(1)?, "REJECT" | "NFQUEUE"),
        // A verdict map is assumed to be able to drop. Its contents are not inspected.
        "lookup" => data.u32(NFTA_LOOKUP_DREG)? == VERDICT_REGISTER,
        "immediate" => {
            let verdict = data.nested(2)?.nested(2)?;
            if let Some(chain) = verdict.text(2) {
                return Some(ExpressionEffect::JumpsTo(chain));
            }

            verdict.u32(1)? == DROP
        }
        _ => false,
    };

    (may_drop && is_filter).then_some(ExpressionEffect::Matches)
}

/// Lists the administrator's nftables base chains of the given kind, in the form `inet filter input`.
pub fn chains(socket: &Socket, kind: BaseChainKind) -> io::Result<Vec<String>> {
    let chains = socket.dump(NFT_MSG_GETCHAIN, &[0; HEADER_BYTES])?;
    let hook =
        |chain: &Message| chain.attributes(HEADER_BYTES).nested(NFTA_CHAIN_HOOK)?.u32(1).map(u32::from_be);
    let is_foreign = |chain: &&Message| chain.attributes(HEADER_BYTES).text(NFTA_TABLE) != Some(TABLE_NAME);
    let base_chains: Vec<_> =
        chains.iter().filter(is_foreign).filter(|chain| hook(chain) == Some(kind as u32)).collect();
    if base_chains.is_empty() {
        return Ok(Vec::new());
    }

    let rules = socket.dump(NFT_MSG_GETRULE, &[0; HEADER_BYTES])?;
    let mut found = Vec::new();
    let mut callers = BTreeMap::<_, Vec<_>>::new();

    for rule in &rules {
        let Some(chain @ [family, table, _]) = chain_of(rule, NFTA_RULE_CHAIN) else { continue };
        let expressions = rule.attributes(HEADER_BYTES).nested(NFTA_RULE_EXPRESSIONS).into_iter().flatten();
        for effect in
            expressions.filter_map(|(_, expression)| effect(ReceivedAttributes::new(expression), kind))
        {
            match effect {
                ExpressionEffect::Matches => found.push(chain),
                ExpressionEffect::JumpsTo(other) => {
                    callers.entry([family, table, other]).or_default().push(chain);
                }
            }
        }
    }

    let mut matching = BTreeSet::new();
    while let Some(chain) = found.pop() {
        matching.insert(chain);
        found.extend(callers.remove(&chain).unwrap_or_default());
    }

    let names = base_chains.into_iter().filter_map(|chain| {
        let name = chain_of(chain, NFTA_CHAIN_NAME)?;
        let policy = chain.attributes(HEADER_BYTES).u32(NFTA_CHAIN_POLICY);
        ((kind == BaseChainKind::Filter && policy == Some(DROP)) || matching.contains(&name))
            .then(|| name.join(" "))
    });

    Ok(names.collect())
}

/// Whether the filter table's INPUT chain has any rule or a drop policy. `entry_bytes` is the offset of the target in an entry.
fn is_legacy_used(domain: AddressFamily, level: i32, entry_bytes: usize) -> Option<bool> {
    let socket = socket_with(domain, SocketType::DGRAM, SocketFlags::CLOEXEC, None).ok()?;
    let query = |name, bytes: usize, size: u32| {
        let mut buffer = vec![0; bytes];
        buffer[..6].copy_from_slice(b"filter");
        buffer[32..36].copy_from_slice(&size.to_ne_bytes());
        sys::get_option(&socket, level, name, &mut buffer).ok().map(|()| buffer)
    };

    // struct ipt_getinfo
    let info = query(IPT_SO_GET_INFO, 84, 0)?;
    let first = ne32(&info, 40)?;
    let last = ne32(&info, 60)?;
    let size = ne32(&info, 80)?;
    if first != last || size as usize > LEGACY_BYTES_MAX {
        return Some(true);
    }

    // In the `struct ipt_get_entries`, the verdict follows a `struct xt_entry_target`, and is -1 for DROP.
    let entries = query(IPT_SO_GET_ENTRIES, 40 + size as usize, size)?;
    Some(ne32(&entries, 40 + last as usize + entry_bytes + 32)? == u32::MAX)
}

/// Lists the legacy iptables INPUT chains that may drop packets. Only existing tables are inspected, because querying a table
/// would create it.
pub fn legacy_chains() -> Vec<String> {
    let both = [
        ("ip", AddressFamily::INET, libc::IPPROTO_IP, 112),
        ("ip6", AddressFamily::INET6, libc::IPPROTO_IPV6, 168),
    ];

    let used = both.into_iter().filter(|(ip, domain, level, entry_bytes)| {
        let tables =
            fs::read_to_string(format!("/proc/thread-self/net/{ip}_tables_names")).unwrap_or_default();
        tables.lines().any(|table| table == "filter")
            && is_legacy_used(*domain, *level, *entry_bytes).unwrap_or(true)
    });

    used.map(|(ip, ..)| format!("{ip}tables-legacy filter INPUT")).collect()
}
