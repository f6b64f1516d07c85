//! The commands that connect each kind of host to a volume.

mod nvme_steps;

use base::{ShellCommand, shell_command};
use pool_catalog::api::{ConnectionSteps, HostView, VolumeView};
use pool_catalog::{PoolResult, Secret, Transport};

pub use self::nvme_steps::nvme_device;
use crate::PoolClient;

impl PoolClient {
    /// The command that connects a Linux host to all of its pools, or `None` if none has a portal.
    pub fn host_connect_command(&self, host: &HostView) -> PoolResult<Option<String>> {
        let mut pools = self.pools()?;
        pools.retain(|pool| host.pools.contains(&pool.name));

        let mut targets = Vec::from_iter(pools.iter().filter_map(|pool| match host.transport {
            Transport::Iscsi => Some((pool.target.as_str(), &pool.portals[..])),
            Transport::Nvme => pool.nvme.as_ref().map(|nvme| (nvme.subsystem.as_str(), &nvme.portals[..])),
        }));
        targets.retain(|(_, portals)| !portals.is_empty());

        Ok((!targets.is_empty()).then(|| connect_command(host, &targets)))
    }
}

/// Returns the steps for Linux, Windows, ESXi, Proxmox VE and Linux with Plinth, in this order. With `mapped`, they are only
/// for that host or group.
pub fn connection_steps(mut volume: VolumeView, mapped: Option<&str>) -> PoolResult<Vec<ConnectionSteps>> {
    if let Some(name) = mapped {
        volume.mappings.retain(|mapping| mapping.host == name);
        if volume.mappings.is_empty() {
            let message = format!("volume {} is not mapped to {name:?}", volume.name);
            return Err(pool_catalog::ErrorKind::NotFound.error(message));
        }
    }

    Ok(steps_for_each_system(&volume))
}

/// The secret goes through `echo`, which is built into every shell, so that it is in no process's arguments.
fn connect_command(host: &HostView, targets: &[(&str, &[String])]) -> String {
    let mut command = shell_command!("plinth host connect {}", host.name);
    let option = if host.transport == Transport::Nvme { "--nqn" } else { "--initiator" };
    for initiator in &host.initiators {
        command = command.args([option, initiator]);
    }
    for (target, portals) in targets {
        command = command.args(["--target", &format!("{target}@{}", portals.join(","))]);
    }

    match &host.secret {
        Some(Secret(secret)) => format!("{} | {command} --secret-stdin", shell_command!("echo {}", secret)),
        None if host.chap => command.to_string(),
        None => format!("{command} --no-chap"),
    }
}

/// Says which LUN each host sees.
fn lun_comment(volume: &VolumeView) -> String {
    let luns =
        Vec::from_iter(volume.mappings.iter().map(|mapping| (volume.lun_of(&mapping.host), &mapping.host)));
    let first = luns.first().map_or(volume.lun, |(lun, _)| *lun);
    let unit = if volume.nvme.is_some() { "namespace" } else { "LUN" };
    if luns.iter().all(|(lun, _)| *lun == first) {
        return format!("# The disk is {unit} {first}");
    }

    let luns = Vec::from_iter(luns.iter().map(|(lun, host)| format!("{unit} {lun} on {host}")));
    format!("# The disk is {}", luns.join(", "))
}

/// What `plinth host connect` does, as commands for open-iscsi and multipath-tools.
fn linux_steps(volume: &VolumeView, portals: &[String], user: &str, uses_chap: bool) -> String {
    let node = shell_command!("iscsiadm -m node -T {}", volume.target);
    let mut lines = Vec::new();

    if volume.connected.contains(user) {
        lines.push(format!("{node} --rescan"));
    } else {
        let mut settings = vec![("startup", "automatic"), ("session.timeo.replacement_timeout", "120")];
        if uses_chap {
            settings.push(("session.auth.authmethod", "CHAP"));
            settings.push(("session.auth.username", user));
        }
        let update = |update: ShellCommand, (name, value): &(&str, &str)| {
            update.args(["-n", &format!("node.{name}"), "-v", value])
        };

        lines.push("iscsiadm -m iface -I plinth -o new".to_owned());
        for portal in portals {
            lines.push(
                node.clone().args(["-p", &format!("{portal},1"), "-I", "plinth", "-o", "new"]).to_string(),
            );
        }

        let own_records = node.clone().args(["-I", "plinth"]);
        lines.push(settings.iter().fold(own_records.clone().args(["-o", "update"]), update).to_string());
        if uses_chap {
            lines.push(format!("{own_records} -o update -n node.session.auth.password -v SECRET"));
        }

        lines.push(format!("{own_records} --login"));
        lines.push(
            "# A discovery skips an interface without a transport, and so does not replace its records."
                .to_owned(),
        );
        lines.push("find /etc/iscsi /var/lib -maxdepth 3 -path '*/iscsi/ifaces/plinth' -exec sed -i /transport_name/d {} +".to_owned());
        lines.push("systemctl enable open-iscsi || systemctl enable iscsi".to_owned());
    }

    let wwid = format!("3{}", volume.wwn);
    lines.extend([
        "# With multipath-tools (device-mapper-multipath on RHEL), I/O uses every portal, and waits for a failover.".to_owned(),
        "test -e /etc/multipath.conf || printf 'defaults {\\n find_multipaths strict\\n}\\n' > /etc/multipath.conf".to_owned(),
        "mkdir -p /etc/multipath/conf.d".to_owned(),
        format!(
            "printf 'multipaths {{\\n multipath {{\\n  wwid {wwid}\\n  no_path_retry queue\\n }}\\n}}\\n' \
             > /etc/multipath/conf.d/plinth-{wwid}.conf"
        ),
        format!("systemctl enable --now multipathd; multipath -a {wwid}; multipathd reconfigure"),
        format!("{}: /dev/disk/by-id/dm-uuid-mpath-{wwid}\n", lun_comment(volume)),
    ]);
    lines.join("\n")
}

/// The name of the volume's only host, or else a placeholder, and whether its hosts authenticate.
fn account(volume: &VolumeView) -> (&str, bool) {
    let user = match &volume.mappings[..] {
        [only] if !only.group => only.host.as_str(),
        _ => "HOST",
    };

    (user, volume.mappings.iter().any(|mapping| mapping.chap))
}

fn plinth_steps(volume: &VolumeView, target: &str, portals: &[String]) -> String {
    let (user, uses_chap) = account(volume);

    // A host that is logged in has its secret.
    let secret = (uses_chap && !volume.connected.contains(user)).then(|| Secret("SECRET".to_owned()));
    let host = HostView { name: user.to_owned(), chap: uses_chap, secret, ..HostView::default() };

    format!(
        "{}\n{}, with the WWN {}\n",
        connect_command(&host, &[(target, portals)]),
        lun_comment(volume),
        volume.wwn
    )
}

fn steps_for_each_system(volume: &VolumeView) -> Vec<ConnectionSteps> {
    let all = match &volume.nvme {
        Some(subsystem) => nvme_steps::steps(volume, subsystem),
        None => iscsi_steps(volume),
    };

    all.map(|(system, commands)| ConnectionSteps { system: system.to_owned(), commands }).into()
}

/// The address, without brackets, and the port.
fn split_portal(portal: &str) -> (&str, &str) {
    let (address, port) = portal.rsplit_once(':').unwrap_or_default();
    (address.trim_matches(['[', ']']), port)
}

/// A comment for ESXi, which is empty if it can use the volume.
fn esxi_sector_warning(volume: &VolumeView) -> String {
    let large_sectors = volume.sectors.map(|sizes| sizes.logical_bytes).filter(|bytes| *bytes > 512);

    String::from_iter(large_sectors.map(|bytes| {
        format!(
            "# ESXi cannot use this volume, because it has sectors of {bytes} bytes. A new volume has 512.\n"
        )
    }))
}

fn iscsi_steps(volume: &VolumeView) -> [(&'static str, String); 5] {
    let VolumeView { pool, target, wwn, .. } = volume;
    let placeholder = ["ADDRESS:3260".to_owned()];
    let portals = if volume.portals.is_empty() { &placeholder[..] } else { &volume.portals };
    let portal = &portals[0];
    let (address, port) = split_portal(portal);

    let (user, uses_chap) = account(volume);
    let if_chap = |text: String| if uses_chap { text } else { String::new() };

    let windows = [
        format!("New-IscsiTargetPortal -TargetPortalAddress {address} -TargetPortalPortNumber {port}\n"),
        format!("Connect-IscsiTarget -NodeAddress {target} -IsPersistent $true"),
        if_chap(format!(" -AuthenticationType ONEWAYCHAP -ChapUsername {user} -ChapSecret SECRET")),
        format!("\nUpdate-HostStorageCache\nGet-Disk -UniqueId {}\n", wwn.to_uppercase()),
    ];

    let path = format!("--adapter=ADAPTER --address={portal} --name={target}");
    let esxi = [
        esxi_sector_warning(volume),
        format!("esxcli iscsi adapter discovery statictarget add {path}\n"),
        if_chap(format!(
            "esxcli iscsi adapter target portal auth chap set {path} --direction=uni --level=required --authname={user} --secret=SECRET\n"
        )),
        format!("esxcli storage core adapter rescan --adapter=ADAPTER\n# The disk is naa.{wwn}\n"),
    ];

    // Proxmox VE runs a discovery before each login, which resets the node record from iscsid.conf.
    let default = |name: &str, value: &str| {
        format!("echo 'node.session.auth.{name} = {value}' >> /etc/iscsi/iscsid.conf\n")
    };
    let proxmox = [
        "# For a volume per VM disk, use the package plinth-proxmox instead of these steps.\n".to_owned(),
        if_chap(
            "# On every node. These settings also apply to other targets that the node discovers.\n"
                .to_owned()
                + &default("authmethod", "CHAP")
                + &default("username", user)
                + &default("password", "SECRET")
                + "# On one node:\n",
        ),
        format!("pvesm add iscsi {pool} --portal {portal} --target {target}\n# The disk is scsi-3{wwn}\n"),
    ];

    [
        ("linux", linux_steps(volume, portals, user, uses_chap)),
        ("windows", windows.concat()),
        ("esxi", esxi.concat()),
        ("proxmox", proxmox.concat()),
        ("plinth", plinth_steps(volume, target, portals)),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn proxmox_steps(chap: bool) -> String {
        steps("proxmox", chap, |_| ())
    }

    fn steps(system: &str, chap: bool, change: fn(&mut VolumeView)) -> String {
        let volume = json!({
            "pool": "tank", "name": "vms", "size_bytes": 1, "used_bytes": 0, "created": 0, "snapshots": 0,
            "limits": pool_catalog::Limits::default(), "wwn": "60", "target": "iqn.a", "lun": 1,
            "portals": ["10.0.0.5:3260"], "connected": ["pve1"],
            "mappings": [{ "host": "pve1", "read_only": false, "group": false, "chap": chap, "lun": 1 }],
        });

        let mut volume = serde_json::from_value(volume).unwrap();
        change(&mut volume);

        steps_for_each_system(&volume).into_iter().find(|steps| steps.system == system).unwrap().commands
    }

    #[test]
    fn linux_steps_use_every_portal_and_name_each_hosts_lun() {
        let change = |volume: &mut VolumeView| {
            let mut second = volume.mappings[0].clone();
            (second.host, second.lun) = ("pve2".to_owned(), Some(7));
            volume.mappings.push(second);
            volume.portals.push("10.0.1.5:3260".to_owned());
        };

        let linux = steps("linux", true, change);
        for part in
            ["10.0.0.5:3260,1", "10.0.1.5:3260,1", "no_path_retry queue", "LUN 1 on pve1, LUN 7 on pve2"]
        {
            assert!(linux.contains(part), "{linux}");
        }

        let plinth = steps("plinth", true, change);
        assert!(plinth.starts_with("echo SECRET | plinth host connect HOST --target "), "{plinth}");
        assert!(plinth.contains("iqn.a@10.0.0.5:3260,10.0.1.5:3260"), "{plinth}");
    }

    #[test]
    fn nvme_steps_use_every_node_and_no_iscsi() {
        let change = |volume: &mut VolumeView| {
            let portals = vec!["10.0.0.1:4420".to_owned(), "[2001:db8::2]:4420".to_owned()];
            volume.nvme = Some(pool_catalog::api::NvmeView { subsystem: "nqn.a".to_owned(), portals });
            volume.connected.clear();
        };

        for system in ["linux", "esxi", "proxmox", "plinth"] {
            let steps = steps(system, true, change);
            for part in ["10.0.0.1", "2001:db8::2", "nqn.a", "SECRET", "namespace 1"] {
                assert!(steps.contains(part) && !steps.contains("iqn.a"), "{steps}");
            }
        }

        let linux = steps("linux", false, change);
        assert!(
            linux.contains(&format!("nvme-eui.6{}\n", "0".repeat(31))) && !linux.contains("SECRET"),
            "{linux}"
        );
    }

    #[test]
    fn proxmox_chap_settings_survive_a_discovery() {
        let steps = proxmox_steps(true);
        let (before, _) = steps.split_once("pvesm add iscsi tank").unwrap();

        for setting in ["authmethod = CHAP", "username = pve1", "password = SECRET"] {
            let command = format!("echo 'node.session.auth.{setting}' >> /etc/iscsi/iscsid.conf\n");
            assert!(before.contains(&command), "{steps}");
        }
    }

    #[test]
    fn proxmox_steps_without_chap_leave_iscsid_conf_alone() {
        assert!(!proxmox_steps(false).contains("iscsid.conf"));
    }
}
