# Prepares a container, and runs `keepstep` with the arguments. Kubernetes rewrites a dollar sign before a parenthesis or another one.
wait_for() { # a failed start would put the container into a back-off of up to 5 minutes
  until timeout 5 bash -c ": < /dev/tcp/${1%:*}/${1##*:}" 2> /dev/null; do echo "waiting for $1"; sleep 2; done
}
if [[ $NEEDS_RDMA && `ulimit -l` != unlimited ]]; then
  echo "RDMA needs unlimited locked memory, but pods get `ulimit -l` KiB. Set LimitMEMLOCK=infinity for containerd on this machine"
  exit 1
fi
ulimit -Sn hard # containerd 2 starts with 1024 open files, too few for Ray and data loaders
if [[ $EUID == 0 ]]; then # in a new volume, every user could replace the folders of others
  find /tmp /dev/shm /storage -maxdepth 0 -perm -o+w -exec chmod +t {} + 2> /dev/null || true
  chmod -f 755 /ray /cache /state || true
fi
[[ $1 == head ]] || wait_for "$KEEPSTEP_RAY_ADDRESS"
if [[ $1 == up ]]; then
  [[ -z $DATABASE_ADDRESS ]] || wait_for "$DATABASE_ADDRESS"
  install -d -m 700 "$KEEPSTEP_STATE_DIR"
  echo "$HEALTH_RULES" > "$KEEPSTEP_STATE_DIR/health.toml"
  tail -n 0 -F "$KEEPSTEP_STATE_DIR/server.log" 2> /dev/null &
fi
exec keepstep "$@"
