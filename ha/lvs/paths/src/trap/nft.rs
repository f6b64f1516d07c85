//! Access to nftables: nft(8) makes changes, and netlink detects changes by other programs.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use linux::netlink::{Attributes, Protocol, ReceivedAttributes, Socket, flag};
use lvs_core::model::Family;
use runtime::service::program::Program;

use crate::trap::bypassed_chains::{self, BaseChainKind};
use crate::trap::ruleset_names::TABLE_NAME;

const NFT_SEARCH_DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/bin", "/usr/local/sbin"];
const NFT_MSG_GETTABLE: u16 = 10 << 8 | 1;
const NFT_MSG_GETRULE: u16 = 10 << 8 | 7;
const NFT_MSG_GETSETELEM: u16 = 10 << 8 | 13;
const NFT_MSG_GETGEN: u16 = 10 << 8 | 16;
const NFTA_TABLE_NAME: u16 = 1;
const NFTA_TABLE_HANDLE: u16 = 4;
const NFTA_RULE_HANDLE: u16 = 3;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_GEN_ID: u16 = 1;
/// The size of `struct nfgenmsg`.
const HEADER_BYTES: usize = 4;

/// The ruleset generation, which increases by one with each change by any program.
pub fn generation(socket: &Socket) -> io::Result<u32> {
    let replies = socket.request(NFT_MSG_GETGEN, 0, &[0; HEADER_BYTES])?;
    let generation = replies.iter().find_map(|reply| reply.attributes(HEADER_BYTES).u32(NFTA_GEN_ID));
    generation
        .map(u32::from_be)
        .ok_or_else(|| io::Error::other("nftables did not report the ruleset generation"))
}

pub struct Nft {
    program: PathBuf,
    socket: Socket,
    /// The cached results of [`bypassed_chains::chains`] by chain kind, each with the generation that it was read at.
    bypassed: HashMap<u32, (Vec<String>, Option<u32>)>,
}

impl Nft {
    pub fn open() -> io::Result<Nft> {
        let program = NFT_SEARCH_DIRS
            .iter()
            .map(|directory| Path::new(directory).join("nft"))
            .find(|path| path.is_file());

        let not_found = || {
            let message = format!("nft not found in {}: install nftables", NFT_SEARCH_DIRS.join(", "));
            io::Error::new(io::ErrorKind::NotFound, message)
        };

        Ok(Nft {
            program: program.ok_or_else(not_found)?,
            socket: Socket::open(Protocol::Netfilter)?,
            bypassed: HashMap::new(),
        })
    }

    /// Applies `input` atomically.
    pub fn run(&self, input: &str) -> io::Result<()> {
        let limit = Duration::from_secs(60);
        let output_bytes_max = 64 << 20;
        let program = Program {
            path: &self.program,
            arguments: &["-f", "-"],
            variables: &[],
            input,
            limit,
            output_bytes_max,
        };

        let result = program.run().map_err(io::Error::other)?;
        if result.status.success() {
            return Ok(());
        }

        let output = result.first(400);
        let output = output.lines().take(2).collect::<Vec<_>>().join(": ");
        Err(io::Error::other(format!(
            "nft rejected the director's rules (they work on Linux 6.1 with nftables 1.0.6): {output}"
        )))
    }

    /// See [`generation`].
    pub fn generation(&self) -> io::Result<u32> {
        generation(&self.socket)
    }

    /// Returns the handles of our tables and rules. They change whenever the rules are rewritten.
    pub fn handles(&self) -> io::Result<Vec<u64>> {
        let name = Attributes::new().text(NFTA_TABLE_NAME, TABLE_NAME);
        let mut rules = Vec::new();

        // Query each family separately, because the kernel ends such a dump after the first table with that name.
        for family in [libc::NFPROTO_IPV4, libc::NFPROTO_IPV6, libc::NFPROTO_NETDEV] {
            rules.extend(
                self.socket.dump(NFT_MSG_GETRULE, &[&[family as u8, 0, 0, 0], name.as_bytes()].concat())?,
            );
        }

        // Include the table handles, because rule handles restart in a recreated table.
        let tables = self.socket.dump(NFT_MSG_GETTABLE, &[0; HEADER_BYTES])?;
        let tables = tables.iter().map(|table| table.attributes(HEADER_BYTES));
        let ours = tables.filter(|table| table.text(NFTA_TABLE_NAME) == Some(TABLE_NAME));
        let rules = rules.iter().filter_map(|rule| rule.attributes(HEADER_BYTES).u64(NFTA_RULE_HANDLE));

        Ok(ours.filter_map(|table| table.u64(NFTA_TABLE_HANDLE)).chain(rules).collect())
    }

    /// The keys in one of our sets. There are none while a firewall reload has deleted the set.
    pub fn set_keys(&self, family: Family, set: &str) -> io::Result<Vec<Vec<u8>>> {
        let family = if family == Family::Inet { libc::NFPROTO_IPV4 } else { libc::NFPROTO_IPV6 };
        let names = Attributes::new().text(NFTA_TABLE_NAME, TABLE_NAME).text(NFTA_SET_ELEM_LIST_SET, set);
        let request = [&[family as u8, 0, 0, 0], names.as_bytes()].concat();

        // Packets change these sets all the time, so there is no consistent dump to wait for.
        let replies = match self.socket.request(NFT_MSG_GETSETELEM, flag::DUMP, &request) {
            Err(e) if e.raw_os_error() == Some(libc::ENOENT) => Vec::new(),
            replies => replies?,
        };

        let lists = replies
            .iter()
            .filter_map(|reply| reply.attributes(HEADER_BYTES).nested(NFTA_SET_ELEM_LIST_ELEMENTS));
        let key = |element| {
            Some(ReceivedAttributes::new(element).nested(NFTA_SET_ELEM_KEY)?.get(NFTA_DATA_VALUE)?.to_vec())
        };

        Ok(lists.flatten().filter_map(|(_, element)| key(element)).collect())
    }

    /// Lists the chains that [`bypassed_chains`] finds for `kind`.
    pub fn bypassed(&mut self, kind: BaseChainKind) -> io::Result<Vec<String>> {
        let generation = Some(self.generation()?);
        let cached = self.bypassed.entry(kind as u32).or_default();
        if cached.1 != generation {
            *cached = (bypassed_chains::chains(&self.socket, kind)?, generation);
        }

        let legacy =
            if kind == BaseChainKind::Filter { bypassed_chains::legacy_chains() } else { Vec::new() };
        Ok([cached.0.clone(), legacy].concat())
    }

    /// Whether our netdev table exists. It is the only table that is always created.
    pub fn has_table(&self) -> bool {
        let name = Attributes::new().text(NFTA_TABLE_NAME, TABLE_NAME);
        let request = [&[libc::NFPROTO_NETDEV as u8, 0, 0, 0], name.as_bytes()].concat();
        self.socket.request(NFT_MSG_GETTABLE, 0, &request).is_ok()
    }
}
