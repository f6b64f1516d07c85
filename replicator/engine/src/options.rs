//! Options, as the machine takes them; and those that change while everything runs.

use std::time::Duration;

use replicator_conf::Address;
use replicator_conf::options::{
    DiskOptions, Fencing as Wanted, NetOptions, OnCongestion, OnNoDataAccessible, Protocol, ResourceOptions,
    Spec, idle,
};
use replicator_conf::request::Changes;
use replicator_peer::epochs::Ordering;
use replicator_peer::state::{Fencing, Rules};
use replicator_peer::{Congestion, VolumeConfig};
use replicator_wire::{Algorithm, DataPacket};

use crate::calls::{Refused, socket_address};
use crate::engine::Engine;
use crate::resource::Resource;

/// How a volume behaves.
pub(crate) fn volume_config(
    number: u16,
    disk: &DiskOptions,
    resource: &ResourceOptions,
    net: Option<&NetOptions>,
) -> VolumeConfig {
    let fencing = match disk.fencing {
        Wanted::DontCare => Fencing::DontCare,
        Wanted::ResourceOnly => Fencing::ResourceOnly,
        Wanted::ResourceAndStonith => Fencing::ResourceAndStonith,
    };
    let rules = Rules {
        fencing,
        suspend_without_data: resource.on_no_data_accessible == OnNoDataAccessible::SuspendIo,
        two_primaries: net.is_some_and(|net| net.allow_two_primaries),
        verifies: net.is_some_and(|net| !net.verify_alg.is_empty()),
        ..Rules::default()
    };
    let ordering = match (disk.disk_flushes, disk.disk_drain) {
        (true, _) => Ordering::Flush,
        (false, true) => Ordering::Drain,
        (false, false) => Ordering::None,
    };
    let log_extents = u16::try_from(disk.al_extents).unwrap_or(u16::MAX);
    let compress_bitmap = net.is_none_or(|net| net.use_rle);
    let default = DiskOptions::default().c_max_rate_kib_per_second;
    let kib_per_second = match disk.c_plan_ahead_tenths {
        0 => Some(disk.resync_rate_kib_per_second),
        _ => Some(disk.c_max_rate_kib_per_second).filter(|rate| *rate != default),
    };
    let resync_bytes_per_second = kib_per_second.map(|rate| u64::from(rate) * 1024);
    // 0 means that nobody is spared.
    let least = Some(u64::from(disk.c_min_rate_kib_per_second) * 1024).filter(|rate| *rate > 0);
    VolumeConfig {
        resync_bytes_per_second,
        resync_least_bytes_per_second: least,
        number,
        rules,
        ordering,
        log_extents,
        size_sectors: disk.size_sectors,
        compress_bitmap,
        congestion: net.and_then(congestion),
        csums_after_crash_only: net.is_some_and(|net| net.csums_after_crash_only),
        asks_before_resync: true,
        ..VolumeConfig::default()
    }
}

fn ordering_word(ordering: Ordering) -> &'static str {
    match ordering {
        Ordering::Flush => "flush",
        Ordering::Drain => "drain",
        Ordering::None => "none",
    }
}

/// Whether the protocol goes with the other options.
pub(crate) fn check_protocol(options: &NetOptions) -> Result<(), Refused> {
    if options.allow_two_primaries && options.protocol != Protocol::C {
        return Err(Refused::new(139, "Protocol C required".into()));
    }
    if options.on_congestion != OnCongestion::Block && options.protocol != Protocol::A {
        let words = "on-congestion policy pull-ahead only with prot A allowed";
        return Err(Refused::new(155, words.into()));
    }
    Ok(())
}

fn congestion(net: &NetOptions) -> Option<Congestion> {
    let disconnects = match net.on_congestion {
        OnCongestion::Block => return None,
        OnCongestion::PullAhead => false,
        OnCongestion::Disconnect => true,
    };
    let (sectors, extents) = (u64::from(net.congestion_fill_sectors), net.congestion_extents as usize);
    Some(Congestion { bytes: sectors * 512, extents, disconnects })
}

fn wrong(why: impl std::fmt::Display) -> Refused {
    Refused::new(162, why.to_string())
}

impl Engine {
    /// Says once which of the options that somebody set change nothing.
    pub fn tell_idle(&mut self, whose: &str, set: Vec<(&'static Spec, String)>) {
        for (option, value) in set {
            if let Some(why) = idle(option)
                && self.idle_options.insert((whose.to_owned(), option.name))
            {
                tracing::info!("{whose}: {} {value} changes nothing: {why}", option.name);
            }
        }
    }

    /// A volume behaves as its disk's options say from now on.
    pub fn configure(&mut self, minor: u32, options: &DiskOptions) -> Result<(u32, u16), Refused> {
        let (key, number) = self.find_minor(minor)?;
        if let Some(resource) = self.resources.get_mut(key as usize) {
            if let Some(volume) = resource.volumes.get_mut(&number) {
                volume.options = options.clone();
            }
            resource.configure();
        }
        self.tell_idle(&format!("block drbd{minor}"), options.beside(&DiskOptions::default()));
        self.is_order_due = true;
        self.called.push(key);
        Ok((key, number))
    }

    pub fn change_disk(&mut self, minor: u32, changes: &Changes) -> Result<(), Refused> {
        let (key, number) = self.find_minor(minor)?;
        let volume = self.resources.get(key as usize).and_then(|r| r.volumes.get(&number));
        let volume = volume.ok_or_else(Refused::minor)?;
        if volume.disk.is_none() {
            return Err(Refused::new(138, "Device does not have a disk-config".into()).at(minor));
        }
        let mut options = volume.options.clone();
        options.apply(changes).map_err(|e| wrong(e).at(minor))?;
        if options.al_extents != volume.options.al_extents {
            tracing::warn!(
                "block drbd{minor}: al-extents {} counts from the next attach on",
                options.al_extents
            );
        }
        let is_guarded = |engine: &Engine| engine.resources.get(key as usize).is_some_and(|r| r.is_guarded());
        let before = is_guarded(self);
        self.configure(minor, &options)?;
        if is_guarded(self) != before {
            self.guard(key);
        }
        Ok(())
    }

    pub fn change_resource(&mut self, name: &str, changes: &Changes) -> Result<(), Refused> {
        let key = self.find(name)?;
        let resource = self.resources.get_mut(key as usize).ok_or_else(Refused::minor)?;
        resource.options.apply(changes).map_err(wrong)?;
        resource.configure();
        let set = resource.options.beside(&ResourceOptions::default());
        self.tell_idle(&format!("drbd {name}"), set);
        Ok(())
    }

    /// Changes how a connection behaves; a peer that is there hears of it.
    pub fn change_net(&mut self, local: &Address, peer: &Address, changes: &Changes) -> Result<(), Refused> {
        let key = self.find_connection((socket_address(local)?, socket_address(peer)?))?;
        let now = self.now;
        let resource = self.resources.get_mut(key as usize).ok_or_else(Refused::minor)?;
        let Some(connection) = &mut resource.connection else { return Err(Refused::minor()) };
        let mut options = connection.options.clone();
        options.apply(changes).map_err(wrong)?;
        check_protocol(&options)?;
        let old = std::mem::replace(&mut connection.options, options);
        let talks = connection.line().is_some();
        let fixed = |o: &NetOptions| (o.data_integrity_alg.clone(), o.cram_hmac_alg.clone());
        if talks && fixed(&old) != fixed(&connection.options) {
            connection.options = old;
            let words = "algorithms are agreed on when both nodes meet: disconnect first";
            return Err(Refused::new(162, words.into()));
        }
        connection.lend(now, changes);
        let (settings, param) = (connection.settings()?, connection.sync_param()?);
        let (name, set) =
            (format!("drbd {}", resource.name), connection.options.beside(&NetOptions::default()));
        resource.configure();
        self.tell_idle(&name, set);
        if talks {
            self.say(key, 0, &DataPacket::ProtocolUpdate(Box::new(settings)), block::Bufs::new());
            self.say(key, 0, &DataPacket::SyncParam(Box::new(param)), block::Bufs::new());
            self.agree_anew(key);
        }
        self.set_doors(key);
        self.keep_loan(key);
        Ok(())
    }

    /// What both sides agreed on follows the options.
    pub fn agree_anew(&mut self, key: u32) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let Some(connection) = &resource.connection else { return };
        let (protocol, policies) = (connection.protocol(), connection.policies());
        let two_primaries = connection.options.allow_two_primaries;
        let algorithm = |name: &str| Algorithm::from_name(name);
        let csums = algorithm(&connection.options.csums_alg);
        let verify = algorithm(&connection.options.verify_alg);
        resource.machine.agree_anew(protocol, two_primaries, policies, (csums, verify));
    }
}

impl Resource {
    /// Hands all options to the machine.
    pub fn configure(&mut self) {
        let guarded = self.is_guarded();
        let net = self.connection.as_ref().map(|c| &c.options);
        let patience = |net: &NetOptions| {
            let tenths = u64::from(net.timeout_tenths) * u64::from(net.ko_count);
            (tenths > 0).then(|| Duration::from_millis(tenths * 100))
        };
        self.machine.be_patient(net.and_then(patience));
        for volume in self.volumes.values_mut() {
            let mut config = volume_config(volume.number, &volume.options, &self.options, net);
            if guarded {
                // Whatever the file says: both would go on, each with data of its own.
                config.rules.fencing = Fencing::ResourceAndStonith;
            }
            volume.write_ordering = ordering_word(config.ordering);
            self.machine.configure(config);
        }
    }
}
