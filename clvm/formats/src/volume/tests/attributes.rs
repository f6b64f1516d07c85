//! Checks the attribute letters of every kind of LV against the output of `lvs` from lvm2 2.03.16 without device-mapper.

use crate::metadata::VolumeGroup;
use crate::volume::attributes::{self, LvAttributes, LvRuntimeState};

const ALL_LV_TYPES_VG: &str = include_str!("../../metadata/tests/all_lv_types.vg");
const LVS_OUTPUT: &str = "
cached Cwi-XXC---
cached_corig owi-XXC---
cp Cwi-XXC---
cp_cdata Cwi-XX----
cp_cmeta ewi-XX----
err vwi-XXv---
ext ori-XX----
lin owl-XXs---
lvol0_pmspare ewi-XX----
mir mwi-XXm---
mir_mimage_0 Iwi-XXm---
mir_mimage_1 Iwi-XXm---
mir_mlog lwi-XXm---
pool twi-XXtz--
pool_tdata Twi-XX----
pool_tmeta ewi-XX----
r0 rwi-XXr-X-
r0_rimage_0 Iwi-XXr-X-
r1 rwi-XXr-X-
r1_rimage_0 Iwi-XXr-X-
r1_rmeta_1 ewi-XXr-X-
r5 rwi-XXr-X-
r5_rimage_2 Iwi-XXr-X-
r5_rmeta_0 ewi-XXr-X-
snap swi-XXs---
str -rimXX----
thin1 Vwi-XXtz--
thin2 Vwi-XXtz-k
thin3 Vwi-XXtz--
";

#[test]
fn attribute_strings_match_lvm2() {
    let (group, _) = VolumeGroup::parse(ALL_LV_TYPES_VG).unwrap();
    let letters = LvAttributes::of(&group);

    for line in LVS_OUTPUT.trim().lines() {
        let (name, expected) = line.split_once(' ').unwrap();
        assert_eq!(letters.lv(group.lv(name).unwrap(), LvRuntimeState::UNKNOWN), expected, "{name}");
    }

    assert_eq!(
        (attributes::group(&group).as_str(), attributes::pv(&group.pvs[0]).as_str()),
        ("wz--a-", "a--")
    );

    let lin = group.lv("lin").unwrap();
    assert_eq!(letters.lv(lin, LvRuntimeState::active(true)), "owl-aos---");
}
