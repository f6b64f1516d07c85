use lvs_core::model::vrrp::{Address, GROUP_V4, Instance};
use lvs_core::vrrp::{AddressClaim, VrrpPacket, advert};

use crate::vrrp::lan::{VIP, instance, single_instance_config};

fn encoded_advert(instance: &Instance) -> VrrpPacket {
    advert::write(instance, 100, [10, 0, 0, 1].into(), GROUP_V4.into())
}

#[test]
fn v2_and_v3_adverts_match_the_rfc_wire_format() {
    let v2 = Instance { password: Some(*b"ab\0\0\0\0\0\0"), ..instance(100) };
    let bytes = [0x21, 51, 100, 1, 1, 1, 0x0e, 0x04, 10, 0, 0, 100, b'a', b'b', 0, 0, 0, 0, 0, 0];
    assert_eq!(encoded_advert(&v2).bytes, bytes);

    let v3 = Instance { version: 3, ..instance(100) };
    assert_eq!(encoded_advert(&v3).bytes, [0x31, 51, 100, 1, 0, 100, 0x75, 0x73, 10, 0, 0, 100]);
    assert_eq!(encoded_advert(&Instance { checksum_as_v2: true, ..v3 }).bytes[6..8], [0x60, 0x03]);
}

#[test]
fn each_rejected_advert_reports_its_reason() {
    let local = Instance { password: Some(*b"s3cret\0\0"), ..instance(100) };
    let error_kind = |packet: VrrpPacket| advert::read(&local, &packet).err().map(|error| error.kind);
    let valid_packet = || encoded_advert(&local);
    assert_eq!(error_kind(valid_packet()), None);
    assert_eq!(error_kind(VrrpPacket { ttl: 254, ..valid_packet() }), Some("ttl"));
    assert_eq!(error_kind(VrrpPacket { destination: VIP, ..valid_packet() }), Some("destination"));
    assert_eq!(error_kind(encoded_advert(&instance(100))), Some("authentication"));
    assert_eq!(
        error_kind(encoded_advert(&Instance { password: Some([1; 8]), ..local.clone() })),
        Some("password")
    );
    assert_eq!(error_kind(encoded_advert(&Instance { version: 3, ..local.clone() })), Some("version"));
    assert_eq!(error_kind(encoded_advert(&Instance { advert_ms: 2000, ..local.clone() })), Some("interval"));

    for at in 0..valid_packet().bytes.len() {
        assert_eq!(
            error_kind(VrrpPacket { bytes: valid_packet().bytes[..at].to_vec(), ..valid_packet() }),
            Some("length")
        );

        let mut flipped = valid_packet();
        flipped.bytes[at] ^= 4;
        assert!(error_kind(flipped).is_some(), "byte {at}");
    }

    let v3 = Instance { version: 3, ..instance(100) };
    let other = advert::read(&v3, &encoded_advert(&Instance { checksum_as_v2: true, ..v3.clone() }));
    assert!(other.is_err_and(|error| error.reason.contains("v3_checksum_as_v2")));

    let strict = Instance { peers: vec![[10, 0, 0, 9].into()], checks_source: true, ..instance(100) };
    let unknown_sender = advert::read(&strict, &VrrpPacket { destination: VIP, ..encoded_advert(&strict) });
    assert!(unknown_sender.is_err_and(|error| error.kind == "source"));
}

#[test]
fn address_claims_are_parsed_from_arp_and_neighbour_adverts() {
    let arp = [&[0, 1, 8, 0, 6, 4, 0, 2][..], &[7; 6], &[10, 0, 0, 100], &[0; 10]].concat();
    assert_eq!(AddressClaim::of_arp(&arp), Some(AddressClaim { ip: VIP, mac: [7; 6] }));

    let head = [&[136, 0, 0, 0, 0x20, 0, 0, 0][..], &[9; 16]].concat();
    let with = |options: &[u8]| AddressClaim::of_advertisement(&[&head, options].concat());
    let options = [14, 1, 0, 0, 0, 0, 0, 0, 2, 1, 7, 7, 7, 7, 7, 7];
    assert_eq!(with(&options), Some(AddressClaim { ip: [9; 16].into(), mac: [7; 6] }));
    assert_eq!([with(&[]), with(&[14, 0]), with(&options[..15])], [None; 3]);
}

#[test]
fn conflicting_config_files_are_not_merged() {
    let mut config = single_instance_config(instance(100));
    let second = Instance { name: "W".into(), location: "other:7".into(), ..instance(100) };
    let refused = "other:7: vrrp_instance W: V (file:1) already uses virtual_router_id 51 on eth0";
    assert_eq!(config.merge(single_instance_config(second.clone())).unwrap_err().to_string(), refused);
    assert_eq!(config, single_instance_config(instance(100)));
    assert_eq!(
        config.merge(single_instance_config(Instance {
            addresses: vec![Address::new([9; 16].into())],
            ..second
        })),
        Ok(())
    );
    assert_eq!(config.instances.len(), 2);
}
