//! Tests profiles and `fullreport`.

use super::*;

#[test]
fn profiles_override_lvm_conf_and_only_for_their_own_settings() {
    let host = TestHost::with_vg(1, &[]);
    for (name, text) in [
        ("terse", "report { headings = 0 vgs_cols = \"vg_name\" }"),
        ("fast", "allocation { thin_pool_zero = 0 thin_pool_chunk_size = 256 }"),
        ("wide", "allocation { thin_pool_chunk_size = 1024 }"),
    ] {
        host.test_dir.write_file(&format!("/etc/lvm/profile/{name}.profile"), text);
    }

    assert_eq!(host.run_ok("vgs --profile terse").trim(), "vg");
    assert_eq!(host.run_ok("vgs --commandprofile terse --config report/vgs_cols=\"pv_count\"").trim(), "1");

    host.assert_refused("vgs --profile fast", "customizable by metadata profile only, not command profile");
    host.assert_refused("vgchange --profile terse vg", "Ignoring invalid metadata profile terse");
    host.assert_refused("vgs --profile ../lvm", "Failed to apply command profile");
    host.succeeds("vgchange --profile fast vg");
    host.succeeds("lvcreate -an -l4 -T vg/inherits");
    host.succeeds("lvcreate -an -l4 -T vg/own --metadataprofile wide");
    assert_eq!(
        host.report("lvs --binary -o lv_name,chunk_size,zero,lv_profile,vg_profile"),
        "inherits 0.25 0 fast own 1.00 1 wide fast"
    );

    host.succeeds("lvchange --detachprofile vg/own");
    assert_eq!(host.report("lvs -o lv_profile"), "");
}

#[test]
fn fullreport_has_five_subreports_for_each_group_and_for_orphans() {
    let host = TestHost::with_vg(
        2,
        &["vgreduce vg %1", "lvcreate -an -l2 -n home vg", "lvcreate -an -l1 -n work vg"],
    );

    let text = host.run_ok("fullreport --reportformat json --configreport lv -o lv_name -S lv_size>1m --configreport vg -o vg_name");
    let json: Value = serde_json::from_str(&text).unwrap();
    let [group, orphans] = &json["report"].as_array().unwrap()[..] else { panic!("{text}") };
    assert_eq!((&group["vg"], &group["lv"]), (&json!([{"vg_name": "vg"}]), &json!([{"lv_name": "home"}])));
    assert_eq!(["pv", "pvseg", "seg"].map(|key| group[key].as_array().unwrap().len()), [1, 3, 2]);
    assert_eq!((&orphans["pv"][0]["pv_name"], &orphans["vg"]), (&json!("/disks/1"), &json!([])));

    host.assert_refused("fullreport -o lv_name", "not allowed in the vg subreport");
}
