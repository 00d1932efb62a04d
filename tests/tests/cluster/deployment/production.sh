#!/usr/bin/env bash
# Usage: production.sh BINARY-OR-ARCHIVE
# Follows docs/guide/deployment.md on three machines, which are namespaces with overlays of /etc, /usr and /var. Then it
# destroys them, and restores the cluster from a bucket. Needs root, restic, weed, and Node with BullMQ.
set -Eeuo pipefail
release=$(realpath "${1:?the binary or the archive}") here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
if [ $$ -ne 1 ]; then
    scratch=$(mktemp -d)
    trap 'rmdir "$scratch"' EXIT
    unshare --mount --net --pid --kill-child --mount-proc bash "${BASH_SOURCE[0]}" "$release" "$scratch"
    exit
fi
# A function's output may be redirected to a log.
exec 5>&2
trap 'echo "production.sh: line $LINENO failed" >&5; tail -n 15 ./*.log >&5' ERR
mount -t tmpfs -o size=16g,mode=755 tmpfs "$2"
cd "$2"
umask 022
unset "${!SKINK_@}" "${!RESTIC_@}" "${!AWS_@}"
ip link set lo up
ip link add bridge up type bridge
ip address add 10.0.0.254/24 dev bridge
printf '%s\n' '127.0.0.1 localhost' 10.0.0.{'1 db1','2 db2','3 db3'} > hosts

eventually() {
    for _ in $(seq 600); do
        if "$@" &> attempt.log; then return; fi
        sleep 0.2
    done
    false
}

# The bucket, in this private network, with static keys. SeaweedFS puts sockets into /tmp, so it gets its own.
mkdir bucket
export AWS_ACCESS_KEY_ID=test AWS_SECRET_ACCESS_KEY=only-for-this-test
export RESTIC_REPOSITORY=s3:http://10.0.0.254:8333/backups
unshare --mount sh -ec 'mount --bind bucket /tmp; cd /tmp; exec /proc/self/fd/4 "$@"' sh server -dir=/tmp \
    -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.raftHashicorp -master.volumeSizeLimitMB=64 \
    -volume.max=50 -s3 -s3.ip.bind=10.0.0.254 -s3.port.iceberg=0 4< "$(command -v weed)" &> bucket.log &

if [[ $release != *.tar.gz ]]; then
    # The part of the archive that this test uses, as build-release lays it out.
    packaging=$here/../../../../shell/packaging
    install -D "$release" skink/bin/skink
    install "$packaging/skink-upload" skink/bin/
    install -D -m 644 -t skink/lib/systemd/system "$packaging"/skink{,-backup}.service
    sed -i 's|^ExecStart=/usr/bin/|ExecStart=/usr/local/bin/|' skink/lib/systemd/system/*
    tar -cf skink.tar skink
    release=$PWD/skink.tar
fi
mkdir admin
tar -xf "$release" -C admin --strip-components=1
# shellcheck source=/dev/null
admin() { (cd cluster/keep && source admin.env && ../../admin/bin/skink "$@"); }

machines=()
# Runs a command as root on a machine.
on() {
    nsenter --target "${machines[$1]}" --mount --net --wd="$PWD" env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin "${@:2}"
}

# Creates a machine, and installs Skink with two commands.
create() {
    local disk=$PWD/disk-$1 top
    unshare --mount --net sleep infinity &
    machines[$1]=$!
    disown
    eventually grep -qx sleep "/proc/$!/comm"
    for top in etc usr var; do
        mkdir -p "$disk/$top" "$disk/$top.work"
        on "$1" mount -t overlay overlay -o "lowerdir=/$top,upperdir=$disk/$top,workdir=$disk/$top.work" "/$top"
    done
    on "$1" mount --bind hosts /etc/hosts
    on "$1" rm -rf /etc/skink /var/lib/skink{,-backups}
    ip link add "to-$!" up master bridge type veth peer name net address "02:00:00:00:00:0$1" netns $!
    on "$1" sh -ec "ip link set lo up; ip address add 10.0.0.$1/24 dev net; ip link set net up"

    on "$1" tar -xf "$release" -C /usr/local --strip-components=1 --no-overwrite-dir
    on "$1" "cluster/db$1/install" > /dev/null
}

# Stands in for systemd: prints a script that runs a unit's command, with its user, directories and variables.
unit() {
    on "$1" sed -nE \
        -e 's|^EnvironmentFile=(.*)|set -a; . \1|p' \
        -e 's|^ExecStart=(.*)|run() { cd /; exec setpriv --reuid skink --regid skink --clear-groups \1; }|p' \
        -e 's|^StateDirectory=(.*)|cd /var/lib; install -d -o skink -m 700 \1|p' \
        -e 's|^CacheDirectory=(.*)|cd /var/cache; install -d -o skink -m 700 \1|p' \
        -e '$ a run' "/usr/local/lib/systemd/system/$2.service"
}
start() { on "$1" sh -ec "echo \$\$ > db$1.pid; $(unit "$1" skink)" &>> "db$1.log" || true & }
back_up() { on 1 sh -ec "$(unit 1 skink-backup)" &> backup.log; }
name_bucket() { env | grep -E '^(AWS_|RESTIC_REPOSITORY)' | on "$1" tee -a /etc/skink/backup.env > /dev/null; }
restic() { command restic --no-cache --password-file cluster/keep/restic.password "$@"; }
stored_bytes() { restic stats --mode raw-data --json | grep -oP '"total_size":\K[0-9]+'; }
# Prints keys with random values, as CSV.
rows() {
    echo key,value
    head -c $(($1 * 375)) /dev/urandom | base64 -w 500 | awk -v step="$2" '{ print "key:" NR * step "," $0 }'
}
# Prints a digest of all keys, values and expiries.
contents() { admin export 2> export.log | sha256sum; }

admin/bin/skink init db1 db2 db3 > steps
for machine in 1 2 3; do
    create $machine
    start $machine
done
mount --bind hosts /etc/hosts
eventually admin status
on 1 cluster/db1/install | grep -q "installed already"
if on 1 cluster/db2/install 2> /dev/null; then false; fi

# BullMQ has only the settings that `skink init` has printed. It works through a backup and the loss of the master.
keys=${KEYS:-10000}
rows "$keys" 1 | admin import --format csv &> import.log
sed -n '/BullMQ, or ioredis/,/^     };/p' steps | tail -n +2 > cluster/keep/connection.js
(cd cluster/keep && exec node "$here/production.js") > jobs.out 2> jobs.log &
application=$!
has_progress() { [ "$(wc -l < jobs.out)" -ge "$1" ]; }
advance() { eventually has_progress $(($(wc -l < jobs.out) + 20)); }
advance

# A backup does not count without a bucket, or if its upload fails.
if back_up; then false; fi
on 1 sh -c 'echo RESTIC_REPOSITORY=/proc/nowhere >> /etc/skink/backup.env'
if back_up; then false; fi
grep -q '^last_backup_age_seconds:-1' <(admin shell -c INFO)
name_bucket 1
eventually grep -q "S3 API Server" bucket.log
back_up
grep -q "the test restore has succeeded" backup.log
grep -q '^last_backup_age_seconds:[0-9]' <(admin shell -c INFO)

master=$(REDISCLI_AUTH=$(cat cluster/keep/app.password) redis-cli -h db1 -p 27379 --user app --tls \
    --cacert cluster/keep/ca.pem SENTINEL GET-MASTER-ADDR-BY-NAME skink | head -n 1)
kill -KILL "$(cat "$master.pid")"
advance
start "${master#db}"
touch cluster/keep/stop
wait $application
eventually admin status

back_up
before=$(stored_bytes)
rows $((keys / 100)) 100 | admin import --format csv --existing replace &> import.log
back_up
after=$(stored_bytes) expected=$(contents)
echo "production.sh: after 1 % of $keys keys have changed, a backup adds $((after - before)) bytes to $before"
[ $((after - before)) -lt $((before / 3)) ]

# Everything but the bucket and the admin's folder is lost.
for machine in 1 2 3; do
    kill -KILL "$(cat "db$machine.pid")"
    ip link delete "to-${machines[machine]}"
    kill "${machines[machine]}"
    rm -rf "disk-$machine"
done
umount /etc/hosts
snapshot=$(restic snapshots --json latest | grep -oP '"short_id":"\K[0-9a-f]+')
for machine in 1 2 3; do
    create $machine
    name_bucket $machine
    on $machine sh -ec "set -a; . /etc/skink/backup.env; restic restore $snapshot --no-cache --target /var/tmp/download
        install -d -o skink -m 700 /var/lib/skink; skink restore /var/tmp/download --data /var/lib/skink" &> restore.log
    start $machine
done
mount --bind hosts /etc/hosts
eventually admin status
[ "$(contents)" = "$expected" ]

# The restored cluster tests its first upload, whatever was tested before, and prunes only its own snapshots.
on 1 sh -c "echo \"SKINK_UPLOAD_KEEP='--keep-last 1'\" >> /etc/skink/backup.env"
back_up
on 1 sed -i '1s/.*/another-cluster/' /var/cache/skink-upload/tested
back_up
[ "$(restic snapshots --json | grep -o '"short_id"' | wc -l)" -eq 4 ]
echo "production.sh: passed"
