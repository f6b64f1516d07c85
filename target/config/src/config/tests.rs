use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use proptest::prelude::*;

use super::model::{GLOBAL_OPTIONS, LUN_OPTIONS, TARGET_OPTIONS};
use super::*;
use crate::lun_params::LUN_DIRECTIVES;

struct MemoryFiles(BTreeMap<PathBuf, Vec<u8>>);

impl MemoryFiles {
    fn new(files: &[(&str, &str)]) -> Self {
        MemoryFiles(files.iter().map(|(n, t)| (PathBuf::from(n), t.as_bytes().to_vec())).collect())
    }
}

impl ConfigFileSource for MemoryFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.0.get(path).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.0.keys().any(|k| k != path && k.starts_with(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let below = self.0.keys().filter_map(|k| k.strip_prefix(dir).ok()?.components().next());
        Ok(below.map(|c| c.as_os_str().to_string_lossy().into_owned()).collect())
    }
}

fn read(text: &str) -> Result<TargetsConf, String> {
    load(Path::new("/c"), &MemoryFiles::new(&[("/c", text)])).map(|l| l.conf).map_err(|e| e.to_string())
}

/// Returns the error for the whole file, or for its first rejected target.
fn error(text: &str) -> String {
    match read(text) {
        Ok(conf) => conf.refused.values().next().expect(text).to_string(),
        Err(e) => e,
    }
}

#[test]
fn comments_continuations_and_quoted_values_are_parsed() {
    let e = error(
        "# a comment
default-driver = iscsi   # another
/* and
   another */
include /d/none*.conf
<target iqn.a>
    backing-store \\
        /dev/b
    \"\"
</target>",
    );

    assert_eq!(e, "/c:9: missing value for \"\"");
    let conf = read(
        "incomingdiscoveryuser \"u p\\#w\"\n<target \"iqn.a\">\nvendor_id \"My Vendor\"\n backing-store=/x /* c */\n</target>\n<target iqn.b/>",
    )
    .unwrap();

    assert_eq!(conf.incoming_discovery[0].password, "p#w");
    let a = &conf.targets["iqn.a"];
    assert_eq!((a.stores[0].path.as_str(), a.stores[0].parameter("vendor_id")), ("/x", Some("My Vendor")));
    assert!(conf.targets["iqn.b"].stores.is_empty());

    let conf = read("account bob a  b\noutgoingdiscoveryuser bob").unwrap();
    assert_eq!(conf.outgoing_discovery.unwrap().password, "a  b");
}

#[test]
fn lun_numbering_matches_tgt_admin() {
    let conf = read(
        "<target iqn.a>
            backing-store /z
            backing-store /a
            direct-store /0
            <backing-store /m>
                lun 2
            </backing-store>
        </target>",
    )
    .unwrap();

    let got: Vec<_> = conf.targets["iqn.a"].stores.iter().map(|s| (s.path.as_str(), s.lun)).collect();
    assert_eq!(got, [("/a", 1), ("/m", 2), ("/z", 3), ("/0", 4)]);
}

#[test]
fn lun_inherits_and_overrides_target_options() {
    let conf = read(
        "<target iqn.a>
            write-cache off
            scsi_sn all
            mode_page 8:0:1:0
            <backing-store /a>
                write-cache on
                scsi_sn mine
                params removable=1,online=0
                bs-type aio
                block-size 4096
            </backing-store>
            backing-store /b
            MaxBurstLength 4096
            state offline
        </target>",
    )
    .unwrap();

    let t = &conf.targets["iqn.a"];
    let a = &t.stores[0];
    let b = &t.stores[1];
    assert_eq!((a.parameter("scsi_sn"), b.parameter("scsi_sn")), (Some("mine"), Some("all")));
    assert_eq!(a.write_cache.as_ref().unwrap().text, "on");
    assert_eq!(b.write_cache.as_ref().unwrap().text, "off");
    assert_eq!((a.mode_pages.len(), a.raw.len(), b.raw.len()), (1, 1, 0));
    assert_eq!(a.options(false), "path=/a,bstype=aio,blocksize=4096");
    assert_eq!(a.options(true), "path=/a,bstype=aio,bsopts=allow-in-use,blocksize=4096");
    assert_eq!(t.keys.keys().collect::<Vec<_>>(), ["MaxBurstLength", "state"]);
}

#[test]
fn relative_paths_are_resolved_and_create_size_is_parsed() {
    let files = MemoryFiles::new(&[(
        "/etc/tgt/c",
        "<target iqn.a>\n<backing-store disk.img>\ncreate 64M\n</backing-store>\n<backing-store x>\nbs-type null\n</backing-store>\n</target>",
    )]);

    let conf = load(Path::new("/etc/tgt/c"), &files).unwrap().conf;
    let stores = &conf.targets["iqn.a"].stores;
    assert_eq!((stores[0].path.as_str(), stores[0].create), ("/etc/tgt/disk.img", Some(64 << 20)));
    assert_eq!((stores[1].path.as_str(), stores[1].create), ("x", None));
}

#[test]
fn include_loads_globs_and_directories_once() {
    let files = MemoryFiles::new(&[
        (
            "/etc/tgt/targets.conf",
            "include conf.d/*.conf\ninclude /more\ninclude conf.d/a.conf\ninclude \"/q/x y\"\n",
        ),
        ("/etc/tgt/conf.d/b.conf", "<target iqn.b>\n</target>"),
        ("/etc/tgt/conf.d/a.conf", "<target iqn.a>\nbacking-store /x\n</target>"),
        ("/etc/tgt/conf.d/.hidden.conf", "zork"),
        ("/more/2", "<target iqn.a>\nbacking-store /y\n</target>"),
        ("/more/1", "<target iqn.c>\n</target>"),
        ("/q/x y", "ignore-errors yes"),
    ]);

    let loaded = load(Path::new("/etc/tgt/targets.conf"), &files).unwrap();
    assert_eq!(loaded.conf.targets.keys().collect::<Vec<_>>(), ["iqn.a", "iqn.b", "iqn.c"]);
    assert_eq!(loaded.conf.targets["iqn.a"].stores.len(), 2, "blocks with the same name must be merged");
    assert!(loaded.conf.ignore_errors);
    assert_eq!(loaded.warnings.len(), 1, "{:?}", loaded.warnings);
}

#[test]
fn errors_report_location_and_expected_value() {
    for (text, expected) in [
        ("zork 1", "/c:1: unknown or misplaced option zork"),
        (
            "defaultdriver iscsi",
            "/c:1: unknown or misplaced option defaultdriver; did you mean default-driver?",
        ),
        ("default-driver iser", "/c:1: default-driver iser: the only driver is iscsi"),
        ("default-driver", "/c:1: missing value for default-driver"),
        ("ignore-errors maybe", "/c:1: ignore-errors must be yes or no"),
        ("control-port x", "/c:1: control-port x: expected a number"),
        ("\n\ninclude /nosuch", "/c:3: include /nosuch: "),
        ("include /c", ""),
        ("<target a_b>\n</target>", "/c:1: target \"a_b\": invalid character '_' in the target name"),
        ("<target iqn.a>", "/c:1: unterminated block <target iqn.a>: missing </target>"),
        ("</target>", "/c:1: </target> without a matching opening tag"),
        ("<target iqn.a>\n</zork>", "/c:2: </zork> does not match the open block <target iqn.a> at /c:1"),
        ("<target iqn.a\n", "/c:1: missing > at the end of <target iqn.a: expected an opening tag"),
        (
            "<target iqn.a>\n</target",
            "/c:2: missing > at the end of </target: expected a closing tag such as </target>",
        ),
        ("initiator-address ALL", "/c:1: initiator-address is only allowed in a target"),
        ("<zork a>\n</zork>", "/c:1: <zork> is not allowed at the top level"),
        ("/* x", "/c:1: unterminated comment"),
        ("x <<EOF", "/c:1: x: multi-line values"),
        ("incomingdiscoveryuser a", "/c:1: missing password for a: expected 'user password'"),
        ("incomingdiscoveryuser a b c", "/c:1: incomingdiscoveryuser requires a user name and a password"),
        ("account a", "/c:1: account requires a user name and a password"),
        ("iSNS Maybe", "/c:1: iSNS must be On or Off"),
    ] {
        match read(text).map(|conf| conf.refused.into_values().next()) {
            Err(e) => assert!(e.starts_with(expected) && !expected.is_empty(), "{text}: {e}"),
            Ok(Some(e)) => {
                assert!(e.to_string().starts_with(expected) && !expected.is_empty(), "{text}: {e}");
            }
            Ok(None) => assert!(expected.is_empty(), "{text}"),
        }
    }

    for (text, expected) in [
        ("zork 1", "unknown or misplaced option zork"),
        ("scsi-id 1", "unknown or misplaced option scsi-id; did you mean scsi_id?"),
        ("MaxBurstLength 5", "MaxBurstLength=5: unknown parameter, or value out of range"),
        ("state zork", "invalid state zork: expected ready or offline"),
        ("state ready\nstate ready", "state is already set at /c:2"),
        ("controller_tid 0", "controller_tid must be greater than 0"),
        ("lun 0", "lun must be from 1 to 16383"),
        ("bs-type sheepdog", "bs-type sheepdog: unsupported bstype sheepdog"),
        ("device-type tape", "unsupported device-type tape"),
        ("block-size 1000", "block-size 1000: invalid block size 1000: expected a power of two"),
        ("mode_page 8:0", "mode_page 8:0: "),
        ("create lots", "create lots: expected a size such as 512M"),
        ("create 99999999999T", "create 99999999999T: expected a size"),
        ("online maybe", "online maybe: expected 1 or 0"),
        ("removable", "missing value for removable"),
        ("write-cache maybe", "write-cache maybe: expected on or off"),
        ("backing-store /a\nbacking-store /a", "/a is already listed at /c:2"),
        (
            "backing-store /a\nbacking-store /b\nlun 3",
            "LUN 3 is already assigned to the backing store at /c:2",
        ),
        ("backing-store /a,b", "a path that contains a comma"),
        ("<backing-store /a>\nzork 1\n</backing-store>", "unknown or misplaced option zork"),
        (
            "initiator-address none\ninitiator-name x",
            "initiator-address none cannot be combined with another",
        ),
        ("initiator-name x\ninitiator-name x", "duplicate initiator-name x"),
        ("driver iser", "driver iser: the only driver"),
        ("bs-type null\nbacking-store /a\nbsoflags sync", "bstype null does not support bsoflags"),
    ] {
        let e = error(&format!("<target iqn.a>\n{text}\n</target>"));
        let (_, message) = e.split_once(": ").unwrap();
        assert!(message.starts_with(expected), "{text}: {e}");
    }

    let e = error("<target iqn.a>\ncontroller_tid 3\n</target>\n<target iqn.b>\ncontroller_tid 3\n</target>");
    assert_eq!(e, "/c:4: controller_tid is already used by iqn.a (/c:1)");
}

#[test]
fn every_directive_is_accepted_and_documented() {
    let page = include_str!("../../../../docs/reference/targets-conf.md");
    let listed = |scope: &str| -> BTreeSet<&str> {
        let row = page.lines().find(|line| line.starts_with(&format!("| {scope} |"))).expect(scope);
        row.split('`').skip(1).step_by(2).collect()
    };

    let target: BTreeSet<_> = TARGET_OPTIONS.into_iter().chain(crate::target_parameters()).collect();
    let unit: BTreeSet<_> = LUN_OPTIONS.into_iter().chain(LUN_DIRECTIVES.iter().copied()).collect();
    assert_eq!(listed("outside of targets"), BTreeSet::from(GLOBAL_OPTIONS));
    assert_eq!(listed("in a target"), target);
    assert_eq!(listed("in a unit"), unit);

    let is_recognized = |text: String| {
        let errors = read(&text).map_or_else(|e| e, |conf| format!("{:?}", conf.refused));
        !errors.contains("unknown or misplaced option") && !errors.contains("=x: unknown LUN parameter")
    };

    for name in GLOBAL_OPTIONS {
        assert!(is_recognized(format!("{name} x")), "{name}");
    }

    for name in target.union(&unit) {
        assert!(is_recognized(format!("<target iqn.a>\n{name} x\n</target>")), "{name}");
    }
}

#[test]
fn invalid_target_does_not_affect_other_targets() {
    let conf = read(
        "<target iqn.a>\n<backing-store /iso>\ndevice-type cd\n</backing-store>\n</target>
        <target iqn.b>\ncontroller_tid 2\n</target>\n<target iqn.c>\ncontroller_tid 2\n</target>
        <target iqn.d>\nincominguser joe\n</target>",
    )
    .unwrap();

    assert_eq!(conf.targets.keys().collect::<Vec<_>>(), ["iqn.b"]);
    assert_eq!(conf.refused.keys().collect::<Vec<_>>(), ["iqn.a", "iqn.c", "iqn.d"]);
    assert_eq!(conf.refused["iqn.a"].at.line, 3);
}

#[test]
fn keywords_are_case_insensitive_and_numbers_accept_units() {
    let conf = read(
        "ignore-errors YES\niSNS on\n<target iqn.a>
            backing-store /a
            readonly yes
            removable True
            online 0
            allow-in-use Yes
            write-cache Off
            MaxBurstLength 256K
            bps_limit 10M
        </target>",
    )
    .unwrap();

    assert!(conf.ignore_errors && conf.isns[0].1.text == "On");
    let target = &conf.targets["iqn.a"];
    let unit = &target.stores[0];
    let of = |name| unit.parameter(name).unwrap();

    assert_eq!((of("readonly"), of("removable"), of("online"), of("bps_limit")), ("1", "1", "0", "10485760"));
    assert!(unit.allow_in_use && unit.write_cache.as_ref().unwrap().text == "off");
    assert_eq!(target.keys["MaxBurstLength"].text, "262144");
}

#[test]
fn quoting_follows_shell_rules() {
    let conf = read(
        r##"account "disk1 it is \"quoted\""
        account bob 'two  words'
        <target iqn.a>
            incominguser joe "secretsecret12"
            incominguser "ann" 'se#cret'
            incominguser eve "with a blank"
            incominguser disk1
            outgoinguser bob
            backing-store '/srv/a b'
        </target>"##
            .replace("se#cret", "se\\#cret")
            .as_str(),
    )
    .unwrap();

    let target = &conf.targets["iqn.a"];
    let logins: Vec<_> = target.incoming.iter().map(|l| (l.user.as_str(), l.password.as_str())).collect();
    assert_eq!(
        logins,
        [
            ("joe", "secretsecret12"),
            ("ann", "se#cret"),
            ("eve", "with a blank"),
            ("disk1", r#"it is "quoted""#)
        ]
    );
    assert_eq!(target.outgoing.as_ref().unwrap().password, "two  words");
    assert_eq!(target.stores[0].path, "/srv/a b");
}

#[test]
fn acl_rules_accept_common_notations() {
    let conf = read(
        "<target iqn.a>
            initiator-address 10.0.0.1, 10.0.0.2 10.1.0.0/255.255.0.0
            initiator-address all
            initiator-name 10.0.0.1,fd00::/16
            initiator-name iqn.2008-11.org.linux-kvm:Windows Server
            initiator-name iqn.b,iqn.C
        </target>",
    )
    .unwrap();

    let target = &conf.targets["iqn.a"];
    let texts = |rules: &[LocatedValue]| rules.iter().map(|r| r.text.clone()).collect::<Vec<_>>();
    assert_eq!(texts(&target.addresses), ["10.0.0.1", "10.0.0.2", "10.1.0.0/16", "ALL", "fd00::/16"]);
    assert_eq!(texts(&target.names), ["iqn.2008-11.org.linux-kvm:Windows Server", "iqn.b", "iqn.C"]);
}

#[test]
fn target_option_outside_target_is_ignored_with_warning() {
    let files = MemoryFiles::new(&[("/c", "MaxBurstLength 4096\n<target iqn.a>\n</target>")]);
    let loaded = load(Path::new("/c"), &files).unwrap();
    assert!(loaded.conf.targets.contains_key("iqn.a"));
    assert!(
        loaded.warnings[0].contains("/c:1: MaxBurstLength has no effect outside"),
        "{:?}",
        loaded.warnings
    );
}

#[test]
fn invalid_utf8_is_allowed_only_in_comments() {
    let read = |text: &[u8]| {
        load(Path::new("/c"), &MemoryFiles(BTreeMap::from([(PathBuf::from("/c"), text.to_vec())])))
            .map(|l| l.conf.targets.len())
            .map_err(|e| e.to_string())
    };

    assert_eq!(read(b"# f\xfcr alle\r<target iqn.a>\r</target>\r"), Ok(1));
    let e = read(b"<target iqn.a>\nincominguser b\xfcro secretsecret12\n</target>").unwrap_err();
    assert!(e.starts_with("/c:2: the line is not valid UTF-8"), "{e}");
    assert!(read(b"a\0b\0").unwrap_err().contains("UTF-16 without a byte order mark"));
}

#[test]
fn include_loops_and_deep_nesting_terminate() {
    let files = MemoryFiles::new(&[("/c", "include /d\n"), ("/d", "include /c\nignore-errors yes")]);
    let loaded = load(Path::new("/c"), &files).unwrap();
    assert!(loaded.conf.ignore_errors && loaded.warnings.len() == 1);

    let chain: Vec<(String, String)> =
        (0..30).map(|n| (format!("/{n}"), format!("include /{}", n + 1))).collect();
    let chain: Vec<_> = chain.iter().map(|(a, b)| (a.as_str(), b.as_str())).collect();
    let e = load(Path::new("/0"), &MemoryFiles::new(&chain)).unwrap_err().to_string();

    assert!(e.contains("nested more than"), "{e}");
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let files = MemoryFiles(BTreeMap::from([(PathBuf::from("/c"), bytes)]));
        let _ = load(Path::new("/c"), &files);
    }

    #[test]
    fn arbitrary_lines_parse_or_fail_with_valid_line_number(lines in proptest::collection::vec(
        "(</?(target|backing-store)( iqn\\.a| /x)?/?>)|((lun|write-cache|params|bs-type|include|state|zork)[ =](on|1|aio|/c|ready|[*?{\\[\\\\]{0,4}))|(#?/\\*)|(\\*/)|[ a-z\\\\]{0,5}|(backing-store /[ab])",
        0..30,
    )) {
        if let Err(e) = load(Path::new("/c"), &MemoryFiles::new(&[("/c", &lines.join("\n"))])) {
            prop_assert!(e.at.line >= 1 && e.at.line <= lines.len().max(1));
        }
    }
}
