# Runs the host's commands line by line (see kernel/shell.rs). It uses only builtins, because new processes are slow under emulation.
echo 1 >/proc/sys/kernel/printk
mark ready
while read -r line; do
  code=0
  eval "$line" </dev/null >/tmp/said 2>&1 || code=$?
  while IFS= read -r said || [ -n "$said" ]; do echo "peer-said: $said"; done </tmp/said
  mark "over $code"
done
