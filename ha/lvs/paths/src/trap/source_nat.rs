//! Predicts whether the administrator's `postrouting` rules would give a packet for a real server this host's address as its source.
//!
//! The rules cannot do that themselves, because the packets of services are untracked. The prediction understands comparisons of the
//! outgoing interface, the protocol and the destination. A rule with any other condition, such as the client's address, never
//! counts as translating.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use linux::interfaces::octets;
use linux::netlink::{Protocol as NetlinkProtocol, ReceivedAttributes, Socket};
use lvs_core::model::Protocol;

use crate::trap::bypassed_chains::{
    BaseChainKind, HEADER_BYTES, NFT_MSG_GETRULE, NFTA_RULE_CHAIN, NFTA_RULE_EXPRESSIONS, chain_of, chains,
};
use crate::trap::nft::generation;

/// The kernel's limit for nested jumps.
const JUMP_DEPTH_MAX: usize = 16;
const INTERFACE_NAME_BYTES: usize = 16;

/// The first packet of a connection, as it leaves for a real server.
pub struct OutgoingFlow<'a> {
    /// `None` if the service has both protocols.
    pub protocol: Option<Protocol>,
    /// Port 0 stands for any port.
    pub server: SocketAddr,
    /// The outgoing interface's index.
    pub link: u32,
    /// The outgoing interface's name.
    pub link_name: &'a str,
    /// This host's address on the route to the server.
    pub source: IpAddr,
}

/// What a rule does with a packet that matches it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict<'a> {
    Continue,
    Masquerade,
    /// Ends the traversal in any other way.
    Stop,
    Return,
    Jump(&'a str),
    Goto(&'a str),
}

/// The effect of one expression.
enum Step<'a> {
    Next,
    Mismatch,
    /// The expression may or may not match.
    Unknown,
    End(Verdict<'a>),
}

/// The firewall's source NAT rules at one generation of the ruleset.
#[derive(Debug, Default)]
pub struct SourceNatRules {
    generation: Option<u32>,
    /// Chains are named like `ip nat POSTROUTING`.
    base_chains: Vec<String>,
    /// The expressions of each rule, by chain.
    rules: BTreeMap<String, Vec<Vec<u8>>>,
}

impl SourceNatRules {
    /// Reads the rules. Returns `None` if they have not changed since `self` was read.
    pub fn read_if_changed(&self) -> io::Result<Option<SourceNatRules>> {
        let socket = Socket::open(NetlinkProtocol::Netfilter)?;
        let generation = Some(generation(&socket)?);
        if generation == self.generation {
            return Ok(None);
        }

        let base_chains = chains(&socket, BaseChainKind::SourceNat)?;
        let mut rules = BTreeMap::<_, Vec<_>>::new();

        if !base_chains.is_empty() {
            for rule in socket.dump(NFT_MSG_GETRULE, &[0; HEADER_BYTES])? {
                let expressions = rule.attributes(HEADER_BYTES).get(NFTA_RULE_EXPRESSIONS);
                if let Some((chain, expressions)) = chain_of(&rule, NFTA_RULE_CHAIN).zip(expressions) {
                    rules.entry(chain.join(" ")).or_default().push(expressions.to_vec());
                }
            }
        }

        Ok(Some(SourceNatRules { generation, base_chains, rules }))
    }

    /// Whether no rule changes source addresses.
    pub fn is_empty(&self) -> bool {
        self.base_chains.is_empty()
    }

    /// Whether the flow is certain to leave with [`OutgoingFlow::source`] as its source.
    pub fn masquerades(&self, flow: &OutgoingFlow<'_>) -> bool {
        let family = if flow.server.is_ipv4() { "ip " } else { "ip6 " };
        let mut chains =
            self.base_chains.iter().filter(|chain| chain.starts_with(family) || chain.starts_with("inet "));

        chains.any(|chain| self.traverse(chain, flow, 0) == Verdict::Masquerade)
    }

    fn traverse(&self, chain: &str, flow: &OutgoingFlow<'_>, depth: usize) -> Verdict<'static> {
        let Some((table, _)) = chain.rsplit_once(' ').filter(|_| depth <= JUMP_DEPTH_MAX) else {
            return Verdict::Stop;
        };
        let enter = |name: &str| self.traverse(&format!("{table} {name}"), flow, depth + 1);

        for rule in self.rules.get(chain).into_iter().flatten() {
            match evaluate(rule, flow) {
                Verdict::Continue => {}
                Verdict::Masquerade => return Verdict::Masquerade,
                Verdict::Stop => return Verdict::Stop,
                Verdict::Return => break,
                Verdict::Goto(name) => return enter(name),
                Verdict::Jump(name) => match enter(name) {
                    Verdict::Return => {}
                    verdict => return verdict,
                },
            }
        }

        Verdict::Return
    }
}

fn evaluate<'a>(rule: &'a [u8], flow: &OutgoingFlow<'_>) -> Verdict<'a> {
    // The rules that can be understood load each value just before they use it, so one register is enough.
    let mut register = None;
    let mut is_certain = true;

    for (_, expression) in ReceivedAttributes::new(rule) {
        match step(ReceivedAttributes::new(expression), flow, &mut register).unwrap_or(Step::Unknown) {
            Step::Next => {}
            Step::Mismatch => return Verdict::Continue,
            Step::Unknown => {
                is_certain = false;
                register = None;
            }
            Step::End(verdict) if is_certain => return verdict,
            // The rule may exempt the flow from later rules.
            Step::End(Verdict::Stop | Verdict::Return | Verdict::Goto(_)) => return Verdict::Stop,
            Step::End(_) => return Verdict::Continue,
        }
    }

    Verdict::Continue
}

fn number(data: ReceivedAttributes<'_>, attribute: u16) -> Option<u32> {
    data.u32(attribute).map(u32::from_be)
}

/// Runs one expression. Returns `None` if its result is unknown. The attribute numbers are those of linux/netfilter/nf_tables.h.
fn step<'a>(
    expression: ReceivedAttributes<'a>,
    flow: &OutgoingFlow<'_>,
    register: &mut Option<Vec<u8>>,
) -> Option<Step<'a>> {
    let name = expression.text(1)?;
    let data = expression.nested(2).unwrap_or(ReceivedAttributes::new(&[]));
    let value = |attribute| data.nested(attribute)?.get(1);
    let source_nat = |address: &[u8]| {
        Step::End(if address.starts_with(&octets(flow.source)) { Verdict::Masquerade } else { Verdict::Stop })
    };

    let loaded = match name {
        "counter" | "log" => return Some(Step::Next),
        "match" if data.text(1)? == "comment" => return Some(Step::Next),
        "masq" => return Some(Step::End(Verdict::Masquerade)),
        "nat" => return Some(source_nat(register.as_deref().unwrap_or_default())),
        "target" => {
            return match data.text(1)? {
                "MASQUERADE" => Some(Step::End(Verdict::Masquerade)),
                // In revision 0, a count precedes the flags and the first address.
                "SNAT" => Some(source_nat(data.get(3)?.get(if number(data, 2)? == 0 { 8 } else { 4 }..)?)),
                _ => None,
            };
        }
        "cmp" => return compare(register.as_deref()?, number(data, 2)?, value(3)?),
        // This is a verdict map, whose contents are not inspected.
        "lookup" if number(data, 3) == Some(0) => return Some(Step::End(Verdict::Stop)),
        "immediate" => match data.nested(2)?.nested(2) {
            Some(verdict) => return verdict_of(verdict).map(Step::End),
            None => value(2)?.to_vec(),
        },
        "meta" if data.get(1).is_some() => meta(number(data, 2)?, flow)?,
        "payload" if data.get(1).is_some() => {
            payload(number(data, 2)?, number(data, 3)?, number(data, 4)?, flow)?
        }
        "bitwise" => {
            let operands = value(4)?.iter().zip(value(5)?);
            register.as_ref()?.iter().zip(operands).map(|(byte, (mask, xor))| (byte & mask) ^ xor).collect()
        }
        _ => return None,
    };

    *register = Some(loaded);
    Some(Step::Next)
}

fn compare(register: &[u8], operator: u32, value: &[u8]) -> Option<Step<'static>> {
    let order = register.get(..value.len())?.cmp(value);
    let results = [order.is_eq(), order.is_ne(), order.is_lt(), order.is_le(), order.is_gt(), order.is_ge()];

    Some(if *results.get(operator as usize)? { Step::Next } else { Step::Mismatch })
}

fn verdict_of(verdict: ReceivedAttributes<'_>) -> Option<Verdict<'_>> {
    Some(match number(verdict, 1)?.cast_signed() {
        libc::NFT_CONTINUE | libc::NFT_BREAK => Verdict::Continue,
        libc::NFT_JUMP => Verdict::Jump(verdict.text(2)?),
        libc::NFT_GOTO => Verdict::Goto(verdict.text(2)?),
        libc::NFT_RETURN => Verdict::Return,
        _ => Verdict::Stop,
    })
}

fn meta(key: u32, flow: &OutgoingFlow<'_>) -> Option<Vec<u8>> {
    let family = if flow.server.is_ipv4() { libc::NFPROTO_IPV4 } else { libc::NFPROTO_IPV6 };

    Some(match key.cast_signed() {
        libc::NFT_META_OIF => flow.link.to_ne_bytes().to_vec(),
        libc::NFT_META_OIFNAME => {
            flow.link_name.bytes().chain(std::iter::repeat(0)).take(INTERFACE_NAME_BYTES).collect()
        }
        libc::NFT_META_NFPROTO => vec![family as u8],
        libc::NFT_META_L4PROTO => vec![flow.protocol?.number()],
        _ => return None,
    })
}

fn payload(base: u32, offset: u32, bytes: u32, flow: &OutgoingFlow<'_>) -> Option<Vec<u8>> {
    let (protocol_at, destination_at) = if flow.server.is_ipv4() { (9, 16) } else { (6, 24) };

    // nft compares a prefix of whole bytes by loading only that part of the address.
    let field = match base.cast_signed() {
        libc::NFT_PAYLOAD_NETWORK_HEADER if offset == protocol_at => vec![flow.protocol?.number()],
        libc::NFT_PAYLOAD_NETWORK_HEADER if offset == destination_at => octets(flow.server.ip()),
        libc::NFT_PAYLOAD_TRANSPORT_HEADER if offset == 2 && flow.server.port() != 0 => {
            flow.server.port().to_be_bytes().to_vec()
        }
        _ => return None,
    };

    field.get(..bytes as usize).map(<[u8]>::to_vec)
}
