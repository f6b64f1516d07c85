//! Tests `plinth host connect`, with Plinth's initiator and with a mock of open-iscsi and multipath-tools.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Output;

use serde_json::Value;

use super::{Pool, words};
use crate::rig::{Rig, text};

/// Stands for iscsiadm, multipath and multipathd. A login creates what the kernel shows of a session with one disk.
const STOCK_TOOL: &str = r#"#!/bin/sh
cd "$PLINTH_ROOT"
echo "${0##*/} $*" >> calls
session=sys/class/iscsi_session/session1 connection=sys/class/iscsi_connection/connection1:0
case "$*" in
*--logout) rm -r $session ;;
*--login)
    lun=sys/host3/session1/target3:0:0/3:0:0:1
    mkdir -p $session $connection $lun/block/sdb sys/class/scsi_host/host3
    ln -s "$PWD/sys/host3/session1" $session/device
    cp vpd_pg83 $lun
    echo iscsi_tcp > sys/class/scsi_host/host3/proc_name
    for name in abort_tmo lu_reset_tmo tgt_reset_tmo; do echo 30 > $session/$name; done
    for name in recv_tmo ping_tmo; do echo 5 > $connection/$name; done
    for name in username password; do sed -n "s/.*auth.$name = //p" etc/iscsi/nodes/"$4"/*/plinth > $session/$name; done
    echo "$4" > $session/targetname; echo LOGGED_IN > $session/state; echo plinth > $session/ifacename
    echo iqn.2001-04.com.example:a > $session/initiatorname
    echo "${6%:*}" > $connection/persistent_address; echo "${6#*:}" > $connection/persistent_port ;;
-a*) mkdir -p dev/disk/by-id; ln -sf ../../dm-0 "dev/disk/by-id/dm-uuid-mpath-$2" ;;
esac
"#;

fn client(name: &str) -> Rig {
    let client = Rig::new();
    client
        .write("/etc/iscsi/initiatorname.iscsi", &format!("InitiatorName=iqn.2001-04.com.example:{name}\n"));
    client
}

/// Runs a `plinth host` command on the storage node, and returns the `plinth host connect` command that it prints.
fn printed_command(pool: &Pool, line: &str) -> String {
    let printed = pool.rig.run(&words(line));
    printed.lines().find(|line| line.contains("plinth host connect")).expect(&printed).trim().to_owned()
}

fn paste(client: &Rig, command: &str) -> Output {
    let program = client.command(&[]).get_program().to_owned();
    let script = format!("plinth() {{ \"$0\" \"$@\"; }}; {command} --json");

    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).arg(program).env("PLINTH_ROOT", client.path("/")).output().unwrap()
}

fn connect(client: &Rig, command: &str) -> Value {
    let output = paste(client, command);
    assert!(output.status.success(), "{command}: {}", text(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn refuses(client: &Rig, command: &str, reason: &str) {
    let output = paste(client, command);
    assert!(!output.status.success() && text(&output).contains(reason), "{command}: {}", text(&output));
}

#[test]
fn plinths_initiator_keeps_its_devices_across_new_volumes_and_secrets_needs_root() {
    let pool = Pool::new(&[]);
    let volume = pool.run("volume create tank/db --size 16M --host a");
    let command = printed_command(&pool, "host update a --chap");

    let mut host = client("a");
    host.start(&[]);
    let first = connect(&host, &command);
    assert_eq!(
        first["disks"][0]["device"],
        format!("/dev/disk/by-id/wwn-0x{}", volume["wwn"].as_str().unwrap())
    );

    host.run(&words(&format!("iscsiadm -m discovery -t st -p 127.0.0.1:{}", pool.rig.port)));
    pool.run("volume create tank/logs --size 16M --host a");
    assert_eq!(connect(&host, "plinth host connect")["disks"].as_array().unwrap().len(), 2);

    let sessions = host.run(&words("iscsiadm -m session"));
    let rotated = connect(&host, &printed_command(&pool, "host update a --chap"));
    assert_eq!(rotated["disks"][0], first["disks"][0]);
    assert_eq!(host.run(&words("iscsiadm -m session")), sessions);

    refuses(&host, &command, "nothing was changed");
    assert_eq!(connect(&host, &printed_command(&pool, "host show a")), rotated);
    host.run(&words("iscsiadm -m node --logout"));
}

#[test]
fn open_iscsi_gets_records_and_multipath_settings_but_no_secret_in_its_arguments() {
    let pool = Pool::new(&[]);
    let wwn = pool.run("volume create tank/db --size 16M --host a")["wwn"].as_str().unwrap().to_owned();
    let command = printed_command(&pool, "host update a --chap");

    let host = client("a");
    for tool in ["iscsiadm", "multipath", "multipathd"] {
        let path = host.root.write_file(&format!("/usr/sbin/{tool}"), STOCK_TOOL);
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    let naa = u128::from_str_radix(&wwn, 16).unwrap().to_be_bytes();
    host.root.write_file("/vpd_pg83", [&[0, 0x83, 0, 20, 1, 3, 0, 16][..], &naa].concat());

    let other_record = "node.name = iqn.2001-04.com.example:other\nnode.conn[0].address = 192.0.2.1\n";
    let untouched = [
        ("/etc/multipath.conf", "# the administrator's\n"),
        ("/etc/iscsi/nodes/iqn.2001-04.com.example:other/192.0.2.1,3260,1/default", other_record),
    ];
    for (path, content) in untouched {
        host.write(path, content);
    }

    refuses(&host, &printed_command(&pool, "host show b"), "this host's initiator name is");
    refuses(&host, &printed_command(&pool, "host show a"), "has no secret");

    let read = |path: &str| fs::read_to_string(host.path(path)).unwrap();
    let report = connect(&host, &command);
    assert_eq!(report["disks"][0]["device"], format!("/dev/disk/by-id/dm-uuid-mpath-3{wwn}"));
    assert!(read(&format!("/etc/multipath/conf.d/plinth-3{wwn}.conf")).contains("no_path_retry queue"));

    let record = format!("/etc/iscsi/nodes/{}/127.0.0.1,{},1/plinth", pool.target, pool.rig.port);
    assert!(read(&record).contains("node.startup = automatic"));
    assert_eq!(connect(&host, "plinth host connect"), report);
    assert!(!read("/calls").contains("--logout"));

    let rotation = printed_command(&pool, "host update a --chap");
    let secret = words(&rotation)[1];
    assert_eq!(connect(&host, &rotation), report);
    assert_eq!(read("/sys/class/iscsi_session/session1/password").trim(), secret);
    assert!(!read("/calls").contains(secret));

    for (path, content) in untouched {
        assert_eq!(read(path), content);
    }
}
