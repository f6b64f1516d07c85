//! Checks drbd.conf's options, and translates them for the state machine.

use std::collections::BTreeSet;
use std::time::Duration;

use replicator_core::peer::epochs::WriteOrdering;
use replicator_core::peer::state_rules::{FencingPolicy, StateRules};
use replicator_core::peer::{CongestionPolicy, VolumeConfig};
use replicator_formats::conf::options::{
    DiskOptions, Fencing, NetOptions, OnCongestion, OnNoDataAccessible, OptionSpec, Protocol,
    ResourceOptions, ignored_reason,
};
use replicator_formats::conf::request::ReplicatorRequest;
use replicator_formats::wire::Algorithm;
use replicator_formats::wire::auth::SharedSecret;

use crate::error_code;
use crate::reply::RequestRefusal;

/// Builds the state machine's configuration for a volume.
pub(crate) fn volume_config(
    number: u16,
    disk: &DiskOptions,
    resource: &ResourceOptions,
    net: Option<&NetOptions>,
) -> VolumeConfig {
    let fencing = match disk.fencing {
        Fencing::DontCare => FencingPolicy::DontCare,
        Fencing::ResourceOnly => FencingPolicy::ResourceOnly,
        Fencing::ResourceAndStonith => FencingPolicy::ResourceAndStonith,
    };

    let rules = StateRules {
        fencing,
        suspend_without_data: resource.on_no_data_accessible == OnNoDataAccessible::SuspendIo,
        two_primaries: net.is_some_and(|net| net.allow_two_primaries),
        verifies: net.is_some_and(|net| Algorithm::from_name(&net.verify_alg).is_some()),
        ..StateRules::default()
    };

    let ordering = match (disk.disk_flushes, disk.disk_drain) {
        (true, _) => WriteOrdering::Flush,
        (false, true) => WriteOrdering::Drain,
        (false, false) => WriteOrdering::None,
    };

    let log_extents = u16::try_from(disk.al_extents).unwrap_or(u16::MAX);
    let compress_bitmap = net.is_none_or(|net| net.use_rle);
    let has_max_rate = disk.c_max_rate_kib_per_second != DiskOptions::default().c_max_rate_kib_per_second
        || disk.explicit_defaults.contains("c-max-rate");

    let kib_per_second = match disk.c_plan_ahead_tenths {
        0 => Some(disk.resync_rate_kib_per_second),
        _ => has_max_rate.then_some(disk.c_max_rate_kib_per_second),
    };

    let resync_bytes_per_second = kib_per_second.map(|rate| u64::from(rate) * 1024);

    // 0 means that the resync does not yield to application I/O.
    let min_rate = Some(u64::from(disk.c_min_rate_kib_per_second) * 1024).filter(|rate| *rate > 0);
    VolumeConfig {
        resync_bytes_per_second,
        resync_min_bytes_per_second: min_rate,
        number,
        rules,
        ordering,
        log_extents,
        uses_write_intent: !disk.al_updates,
        size_sectors: disk.size_sectors,
        compress_bitmap,
        congestion: net.and_then(congestion),
        csums_after_crash_only: net.is_some_and(|net| net.csums_after_crash_only),
        waits_for_resync_handler: true,
        ..VolumeConfig::default()
    }
}

pub(crate) fn write_ordering_name(ordering: WriteOrdering) -> &'static str {
    match ordering {
        WriteOrdering::Flush => "flush",
        WriteOrdering::Drain => "drain",
        WriteOrdering::None => "none",
    }
}

/// Checks that the protocol is compatible with the other options.
pub(crate) fn check_protocol(options: &NetOptions) -> Result<(), RequestRefusal> {
    if options.allow_two_primaries && options.protocol != Protocol::C {
        return Err(RequestRefusal::new(error_code::NOT_PROTO_C, "Protocol C required".into()));
    }

    if options.on_congestion != OnCongestion::Block && options.protocol != Protocol::A {
        let message = "on-congestion policy pull-ahead only with prot A allowed";
        return Err(RequestRefusal::new(error_code::CONG_NOT_PROTO_A, message.into()));
    }

    Ok(())
}

/// Refuses digests that are not implemented, with DRBD's error numbers. A digest that `old` already has is not checked, because the
/// peer may have set it.
pub(crate) fn check_algorithms(new: &NetOptions, old: &NetOptions) -> Result<(), RequestRefusal> {
    for (number, option, name, before) in [
        (error_code::INTEGRITY_ALG, "data-integrity-alg", &new.data_integrity_alg, &old.data_integrity_alg),
        (error_code::CSUMS_ALG, "csums-alg", &new.csums_alg, &old.csums_alg),
        (error_code::VERIFY_ALG, "verify-alg", &new.verify_alg, &old.verify_alg),
    ] {
        if !name.is_empty() && name != before && Algorithm::from_name(name).is_none() {
            let known = Algorithm::ALL.map(Algorithm::name).join(", ");
            return Err(RequestRefusal::new(
                number,
                format!("{option} {name} is not supported: use one of {known}"),
            ));
        }
    }

    if !new.cram_hmac_alg.is_empty() {
        SharedSecret::new(&new.cram_hmac_alg, &new.shared_secret)
            .map_err(|e| RequestRefusal::new(error_code::AUTH_ALG, e.to_string()))?;
    }
    Ok(())
}

/// Returns `request` with any unimplemented `verify-alg` or `csums-alg` removed. Older releases accepted such digests and still
/// replicated.
pub(crate) fn migrate_unknown_digests(request: &ReplicatorRequest) -> ReplicatorRequest {
    let mut request = request.clone();
    if let ReplicatorRequest::Connect { resource, options, .. } = &mut request {
        for name in [&mut options.verify_alg, &mut options.csums_alg] {
            if !name.is_empty() && Algorithm::from_name(name).is_none() {
                tracing::error!(%resource, digest = %name, "unsupported digest; replace it with sha256 in drbd.conf");
                name.clear();
            }
        }
    }

    request
}

/// How long the peer may leave requests unanswered: `ko-count` multiplied by `timeout`.
pub(crate) fn request_timeout(net: &NetOptions) -> Option<Duration> {
    let tenths = u64::from(net.timeout_tenths) * u64::from(net.ko_count);
    (tenths > 0).then(|| Duration::from_millis(tenths * 100))
}

fn congestion(net: &NetOptions) -> Option<CongestionPolicy> {
    let disconnects = match net.on_congestion {
        OnCongestion::Block => return None,
        OnCongestion::PullAhead => false,
        OnCongestion::Disconnect => true,
    };

    let sectors = u64::from(net.congestion_fill_sectors);
    let extents = net.congestion_extents as usize;
    Some(CongestionPolicy { bytes: sectors * 512, extents, disconnects })
}

pub(crate) fn invalid_option(reason: impl std::fmt::Display) -> RequestRefusal {
    RequestRefusal::new(error_code::INVALID_REQUEST, reason.to_string())
}

/// The options that have already been logged as having no effect.
#[derive(Default)]
pub(crate) struct IneffectiveOptions(BTreeSet<(String, &'static str)>);

impl IneffectiveOptions {
    /// Logs once for each configured option that has no effect.
    pub fn log(&mut self, object: &str, set: Vec<(&'static OptionSpec, String)>) {
        for (option, value) in set {
            if let Some(reason) = ignored_reason(option)
                && self.0.insert((object.to_owned(), option.name))
            {
                tracing::info!(%object, option = %option.name, %value, %reason, "option has no effect");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use replicator_formats::conf::options::{OptionKind, OptionSection};
    use replicator_formats::conf::{HostAddress, TransportFamily};

    use super::*;
    use crate::disk::DiskPolicy;
    use crate::net_config::NetConfig;
    use crate::reply::socket_address;

    /// Everything that the engine derives from these settings.
    fn effect(settings: &[(&str, &str)]) -> String {
        let (mut disk, mut net, mut resource) = <(DiskOptions, NetOptions, ResourceOptions)>::default();
        for (name, value) in settings {
            disk.set(name, value).and(net.set(name, value)).and(resource.set(name, value)).unwrap();
        }

        let address = HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port: 1 };
        let socket = socket_address(&address).unwrap();
        let connection = NetConfig::new((address.clone(), address), (socket, socket), net.clone(), false);
        let config = connection.config().unwrap();
        let secret =
            config.secret.as_ref().map(|secret| Ok(secret) == SharedSecret::new("md5", "a").as_ref());

        let volume_settings = (volume_config(0, &disk, &resource, Some(&net)), DiskPolicy::of(&disk));
        let timers = (request_timeout(&net), connection.ping_interval());
        let cpus = crate::engines::parse_cpu_mask(&resource.cpu_mask);
        format!(
            "{:?}",
            (volume_settings, timers, cpus, secret, &config, connection.policies(), connection.sync_param())
        )
    }

    /// Distinct sample values of an option.
    fn values(kind: OptionKind) -> Vec<String> {
        match kind {
            OptionKind::Boolean { .. } => vec!["yes".into(), "no".into()],
            OptionKind::Number { min, max, .. } => vec![min.to_string(), max.to_string()],
            OptionKind::Choice(choices) => choices.iter().map(ToString::to_string).collect(),
            OptionKind::Text(_) => vec!["md5".into(), "sha1".into(), "3".into(), "a".into()],
            OptionKind::Volume => vec!["1".into(), "2".into()],
        }
    }

    #[test]
    fn each_option_has_an_effect_or_is_documented_as_having_none() {
        // Some options apply only together with others.
        let secret = [("cram-hmac-alg", "md5"), ("shared-secret", "a")];
        let contexts =
            [&[][..], &[("on-congestion", "pull-ahead"), ("c-plan-ahead", "0"), ("disk-flushes", "no")]];

        for option in [OptionSection::Disk, OptionSection::Net, OptionSection::Options]
            .into_iter()
            .flat_map(OptionSection::options)
        {
            let mut values = values(option.kind);
            values.retain(|value| value != "a" || option.name == "shared-secret");
            values.retain(|value| value != "3" || option.name == "cpu-mask");

            let has_effect = contexts.iter().any(|context| {
                let with = |value: &String| effect(&[&secret, *context, &[(option.name, value)]].concat());
                values.iter().any(|value| with(value) != with(&values[0]))
            });

            assert_eq!(has_effect, ignored_reason(option).is_none(), "{}", option.name);
        }
    }

    #[test]
    fn c_max_rate_is_a_limit_even_if_it_has_the_default_value() {
        let mut disk = DiskOptions::default();
        let limit = |disk: &DiskOptions| {
            volume_config(0, disk, &ResourceOptions::default(), None).resync_bytes_per_second
        };

        assert_eq!(limit(&disk), None);
        disk.set("c-max-rate", "100M").unwrap();
        assert_eq!(
            (limit(&disk), disk.differences_from(&DiskOptions::default()).len()),
            (Some(100 << 20), 1)
        );
    }

    #[test]
    fn unknown_digests_are_refused_by_name() {
        let check = |option: &str, name: &str| {
            let mut net = NetOptions { shared_secret: "secret".into(), ..NetOptions::default() };
            net.set(option, name).unwrap();
            check_algorithms(&net, &NetOptions::default()).map_err(|refused| refused.to_string())
        };
        for option in ["verify-alg", "csums-alg", "data-integrity-alg", "cram-hmac-alg"] {
            assert!(check(option, "crct10dif").unwrap_err().contains("crct10dif"), "{option}");
            assert_eq!(
                (check(option, "SHA1"), check(option, "sha256-generic")),
                (Ok(()), Ok(())),
                "{option}"
            );
        }
    }
}
