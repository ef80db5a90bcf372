#!/bin/bash
# Runs lockctl and similar tools through the same scenarios, and prints the results as a table. Takes about 90 seconds.
# It starts its own servers on the loopback interface. The tools, socat, redis-server, etcd and consul must be on the
# PATH. A tool is skipped, with a message, if something that it needs is missing.
# $1: the lockctl binary. Defaults to the one on the PATH.
set -u
lockctl=$(realpath "$(command -v "${1:-lockctl}")") || exit
redis=$((20000 + RANDOM % 10000)) etcd=$((redis + 1)) consul=$((redis + 2))
dir=$(mktemp -d)
export lockctl redis etcd consul dir
cd "$dir" || exit
servers=()
trap 'kill -9 "${servers[@]}" 2>/dev/null; rm -rf "$dir"' EXIT

# How long the next client waits for a lock, in seconds. This is longer than any lease.
wait_timeout=60

# Each tool gets a script that runs the command "$@" under the lock $name. It uses `exec`, so that $! is the tool.
tool() { printf '#!/bin/bash\nname=$1; shift\nexec %s\n' "$2" >"with-$1"; chmod +x "with-$1"; }
tool lockctl '"$lockctl" run -q --at "redis://127.0.0.1:$redis" --ttl 10s "$name" -- "$@"'
tool flock 'flock "$dir/$name" "$@"'
tool etcdctl 'etcdctl --endpoints "127.0.0.1:$etcd" lock "$name" -- "$@"'
tool consul 'consul lock -http-addr "127.0.0.1:$consul" -shell=false -child-exit-code -pass-stdin "$name" "$@"'
export SINGLE_BEAT_REDIS_SERVER=redis://127.0.0.1:$redis
tool single-beat 'env SINGLE_BEAT_IDENTIFIER="$name" single-beat "$@"'

serve() { "$@" >"$1.log" 2>&1 & servers+=($!); disown; }
serve redis-server --bind 127.0.0.1 --port "$redis" --save ''
serve etcd --data-dir etcd-data --advertise-client-urls "http://127.0.0.1:$etcd" \
    --listen-client-urls "http://127.0.0.1:$etcd" --listen-peer-urls "http://127.0.0.1:$((redis + 3))"
serve consul agent -dev -bind 127.0.0.1 -hcl 'disable_update_check = true' -http-port "$consul" -dns-port -1 \
    -grpc-port -1 -server-port $((redis + 4)) -serf-lan-port $((redis + 5)) -serf-wan-port $((redis + 6))

# Waits up to twenty seconds for the command to write its pid.
await() {
    for _ in {1..1000}; do [ -s pid ] && return; sleep 0.02; done
    echo 'the command did not start' >&2; exit 1
}

# A command that writes its pid, and runs for longer than any client waits.
long_running='echo $$ >pid; exec sleep 200'

# Prints the state of the process in the file `pid` at the time when the next client acquires the lock.
next() {
    local pid; pid=$(cat pid)
    # In the terminal scenario, the next holder types `fg` to resume the previous one.
    timeout -k 1 "$wait_timeout" "$with" "$name" sh -c '
        cat "/proc/$1/stat" >state; echo >begun; [ -p keys ] && echo fg >keys && sleep 1' - "$pid" </dev/null >/dev/null
    if [ -p keys ] || ! [ -e begun ]; then cat "/proc/$pid/stat" >state; fi
    case "$(ls begun keys):$(sed 's/.*) //' state)" in
    # Z is a zombie: it was killed, but its parent has not reaped it.
    begun:Z* | begun:X* | begun:) echo 'is dead before the next begins' ;;
    begun*keys:Z* | begun*keys:X* | begun*keys:) echo 'is ended soon after `fg`' ;;
    begun*) echo '**runs beside the next**' ;;
    *:Z* | *:X* | *:) echo 'is dead, and the lock stays taken' ;;
    *) echo 'lives on, and the next waits' ;;
    esac
    kill -9 "$pid"
}

killed() { "$with" "$name" sh -c "$long_running" & await; kill -9 $!; next; }
stopped() { "$with" "$name" sh -c "$long_running" & await; kill -STOP $!; next; }

partitioned() {
    [ "$tool" = flock ] && echo 'there is none' && return
    local relay=$((redis + 10 + BASHPID % 1000)) to=$redis relay_pid
    case $tool in etcdctl) to=$etcd ;; consul) to=$consul ;; esac
    # The relay gets its own process group, which includes the process that it forks for each connection.
    setsid socat "TCP-LISTEN:$relay,bind=127.0.0.1,fork" "TCP:127.0.0.1:$to" & relay_pid=$!
    # why: the relay needs time to start listening
    sleep 1
    redis=$relay etcd=$relay consul=$relay SINGLE_BEAT_REDIS_SERVER=redis://127.0.0.1:$relay \
        "$with" "$name" sh -c "$long_running" &
    await; kill -STOP -- -$relay_pid; next
}

suspended() {
    mkfifo keys
    script -qfc 'bash --norc --noprofile -i' /dev/null <keys >/dev/null & exec 3>keys
    echo "'$with' '$name' sh -c '$long_running'" >&3
    await; printf '\032' >&3; next
}

grandchild() { "$with" "$name" sh -c 'sleep 200 & echo $! >pid' >/dev/null & await; next; }

daemon() {
    "$with" "$name" sh -c 'setsid sh -c "echo \$\$ >pid; exec sleep 200" \
        </dev/null >/dev/null 2>&1 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&- &
        while ! [ -s pid ]; do sleep 0.02; done' >/dev/null &
    await; next
}

waiting() {
    "$with" "$name" sh -c 'echo $$ >pid; exec sleep 10' & await
    "$with" "$name" touch started &
    # why: the second client needs time to join the queue
    sleep 6; kill -TERM $!; wait $!
    echo -n "code $?"; wait; sleep 1
    [ -e started ] && echo ', and **the command runs later**' || echo ', and the command never starts'
}

code() {
    # Repeat this, because a tool may not always wait for the exit code.
    for i in {1..5}; do "$with" "$name-$i" sh -c 'exit 7'; echo $?; done | sort -ru | xargs | sed 's/ / or /g'
}
input() { [ "$(echo words | "$with" "$name" cat)" = words ] && echo 'reaches it' || echo 'does not reach it'; }
nested() { "$with" "$name" "$with" "$name-2" echo works; }

version() {
    case $tool in
    lockctl) "$lockctl" --version ;;
    single-beat) "$(sed -n '1s/^#!//p' "$(command -v single-beat)")" -m pip show single-beat ;;
    flock) flock --version ;;
    *) "$tool" version ;;
    esac | grep -om1 '[0-9]\+\.[0-9.]*[0-9]'
}

# The rows of the table. Each has the name of a function, followed by its description.
scenarios='version version
killed `kill -9` of the tool: its command
stopped SIGSTOP of the tool: its command
suspended ^Z, and `fg` when the next has the lock: its command
partitioned the network to the server falls silent: its command
grandchild a process that the command leaves behind
daemon a daemon in a session of its own, without open files
waiting SIGTERM while it waits
code exit code of a command that ends with 7
input standard input of the command
nested a lock within another'

tools=()
for tool in lockctl flock etcdctl consul single-beat; do
    program=$tool server=$tool
    case $tool in
    lockctl) program=$lockctl server='redis-server' ;;
    single-beat) server='redis-server' ;;
    etcdctl) server='etcd' ;;
    esac
    if type "$program" "$server" socat >/dev/null 2>missing; then
        tools+=("$tool")
    else
        echo "$tool is left out: $(head -1 missing | sed 's/.*type: //')" >&2
    fi
done
for server in "$redis" "$etcd" "$consul"; do
    timeout 10 bash -c "until (: </dev/tcp/127.0.0.1/$server) 2>/dev/null; do sleep 0.1; done"
done

# Kills the processes and process groups that a scenario has left running.
clean_up() { for job in $(jobs -p); do kill -9 -- "-$job" || kill -9 "$job"; done; }

# The scenarios mostly wait, so they run concurrently, each with its own directory and lock.
pids=()
while read -r scenario _; do
    for tool in "${tools[@]}"; do
        name=$tool-$scenario with=$dir/with-$tool
        (mkdir "$name" && cd "$name" && exec >result 2>errors && trap clean_up EXIT && "$scenario") & pids+=($!)
    done
done <<<"$scenarios"
wait "${pids[@]}"

printf '| |'; printf ' `%s` |' "${tools[@]}" | sed 's/etcdctl\|consul/& lock/g'; echo
printf '|---|'; printf -- '---|%.0s' "${tools[@]}"; echo
while read -r scenario title; do
    printf '| %s |' "$title"
    for tool in "${tools[@]}"; do printf ' %s |' "$(tail -1 "$tool-$scenario/result")"; done
    echo
done <<<"$scenarios"
