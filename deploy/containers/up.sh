# Runs `keepstep up` with the arguments. Jobs cannot outlive their container, so they save their state at SIGTERM or when the server ends.
trap 'is_asked=yes' TERM INT
env --default-signal keepstep up "$@" & # else it would ignore SIGINT and SIGQUIT, and so would its jobs
server=$!
wait $server
status=$?
if ! keepstep down; then # it refuses while the server starts
  kill $server 2> /dev/null
  wait $server
  keepstep down || exit
fi
[ "$is_asked" ] || exit $status
