//! End-to-end tests of the commands, each in its own root directory, on files and against a mock plinthd.

mod ccs;
mod constraints;
mod files;
mod live;
pub mod options;
mod routine;
mod samples;
mod setup;

use ha_conf::rm::Rm;
use tool::Terminal;

/// Exit code, standard output, standard error.
type CommandOutput = (i32, String, String);

const CONF: &str = "etc/cluster/cluster.conf";
const EMPTY: &str = r#"<?xml version="1.0"?>
<cluster name="shop" config_version="1">
  <clusternodes>
    <clusternode name="n1" nodeid="1"/>
    <clusternode name="n2" nodeid="2"/>
  </clusternodes>
</cluster>
"#;

struct TestNode(world::TestDir);

impl TestNode {
    fn with(conf: &str) -> TestNode {
        let node = TestNode(world::TestDir::new());
        node.0.write_file(CONF, conf);
        node.0.program("etc/init.d/x", "exit 0");
        node
    }

    /// Runs a command. `@` in `line` stands for the root directory.
    fn run_with(&self, line: &str, input: &str) -> CommandOutput {
        let line = line.replace('@', &format!("{}/", self.0.dir().display()));
        let args = crate::arguments::script(&line).unwrap().remove(0).1;
        let command = match args[0].as_str() {
            "pcs" => crate::pcs::run,
            "crm_resource" => crate::crm_resource::run,
            "stonith_admin" => crate::stonith_admin::run,
            "cibadmin" => crate::cib::run,
            _ => crate::crm::run,
        };

        Terminal::capture(self.0.root(), input, |t| command(&args, t))
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.run_with(line, "")
    }

    /// Runs each line, asserts that it succeeds, and returns the combined output.
    #[track_caller]
    fn ok(&self, lines: &str) -> String {
        let mut all = String::new();
        for line in lines.lines() {
            let (code, out, err) = self.run(line);
            assert_eq!(code, 0, "{line}: {err}");
            all += &(out + &err);
        }
        all
    }

    /// Asserts that the command fails with an error that contains `expected`, and that the node's file is unchanged.
    #[track_caller]
    fn refuses(&self, line: &str, expected: &str) {
        let before = self.text();
        let (code, _, err) = self.run(line);
        assert!(code == 1 && err.contains(expected), "{line}: {code} {err}");
        assert_eq!(self.text(), before);
    }

    fn text(&self) -> String {
        self.0.text(CONF)
    }

    fn rm(&self) -> Rm {
        ha_conf::rm::read(&self.text()).unwrap().rm
    }
}
