"""Runs pcs or crm for each command line of a JSON list, and prints [code, stdout, stderr] for each.

The tool is loaded once and forked for each call: loading is most of its time."""
import json
import os
import sys
import tempfile

tool, calls = sys.argv[1], json.load(sys.stdin)
if tool == "pcs":
    from pcs.app import main
else:
    from crmsh import log

    log.setup_logging(only_help=True)  # without the log file, which needs the group haclient
    from crmsh.main import run as main
results = []
for call in calls:
    with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        child = os.fork()
        if child == 0:
            os.dup2(out.fileno(), 1)
            os.dup2(err.fileno(), 2)
            sys.argv = [tool] + call
            try:
                code = main()
            except SystemExit as end:
                code = end.code
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(int(code or 0))
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        out.seek(0)
        err.seek(0)
        results.append([code, out.read().decode(), err.read().decode()])
json.dump(results, sys.stdout)
