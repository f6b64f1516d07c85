//! The steps that turn unconfigured hosts into a SAN. The demo runs them and can print them.
//!
//! A step may run on its hosts concurrently or sequentially, so it must not wait for the same step on another host.
//! `@NAME@` is a placeholder for one of the [`SiteSettings`].

use crate::network::Subnet;

/// The maximum size of a cluster.
pub const NODES_MAX: u8 = 16;
/// The last byte of san1's address. The nodes have the addresses that follow it.
const STORAGE_OCTET: u8 = 10;
/// The last byte of the web site's address.
pub const SITE_OCTET: u8 = 80;
/// The last byte of the load balancer's source address.
const SOURCE_OCTET: u8 = 81;
pub const METRICS_PORT: u16 = 9260;
pub const WEB_UI_PORT: u16 = 8443;
/// The user name for the web UI.
pub const USER: &str = "admin";
/// The script that a host runs at boot, with or without systemd.
pub const RC_LOCAL: &str = "/etc/rc.local";
pub const INITIATOR: &str = "iqn.2026-01.com.example:demo";
pub const POOL_TARGET: &str = "iqn.2026-01.com.example:tank";
const TARGET: &str = "iqn.2026-01.com.example:san1";
/// The nodes that hold the replicated disk.
const REPLICA_NODES: [&str; 2] = ["web1", "web2"];

/// The parameters that the user can choose.
#[derive(Clone, Copy, Debug)]
pub struct ClusterParams {
    pub nodes: u8,
    pub token_ms: u32,
    pub is_pool: bool,
}

impl ClusterParams {
    /// Each host's name and last address byte, starting with the one that is not a node.
    pub fn hosts(self) -> Vec<(String, u8)> {
        if self.is_pool {
            return [3, 1, 2].map(|id| (format!("san{id}"), STORAGE_OCTET + id)).into();
        }
        [("san1".into(), STORAGE_OCTET)]
            .into_iter()
            .chain(self.names().into_iter().zip(STORAGE_OCTET + 1..))
            .collect()
    }

    fn names(self) -> Vec<String> {
        (1..=self.nodes).map(|id| format!("web{id}")).collect()
    }

    /// Builds one line per node from its ID, its name and the placeholder for its address.
    fn lines(self, line: impl Fn(u8, &str, &str) -> String) -> String {
        let all = (1..).zip(self.names()).map(|(id, name)| line(id, &name, &format!("@WEB{id}@")));
        all.collect::<Vec<_>>().join("\n")
    }
}

/// The file systems that a host has mounted once setup is complete.
pub fn mounts(host: &str) -> &'static [&'static str] {
    match host {
        "san1" | "san2" | "san3" => &[],
        _ if REPLICA_NODES.contains(&host) => &["/srv/www", "/srv/mirror"],
        _ => &["/srv/www"],
    }
}

/// Site-specific settings, as pairs of name and value.
#[derive(Debug)]
pub struct SiteSettings(pub Vec<(String, String)>);

impl SiteSettings {
    pub fn of(params: ClusterParams, subnet: Subnet, password: &str) -> SiteSettings {
        let all =
            params.hosts().into_iter().chain([("site".into(), SITE_OCTET), ("source".into(), SOURCE_OCTET)]);
        let all = all.map(|(name, last)| (name.to_uppercase(), subnet.address(last).to_string()));
        SiteSettings(all.chain([("PASSWORD".into(), password.into())]).collect())
    }

    pub fn fill(&self, text: &str) -> String {
        self.0.iter().fold(text.to_owned(), |text, (name, value)| text.replace(&format!("@{name}@"), value))
    }
}

#[derive(Debug)]
pub struct Step {
    pub title: &'static str,
    pub on: Vec<String>,
    pub action: StepAction,
}

#[derive(Debug)]
pub enum StepAction {
    /// A script for `sh -e`.
    Commands(String),
    /// Copies a secret file from another host.
    Copy { from: &'static str, file: &'static str, to: &'static str },
}

/// The command that writes a secret from standard input to the file `to`.
pub fn install_secret_command(to: &str) -> Vec<&str> {
    vec!["install", "-D", "-m", "600", "/dev/stdin", to]
}

fn file(path: &str, text: &str) -> String {
    format!("cat > {path} <<'EOF'\n{text}\nEOF")
}

fn pool_steps(params: ClusterParams) -> Vec<Step> {
    let step = |title, on: &[&str], text: String| Step {
        title,
        on: on.iter().map(|&name| name.into()).collect(),
        action: StepAction::Commands(text),
    };

    let all = ["san1", "san2", "san3"];
    let ssh =
        "printf '#!/bin/sh\\nexec plinth demo ssh -- \"$@\"\\n' | install /dev/stdin /usr/local/bin/ssh";
    vec![
        step(
            "Give the nodes a disk and a stand-in for ssh",
            &all[..2],
            format!("mkdir -p /srv\ntruncate -s 32G /srv/disk.img\n{ssh}"),
        ),
        step("Start the daemon with its web UI, now and at every boot", &all, daemon_script()),
        step(
            "Create a replicated pool, a host and a volume",
            &all[..1],
            format!(
                "plinth pool create tank --disk /srv/disk.img --peer san2 --witness san3 --address @SITE@ \\\n    \
                 --prefer san1 --iqn {POOL_TARGET} --token {}\n\
                 plinth host create demo --no-chap --initiator {INITIATOR}\n\
                 plinth volume create tank/demo --size 10G --host demo",
                params.token_ms
            ),
        ),
    ]
}

pub fn steps(params: ClusterParams) -> Vec<Step> {
    if params.is_pool {
        return pool_steps(params);
    }

    let nodes = params.names();
    let storage = ["san1".to_owned()];
    let pair = REPLICA_NODES.map(str::to_owned);
    let first = &nodes[..1];
    let all = [&storage[..], &nodes].concat();

    let step = |title, on: &[String], text: &str| Step {
        title,
        on: on.to_vec(),
        action: StepAction::Commands(text.into()),
    };

    let key = |title, on: &[String], to| Step {
        title,
        on: on.to_vec(),
        action: StepAction::Copy { from: "web1", file: "/etc/cluster/key", to },
    };

    let disk = format!("/dev/disk/by-path/ip-@SAN1@:3260-iscsi-{TARGET}-lun");
    let volume = format!(
        "vgcreate -cy data {disk}-2 {disk}-3\nlvcreate -y -L 512M -n www data\n\
         mkfs.gfs2 -O -t demo:www -j {} -J 8 /dev/data/www",
        params.nodes
    );

    vec![
        step(
            "Generate the cluster key, which authenticates the hosts",
            first,
            "mkdir -p /etc/cluster\nplinth keygen",
        ),
        key("Copy the key to the other nodes", &nodes[1..], "/etc/cluster/key"),
        key(
            "Copy the key to the storage host, which fences failed nodes",
            &storage,
            "/etc/cluster/keys/demo",
        ),
        step("Configure an iSCSI target with a quorum disk and two LUNs", &storage, &target_script(params)),
        step("Configure the cluster", &nodes, &cluster_script(params)),
        step("Start the daemon with its web UI, now and at every boot", &all, &daemon_script()),
        step("Join the cluster and log in to the target", &nodes, LOGIN_SCRIPT),
        step("Create a clustered volume group on the LUNs, with a GFS2 file system", first, &volume),
        step("Configure a dual-primary replicated disk on two nodes", &pair, &replica_script()),
        step("Run its initial sync and create a GFS2 file system on it", first, INITIAL_SYNC_SCRIPT),
        step("Configure a web server on each node, and a load balancer", &nodes, &web_script(params)),
        step("Run all of these as cluster services", first, &services_script(params)),
        step(
            "Write a web page on one node, for all nodes to serve",
            first,
            &file("/srv/www/index.html", INDEX_HTML),
        ),
        step("Check that every host is healthy", &all, HEALTH_CHECK_SCRIPT),
    ]
}

fn target_script(params: ClusterParams) -> String {
    let admitted = params.lines(|_, _, address| format!("    initiator-address {address}"));
    let conf = format!(
        "<target {TARGET}>
    backing-store /srv/luns/0-quorum.img
    backing-store /srv/luns/1-data.img
    backing-store /srv/luns/2-data.img
{admitted}
</target>"
    );

    format!(
        "mkdir -p /srv/luns /etc/tgt
truncate -s 1M /srv/luns/0-quorum.img
truncate -s 1G /srv/luns/1-data.img /srv/luns/2-data.img
echo y | mkqdisk -c /srv/luns/0-quorum.img -l demo
{}",
        file("/etc/tgt/targets.conf", &conf)
    )
}

/// The quorum disk has only one vote. If one of four nodes fails, the other three therefore keep quorum without that vote, and need
/// not wait for the quorum disk's election. Fenced nodes no longer count towards the expected votes, so even the last node keeps
/// running.
fn cluster_script(params: ClusterParams) -> String {
    let fence = r#"<fence><method name="storage"><device name="san"/></method></fence>"#;
    let nodes = params.lines(|id, name, _| {
        format!(r#"    <clusternode name="{name}" nodeid="{id}">{fence}</clusternode>"#)
    });
    let token = params.token_ms;
    let tko = (2 * params.token_ms).div_ceil(1000).max(4);
    let conf = format!(
        r#"<?xml version="1.0"?>
<cluster name="demo" config_version="1">
  <totem token="{token}"/>
  <fence_daemon post_join_delay="30"/>
  <quorumd label="demo" votes="1" interval="1" tko="{tko}" allow_kill="0"/>
  <clusternodes>
{nodes}
  </clusternodes>
  <fencedevices><fencedevice name="san" agent="fence_plinth" ipaddr="san1"/></fencedevices>
  <rm no-quorum-policy="freeze" resource-stickiness="100" failure-timeout="15s"/>
</cluster>"#
    );

    format!(
        "{}
mkdir -p /etc/iscsi
[ -s /etc/iscsi/initiatorname.iscsi ] || iscsi-iname -g > /etc/iscsi/initiatorname.iscsi
lvmconf --enable-cluster",
        file("/etc/cluster/cluster.conf", &conf)
    )
}

fn daemon_script() -> String {
    let daemon = format!("plinthd --web 0.0.0.0:{WEB_UI_PORT} --metrics 127.0.0.1:{METRICS_PORT}");
    format!(
        "printf '%s\\n' '@PASSWORD@' | plinth web passwd {USER} --superuser --stdin
[ -s {RC_LOCAL} ] || echo '#!/bin/sh' > {RC_LOCAL}
sed -i '1a {daemon}' {RC_LOCAL}
chmod +x {RC_LOCAL}
{daemon}"
    )
}

const LOGIN_SCRIPT: &str = "cman_tool join -w -q -t 120
iscsiadm -m discovery -t st -p @SAN1@
iscsiadm -m node -p @SAN1@ -o update -n node.startup -v automatic
iscsiadm -m node -p @SAN1@ -o update -n node.plinth.attach -v No
iscsiadm -m node -p @SAN1@ --login";

fn replica_script() -> String {
    let conf = "resource r0 {
    device minor 0; disk /srv/r0.img; meta-disk internal;
    net { allow-two-primaries yes; verify-alg crc32c; connect-int 1; ping-int 1; }
    disk { c-plan-ahead 0; resync-rate 100M; }
    on web1 { address @WEB1@:7789; }
    on web2 { address @WEB2@:7789; }
}";
    format!(
        "truncate -s 64M /srv/r0.img\n{}\ndrbdadm create-md r0\ndrbdadm up r0",
        file("/etc/drbd.conf", conf)
    )
}

const INITIAL_SYNC_SCRIPT: &str = "drbdadm wait-connect r0
drbdadm primary --force r0
drbdsetup wait-sync 0
mkfs.gfs2 -O -t demo:mirror -j 2 -J 8 /dev/drbd0";

/// Uses full NAT, which needs no configuration on the real servers. Here, the real servers are also the directors.
fn web_script(params: ClusterParams) -> String {
    let script = r#"#!/bin/sh
pid=/run/www.pid
runs() { [ -s $pid ] && kill -0 "$(cat $pid)" 2>/dev/null; }
case $1 in
start) runs || plinth demo serve /srv/www --listen 0.0.0.0:8080 --pid-file $pid ;;
stop) while runs; do kill "$(cat $pid)"; sleep 0.1; done; rm -f $pid ;;
status) runs || exit 3 ;;
esac"#;

    let servers = params.lines(|_, _, address| {
        format!("    real_server {address} 8080 {{\n        TCP_CHECK {{ connect_timeout 1 }}\n    }}")
    });

    let conf = format!(
        "virtual_server @SITE@ 80 {{
    protocol TCP
    lvs_sched rr
    lvs_method FNAT
    local_address @SOURCE@
    alpha
    delay_loop 0.5
    retry 0
{servers}
}}"
    );

    format!(
        "mkdir -p /srv/www /srv/mirror /etc/init.d /etc/keepalived\n{}\nchmod +x /etc/init.d/www\n{}\n\
         plinth lvs use /etc/keepalived/keepalived.conf",
        file("/etc/init.d/www", script),
        file("/etc/keepalived/keepalived.conf", &conf)
    )
}

fn services_script(params: ClusterParams) -> String {
    let others = params.names()[REPLICA_NODES.len()..].join(" ");
    let avoids = |clone| format!("pcs -f new constraint location {clone} avoids {others}\n");
    let only_the_pair =
        if others.is_empty() { String::new() } else { avoids("r0-clone") + &avoids("mirror-clone") };
    let create = "pcs -f new resource create";
    let gfs2 = "fstype=gfs2 options=noatime";

    let monitor = "op monitor interval=2s";
    format!(
        r#"cd "$(mktemp -d)"
pcs cluster cib new
{create} files ocf:plinth:Filesystem device=/dev/data/www directory=/srv/www {gfs2} {monitor} --group site
{create} server lsb:www {monitor} --group site
pcs -f new resource clone site interleave=true
{create} director ocf:plinth:LVS --group web
{create} source ocf:plinth:IPaddr2 ip=@SOURCE@ lease=1 {monitor} --group web
{create} address ocf:plinth:IPaddr2 ip=@SITE@ lease=1 {monitor} --group web
pcs -f new constraint location web prefers web1=50
{create} r0 ocf:plinth:drbd drbd_resource=r0 attach_devices=false {monitor} promotable promoted-max=2 clone-max=2
{create} mirror ocf:plinth:Filesystem device=/dev/drbd0 directory=/srv/mirror {gfs2} {monitor} clone clone-max=2 interleave=true
{only_the_pair}pcs -f new constraint colocation add mirror-clone with promoted r0-clone
pcs -f new constraint order promote r0-clone then start mirror-clone
pcs cluster cib-push new --config --wait=120
mountpoint /srv/www"#
    )
}

const INDEX_HTML: &str = "<h1>Hello from {node}</h1>";
const HEALTH_CHECK_SCRIPT: &str = r#"timeout 120 sh -c 'until plinth status >/dev/null; do sleep 0.5; done' || plinth status
# The quorum disk's vote counts only after the nodes have elected its master.
[ ! -e /etc/cluster/cluster.conf ] || timeout 120 sh -c 'until cman_tool status | grep -q "^Quorum device votes"; do sleep 0.5; done'"#;
