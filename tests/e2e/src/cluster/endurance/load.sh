# An initiator's workload on its file system at $mnt. State files go in $notes, and fio writes $rate times per second.

# Sleeps without forking, because new processes are slow in an emulated guest.
nap() { [ -p "$notes/never" ] || mkfifo "$notes/never"; read -rt "$1" <>"$notes/never" || :; }

# Runs until `ends` is called. With --time_based, fio would mistake an older write of a block for the latest one.
load() {
  cd "$notes"
  exec fio --thread --max-jobs=2 --directory="$mnt" --trigger-file=stop --eta=never --output=fio.out \
    --rw=randwrite --loops=1000000 --verify=crc32c --verify_backlog=128 --verify_fatal=1 --verify_state_save=0 \
    --name=deep --ioengine=libaio --iodepth=4 --direct=1 --bs=16k --size=4m --rate_iops="$rate" \
    --write_lat_log=deep --log_avg_msec=100 --log_max_value=1 --log_unix_epoch=1 \
    --name=synced --ioengine=psync --bs=4k --size=512k --fsync=4 --rate_iops=$((rate / 5))
}
is_loaded() { [ -s "$mnt/deep.0.0" ] && [ -s "$mnt/synced.0.0" ]; }

# Waits until fio is writing and has logged its earlier requests.
flows() {
  local round
  for round in 1 2; do
    echo >"$notes/now"
    while nap 0.1; [ ! "$mnt/deep.0.0" -nt "$notes/now" ]; do
      [ ! -s "$notes/fio.err" ] || { cat "$notes/fio.err"; return 1; }
    done
  done
}
# Records the start time of a fault.
begins() { flows && echo "$EPOCHREALTIME" >>"$notes/faults"; }
ends() { flows && : >"$notes/stop"; }

content() { printf -v text "after fault %0$((1000 + $1 * 331 % 20000))d" "$1"; }
# writes NUMBER: creates a file and syncs it.
writes() { local text; content "$1"; echo "$text" >"$mnt/file$1" && sync "$mnt/file$1"; }
# has_files COUNT
has_files() {
  local i text found
  for ((i = 0; i < $1; i++)); do
    content $i
    read -r found <"$mnt/file$i" && [ "$found" = "$text" ] || { echo "file $i has the wrong contents"; return 1; }
  done
}

# Checks that both jobs finished without errors and that blocks were read back.
verified() {
  [ ! -s "$notes/fio.err" ] && awk -F '[=,]' '/ err= 0:/ { passed++ } /issued rwts/ { reads += $2; writes += $3 }
    END { print "    fio: " writes " writes, " reads " read back"; exit !(passed == 2 && reads > 0) }' "$notes/fio.out" ||
    { cat "$notes/fio.err" "$notes/fio.out"; return 1; }
}

# Prints, for each fault, the longest request in milliseconds that completed before the next fault began.
stalls() {
  awk -F , 'BEGIN { i = -1 } NR == FNR { at[n++] = $1 * 1000; next }
    { while (i + 1 < n && $1 + 0 >= at[i + 1]) i++; if ($2 + 0 > most[i]) most[i] = $2 + 0 }
    END { for (i = 0; i < n; i++) print (i in most) ? int(most[i] / 1000000) : "no request" }' \
    "$notes/faults" "$notes/deep_lat.1.log"
}
