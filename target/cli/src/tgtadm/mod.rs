//! `tgtadm`: one management request from one command line.

mod help;
mod options;
mod validate;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use linux::disks;
use options::{EarlyExit, TgtadmOptions};
use runtime::control;
use rustix::io::Errno;
use target_config::error::TgtError;
use target_config::mgmt::{ClientReply, MgmtRequest, Mode, Op, verb};
use target_engine::mgmt_socket::{ClientError, PATH_VARIABLE, call, path};

use crate::Terminal;

/// The exit code for most errors.
pub(crate) const EINVAL: i32 = 22;

/// Maximum length of a Unix socket path, without the NUL.
const SOCKET_PATH_MAX: usize = 107;

/// Runs the command line `args`.
pub fn run(args: &[String], terminal: &mut Terminal<'_>) -> i32 {
    match request(args, terminal) {
        Ok((options, request)) => send(&options, &request, terminal),
        Err(exit) => exit.print(terminal),
    }
}

fn request(args: &[String], terminal: &mut Terminal<'_>) -> Result<(TgtadmOptions, MgmtRequest), EarlyExit> {
    let mut options = TgtadmOptions::read(args)?;
    let (mode, op) = validate::check(&mut options)?;
    if let Some(root) = &options.root {
        terminal.root = base::Root::new(root);
    }
    let request = build(&options, mode, op)?;

    if mode == Mode::Device
        && let Some(path) = request.payload.split(',').find_map(|parameter| parameter.strip_prefix("path="))
    {
        disks::check_lun_path(&terminal.root, path).map_err(|error| EarlyExit::error(error.to_string()))?;
    }
    Ok((options, request))
}

fn build(options: &TgtadmOptions, mode: Mode, op: Op) -> Result<MgmtRequest, EarlyExit> {
    let mut request = MgmtRequest::new(mode, op);
    request.lld.clone_from(&options.lld);
    request.tid = options.tid;
    request.sid = options.sid;
    request.cid = options.cid;
    request.lun = options.lun;
    request.host_no = options.host_no;
    request.device_type = options.device_type;
    request.outgoing = options.outgoing;
    request.force = options.force;
    request.payload = options.payload();

    if options.json || options.extended {
        let mode_word = mode_name(mode);
        let verb = match (op, options.json) {
            (Op::Show, true) => format!("{} {mode_word} show", verb::JSON),
            (Op::Stats, true) => format!("{} {mode_word} stat", verb::JSON),
            (Op::Stats, false) => format!("{} {mode_word}", verb::STAT_TEXT),
            _ => {
                return Err(EarlyExit::error(
                    "--json requires --op show or stat, and --extended requires --op stat",
                ));
            }
        };

        request.mode = Mode::Plinth.to_wire();
        request.op = Op::Plinth.to_wire();
        request.payload = verb;
    }

    Ok(request)
}

fn mode_name(mode: Mode) -> &'static str {
    match mode {
        Mode::System => "system",
        Mode::Target => "target",
        Mode::Device => "lu",
        Mode::Portal => "portal",
        Mode::Lld => "lld",
        Mode::Session => "session",
        Mode::Connection => "connection",
        Mode::Account => "account",
        Mode::Plinth => "plinth",
    }
}

fn send(options: &TgtadmOptions, request: &MgmtRequest, terminal: &mut Terminal<'_>) -> i32 {
    let socket = socket_path(terminal, options.control_port);
    if socket.as_os_str().len() > SOCKET_PATH_MAX {
        terminal.print_stderr(&format!("tgtadm: management path too long: {}\n", socket.display()));
        return not_connected(terminal);
    }

    match call(&socket, request) {
        Ok(ClientReply::Text(text)) => {
            if request.mode == Mode::System.to_wire() && request.op == Op::Delete.to_wire() {
                wait_for_daemon_exit(&socket);
            }

            terminal.print(&text);
            0
        }
        Ok(ClientReply::Refused { code, detail }) => {
            print_refusal(options, request, code, &detail, terminal);
            EINVAL
        }
        Err(ClientError::Send(_)) => {
            let code = not_connected(terminal);
            if options.control_port == 0 && terminal.root.join(control::SOCKET).exists() {
                terminal.print_stderr("tgtadm: plinthd is not running its target; start it with `plinth init-script tgtd start`, which creates targets.conf if necessary\n");
            }
            code
        }
        Err(ClientError::Closed) => {
            terminal.print_stderr("tgtadm: tgtd closed the socket\n");
            EINVAL
        }
        Err(ClientError::Receive(e)) => {
            terminal.print_stderr(&format!("tgtadm: can't get the response, {e}\n"));
            EINVAL
        }
    }
}

/// The path of the management socket that a command uses.
pub(crate) fn socket_path(terminal: &Terminal<'_>, control_port: i16) -> PathBuf {
    path(&terminal.root, terminal.variable(PATH_VARIABLE), control_port)
}

fn print_refusal(
    options: &TgtadmOptions,
    request: &MgmtRequest,
    code: u32,
    detail: &str,
    terminal: &mut Terminal<'_>,
) {
    if request.mode == Mode::Plinth.to_wire() && detail.is_empty() && code == TgtError::InvalidRequest.code()
    {
        terminal.print_stderr("tgtadm: this daemon does not support --json or --extended\n");
        return;
    }

    if code == TgtError::Unknown.code() && !detail.is_empty() {
        // tgt has no error number for this case, and "unknown error" is not helpful.
        terminal.print_stderr(&format!("tgtadm: {detail}\n"));
        return;
    }

    let text = TgtError::from_code(code)
        .map_or_else(|| "(unknown tgtadm_errno)".to_owned(), |error| error.to_string());
    terminal.print_stderr(&format!("tgtadm: {text}\n"));

    if options.debug && !detail.is_empty() {
        terminal.print_stderr(&format!("tgtadm: {detail}\n"));
    }
}

/// Prints tgt's message and returns its exit code for when no daemon is listening.
fn not_connected(terminal: &mut Terminal<'_>) -> i32 {
    let reason = "Transport endpoint is not connected";
    terminal.print_stderr(&format!("tgtadm: failed to send request hdr to tgt daemon, {reason}\n"));
    Errno::NOTCONN.raw_os_error()
}

/// Waits until the daemon no longer listens on `socket`.
fn wait_for_daemon_exit(socket: &Path) {
    loop {
        match std::os::unix::net::UnixStream::connect(socket) {
            Err(e) if matches!(e.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => {
                return;
            }
            _ => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

#[cfg(test)]
mod tests {
    use target_config::ControlState;
    use target_config::fake_backend::FakeBackend;
    use target_engine::mgmt_socket::MgmtSocket;

    use super::*;

    fn tgtadm(line: &str, root: &Path) -> (i32, String, String) {
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        Terminal::capture(&base::Root::new(root), "", |t| run(&args, t))
    }

    #[test]
    fn invalid_command_lines_give_stock_messages_and_exit_codes() {
        let hint = "Try `tgtadm --help' for more information.\n";
        let cases = [
            ("tgtadm", 22, "tgtadm: specify the operation type\n"),
            ("tgtadm -o show", 22, "tgtadm: specify the mode\n"),
            ("tgtadm -m zork", 1, "tgtadm: unknown mode: zork\n"),
            ("tgtadm -o zork", 1, "tgtadm: unknown operation: zork\n"),
            ("tgtadm -m sys -o new", 22, "tgtadm: operation new not supported in system mode\n"),
            ("tgtadm -m lld -o new", 22, "tgtadm: option 0 not supported in lld mode\n"),
            (
                "tgtadm -m target -o show -l 3",
                22,
                "tgtadm: target mode: option '-l' is not allowed/supported\n",
            ),
            (
                "tgtadm -m lu -o update -t 1 -l 1 -b x",
                22,
                "tgtadm: option '-b' not supported in logicalunit mode\n",
            ),
            ("tgtadm -m lu -o new -t 1", 22, "tgtadm: 'lun' option is necessary\n"),
            ("tgtadm -m portal -o new", 22, "tgtadm: you must specify --param portal=<portal>\n"),
            ("tgtadm -m portal -P portal=x -o new -C", 22, "tgtadm: option requires an argument -- 'C'\n"),
            (
                "tgtadm -m sys -o delete -t 1",
                22,
                "tgtadm: system mode: option '-t' is not allowed/supported\n",
            ),
            (
                "tgtadm -m target -o unbind -t 1 -I ALL -I 10.0.0.1",
                22,
                "tgtadm: option '-I' is given twice; use one call for each value\n",
            ),
            ("tgtadm -t abc", 22, "-t argument value 'abc' invalid\n"),
        ];

        for (line, code, text) in cases {
            let (got, out, err) = tgtadm(line, Path::new("/nowhere"));
            assert!(got == code && out.is_empty(), "{line}: {got} {out}");
            assert_eq!(err.replace(hint, ""), text, "{line}");
        }

        let (code, _, err) = tgtadm("tgtadm -m target -o show", Path::new("/nowhere"));
        let text = "tgtadm: failed to send request hdr to tgt daemon, Transport endpoint is not connected\n";
        assert_eq!((code, err.as_str()), (107, text));
    }

    #[test]
    fn commands_work_against_a_running_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let root = base::Root::new(dir.path());
        let socket = MgmtSocket::bind(&path(&root, None, 3)).unwrap();

        let daemon = std::thread::spawn(move || {
            let mut control = ControlState::new([3; 16]);
            let mut backend = FakeBackend::default();
            let mut apply = |r: MgmtRequest| {
                let outcome = control.apply(&r, &mut backend);
                (outcome.response, outcome.shutdown)
            };

            while !socket.serve_one(&mut apply).unwrap() {}
        });

        let run = |line: &str| tgtadm(&format!("tgtadm -C 3 {line}"), dir.path());
        let none = || (0, String::new(), String::new());
        assert_eq!(run("-m target -o new -t 1 -T iqn.a"), none());
        assert_eq!(run("-m target -o new -t 1 -T iqn.a").2, "tgtadm: this target already exists\n");

        let debug = run("-d -m target -o new -t 1 -T iqn.a").2;
        assert_eq!(debug, "tgtadm: this target already exists\ntgtadm: tid 1 is already in use\n");

        for rule in [
            "-I 10.0.0.*",
            "-I 10.0.0.1/8",
            "-I web1",
            "-I all",
            "-Q ALL",
            "-Q 10.0.0.1",
            "-Q iqn.2001-04.com.*",
        ] {
            let (code, _, error) = run(&format!("-m target -o bind -t 1 {rule}"));
            assert!(code == 22 && error.contains("matches no initiator"), "{rule}: {error}");
        }

        assert_eq!(run("-m lu -o new -t 1 -l 1 -b /x"), none());
        assert_eq!(run("-m lu -o update -t 1 -l 1 --param iops_limit=100"), none());
        assert!(run("-m target -o show").1.starts_with("Target 1: iqn.a\n"));

        let json: serde_json::Value = serde_json::from_str(&run("-m target -o show --json").1).unwrap();
        assert_eq!(json[0]["luns"][1]["iops_limit"], 100);
        assert!(run("-m lu -o stat -t 1 -l 1 --ext").1.contains("IOPS 100"));
        assert_eq!(run("-m target -o delete -t 1 --json").0, 22);
        assert_eq!(run("-m sys -o delete").0, 22);
        assert_eq!(run("-m target -o delete -t 1"), none());
        assert_eq!(run("-m sys -o delete"), none());

        daemon.join().unwrap();
        assert_eq!(run("-m target -o show").0, 107);
    }
}
