//! The configuration of a resource's connection, and its translation for the handshake and the peer.

use std::net::SocketAddr;
use std::time::Duration;

use base::Mono;
use replicator_core::peer::handshake::HandshakeConfig;
use replicator_core::peer::sync_decision::SplitBrainPolicies;
use replicator_formats::conf::HostAddress;
use replicator_formats::conf::options::{self, NetOptions};
use replicator_formats::conf::request::OptionChanges;
use replicator_formats::wire::auth::SharedSecret;
use replicator_formats::wire::packet::{ConnectFlags, ProtocolSettings, ResyncController, SyncParam};
use replicator_formats::wire::{
    AfterSb0pri, AfterSb1pri, AfterSb2pri, AlgorithmName, FeatureOffer, Protocol,
};

use crate::dual_primary_grant::{DualPrimaryGrant, is_temporary_grant};
use crate::error_code;
use crate::reply::RequestRefusal;

/// What `connect` and `net-options` have configured.
pub(crate) struct NetConfig {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    /// Both addresses as written in drbd.conf.
    pub addresses: (HostAddress, HostAddress),
    pub options: NetOptions,
    /// Applies only to the next connection.
    pub discard_my_data: bool,
    /// The next connection is a dry run.
    pub tentative: bool,
    /// Whether drbd.conf or `connect` on this node allows two primaries permanently.
    allows_two_primaries: bool,
    /// A temporary allowance for two primaries, for a migration.
    pub temporary_grant: Option<DualPrimaryGrant>,
}

impl NetConfig {
    pub fn new(
        addresses: (HostAddress, HostAddress),
        (local, peer): (SocketAddr, SocketAddr),
        options: NetOptions,
        discard_my_data: bool,
    ) -> NetConfig {
        NetConfig {
            local,
            peer,
            addresses,
            allows_two_primaries: options.allow_two_primaries,
            temporary_grant: None,
            options,
            discard_my_data,
            tentative: false,
        }
    }

    pub fn config(&self) -> Result<HandshakeConfig, RequestRefusal> {
        let net = &self.options;
        let invalid = |option: &str, reason: String| {
            RequestRefusal::new(error_code::INVALID_REQUEST, format!("{option}: {reason}"))
        };
        let secret = match (net.cram_hmac_alg.as_str(), net.shared_secret.as_str()) {
            ("", _) => None,
            (algorithm, secret) => {
                let shared_secret = SharedSecret::new(algorithm, secret);
                Some(shared_secret.map_err(|e| invalid("cram-hmac-alg", e.to_string()))?)
            }
        };

        let ping_timeout = self.ping_timeout();
        let check = Duration::from_millis(u64::from(net.socket_check_timeout_tenths) * 100);
        Ok(HandshakeConfig {
            offer: FeatureOffer::LOCAL,
            settings: self.settings()?,
            secret,
            ping_timeout,
            socket_check_timeout: if check.is_zero() { ping_timeout } else { check },
            connect_int: Duration::from_secs(net.connect_int_seconds.into()),
        })
    }

    pub fn protocol(&self) -> Protocol {
        protocol(&self.options)
    }

    /// The split-brain policies. The rules for comparing generations are negotiated in the handshake.
    pub fn policies(&self) -> SplitBrainPolicies {
        let (no_primary, one_primary, two_primaries) = policies(&self.options);
        SplitBrainPolicies {
            no_primary,
            one_primary,
            two_primaries,
            always: self.options.always_asbp,
            violently: self.options.rr_conflict == options::RrConflict::Violently,
            ..SplitBrainPolicies::default()
        }
    }

    /// Adopts options that the peer's administrator changed for both nodes.
    pub fn adopt_peer_settings(&mut self, now: Mono, settings: &ProtocolSettings, peer_expires_grants: bool) {
        let net = &mut self.options;
        net.protocol = match settings.protocol {
            Protocol::A => options::Protocol::A,
            Protocol::B => options::Protocol::B,
            Protocol::C => options::Protocol::C,
        };

        net.allow_two_primaries = settings.two_primaries;
        self.apply_peer_grant(now, settings, peer_expires_grants);
    }

    pub fn settings(&self) -> Result<ProtocolSettings, RequestRefusal> {
        let net = &self.options;
        let (zero, one, two) = policies(net);
        Ok(ProtocolSettings {
            protocol: protocol(net),
            after_sb_0pri: zero,
            after_sb_1pri: one,
            after_sb_2pri: two,
            flags: ConnectFlags::NONE
                .with(ConnectFlags::DISCARD_MY_DATA, self.discard_my_data)
                .with(ConnectFlags::DRY_RUN, self.tentative)
                .with(ConnectFlags::LENT, self.temporary_grant.is_some()),
            two_primaries: net.allow_two_primaries,
            integrity: algorithm_name("data-integrity-alg", &net.data_integrity_alg)?,
        })
    }

    pub fn sync_param(&self) -> Result<SyncParam, RequestRefusal> {
        Ok(SyncParam {
            resync_rate: 250,
            verify: algorithm_name("verify-alg", &self.options.verify_alg)?,
            csums: algorithm_name("csums-alg", &self.options.csums_alg)?,
            controller: ResyncController {
                plan_ahead: 20,
                delay_target: 10,
                fill_target: 100,
                max_rate: 102_400,
            },
        })
    }

    /// The delay between attempts while the peer is reachable but refuses the connection. A lost connection is retried sooner.
    pub fn retry_delay(&self) -> Duration {
        Duration::from_secs(self.options.connect_int_seconds.into())
    }

    /// How long the connection is idle before the peer is pinged.
    pub fn ping_interval(&self) -> Duration {
        Duration::from_secs(self.options.ping_int_seconds.into())
    }

    /// How long the peer may take to answer a ping.
    pub fn ping_timeout(&self) -> Duration {
        Duration::from_millis(u64::from(self.options.ping_timeout_tenths) * 100)
    }

    /// Updates the allowance after a local administrator changed the options.
    pub fn update_dual_primary_grant(&mut self, now: Mono, changes: &OptionChanges) {
        let allowed = self.options.allow_two_primaries;
        if is_temporary_grant(changes, self.allows_two_primaries, allowed) {
            self.temporary_grant = Some(DualPrimaryGrant::new(now));
        } else if !allowed || changes.set_defaults {
            self.allows_two_primaries = allowed;
            self.temporary_grant = None;
        }
    }

    /// Updates the allowance after the peer's administrator changed the options.
    fn apply_peer_grant(&mut self, now: Mono, settings: &ProtocolSettings, peer_expires_grants: bool) {
        let is_temporary = settings.flags.has(ConnectFlags::LENT);
        if !settings.two_primaries || peer_expires_grants && !is_temporary {
            self.temporary_grant = None;
        } else if is_temporary && !self.allows_two_primaries {
            self.temporary_grant = Some(DualPrimaryGrant::new(now));
        }
    }
}

fn algorithm_name(option: &str, algorithm: &str) -> Result<AlgorithmName, RequestRefusal> {
    AlgorithmName::new(algorithm).ok_or_else(|| {
        RequestRefusal::new(
            error_code::INVALID_REQUEST,
            format!("{option} {algorithm}: the name is too long"),
        )
    })
}

fn protocol(net: &NetOptions) -> Protocol {
    match net.protocol {
        options::Protocol::A => Protocol::A,
        options::Protocol::B => Protocol::B,
        options::Protocol::C => Protocol::C,
    }
}

fn policies(net: &NetOptions) -> (AfterSb0pri, AfterSb1pri, AfterSb2pri) {
    (
        AfterSb0pri::from_word(net.after_sb_0pri.word()).unwrap_or(AfterSb0pri::Disconnect),
        AfterSb1pri::from_word(net.after_sb_1pri.word()).unwrap_or(AfterSb1pri::Disconnect),
        AfterSb2pri::from_word(net.after_sb_2pri.word()).unwrap_or(AfterSb2pri::Disconnect),
    )
}
