//! Tests of volume groups on a LUN that two of three nodes have imported: failover, shared groups and loss of quorum.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use interop::star_network::{Host, pairs_between};
use interop::target::sparse_file;
use testkit::wait::until;

use super::ClusterEnv;
use super::fixture::{ClusterSpec, Member, TestCluster, WAIT_TIMEOUT};
use super::replicated_volumes::assert_refused;
use super::storage_server::{DATA_IQN, StorageServer};

const NODES: [u8; 3] = [1, 2, 3];
/// The number of changes that each of two nodes makes concurrently.
const CONCURRENT_CHANGES: u32 = 10;

/// Gives each node a system ID and a private disk.
fn write_lvm_conf(dir: &Path) -> Result<()> {
    for id in NODES {
        let etc = dir.join(format!("{id}/root/etc/lvm"));
        let disks = dir.join(format!("{id}/disks"));
        [&etc, &disks].into_iter().try_for_each(std::fs::create_dir_all)?;
        sparse_file(&disks.join("own"), 16 << 20)?;

        let conf = format!(
            "devices {{ scan = [ \"{}\" ] }}\nglobal {{ system_id_source = \"lvmlocal\" }}\nlocal {{ system_id = \"web{id}\" }}\n",
            disks.display()
        );

        std::fs::write(etc.join("lvm.conf"), conf)?;
    }
    Ok(())
}

/// Whether a node has a device for `volume`.
fn has_volume(member: &Member, volume: &str) -> Result<bool> {
    Ok(member.ok("plinth devices")?.contains(&format!("/dev/{volume}")))
}

fn assert_active_on(cluster: &TestCluster<'_>, volume: &str, expected: &[u8]) -> Result<()> {
    let mut found = Vec::new();
    for member in &cluster.members {
        found.extend(has_volume(member, volume)?.then_some(member.id));
    }

    ensure!(found == expected, "{volume} is active on {found:?}, expected {expected:?}");
    Ok(())
}

/// In a volume group without locks or an owner, a volume that is in use on one node is refused on the other.
fn group_without_locks(cluster: &TestCluster<'_>, lun: &str) -> Result<()> {
    let one = cluster.member(1);
    let two = cluster.member(2);
    one.ok(&format!("vgcreate --systemid= -s 1M ha {lun}"))?;
    one.ok("lvcreate -y -l2 -n data ha")?;
    one.ok("lvcreate -y -T -l4 -V 8M -n thin ha/pool")?;
    one.ok("lvcreate -an -V 8M -n other --thinpool ha/pool")?;

    for command in ["lvchange -ay ha/data", "lvchange -ay ha/other", "lvremove -f ha/data", "vgchange -cy ha"]
    {
        assert_refused(two, command, "in use on node 1")?;
    }

    one.ok("lvchange -an ha/data")?;
    two.ok("lvchange -ay ha/data")?;
    assert_refused(one, "vgchange -ay ha", "ha/data is in use on node 2")?;

    two.ok("vgchange -an ha")?;
    one.ok("lvremove -f ha/pool")?;

    refusal_names_commands_that_share_the_group(cluster)
}

fn refusal_names_commands_that_share_the_group(cluster: &TestCluster<'_>) -> Result<()> {
    let one = cluster.member(1);
    let two = cluster.member(2);
    one.ok("vgchange -ay ha")?;

    for advice in ["`vgchange -an ha` on every node", "`vgchange -cy ha && vgchange -ay ha` on one"] {
        assert_refused(two, "vgchange -ay ha", advice)?;
    }

    one.ok("vgchange -an ha")?;
    two.ok("vgchange -cy ha")?;
    two.ok("vgchange -ay ha")?;
    assert_active_on(cluster, "ha/data", &[1, 2])?;

    one.ok("vgchange -an ha")?;
    one.ok("vgchange -cn --yes ha")?;
    one.ok("vgchange --systemid= --yes ha").map(drop)
}

/// Both nodes change the volume group `ha` concurrently. The loser of a race gets an error, and the winner's change is preserved.
fn concurrent_changes(cluster: &TestCluster<'_>) -> Result<()> {
    let add_tags = |member: &Member| {
        let mut added = Vec::new();
        for tag in (0..CONCURRENT_CHANGES).map(|n| format!("t{}{n}", member.id)) {
            let output = member.run(&format!("vgchange --addtag {tag} ha"))?;
            ensure!(
                output.ok() || output.stderr.contains("but the change is based on seqno"),
                "{tag}: {}",
                output.text()
            );

            added.extend(output.ok().then_some(tag));
        }

        Ok(added)
    };

    let added = std::thread::scope(|scope| {
        let other = scope.spawn(|| add_tags(cluster.member(2)));
        let own = add_tags(cluster.member(1));
        anyhow::Ok([own?, other.join().ok().context("a thread panicked")??].concat())
    })?;

    let tags = cluster.member(1).ok("vgs --noheadings -o vg_tags ha")?;
    let mut tags: Vec<&str> = tags.trim().split(',').collect();
    tags.sort_unstable();
    ensure!(tags == added, "{added:?} were added, and the group has {tags:?}");

    Ok(())
}

/// The owner dies and the other node takes over the volume group. The former owner must not reactivate it after rejoining.
fn volume_group_fails_over(cluster: &mut TestCluster<'_>) -> Result<()> {
    let one = cluster.member(1);
    let two = cluster.member(2);
    one.ok("vgchange --systemid web1 ha")?;
    one.ok("vgchange -ay ha")?;
    assert_refused(one, "vgchange -y --systemid web2 ha", "must be deactivated")?;
    assert_refused(two, "vgchange -ay ha", "system ID web1")?;

    two.ok("pvscan --cache -aay")?;
    assert_active_on(cluster, "ha/data", &[1])?;

    cluster.kill(1)?;
    cluster.wait_until_settled(&[2, 3])?;

    let two = cluster.member(2);
    two.ok("vgchange -y --config local/extra_system_ids=[\"web1\"] --systemid web2 ha")?;
    two.ok("vgchange -ay ha")?;

    let since = cluster.timeline.mark("web2 has taken over the volume group");
    cluster.launch(1)?;
    cluster.wait_until_settled(&NODES)?;

    let one = cluster.member(1);
    let two = cluster.member(2);
    one.wait_for_log(
        since,
        &["cannot reactivate the volume yet", "vg=ha lv=data ", "its system ID is web2"],
    )?;
    assert_refused(one, "vgchange -ay ha", "system ID web2")?;
    assert_active_on(cluster, "ha/data", &[2])?;

    one.ok("vgchange -an ha")?;
    two.ok("vgremove -f ha").map(drop)
}

/// The third node cannot see the volume group, and has a local group and volume with the same names.
fn group_not_visible_to_all(cluster: &TestCluster<'_>, dir: &Path, lun: &str) -> Result<()> {
    let one = cluster.member(1);
    let two = cluster.member(2);
    let three = cluster.member(3);
    let own = |id: u8| dir.join(format!("{id}/disks/own")).display().to_string();

    three.ok(&format!("vgcreate -s 1M vg {}", own(3)))?;
    three.ok("lvcreate -an -l1 -n data vg")?;
    one.ok(&format!("vgcreate -cy -s 1M vg {lun}"))?;
    one.ok("lvcreate -y -l2 -n data vg")?;
    assert_active_on(cluster, "vg/data", &[1, 2])?;

    three.ok("lvchange -ay vg/data")?;
    two.ok("lvextend -l +1 vg/data")?;
    two.ok("lvchange -an vg/data")?;
    assert_active_on(cluster, "vg/data", &[3])?;

    three.ok("vgremove -f vg")?;

    // Add a PV that only one node can see.
    one.ok("lvchange -ay vg/data")?;
    one.ok(&format!("vgextend vg {}", own(1)))?;

    let output = one.run(&format!("lvextend -l +1 vg/data {}", own(1)))?;
    ensure!(output.ok() && output.stderr.contains("node 2: vg/data now uses PV"), "{}", output.text());

    one.ok("lvchange -an vg/data")?;
    one.ok("lvreduce -f -l -1 vg/data")?;
    one.ok(&format!("vgreduce vg {}", own(1))).map(drop)
}

/// On a node outside the cluster, a command fails with "not in a cluster". It succeeds as soon as the node has quorum.
fn just_joined(cluster: &TestCluster<'_>, dir: &Path) -> Result<()> {
    let three = cluster.member(3);
    let create = format!("vgcreate -cy -s 1M own {}", dir.join("3/disks/own").display());
    three.ok("cman_tool leave")?;
    assert_refused(three, &create, "not in a cluster")?;

    three.ok("cman_tool join -w -q")?;
    three.ok(&create)?;
    three.ok("lvcreate -y -l1 -n data own")?;
    three.ok("vgremove -f own")?;

    cluster.wait_until_settled(&NODES)
}

/// Starts the `clvmd` and `lvmlockd` processes that Pacemaker's LVM-activate looks for, with the command lines that their resource
/// agents use. Both processes run only while the node is a cluster member.
fn placeholder_daemons(cluster: &TestCluster<'_>) -> Result<()> {
    let three = cluster.member(3);
    let run = three.node.root().join("run");
    let lvmlockd = format!(
        "lvmlockd -p {}/lvmlockd.pid -s /run/lvm/lvmlockd.socket -S warning -A 1 -g dlm",
        run.display()
    );

    let files = ["clvmd", "lvmlockd"].map(|name| (name, run.join(format!("{name}.pid"))));
    for (command, (name, file)) in ["clvmd -T90 -d0", &lvmlockd].into_iter().zip(&files) {
        three.ok(command)?;
        let process_name =
            std::fs::read_to_string(format!("/proc/{}/comm", std::fs::read_to_string(file)?.trim()))?;
        ensure!(process_name.trim() == *name, "pgrep would find {name} as {process_name}");
    }

    three.ok("cman_tool leave")?;
    until(WAIT_TIMEOUT, "both processes have exited", || {
        Ok(files.iter().all(|(_, file)| !file.exists()).then_some(()))
    })?;

    let refused = three.run("clvmd")?;
    ensure!(refused.code == Some(1) && refused.stderr.contains("not in a cluster"), "{}", refused.text());

    three.ok("cman_tool join -w -q")?;
    cluster.wait_until_settled(&NODES)
}

/// Asserts the kind of volume group that LVM-activate would detect.
fn assert_group_kind(member: &Member, kind: &str) -> Result<()> {
    let output = member.ok(
        "vgs --foreign --nolocking --noheadings --nameprefixes --rows --config report/compact_output=0 -o \
         name,clustered,lock_type,systemid,tags vg",
    )?;

    ensure!(output.contains(kind), "{kind} not found in:\n{output}");
    Ok(())
}

/// As with lvmlockd, each node decides for itself which volumes are active on it.
fn per_node_activation(cluster: &TestCluster<'_>) -> Result<()> {
    let one = cluster.member(1);
    let two = cluster.member(2);
    assert_group_kind(one, "LVM2_VG_CLUSTERED='clustered'")?;

    one.ok("vgchange -cn --locktype dlm vg")?;
    assert_group_kind(one, "LVM2_VG_LOCK_TYPE='dlm'")?;

    [one, two].iter().try_for_each(|member| member.ok("vgchange --lockstart vg").map(drop))?;
    one.ok("lvchange -ay vg/data")?;
    assert_refused(two, "lvchange -asy vg/data", "in use on node 1")?;

    [one, two].iter().try_for_each(|member| member.ok("lvchange -asy vg/data").map(drop))?;
    assert_refused(two, "vgchange --lockstop vg", "must be deactivated")?;

    two.ok("lvchange -an vg/data")?;
    two.ok("vgchange --lockstop vg")?;
    assert_active_on(cluster, "vg/data", &[1])
}

/// Node 1 is cut off and cannot be fenced. It must refuse changes with a reason, but can still report and deactivate.
fn without_quorum(cluster: &TestCluster<'_>) -> Result<()> {
    let one = cluster.member(1);
    cluster.set_fence_device_works(false)?;
    cluster.drop_traffic("web1 is cut off", &pairs_between(&[Host(1)], &[Host(2), Host(3)]))?;
    until(WAIT_TIMEOUT, "web1 has no quorum", || {
        Ok(one.status()?.filter(|status| !status.cluster.quorum.quorate))
    })?;

    for command in
        ["lvcreate -an -l1 vg", "lvextend -l +1 vg/data", "lvchange -aey vg/data", "vgremove -f vg"]
    {
        assert_refused(one, command, "no quorum")?;
    }

    ensure!(
        one.ok("lvs --noheadings -o lv_name vg")?.trim() == "data",
        "the volume group changed without quorum"
    );

    one.ok("lvchange -an vg/data")?;
    assert_active_on(cluster, "vg/data", &[])?;

    cluster.set_fence_device_works(true)?;
    cluster.heal()?;
    cluster.wait_until_settled(&NODES)?;

    cluster.member(2).ok("lvchange -aey vg/data").map(drop)
}

/// Runs all checks of volume group failover.
pub fn all(env: &ClusterEnv) -> Result<()> {
    let dir = env.scratch.at().join("failover");
    write_lvm_conf(&dir)?;

    let _storage = env.storage("san")?;
    let mut cluster = env.cluster("failover", &ClusterSpec::with_short_token(3))?;
    cluster.wait_until_settled(&NODES)?;

    for id in [1, 2] {
        StorageServer::import(cluster.member(id), DATA_IQN, false)?;
    }

    let devices = cluster.member(1).ok("plinth devices")?;
    let lun =
        devices.split_whitespace().find(|word| word.starts_with("/dev/disk/by-id/")).context("no LUN")?;
    group_without_locks(&cluster, lun).context("a group without locks")?;
    concurrent_changes(&cluster).context("concurrent changes")?;
    volume_group_fails_over(&mut cluster).context("a takeover")?;
    group_not_visible_to_all(&cluster, &dir, lun).context("a group that one node does not see")?;
    just_joined(&cluster, &dir).context("a node that has just joined")?;
    placeholder_daemons(&cluster).context("clvmd and lvmlockd")?;
    per_node_activation(&cluster).context("a shared group")?;

    without_quorum(&cluster).context("without quorum")
}
