//! Fuzzes open-iscsi's records and configuration. Any file must either be parsed or be rejected with a line number, and written
//! records must round-trip.

use initiator_core::records::{
    DiscoveryRecord, IfaceRecord, InitiatorName, IscsidConf, NodeRecord, Record, ShowOptions,
};

use crate::FuzzTarget;

/// The input is the text of a file.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "node-records",
    description: "open-iscsi's records and iscsid.conf",
    input_bytes_max: 4096,
    run,
};

fn run(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    assert_round_trips::<NodeRecord>(&text);
    assert_round_trips::<DiscoveryRecord>(&text);
    assert_round_trips::<IfaceRecord>(&text);

    let _ = IscsidConf::parse(&text);
    if let Ok(names) = InitiatorName::parse(&text)
        && !names.name.is_empty()
    {
        assert_eq!(InitiatorName::parse(&names.write()), Ok(names));
    }
}

/// Checks that a written record parses and is written again identically. Only the text can be compared, because writing omits the
/// fields of an interface's other address family, as open-iscsi does.
fn assert_round_trips<R: Record>(text: &str) {
    let Ok(record) = R::parse(text) else { return };
    let written = record.write();
    match R::parse(&written) {
        Ok(again) => assert_eq!(again.write(), written),
        Err(e) => panic!("cannot parse the written record: {e}\n{written}"),
    }

    assert!(record.show(ShowOptions::default()).ends_with("# END RECORD\n"));
}
