# shellcheck shell=bash
# Assertions and polling.

# Seconds until a command or a wait counts as hung. Each takes a few seconds on an idle machine.
TIMEOUT=240

fail() {
    echo "error: $*" >&2
    exit 1
}

# expect STATUS TEXT COMMAND...: the command must exit with STATUS, and its output must contain TEXT.
expect() {
    local expected=$1 text=$2 status=0 output
    shift 2
    output=$("$@" 2>&1) || status=$?
    echo "$output"
    [[ $status == "$expected" && $output == *"$text"* ]] || fail "$*: exit code $status, expected $expected with \"$text\""
}

# Repeats a command until it succeeds, and prints the output of the last attempt.
eventually() {
    local deadline=$((SECONDS + TIMEOUT)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || fail "$* still fails after $TIMEOUT s: $output"
        sleep 0.3
    done
    echo "$output"
}
