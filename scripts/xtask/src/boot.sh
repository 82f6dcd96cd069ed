#!/bin/bash
# Runs as root inside a Debian that systemd has booted. The package is in /wk/in. The output is the log of the test.
# The last line is `boot test passed`, `boot again` (reboots.sh), or names the step that failed.
# No pipefail: `grep -q` exits at the first match, and the program that writes to it then fails.
set -u
SLOTS='cluster gateway api worker-user@0 worker-channel@0 worker-push@0 plugin-host'
step='begin'
# File with the name of the function that the next boot runs.
NEXT_BOOT=/var/lib/wk-boot-next
# Factor for all deadlines, which are meant for an idle machine. An emulated processor needs more time.
slow=4
[ "$(systemd-detect-virt)" = qemu ] && slow=8

fail() {
  echo "FAILED at: $step: $*"
  systemctl --no-pager --full status 'wk*' wukongim.service 2>&1 | tail -n 120
  journalctl --no-pager -o short-monotonic -n 600 -u 'wk*' -u wukongim.service 2>&1
  tail -n 60 /var/log/wukongim/*.log 2>/dev/null
  exit 1
}
# step TEXT: begins a step. A failure names the current step.
step() { step="$*"; printf -- '--- %s (%.1f s)\n' "$*" "$(cut -d' ' -f1 /proc/uptime)"; }
# until_ok SECONDS COMMAND...: repeats the command until it succeeds, and fails after the deadline.
until_ok() {
  local end=$((SECONDS + $1 * slow)); shift
  until "$@"; do [ $SECONDS -lt $end ] || fail "not in time: $*"; sleep 0.1; done
}
# http PORT METHOD PATH [BODY]: sends a request and prints the answer.
http() {
  local body=${4:-}
  exec 9<>"/dev/tcp/127.0.0.1/$1" || return 1
  printf '%s %s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s' "$2" "$3" "${#body}" "$body" >&9
  timeout 20 cat <&9
  exec 9>&-
}
# knocks PORT: whether a process listens on the port.
knocks() { (exec 9<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }
answers_200() { http "$@" 2>/dev/null | head -n 1 | grep -q ' 200 '; }
main_pid() { systemctl show -P MainPID "$1"; }
new_main_pid() { local now; now=$(main_pid "$1"); [ "$now" != 0 ] && [ "$now" != "$2" ] && systemctl -q is-active "$1"; }
of_ours() { pgrep -u wukongim "$@"; }
pids() { of_ours -a | grep -v wksupervisor | sort -n | awk '{print $1}' | tr '\n' ' '; }
# send N: sends a message through the api, and checks that it is in the history.
send() {
  local text; text=$(printf 'message %s' "$1" | base64)
  until_ok 20 answers_200 5001 POST /message/send "{\"from_uid\":\"ann\",\"channel_id\":\"ben\",\"channel_type\":1,\"payload\":\"$text\"}"
  in_history "$text" && return
  # The message was acknowledged, but is not in the history. Find out whether it is late or lost.
  local missed; missed=$(cat /tmp/history)
  for _ in $(seq 50); do in_history "$text" && break; sleep 0.2; done
  fail "message $1 was missing in the history ($(grep -q "$text" /tmp/history && echo late || echo lost)): $missed"
}
in_history() { until_ok 20 history; grep -q "$1" /tmp/history; }
history() {
  http 5001 POST /channel/messagesync '{"login_uid":"ben","channel_id":"ann","channel_type":1,"limit":100}' >/tmp/history 2>&1
  head -n 1 /tmp/history | grep -q ' 200 '
}
# A client that stays connected across several steps. The data that it receives is written to /tmp/client.
pings=100
client_begin() {
  exec 7<>/dev/tcp/127.0.0.1/5100 || fail "no connection"
  cat <&7 >/tmp/client & client=$!
  printf '{"jsonrpc":"2.0","method":"connect","id":1,"params":{"uid":"stayer","token":"issued","deviceId":"d1","deviceFlag":1}}' >&7
  until_ok 20 grep -q '"id":1,"result"' /tmp/client
}
client_alive() {
  pings=$((pings + 1)); printf '{"jsonrpc":"2.0","method":"ping","id":%d}' "$pings" >&7
  until_ok 20 grep -q "\"id\":$pings,\"result\"" /tmp/client
  kill -0 "$client" 2>/dev/null || fail "the client was disconnected"
}
client_end() { exec 7>&-; kill "$client" 2>/dev/null; wait "$client" 2>/dev/null; }
# journal ARGUMENT...: prints the journal, after everything that was logged until now has been written.
journal() { journalctl --sync; journalctl --no-pager "$@"; }
# logs_in DEVICE TOKEN: whether a new connection of the user comer can log in.
logs_in() {
  exec 8<>/dev/tcp/127.0.0.1/5100 || return 1
  printf '{"jsonrpc":"2.0","method":"connect","id":1,"params":{"uid":"comer","deviceId":"%s","token":"%s","deviceFlag":1}}' "$1" "$2" >&8
  [ "$(timeout 20 head -c 32 <&8)" = '{"jsonrpc":"2.0","id":1,"result"' ]; local ok=$?
  exec 8>&-
  return $ok
}
# Opens new connections to both ports, one after the other, until arrivals_end. None may be refused, or closed without
# an answer.
arrivals() {
  rm -f /tmp/arrivals.stop /tmp/arrivals.bad; echo 0 >/tmp/arrivals.good
  (
    exec 7>&-
    good=0
    while [ ! -e /tmp/arrivals.stop ]; do
      logs_in "d$good" issued || echo "login $good" >>/tmp/arrivals.bad
      answers_200 5001 GET /health || echo "request $good" >>/tmp/arrivals.bad
      good=$((good + 1)); echo $good >/tmp/arrivals.new; mv /tmp/arrivals.new /tmp/arrivals.good
    done
  ) 2>>/tmp/arrivals.bad &
  arrivals=$!
}
arrivals_go_on() { local seen; seen=$(cat /tmp/arrivals.good); until_ok 30 eval "[ \$(cat /tmp/arrivals.good) -gt $((seen + 3)) ]"; }
arrivals_end() {
  touch /tmp/arrivals.stop; wait "$arrivals"
  [ ! -s /tmp/arrivals.bad ] || fail "of $(cat /tmp/arrivals.good) newcomers: $(cat /tmp/arrivals.bad)"
  echo "$(cat /tmp/arrivals.good) newcomers to each port, none refused"
}
# holds PID PORT: whether the process has the listener of that port.
holds() {
  local inode; inode=$(awk -v port="$(printf ':%04X$' "$2")" '$2 ~ port && $4 == "0A" { print $10 }' /proc/net/tcp)
  [ -n "$inode" ] && ls -l "/proc/$1/fd" | grep -qF "socket:[$inode]"
}
# exits CODE TEXT COMMAND...: checks the exit code of the command, and that its output contains the text.
exits() {
  local code=$1 text=$2; shift 2
  "$@" >/tmp/said 2>&1; local got=$?
  [ $got = "$code" ] || fail "$* ended with $got, not $code: $(cat /tmp/said)"
  grep -qF -- "$text" /tmp/said || fail "$* does not say '$text': $(cat /tmp/said)"
}
# configure LINES: replaces the lines that the last configure has added.
configure() {
  sed -i '/^# added/,$d' /etc/wukongim/wukongim.yaml
  [ -z "$1" ] || printf '# added\n%s\n' "$1" >>/etc/wukongim/wukongim.yaml
}
# All daemons of the supervisor, each by a part of its command line.
KINDS='wk-cluster wk-gateway wk-api pool.user pool.channel pool.push wk-plugin-host'
# Lists remaining processes, sockets, open ports and control groups. systemd removes control groups some time after
# their processes.
leftovers() {
  of_ours -a
  find /run/wukongim -type s 2>/dev/null
  grep -E ' (0100007F|00000000):(13EC|1450|1389|14B4) [^ ]+ 0A ' /proc/net/tcp
  find /sys/fs/cgroup -type d \( -path '*wukongim*' -o -path '*wk-*' \) ! -path '*wk-boot*' 2>/dev/null
}
nothing_left() {
  local end=$((SECONDS + 10 * slow)) left
  while left=$(leftovers); [ -n "$left" ]; do [ $SECONDS -lt $end ] || fail "left are $left"; sleep 0.1; done
}
is_ready() { wkctl status >/dev/null 2>&1; }
# has_low_priority PATTERN: whether a thread of this daemon has lowered its priority.
has_low_priority() { ps -L -o ni= -p "$(of_ours -o -f "$1")" | grep -q '^ *[1-9]'; }
# lowers_priorities APPLY: checks the cluster daemon, and the api with a port for clients. APPLY is a command that
# applies the configuration.
lowers_priorities() {
  configure 'clients: {addr: "127.0.0.1:5400"}'
  eval "$1" >/dev/null || fail "$1"
  for name in wk-api wk-cluster; do until_ok 10 has_low_priority $name; done
  configure ''
  eval "$1" >/dev/null || fail "$1"
}
# restores UNIT: checks that a restore is refused while the node runs under this set, and then restores as
# docs/operate/backup.md says.
restores() {
  local data=/var/lib/wukongim/data backup=/tmp/node.tar
  wkctl backup $backup || fail "no backup"
  mv $data $data.moved
  exits 75 "\`systemctl stop $1\`" wkctl restore $backup
  exits 75 "\`systemctl stop $1\`" wkctl restore $backup --data $data
  # The api and the plugin host repair their missing files at any time, which creates the folder again.
  ! ls -A $data 2>/dev/null | grep -vxE 'api|plugin-host' || fail "the refused restore wrote $(find $data)"
  until_ok 20 sh -c "rm -rf $data; mv -T $data.moved $data"
  wkctl restore $backup --data /tmp/other || fail "a restore for another node is refused"
  systemctl stop wukongim wukongim.target wk-cluster || fail "stop"
  ! of_ours -a || fail "the stop did not wait for all daemons"
  mv $data $data.moved
  wkctl restore $backup >/tmp/said || fail "restore"
  [ "$(tail -n 1 /tmp/said)" = "start the node: systemctl start $1" ] || fail "the restore says $(cat /tmp/said)"
  wkctl start >/dev/null && systemctl -q is-active "$1" || fail "wkctl start"
  until_ok 20 is_ready
  in_history "$(printf 'message 1' | base64)" || fail "the first message is lost"
  rm -r $backup $data.moved /tmp/other
}

. /wk/in/late_address.sh
. /wk/in/limits.sh
. /wk/in/reboots.sh
[ ! -e $NEXT_BOOT ] || "$(cat $NEXT_BOOT)"

step "install"
[ "$(cat /proc/1/comm)" = systemd ] || fail "PID 1 is not systemd"
systemctl --version | head -n 1
dpkg -i /wk/in/wukongim.deb || fail "dpkg -i"
for page in wkctl wksupervisor; do [ -s /usr/share/man/man1/$page.1 ] || [ -s /usr/share/man/man1/$page.1.gz ] || fail "no page $page"; done
[ -s /usr/share/doc/wukongim/CHANGELOG.md ] || fail "no changelog"
for program in wkctl wksupervisor; do [ -s /usr/share/bash-completion/completions/$program ] || fail "no completion of $program"; done
systemd-analyze verify --man=no /usr/lib/systemd/system/wukongim.{service,target} /usr/lib/systemd/system/wk-*.socket 2>&1 | grep -E 'wukongim|wk-' && fail "verify"
! systemctl -q is-active wukongim.service || fail "runs before it was started"
limits_configure
[ -e /run/systemd/generator/wukongim.target.d/50-configuration.conf ] || fail "the generator made nothing: $(ls -R /run/systemd/generator)"
# Keys that were added in systemd 254 must be set from that version on, and must be missing in older versions.
[ "$(systemctl --version | awk 'NR == 1 { print $2 }')" -ge 254 ] && new=supervisor || new=
[ "$(systemctl show -P DelegateSubgroup wukongim)" = "$new" ] || fail "the supervisor's group is '$(systemctl show -P DelegateSubgroup wukongim)', not '$new'"
[ -n "$new" ] || ! ls /run/systemd/generator/*/50-254.conf 2>/dev/null || fail "keys that this systemd does not know"
! journalctl --no-pager -b _PID=1 | grep -E '(wukongim|wk-).*(Unknown|ignoring|Failed to parse)' || fail "systemd does not like the units"
exits 69 'systemctl start wukongim' wkctl status

step "check: run by root before the first start, it uses the settings of the unit"
find / -xdev ! -path '/proc/*' ! -path '/tmp/*' 2>/dev/null | sort >/tmp/before
exits 0 'wukongim, by /usr/lib/systemd/system/wukongim.service' wksupervisor check --config /etc/wukongim/wukongim.yaml
cat /tmp/said
for text in 'delegated by the unit' '1048576 open files' '0 errors' 'worker.channel'; do grep -q "$text" /tmp/said || fail "check does not say '$text'"; done
find / -xdev ! -path '/proc/*' ! -path '/tmp/*' 2>/dev/null | sort | diff /tmp/before - || fail "check made something"
chmod 0600 /etc/wukongim/wukongim.yaml
exits 78 'cannot be read by wukongim' wksupervisor check --config /etc/wukongim/wukongim.yaml
chmod 0640 /etc/wukongim/wukongim.yaml
configure 'dataDir: /srv/im'
exits 78 'ReadWritePaths=/srv/im' wksupervisor check --config /etc/wukongim/wukongim.yaml
configure 'addr: tcp://0.0.0.0:80'
exits 78 'above 1023' wksupervisor check --config /etc/wukongim/wukongim.yaml
configure ''

step "supervisor: start"
systemctl start wukongim || fail "start"
systemctl show -P StatusText wukongim
# The unit is active when the required daemons are ready. The others may need a little longer.
until_ok 20 is_ready
wkctl status
until_ok 20 answers_200 5300 GET /readyz
send 1
! logs_in d0 '' || fail "a client logs in without a token"
for uid in stayer comer; do
  until_ok 20 answers_200 5001 POST /user/token "{\"uid\":\"$uid\",\"token\":\"issued\",\"device_flag\":1,\"device_level\":0}"
done
client_begin

exits 0 'a supervisor runs this node' wksupervisor check --config /etc/wukongim/wukongim.yaml

step "supervisor: each daemon has its own control group below the delegated one"
group=/sys/fs/cgroup$(systemctl show -P ControlGroup wukongim)
echo "controllers of the unit: '$(cat "$group/cgroup.controllers")', of its leaves: '$(cat "$group/cgroup.subtree_control")'"
echo "the supervisor is in $(sed -n 's/^0:://p' "/proc/$(main_pid wukongim)/cgroup")"
[ -z "$(cat "$group/cgroup.procs")" ] || fail "processes in the delegated group itself"
limits_stand
for name in cluster@0 gateway@0 api@0 worker.user@0 worker.channel@0 worker.push@0 plugin-host@0; do
  grep -q . "$group/$name/cgroup.procs" || fail "$name has no leaf: $(find "$group" -type d)"
done
wkctl status --wide | grep -i cgroup && wkctl status -o json | grep -q '"containment": "cgroup ' || fail "status does not name the way processes are held together"
runuser -u wukongim -- wksupervisor check --config /etc/wukongim/wukongim.yaml | tee /tmp/check | grep -i cgroup
[ -s /tmp/check ] || fail "check says nothing"

step "supervisor: members of the group use wkctl, other users are told how to join the group"
useradd -m -G wukongim-adm alice && useradd -m bob || fail "useradd"
runuser -u alice -- wkctl status >/dev/null || fail "a member may not look"
before=$(of_ours -o -f wk-plugin-host)
runuser -u alice -- wkctl restart plugin-host || fail "a member may not restart"
! kill -0 "$before" 2>/dev/null || fail "nothing was restarted"
for path in /run/wukongim/1001/h /run/wukongim/1001/state /run/wukongim/1001/node.sock /var/lib/wukongim /var/log/wukongim /etc/wukongim; do
  ! runuser -u alice -- test -r $path || fail "a member may read $path"
done
exits 77 'usermod -aG wukongim-adm' runuser -u bob -- wkctl status
exits 77 'needs the role' runuser -u bob -- wkctl restart plugin-host
exits 77 'usermod -aG wukongim-adm' runuser -u bob -- wkctl nodes
usermod -aG wukongim-adm bob && runuser -u bob -- wkctl status >/dev/null || fail "the suggested command does not help"
gpasswd -d bob wukongim-adm >/dev/null

step "supervisor: wkctl scale, roll, stop and start"
wkctl scale worker.channel=2 || fail "scale"
wkctl roll worker.channel || fail "roll"
wkctl scale worker.channel=1 || fail "scale back"
supervisor=$(main_pid wukongim)
exits 0 'start the node with `wkctl start` or `systemctl restart wukongim`' wkctl stop
exits 3 'down' wkctl status
until_ok 10 eval 'systemctl show -P StatusText wukongim | grep -q "wkctl start"'
wkctl start || fail "start"
[ "$(main_pid wukongim)" = "$supervisor" ] || fail "the supervisor was restarted"
client_end; client_begin
send 1b

step "supervisor: threads lower their priority"
lowers_priorities 'wkctl reload && wkctl restart api'

step "supervisor: systemctl reload fails for a refused file, and asks for no daemon-reload"
configure 'workers: {push: many}'
! systemctl reload wukongim 2>/tmp/said || fail "the reload succeeded"
! grep daemon-reload /tmp/said || fail "systemctl asks for daemon-reload"
until_ok 10 eval 'systemctl show -P StatusText wukongim | grep -q "configuration file refused"'
exits 0 'workers.push' wkctl status
configure ''
systemctl reload wukongim || fail "reload"
! wkctl status | grep refused || fail "the status still names the refusal"
[ "$(main_pid wukongim)" = "$supervisor" ] || fail "the supervisor was restarted"
exits 0 'loaded (/lib/systemd/system/wukongim.service' eval 'systemctl status wukongim | sed s,/usr/lib,/lib,'

step "supervisor: a reload reads the variables again, and opens no port while it cannot"
echo 'WK_MANAGERTOKEN=a-token-of-the-boot-test' >/etc/default/wukongim
chmod 0600 /etc/default/wukongim
configure 'httpAddr: 0.0.0.0:5001'
exits 78 '/etc/default/wukongim' wkctl reload --apply
configure ''
exits 0 '/etc/default/wukongim' wkctl reload
chmod 0644 /etc/default/wukongim
exits 0 'managerToken' wkctl reload --dry-run
rm /etc/default/wukongim

step "supervisor: kill -9 of every daemon"
for name in $KINDS; do
  before=$(of_ours -o -f "$name"); kill -9 "$before"
  until_ok 20 eval "! kill -0 $before 2>/dev/null && wkctl status >/dev/null"
  [ $name = wk-gateway ] && { client_end; client_begin; }
done
client_alive
send 2

step "supervisor: kill -9 of the supervisor, the daemons keep running, the next supervisor gets the listeners"
before=$(pids); supervisor=$(main_pid wukongim)
arrivals
kill -9 "$supervisor"
until_ok 20 new_main_pid wukongim "$supervisor"
until_ok 20 is_ready
[ "$(pids)" = "$before" ] || fail "daemons were $before, are $(pids)"
for port in 5100 5200 5001 5300; do holds "$(main_pid wukongim)" $port || fail "the new supervisor does not have the listener of $port"; done
client_alive
for name in api gateway; do
  arrivals_go_on
  [ $name = gateway ] && { client_alive; client_end; }
  wkctl restart $name || fail "restart of $name"
done
arrivals_go_on
arrivals_end
client_begin
send 3
limits_stand

step "supervisor: hangs (SIGSTOP), the watchdog ends it, the daemons keep running"
before=$(pids); supervisor=$(main_pid wukongim)
kill -STOP "$supervisor"
until_ok 60 new_main_pid wukongim "$supervisor"
until_ok 20 is_ready
journal -u wukongim | grep -q 'Watchdog timeout' || fail "it was not the watchdog"
[ "$(pids)" = "$before" ] || fail "daemons were $before, are $(pids)"
client_alive
limits_stand

step "supervisor: out of memory in an adopted daemon, then in one that it has started itself"
limits_kill_for_memory
limits_kill_for_memory
client_alive

step "supervisor: systemd reads its units again and replaces itself"
before=$(pids); supervisor=$(main_pid wukongim)
systemctl daemon-reload && systemctl daemon-reexec || fail "systemctl"
until_ok 20 systemctl -q is-active wukongim
wkctl status >/dev/null || fail "wkctl status"
[ "$(main_pid wukongim)" = "$supervisor" ] && [ "$(pids)" = "$before" ] || fail "it touched the processes"
client_alive

# A container shares the clock of this machine, so only a virtual machine can change it.
if [ "$(systemd-detect-virt)" = qemu ]; then
  step "supervisor: the wall clock jumps a day ahead, then two back"
  for jump in '+1 day' '-2 days'; do
    date -s "$jump" >/dev/null || fail "date"
    # Longer than the interval of the supervisor's liveness checks.
    sleep 12
    wkctl status >/dev/null || fail "wkctl status after $jump"
    [ "$(main_pid wukongim)" = "$supervisor" ] && [ "$(pids)" = "$before" ] || fail "$jump touched the processes"
    client_alive
    send "3 $jump"
  done
  date -s '+1 day' >/dev/null
fi

step "supervisor: the package is installed again while it runs, then the supervisor replaces itself"
before=$(pids); supervisor=$(main_pid wukongim)
exits 0 '(systemctl restart wukongim)' dpkg -i /wk/in/wukongim.deb
[ "$(main_pid wukongim)" = "$supervisor" ] && [ "$(pids)" = "$before" ] || fail "an upgrade touched the processes"
client_alive
wkctl reexec || fail "reexec"
until_ok 20 is_ready
[ "$(main_pid wukongim)" = "$supervisor" ] && [ "$(pids)" = "$before" ] || fail "reexec changed the processes"
client_alive
limits_stand
send 3b

step "supervisor: a bad release heals itself"
# bad_release PROGRAM COMMANDS: replaces the file as dpkg does. The new one passes the trial. As a daemon, it runs COMMANDS first.
bad_release() {
  cp -p "/usr/bin/$1" "/usr/bin/$1.good"
  printf '#!/bin/sh\ncase "$*" in *--version*|*--check-config*|*--features*) ;; *) %s;; esac\nexec %s "$@"\n' \
    "$2" "/usr/bin/$1.good" >"/usr/bin/$1.new"
  chmod 755 "/usr/bin/$1.new" && mv "/usr/bin/$1.new" "/usr/bin/$1"
}
bad_release wk-cluster 'exit 70'
exits 8 'ready with the previous program: cluster@0' wkctl roll cluster
bad_release wk-plugin-host 'ulimit -c 0; exec sleep 600'
exits 8 'ready with the previous program: plugin-host@0' wkctl roll plugin-host
bad_release wk-worker 'ulimit -c 0; (sleep 3; kill -ABRT $$) & true'
wkctl roll worker.channel --min-ready 1ms || fail "roll to a program that crashes later"
until_ok 40 eval 'wkctl why worker.channel | grep -q "ready: runs its previous program"'
bad_release wk-api 'exit 70'
wkctl signal api KILL || fail "signal"
until_ok 20 eval 'wkctl why api | grep -q "ready: runs its previous program"'
until_ok 20 is_ready
client_alive
send 3c
until_ok 10 eval 'journal MESSAGE_ID=e5a1c0f47b6d4d0c9a3f28b1d6c47e92 | grep -q "runs its previous program"'
for program in wk-cluster wk-api wk-worker wk-plugin-host; do mv "/usr/bin/$program.good" "/usr/bin/$program"; done
wkctl roll cluster api worker.channel plugin-host || fail "roll to the good release"
! wkctl status | grep 'previous program' || fail "the fallback has not ended"
client_alive
client_end

step "supervisor: wkctl start starts the unit"
wkctl stop --supervisor >/dev/null || fail "wkctl stop"
until_ok 20 eval '[ "$(systemctl is-active wukongim)" = inactive ]'
for verb in status stop 'start api' '--node 7 start'; do exits 69 'no supervisor runs' wkctl $verb; done
exits 0 'systemctl start wukongim.service' wkctl start --dry-run
exits 64 'systemd runs the node' wkctl start --data /srv/other
exits 77 'as root' runuser -u alice -- wkctl start
configure 'workers: {push: many}'
exits 78 'wksupervisor check' wkctl start
configure ''
exits 0 'started wukongim.service' wkctl start --timeout 2m
is_ready || fail "wkctl start did not wait for all daemons"
wkctl stop --supervisor >/dev/null && wkctl start -o json | tail -n 1 | grep -q '"code":0' || fail "a start right after a stop"

step "supervisor: a restore, which is refused while the node runs"
restores wukongim

step "supervisor: a backup by its unit"
systemctl enable --now wukongim-backup.timer || fail "the timer is not enabled"
systemctl start wukongim-backup || fail "no backup: $(journal -u wukongim-backup)"
backup=$(ls /var/backups/wukongim/*.tar)
exits 0 'is intact' wkctl restore --check "$backup"
exits 75 'systemctl stop wukongim' wkctl restore "$backup"

step "supervisor: stop"
systemctl stop wukongim || fail "stop"
[ "$(systemctl show -P Result wukongim)" = success ] || fail "result $(systemctl show -P Result wukongim)"
nothing_left

step "restore the backup for the next start"
! systemctl start wukongim-backup 2>/dev/null || fail "there is a backup of a node that does not run"
systemctl --failed | grep -q wukongim-backup || fail "a backup that failed is not seen"
systemctl reset-failed wukongim-backup
exits 64 'mv /var/lib/wukongim/data /var/lib/wukongim/data.old' wkctl restore "$backup"
mv /var/lib/wukongim/data /var/lib/wukongim/data.old
exits 0 'systemctl start wukongim' wkctl restore "$backup"
[ "$(stat -c %U /var/lib/wukongim/data /var/lib/wukongim/data/cluster/restored | sort -u)" = wukongim ] || fail "the data belong to another user"

step "units: start"
systemctl start wukongim.target || fail "start"
for name in $SLOTS; do systemctl -q is-active "wk-$name" || fail "wk-$name is not active"; done
until_ok 20 answers_200 5300 GET /readyz
send 4
systemctl start wukongim-backup || fail "no backup: $(journal -u wukongim-backup)"
client_begin

exits 78 'wk-gateway.service of the native set' wksupervisor check --config /etc/wukongim/wukongim.yaml
grep -q 'systemctl stop wukongim.target' /tmp/said || fail "check has no next step: $(cat /tmp/said)"

step "units: kill -9 of every daemon"
for name in worker-user@0 worker-channel@0 worker-push@0 plugin-host api cluster; do
  before=$(main_pid "wk-$name"); kill -9 "$before"
  until_ok 30 new_main_pid "wk-$name" "$before"
done
for pool in user channel push; do
  journal -u wk-worker-$pool@0 | grep -q 'last_end=Killed' || fail "the new $pool worker was not told that the previous one was killed"
done
client_alive
client_end
before=$(main_pid wk-gateway); kill -9 "$before"
until_ok 30 new_main_pid wk-gateway "$before"
until_ok 20 answers_200 5300 GET /readyz
send 5

step "units: a crash loop is slowed down, but never given up"
crash() { before=$(main_pid "$1"); kill -9 "$before"; until_ok 20 new_main_pid "$1" "$before"; }
for _ in $(seq 32); do rm -f /run/wukongim/*.crashed; crash wk-worker-push@0; done
touch /run/wukongim/wk-worker-push@0.crashed; began=$SECONDS
crash wk-worker-push@0
[ $((SECONDS - began)) -ge 2 ] || fail "no pause after a repeated crash"
until_ok 20 answers_200 5300 GET /readyz

step "units: threads lower their priority"
lowers_priorities 'wkctl restart api'

step "units: out of memory"
limits_kill_unit
send 5b

step "units: restart of gateway and api refuses nobody"
arrivals
for name in wk-api wk-gateway wk-api wk-gateway; do
  arrivals_go_on
  systemctl restart $name || fail "restart of $name"
done
arrivals_go_on
arrivals_end

step "units: wkctl"
client_begin
until_ok 20 is_ready
wkctl status
for pool in user channel push; do
  exits 0 "worker.$pool has 2 workers" wkctl scale worker.$pool=+1
  systemctl -q is-active wk-worker-$pool@1 || fail "the second $pool worker does not run"
  send "6-$pool"
  began=$SECONDS
  exits 0 "worker.$pool has 1 worker" wkctl scale worker.$pool=-1
  took=$((SECONDS - began))
  ! systemctl -q is-active wk-worker-$pool@1 || fail "the second $pool worker still runs"
  journal -u wk-worker-$pool@1 | grep -q ' leaving' || fail "the second $pool worker did not hand over its buckets"
  ! journalctl --no-pager -u wk-worker-$pool@1 | grep 'the buckets were not moved in time' || fail "no $pool worker took over the buckets"
  [ $took -lt $((8 * slow)) ] || fail "it took $took s"
done
for verb in 'roll worker' 'why api' 'events' 'reload' 'reexec' 'analyze' 'top' 'metrics'; do
  wkctl $verb >/tmp/said 2>&1 && fail "wkctl $verb succeeded without a supervisor"
  grep -q 'works only with the supervisor' /tmp/said || fail "wkctl $verb says: $(cat /tmp/said)"
done
wkctl status -o json | grep -q '"overall": "ready"' || fail "wkctl status -o json"
for verb in nodes plugins webhooks alerts; do wkctl $verb >/dev/null || fail "wkctl $verb"; done
exits 64 '1 to 64 workers' wkctl scale worker.push=-1
exits 64 '1 to 64 workers' wkctl scale worker.user=+1 worker.push=-1
exits 0 'worker.user has 1 worker' wkctl scale worker.push=+0 worker.user=+0
wkctl logs -n 3 cluster | grep -q . || fail "wkctl logs"
# Each of the three workers warns of a key without effect.
configure 'ginMode: release'
wkctl restart worker.user worker.channel worker.push >/dev/null || fail "wkctl restart"
configure ''
journalctl --sync
wkctl logs -n 3 --level warn >/tmp/said && [ "$(grep -cE 'Z +(WARN|ERROR) ' /tmp/said)" = 3 ] || fail "wkctl logs --level: $(cat /tmp/said)"
wkctl logs -f -n 0 --level info api >/tmp/followed & follower=$!
before=$(main_pid wk-api)
exits 0 'restarted api@0' wkctl restart api
[ "$(main_pid wk-api)" != "$before" ] || fail "the api was not restarted"
until_ok 20 grep -q "wk-api\[$(main_pid wk-api)\].* INFO " /tmp/followed
kill $(pgrep -P $follower) $follower
send 6
client_alive

step "units: the assistant runs from its link, and can connect to an endpoint"
ln -s /usr/lib/wukongim/plugins/assistant.wkp /var/lib/wukongim/plugins/ || fail "ln"
assistant_shows() { http 5001 GET /plugins/wk.plugin.assistant/ 2>/dev/null | grep -q "$1"; }
# The node's own API stands in for the endpoint.
wkctl plugin configure wk.plugin.assistant address=http://127.0.0.1:5001/v1 name=helper || fail "wkctl plugin configure"
until_ok 20 assistant_shows '"name":"helper"'
question=$(printf '{"type":1,"content":"hi"}' | base64)
until_ok 20 answers_200 5001 POST /message/send "{\"from_uid\":\"ann\",\"channel_id\":\"helper\",\"channel_type\":1,\"payload\":\"$question\"}"
until_ok 20 assistant_shows 'the endpoint answered 404'
wkctl plugin remove --purge wk.plugin.assistant || fail "wkctl plugin remove"
[ -x /usr/lib/wukongim/plugins/assistant.wkp ] || fail "the program was removed with its link"

step "units: a stopped daemon is not started by new connections"
client_end
for name in gateway:5100 api:5001; do
  port=${name#*:} name=${name%:*}
  wkctl stop $name || fail "wkctl stop"
  for _ in 1 2 3; do ! knocks $port || fail "the port of the stopped $name takes connections"; done
  ! systemctl -q is-active wk-$name || fail "$name is back"
  wkctl start $name || fail "wkctl start"
  until_ok 20 knocks $port
done
until_ok 20 is_ready

step "units: a daemon that refuses its configuration is not restarted by new connections"
configure 'webhook: {httpAddr: "nowhere"}'
! systemctl restart wk-api 2>/dev/null || fail "the api takes a configuration that it cannot serve"
until_ok 10 eval '! knocks 5001'
[ "$(systemctl show -P ExecMainStatus wk-api)" = 78 ] || fail "it ended with $(systemctl show -P ExecMainStatus wk-api)"
configure ''
wkctl start api || fail "wkctl start"
until_ok 20 answers_200 5001 GET /health
client_begin

step "units: the package is installed again while they run"
before=$(pids)
exits 0 'systemctl restart wukongim.target' dpkg -i /wk/in/wukongim.deb
[ "$(pids)" = "$before" ] || fail "an upgrade touched the processes"
client_alive
client_end

step "units: a restore, which is refused while the node runs"
restores wukongim.target

step "units: stop"
systemctl stop wukongim.target || fail "stop"
# systemctl does not wait for the units that stop together with the target.
for name in quiesce $SLOTS; do until_ok 30 eval "! systemctl -q is-active 'wk-$name'"; done
journal -u wk-quiesce | grep -q 'quiesced: lost 0 ' || fail "the node was not quiesced"
failed=$(systemctl list-units --failed --no-legend --plain 'wk*')
[ -z "$failed" ] || fail "failed units: $failed"
nothing_left

step "units: wkctl stop, status, start, on a set that is not enabled"
systemctl start wukongim.target || fail "start"
wkctl stop || fail "wkctl stop"
nothing_left
exits 3 'systemd units' wkctl status
exits 77 'as root' runuser -u alice -- wkctl start
exits 0 'started wukongim.target' wkctl start
until_ok 20 is_ready
exits 64 '--deep works only with the supervisor' wkctl status --deep
exits 77 'root' runuser -u alice -- wkctl nodes
exits 0 '0 errors' wkctl check
exits 69 'without --node and --runtime' wkctl --node 1001 status
exits 4 'did you mean worker.user@0?' wkctl restart worker.user@5
exits 4 'did you mean gateway?' wkctl logs gatewy
send 6b

step "units: two channel workers by the configuration"
configure 'workers: {channel: 2}'
wkctl restart || fail "wkctl restart"
until_ok 20 is_ready
systemctl -q is-active wk-worker-channel@1 || fail "the second channel worker does not run"
client_begin
send 6c
client_end
exits 64 'workers.channel is 2' wkctl scale worker.channel=1

step "units: if systemd does not know a third worker, the status names it and the command to start it"
configure 'workers: {channel: 3}'
wkctl stop || fail "wkctl stop"
exits 0 'systemctl daemon-reload' wksupervisor check --config /etc/wukongim/wukongim.yaml
systemctl --no-block start wukongim.target || fail "start"
until_ok 20 eval 'systemctl show -P StatusText wk-cluster | grep -q "clients wait for wk-worker-channel@2: systemctl start wk-worker-channel@2"'
exits 1 'clients wait for wk-worker-channel@2' wkctl status
wkctl start || fail "wkctl start"
until_ok 20 is_ready
send 6d

step "units: other addresses by the configuration, and back"
configure 'addr: tcp://0.0.0.0:5110'
systemctl daemon-reload && systemctl restart wukongim.target || fail "restart"
until_ok 20 eval 'echo | timeout 1 cat >/dev/tcp/127.0.0.1/5110'
[ "$(systemctl show -P Listen wk-gateway.socket | grep -o '[0-9]* (Stream)' | tr '\n' ' ')" = '5110 (Stream) 5200 (Stream) ' ] || fail "$(systemctl show -P Listen wk-gateway.socket)"
configure ''
systemctl daemon-reload && systemctl stop wukongim.target || fail "stop"
for name in quiesce $SLOTS worker-channel@1 worker-channel@2; do until_ok 30 eval "! systemctl -q is-active 'wk-$name'"; done
nothing_left

late_address

step "switching to the supervisor keeps the data and stops the units"
systemctl start wukongim.target && systemctl start wukongim || fail "start"
! systemctl -q is-active wukongim.target || fail "both run"
until_ok 20 answers_200 5300 GET /readyz
send 7
in_history "$(printf 'message 1' | base64)" || fail "the first message is lost: $(cat /tmp/history)"

step "data of 0.7 have no record: the upgrade prints the lines without which the start is refused"
systemctl stop wukongim && rm /var/lib/wukongim/data/supervisor/protections || fail "no record"
exits 0 'tokenAuthOn: false' dpkg -i /wk/in/wukongim.deb
! systemctl start wukongim 2>/dev/null || fail "the node starts, and locks out its users"
configure 'tokenAuthOn: false'
systemctl start wukongim || fail "start"
until_ok 20 is_ready
until_ok 20 logs_in d0 ''

step "remove while it runs, then purge"
dpkg -r wukongim || fail "dpkg -r"
nothing_left
[ -d /var/lib/wukongim ] || fail "removing took the data"
! ls /usr/lib/systemd/system/wk-* /usr/bin/wk* 2>/dev/null || fail "files are left"
exits 0 '/var/lib/wukongim is kept' dpkg -P wukongim
[ "$(stat -c %U /var/lib/wukongim/data)" = wukongim ] || fail "the purge took the data, or their owner"
[ ! -e /var/log/wukongim ] && [ ! -e /etc/wukongim ] || fail "the purge left logs or settings"
[ "$(ls /var/backups/wukongim | wc -l)" = 2 ] || fail "the purge took the backups"
# Debian policy: the account is kept, because files elsewhere may belong to it.
left=$(find / -xdev \( -name '*wukongim*' -o -name 'wk-*' -o -name 'wksupervisor*' -o -name 'wkctl*' \) ! -path '/proc/*' ! -path '/sys/*' ! -path '*/wk-boot*' \
  ! -path '/tmp/*' ! -path '/var/log/journal/*' ! -path '/run/log/*' ! -path '/usr/share/doc/*' ! -path '/wk/*' ! -path '/var/backups/*' \
  ! -path '/var/lib/wukongim*' 2>/dev/null)
[ -z "$left" ] || fail "the purge left $left"
getent passwd wukongim >/dev/null || fail "the account is gone"

first_boot
