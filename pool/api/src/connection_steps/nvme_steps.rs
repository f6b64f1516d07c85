//! The steps for a volume whose hosts use NVMe/TCP.

use std::collections::BTreeMap;

use base::shell_command;
use pool_catalog::api::{NvmeView, VolumeView};

use super::{account, esxi_sector_warning, lun_comment, plinth_steps, split_portal};

/// The same as in plinth-nvme-shutdown.service, which explains it.
const STOP_WAITING_AT_SHUTDOWN: &str = "ExecStop=/bin/sh -c \"systemctl is-system-running | grep -q stopping || exit 0; \
    cd /sys/class/nvme || exit 0; for c in *; do grep -qs ^Plinth $$c/model && echo 0 > $$c/ctrl_loss_tmo; done; sync\"";

/// A volume's NGUID, which is its WWN padded with zeros.
fn nguid(wwn: &str) -> String {
    format!("{wwn:0<32}")
}

/// The name that Linux gives the NVMe device of the volume or snapshot with this WWN.
pub fn nvme_device(wwn: &str) -> String {
    format!("/dev/disk/by-id/nvme-eui.{}", nguid(wwn))
}

/// What `plinth host connect` does, as commands for nvme-cli. Its own unit for the boot gives up on a node that is down, so each
/// portal gets a unit that retries.
fn linux_steps(volume: &VolumeView, subsystem: &str, portals: &[String]) -> String {
    let (user, uses_chap) = account(volume);
    let disk = format!("{}: {}\n", lun_comment(volume), nvme_device(&volume.wwn));
    if volume.connected.contains(user) {
        return format!("# The host is connected, so it finds the disk by itself.\n{disk}");
    }

    let name = format!("nvme-{}", volume.pool);
    let mut connect = shell_command!(
        "/usr/sbin/nvme connect -t tcp -n {} --ctrl-loss-tmo=-1 --reconnect-delay=2",
        subsystem
    )
    .to_string();
    let mut service = vec!["[Service]".to_owned(), "RemainAfterExit=yes".to_owned()];
    let mut lines = vec![
        "# This needs nvme-cli. /etc/nvme/hostnqn must have the host's NQN.".to_owned(),
        "test -s /etc/nvme/hostid || cat /proc/sys/kernel/random/uuid > /etc/nvme/hostid".to_owned(),
    ];

    if uses_chap {
        lines.push(format!(
            "# If the kernel lacks DH-HMAC-CHAP, run `{}`, and get these steps again.",
            shell_command!("plinth host update {} --no-chap", user)
        ));
        lines.push(format!("(umask 077; echo 'KEY=SECRET' > /etc/nvme/{name}.env)"));
        service.push(format!("EnvironmentFile=/etc/nvme/{name}.env"));
        connect += " --dhchap-secret=${KEY}";
    }
    service.extend(
        [
            "Restart=on-failure",
            "RestartSec=5",
            "ExecStartPre=/sbin/modprobe nvme_tcp",
            STOP_WAITING_AT_SHUTDOWN,
        ]
        .map(str::to_owned),
    );

    // An instance of the unit is an address, so there is one unit for each port.
    let mut units = BTreeMap::<_, Vec<_>>::new();
    for (address, port) in portals.iter().map(|portal| split_portal(portal)) {
        units.entry(port).or_default().push(format!("{name}-{port}@{address}"));
    }

    for (port, instances) in units {
        let unit = shell_command!("printf '%s\\n'")
            .args([
                "[Unit]",
                "Wants=network-online.target remote-fs-pre.target",
                "Before=remote-fs-pre.target",
                "After=network-online.target",
                "StartLimitIntervalSec=0",
            ])
            .args(&service)
            .arg(format!("ExecStart={connect} -a %i -s {port}"))
            .args(["[Install]", "WantedBy=multi-user.target"]);

        lines.push(format!("{unit} > /etc/systemd/system/{name}-{port}@.service"));
        lines.push(shell_command!("systemctl enable --now").args(instances).to_string());
    }

    lines.push(disk);
    lines.join("\n")
}

fn esxi_steps(volume: &VolumeView, subsystem: &str, portals: &[String]) -> String {
    let (_, uses_chap) = account(volume);
    let mut steps = esxi_sector_warning(volume);
    steps += "# The first command creates ADAPTER, and the second shows its name.\n";
    steps += "esxcli nvme fabrics enable --protocol TCP --device VMNIC\nesxcli nvme adapter list\n";

    if uses_chap {
        steps += "# A secret needs a release of ESXi that has NVMe in-band authentication.\n";
    }
    for (address, port) in portals.iter().map(|portal| split_portal(portal)) {
        let connect = shell_command!(
            "esxcli nvme fabrics connect --adapter ADAPTER --ip-address {} --port-number {} --subsystem-nqn {}",
            address,
            port,
            subsystem
        );
        steps += &format!("{connect}{}\n", if uses_chap { " --host-key SECRET" } else { "" });
    }

    steps + &format!("{}: eui.{}\n", lun_comment(volume), nguid(&volume.wwn))
}

/// The steps for each system, in the order of those for iSCSI.
pub fn steps(volume: &VolumeView, NvmeView { subsystem, portals }: &NvmeView) -> [(&'static str, String); 5] {
    let placeholder = [format!("ADDRESS:{}", nvme::PORT)];
    let portals = if portals.is_empty() { &placeholder[..] } else { portals };
    let linux = linux_steps(volume, subsystem, portals);

    let windows = "# Windows has no built-in NVMe/TCP host. Unmap the volume, and map it to a host with an iSCSI name.\n";

    // Proxmox VE has no storage type for NVMe/TCP, so the disk becomes a shared volume group.
    let group = format!("{}-{}", volume.pool, volume.name);
    let proxmox = format!(
        "# For a volume per VM disk, use the package plinth-proxmox instead of these steps.\n# On every node:\n{linux}\
         # On one node, if the volume is empty:\n{}\n{}\n",
        shell_command!("vgcreate {} {}", group, nvme_device(&volume.wwn)),
        shell_command!("pvesm add lvm {} --vgname {} --shared 1", group, group)
    );

    [
        ("linux", linux),
        ("windows", windows.to_owned()),
        ("esxi", esxi_steps(volume, subsystem, portals)),
        ("proxmox", proxmox),
        ("plinth", plinth_steps(volume, subsystem, portals)),
    ]
}
