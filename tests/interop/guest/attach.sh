# Runs the most kernel-dependent attach tests with each backend.
for m in ext4 loop fuse nbd; do modprobe "$m" || { dmesg | tail -n 5; fail "no module $m"; }; done
mount -t tmpfs -o size=400m tmp /tmp
for backend in nbd fuse; do
  for filter in lives_on_it reach killed; do
    PLINTH_ATTACH_BACKEND=$backend attach-tests $filter || fail "attaching with $backend: $filter"
  done
done
