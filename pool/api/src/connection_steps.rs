//! The commands that connect each kind of host to a volume.

use pool_catalog::api::{ConnectionSteps, VolumeView};

/// Returns the steps for Linux, Windows, ESXi and Proxmox VE, in this order. They use the first portal.
pub fn connection_steps(volume: &VolumeView) -> Vec<ConnectionSteps> {
    let VolumeView { pool, target, lun, wwn, .. } = volume;
    let portal = volume.portals.first().map_or("ADDRESS:3260", String::as_str);
    let (address, port) = portal.rsplit_once(':').unwrap_or_default();
    let address = address.trim_matches(['[', ']']);

    let user = match &volume.mappings[..] {
        [only] if !only.group => only.host.as_str(),
        _ => "HOST",
    };

    let if_chap =
        |text: String| if volume.mappings.iter().any(|mapping| mapping.chap) { text } else { String::new() };
    let node = base::shell_command!("iscsiadm -m node -T {} -p {}", target, portal);
    let set = |name: &str, value: &str| format!("{node} -o update -n node.{name} -v {value}\n");
    let login = [
        format!("{node} -o new\n"),
        if_chap(
            set("session.auth.authmethod", "CHAP")
                + &set("session.auth.username", user)
                + &set("session.auth.password", "SECRET"),
        ),
        set("startup", "automatic"),
        format!("{node} --login\n"),
    ];

    let linux = if volume.connected.contains(user) {
        format!("iscsiadm -m node -T {target} --rescan\n")
    } else {
        login.concat()
    };

    let windows = [
        format!("New-IscsiTargetPortal -TargetPortalAddress {address} -TargetPortalPortNumber {port}\n"),
        format!("Connect-IscsiTarget -NodeAddress {target} -IsPersistent $true"),
        if_chap(format!(" -AuthenticationType ONEWAYCHAP -ChapUsername {user} -ChapSecret SECRET")),
        format!("\nUpdate-HostStorageCache\nGet-Disk -UniqueId {}\n", wwn.to_uppercase()),
    ];

    let path = format!("--adapter=ADAPTER --address={portal} --name={target}");
    let large_sectors = volume.sectors.map(|sizes| sizes.logical_bytes).filter(|bytes| *bytes > 512);
    let esxi = [
        String::from_iter(large_sectors.map(|bytes| {
            format!("# ESXi cannot use this volume, because it has sectors of {bytes} bytes. A new volume has 512.\n")
        })),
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

    let linux = format!("{linux}# The disk is LUN {lun}: /dev/disk/by-id/wwn-0x{wwn}\n");
    let all = [
        ("linux", linux),
        ("windows", windows.concat()),
        ("esxi", esxi.concat()),
        ("proxmox", proxmox.concat()),
    ];

    all.map(|(system, commands)| ConnectionSteps { system: system.to_owned(), commands }).into()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn proxmox_steps(chap: bool) -> String {
        let volume = json!({
            "pool": "tank", "name": "vms", "size_bytes": 1, "used_bytes": 0, "created": 0, "snapshots": 0,
            "limits": pool_catalog::Limits::default(), "wwn": "60", "target": "iqn.a", "lun": 1,
            "portals": ["10.0.0.5:3260"], "connected": ["pve1"],
            "mappings": [{ "host": "pve1", "read_only": false, "group": false, "chap": chap, "lun": 1 }],
        });

        let steps = connection_steps(&serde_json::from_value(volume).unwrap());
        steps.into_iter().find(|steps| steps.system == "proxmox").unwrap().commands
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
