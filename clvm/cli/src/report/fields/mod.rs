//! The tables of all report fields.

mod field;
mod lv;
mod pv;
mod relations;
mod segment;
mod vg;

pub use field::{ObjectType, ReportField};

pub fn all() -> impl Iterator<Item = &'static ReportField> {
    [lv::FIELDS, pv::FIELDS, vg::FIELDS, segment::FIELDS, segment::PV_SEGMENT_FIELDS].into_iter().flatten()
}

/// Looks up a field by name. Underscores are optional, and so is the report's `default_prefix`.
pub fn find(name: &str, default_prefix: &str) -> Option<&'static ReportField> {
    let normalize = |name: &str| name.replace('_', "").to_ascii_lowercase();
    let wanted = normalize(name);
    let with_prefix = normalize(&format!("{default_prefix}{name}"));
    all()
        .find(|field| normalize(field.name) == wanted)
        .or_else(|| all().find(|field| normalize(field.name) == with_prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_resolve_by_full_or_abbreviated_name() {
        assert_eq!(find("lv_name", "lv_").unwrap().name, "lv_name");
        assert_eq!(find("name", "vg_").unwrap().name, "vg_name");
        assert_eq!(find("size", "lv_").unwrap().name, "lv_size");
        assert_eq!(find("lvname", "pv_").unwrap().name, "lv_name");
        assert!(find("zork", "vg_").is_none());

        let mut names: Vec<&str> = all().map(|field| field.name).collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]));
    }
}
