//! Tests Plinth's VRRP with Debian's keepalived as the other router. Both use the same configuration format.

mod lan;
mod routers;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lvs_core::model::vrrp::VrrpState;
use rustix::process::Signal;
use testkit::wait::until;

use self::lan::RouterKind::{self, Plinth, Stock};
use self::lan::WAIT_TIMEOUT;
use self::routers::{RouterPair, signal};
use crate::case_group::CaseGroup;

const V4: &str = "10.9.0.100";
const V6: &str = "fd09::100";
const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 100));
/// Timing for cases that only wait for expected events.
const FAST_TIMING: &str = "version 3; advert_int 0.2";
/// Timing for cases in which the address must not move, even on a busy host.
const STEADY_TIMING: &str = "version 3; advert_int 1";
const PASSWORD: &str = "authentication {; auth_type PASS; auth_pass longer-than-eight; }";
const ADVERT_FILTER: &str = "ip protocol 112";

type Case = fn(&mut RouterPair) -> Result<()>;

const CASES: &[(&str, Case)] = &[
    ("v2_with_password_fails_over", |pair| fails_over_in_both_directions(pair, V4, PASSWORD)),
    ("v3_fails_over", |pair| fails_over_in_both_directions(pair, V4, FAST_TIMING)),
    ("ipv6_fails_over", |pair| fails_over_in_both_directions(pair, V6, FAST_TIMING)),
    ("unicast_fails_over", |pair| {
        fails_over_in_both_directions(pair, V4, &format!("{FAST_TIMING}; {}", unicast("10.9.0.")))
    }),
    ("unicast_ipv6_fails_over", |pair| {
        fails_over_in_both_directions(pair, V6, &format!("{FAST_TIMING}; {}", unicast("fd09::")))
    }),
    ("virtual_mac_fails_over", |pair| {
        fails_over_in_both_directions(pair, V4, &format!("{FAST_TIMING}; use_vmac"))
    }),
    ("sync_group_follows_a_tracked_file", sync_group_follows_file),
    ("wrong_password_is_logged_once", wrong_password),
    ("address_moves_after_freeze_kill_or_link_loss", address_moves_after_failures),
    ("second_owner_is_reported", second_owner_is_reported),
    ("client_follows_after_a_partition", client_follows_after_partition),
    ("nopreempt_ignores_a_restart", nopreempt_ignores_restart),
    ("nopreempt_ignores_weights_but_not_faults", nopreempt_ignores_weights),
    ("reload_keeps_running_instances", reload),
];

/// Registers the cases.
pub fn register(round: &mut CaseGroup<'_, '_>) {
    for (name, case) in CASES {
        round.add(&format!("vrrp_{name}"), move || {
            let mut pair = RouterPair::create(&routers::keepalived()?)?;
            case(&mut pair).with_context(|| pair.logs())
        });
    }
}

fn unicast(network: &str) -> String {
    format!("unicast_src_ip {network}OWN; check_unicast_src; unicast_peer {{; {network}PEER; }}")
}

/// Returns a `vrrp_instance` block. In `more`, `;` separates lines.
fn instance(id: u8, vip: &str, priority: u8, more: &str) -> String {
    let lines = format!(
        "vrrp_instance V{id} {{; state BACKUP; interface eth0; virtual_router_id {id}; priority {priority}; {more}; \
         virtual_ipaddress {{; {vip}; }}; }};"
    );
    lines.replace(';', "\n")
}

fn ipv4_instance(priority: u8, more: &str) -> String {
    instance(51, V4, priority, more)
}

fn fails_over_in_both_directions(pair: &mut RouterPair, vip: &str, more: &str) -> Result<()> {
    let ours = |priority| instance(51, vip, priority, &more.replace("OWN", "1").replace("PEER", "2"));
    let stock = instance(51, vip, 100, &more.replace("OWN", "2").replace("PEER", "1"));
    let vip = vip.parse()?;
    pair.start_keepalived(&stock)?;
    pair.lan.wait_until_served_by(vip, Stock)?;
    pair.configure_plinth(&ours(150))?;
    pair.lan.wait_until_served_by(vip, Plinth).context("Plinth preempts")?;
    pair.configure_plinth(&ours(50))?;
    pair.lan.wait_until_served_by(vip, Stock).context("keepalived preempts")?;

    let view =
        pair.until("an advert from keepalived", |view| view.master.is_some_and(|one| one.priority == 100))?;
    ensure!(view.counters.refused.is_empty(), "{view:?}");

    pair.stop_keepalived();
    pair.lan.wait_until_served_by(vip, Plinth).context("keepalived has stopped")?;
    pair.node.stop()?;
    ensure!(pair.lan.owners(vip)?.is_empty(), "the stopped daemon left its address behind");

    Ok(())
}

fn sync_group_follows_file(pair: &mut RouterPair) -> Result<()> {
    let both = |priority, more: &str| {
        "vrrp_sync_group G {\ngroup {\nV51\nV52\n}\n}\n".to_owned()
            + &instance(51, V4, priority, &format!("{FAST_TIMING}; {more}"))
            + &instance(52, V6, priority, FAST_TIMING)
    };

    let switch = pair.path("maintenance");
    let tracked = format!("track_file off {{\nfile {}\nweight 0\n}}\n", switch.display());
    pair.configure_plinth(&(tracked + &both(150, "track_file {; off; }")))?;
    pair.start_keepalived(&both(100, ""))?;

    for (number, side) in [("0", Plinth), ("1", Stock), ("0", Plinth)] {
        std::fs::write(&switch, number)?;
        pair.lan.wait_until_served_by(VIP, side)?;
        pair.lan.wait_until_served_by(V6.parse()?, side)?;
    }
    Ok(())
}

fn wrong_password(pair: &mut RouterPair) -> Result<()> {
    pair.start_keepalived(&ipv4_instance(100, PASSWORD))?;
    pair.configure_plinth(&ipv4_instance(150, &PASSWORD.replace("longer", "wrong")))?;

    let view =
        pair.until("three rejected adverts", |view| view.counters.refused.get("password") >= Some(&3))?;
    let message = "rejected an advert from 10.9.0.2: its auth_pass does not match";
    ensure!(view.problems.iter().any(|one| one == message) && pair.logged(message)? == 1, "{view:?}");

    Ok(())
}

fn address_moves_after_failures(pair: &mut RouterPair) -> Result<()> {
    pair.configure_plinth(&ipv4_instance(150, FAST_TIMING))?;
    pair.start_keepalived(&ipv4_instance(100, FAST_TIMING))?;
    pair.lan.wait_until_served_by(VIP, Plinth)?;
    pair.lan.cable(Plinth, false)?;
    pair.lan.wait_until_served_by(VIP, Stock).context("link down")?;
    pair.lan.cable(Plinth, true)?;
    pair.lan.wait_until_served_by(VIP, Plinth).context("link restored")?;
    signal(pair.node.pid()?, Signal::STOP)?;

    let frozen = pair.lan.wait_until_served_by(VIP, Stock);
    signal(pair.node.pid()?, Signal::CONT)?;
    frozen.context("frozen")?;
    pair.lan.wait_until_served_by(VIP, Plinth).context("thawed")?;
    pair.node.kill()?;
    pair.lan.wait_until_served_by(VIP, Stock).context("killed")?;
    pair.node.launch()?;

    pair.lan.wait_until_served_by(VIP, Plinth).context("restarted")
}

fn second_owner_is_reported(pair: &mut RouterPair) -> Result<()> {
    pair.configure_plinth(&ipv4_instance(150, FAST_TIMING))?;
    pair.start_keepalived(&ipv4_instance(100, FAST_TIMING))?;
    pair.lan.wait_until_served_by(VIP, Plinth)?;
    pair.lan.drop_packets(&[&format!("iifname port1 {ADVERT_FILTER}")])?;
    pair.lan.wait_for_owners(VIP, &[Plinth, Stock])?;
    let has = |view: &lvs_core::model::vrrp::VrrpInstanceView, message| {
        view.problems.iter().any(|one| one.contains(message))
    };
    pair.until("the other master is reported", |view| {
        has(view, "lower-ranked router 10.9.0.2 was also master")
    })?;
    pair.lan.drop_packets(&[])?;
    pair.lan.wait_until_served_by(VIP, Plinth)?;

    let before =
        pair.until("Plinth is master", |view| view.state == VrrpState::Master)?.counters.address_conflicts;
    pair.lan.drop_packets(&[ADVERT_FILTER])?;
    let message = "10.9.0.100 is also claimed by 02:00:00:00:00:02 on eth0";
    pair.until("ARP reveals the second owner", |view| {
        view.counters.address_conflicts > before && has(view, message)
    })?;
    ensure!(pair.logged(message)? == 1, "the second owner was not logged exactly once");
    pair.lan.wait_until_reached(VIP, Plinth).context("Plinth answers the other router's announcement")
}

/// Checks that the client returns to the winning router when a partition heals. During the partition, the losing router announced the
/// address last, and the winner did not receive that announcement. Periodic announcements are disabled.
fn client_follows_after_partition(pair: &mut RouterPair) -> Result<()> {
    let more =
        format!("{FAST_TIMING}; garp_master_delay 0; garp_lower_prio_delay 0; garp_master_refresh 3600");

    // Without this option, keepalived steps down without sending an advert.
    pair.start_keepalived(&ipv4_instance(100, &format!("{more}; higher_prio_send_advert true")))?;
    let rounds: [(u8, RouterKind, RouterKind); 2] = [(150, Plinth, Stock), (50, Stock, Plinth)];
    for (priority, winner, loser) in rounds {
        pair.configure_plinth(&ipv4_instance(priority, &more))?;
        for _ in 0..2 {
            // A delayed announcement from the winner may arrive after the loser's. In that case, partition again.
            until(WAIT_TIMEOUT, "the client follows the losing router", || {
                pair.lan.wait_until_served_by(VIP, winner)?;
                pair.lan.drop_packets(&["iifname port1 oifname port2", "iifname port2 oifname port1"])?;
                pair.lan.wait_for_owners(VIP, &[Plinth, Stock])?;

                let reached = pair.lan.reached_router(VIP, Duration::from_millis(300))?;
                pair.lan.drop_packets(&[])?;
                Ok((reached == Some(loser)).then_some(()))
            })?;
        }

        pair.lan.wait_until_served_by(VIP, winner)?;
    }

    Ok(())
}

fn nopreempt_ignores_restart(pair: &mut RouterPair) -> Result<()> {
    let more = format!("{STEADY_TIMING}; nopreempt");
    pair.start_keepalived(&ipv4_instance(100, &more))?;
    pair.lan.wait_until_served_by(VIP, Stock)?;
    pair.configure_plinth(&ipv4_instance(150, &more))?;

    for _ in 0..2 {
        pair.node.stop()?;
        pair.node.launch()?;

        let view =
            pair.until("Plinth could have preempted", |view| view.since_ms > 4000 && view.master.is_some())?;
        ensure!(view.state == VrrpState::Backup && view.counters.sent == 0, "{view:?}");
        ensure!(view.reasons.concat().contains("nopreempt"), "{view:?}");
    }

    ensure!(pair.logged("V51: MASTER")? == 0 && pair.lan.owners(VIP)? == [Stock], "the address has moved");
    Ok(())
}

fn nopreempt_ignores_weights(pair: &mut RouterPair) -> Result<()> {
    let more = format!("{STEADY_TIMING}; nopreempt");
    let broken = pair.path("broken");
    let with = |weight: i32| {
        let test = format!("script \"/usr/bin/test ! -e {}\"", broken.display());
        format!("vrrp_script api {{\n{test}\ntimeout 60\nweight {weight}\n}}\n")
            + &ipv4_instance(150, &format!("{more}; track_script {{; api; }}"))
    };

    pair.configure_plinth(&with(-60))?;
    pair.lan.wait_until_served_by(VIP, Plinth)?;
    pair.start_keepalived(&ipv4_instance(100, &more))?;
    std::fs::write(&broken, "")?;

    let sent = pair.until("the weight takes effect", |view| view.effective_priority == 90)?.counters.sent;
    pair.until("keepalived could have preempted", |view| view.counters.sent > sent + 4)?;

    let explanation = pair.node.plinth(&["balancer", "explain", "V51"])?.success()?.stdout;
    ensure!(
        explanation.contains("script api is failing") && explanation.contains("nopreempt"),
        "{explanation}"
    );
    ensure!(pair.lan.owners(VIP)? == [Plinth], "the address has moved");

    pair.configure_plinth(&with(0))?;
    pair.lan.wait_until_served_by(VIP, Stock)?;
    pair.until("the instance is in the fault state", |view| view.state == VrrpState::Fault).map(drop)
}

fn reload(pair: &mut RouterPair) -> Result<()> {
    let vip = |id: u8| IpAddr::from([10, 9, 0, 100 + id]);
    let all = |count: u8, priority| -> String {
        (1..=count).map(|id| instance(id, &format!("{}/24", vip(id)), priority, STEADY_TIMING)).collect()
    };

    pair.configure_plinth(&all(20, 150))?;
    (1..=20).try_for_each(|id| pair.lan.wait_until_served_by(vip(id), Plinth))?;
    pair.start_keepalived(&all(20, 100))?;

    let seen = pair.path("addresses");
    let _monitor = pair.node.command("ip").args(["-4", "monitor", "address"]).background(&seen)?;
    until(WAIT_TIMEOUT, "a renewal is seen", || Ok((seen.metadata()?.len() > 0).then_some(())))?;

    let service = "virtual_server 10.9.0.101 80 {\nlb_algo rr\nlb_kind DR\nprotocol TCP\n\
                   real_server 10.9.0.3 80 {\nweight 1\n}\n}\n";
    pair.configure_plinth(&(all(21, 150) + service))?;
    pair.lan.wait_until_served_by(vip(21), Plinth)?;

    for id in 1..=20 {
        ensure!(
            pair.lan.reached_router(vip(id), WAIT_TIMEOUT)? == Some(Plinth),
            "{} is not reached",
            vip(id)
        );
    }

    let seen = std::fs::read_to_string(seen)?;
    let views = pair.views()?;
    ensure!(!seen.contains("Deleted"), "an address was deleted:\n{seen}");

    let is_untouched = |view: &lvs_core::model::vrrp::VrrpInstanceView| {
        view.counters.became_master == 1 && view.counters.received == 0
    };
    ensure!(views.len() == 21 && views.iter().all(is_untouched), "{views:?}");

    Ok(())
}
