//! The kernel's own target (LIO) in a guest, reached by a port of the host: a peer that nobody here wrote.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::guest::{Guest, Machine};
use super::image::Image;
use crate::target::free_port;

/// Emulated, a guest needs some ten seconds to here; several times that on a busy machine.
const BOOT: Duration = Duration::from_secs(150);
const ISCSI_PORT: u16 = 3260;

/// What its one target is.
#[derive(Clone, Debug)]
pub struct Config<'a> {
    /// The target's name.
    pub iqn: &'a str,
    /// Bytes of unit 1, which is a file that can be unmapped, in the guest's memory.
    pub size_bytes: u64,
    /// The initiator's account.
    pub account: (&'a str, &'a str),
    /// The target's.
    pub target_account: (&'a str, &'a str),
}

/// A running one.
pub struct Lio {
    guest: Guest,
    portal: SocketAddr,
}

impl Lio {
    /// Boots a guest, whose console goes to `logs`, and waits until its target listens.
    pub fn start(image: &Image, logs: &Path, config: &Config<'_>, life: Duration) -> Result<Self> {
        let portal = free_port();
        let machine = Machine {
            memory_mib: 640 + (config.size_bytes >> 20) * 5 / 4,
            forwards: vec![(portal.port(), ISCSI_PORT)],
            ..Machine::new(life)
        };
        let values = [
            ("iqn", config.iqn.to_owned()),
            ("size", config.size_bytes.to_string()),
            ("user", config.account.0.to_owned()),
            ("secret", config.account.1.to_owned()),
            ("target_user", config.target_account.0.to_owned()),
            ("target_secret", config.target_account.1.to_owned()),
        ];
        let mut guest = Guest::boot(image, logs, &values, include_str!("../../guest/lio.sh"), &machine)?;
        guest.mark("listening", BOOT)?;
        Ok(Self { guest, portal })
    }

    /// Where the host reaches it. A discovery answers with the guest's own address, [`Self::NAMED`].
    pub fn portal(&self) -> SocketAddr {
        self.portal
    }

    /// The portal as the guest knows it.
    pub const NAMED: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(10, 0, 2, 15)), ISCSI_PORT);

    /// Ends the guest, and demands that its kernel had nothing to complain of.
    pub fn finish(mut self) -> Result<()> {
        self.guest.say("end")?;
        self.guest.finish()
    }
}
