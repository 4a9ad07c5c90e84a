#!/usr/bin/env bash
# One host of the test cluster, in its own namespaces and cgroups: host.sh {control_plane | node} ADDRESS
#
# It runs in the host's folder, in which kubernetes_cluster.py has put the configuration. The host
# loses its power when its stdin is closed, so it also ends with a test process that is killed.
set -euo pipefail

retry() {
    for _ in $(seq 600); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.5
    done
    echo "timed out: $*" >&2
    return 1
}

join_cgroups() {
    while read -r _ path; do
        mkdir "$path"
        if [ -e "$path/cpuset.cpus" ]; then # a new cpuset is empty
            cat "$path/../cpuset.cpus" >"$path/cpuset.cpus"
            cat "$path/../cpuset.mems" >"$path/cpuset.mems"
        fi
        echo "$BASHPID" >"$path/cgroup.procs"
    done <cgroups
}

remove_cgroups() {
    while read -r _ path; do
        [ ! -d "$path" ] || retry find "$path" -depth -type d -delete
    done <cgroups
}

control_plane() {
    # The bridge is the cluster's whole network. It has no link to the machine.
    ip link add lan type bridge
    ip link set lan address 02:00:00:00:00:01 up # or it would change with the bridge's ports
    ip address add "$1/24" dev lan
    echo 1 >/proc/sys/net/ipv4/ip_forward
    touch isolated

    etcd --data-dir /run/etcd >etcd.log 2>&1 &
    etcd --data-dir /run/users-etcd --listen-peer-urls http://127.0.0.1:2480 \
        --listen-client-urls "http://$1:2479" --advertise-client-urls "http://$1:2479" \
        >users-etcd.log 2>&1 &
    kube-apiserver --etcd-servers http://127.0.0.1:2379 \
        --advertise-address "$1" --secure-port 443 \
        --cert-dir . --tls-cert-file api.crt --tls-private-key-file api.key \
        --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
        --service-cluster-ip-range 10.79.0.0/24 >apiserver.log 2>&1 &
    (
        retry kubectl --kubeconfig admin.conf --cache-dir /run/kubectl get --raw /readyz
        alone=(--kubeconfig admin.conf --leader-elect=false --secure-port 0)
        kube-controller-manager "${alone[@]}" --flex-volume-plugin-dir /run/flex \
            --root-ca-file api.crt --service-account-private-key-file accounts.key \
            >controllers.log 2>&1 &
        kube-scheduler "${alone[@]}" >scheduler.log 2>&1 &
        coredns -conf Corefile >coredns.log 2>&1 &
    ) &
}

node() {
    hostname "$(basename "$PWD")"
    mount -t tmpfs none /var/lib
    mount --bind log /var/log
    mount --bind /dev/null /dev/kmsg

    # The node sees its own network devices, and its own cgroups as the root.
    umount -R /sys/fs/cgroup
    mount -t sysfs none /sys
    mount -t tmpfs none /sys/fs/cgroup
    while read -r controllers _; do
        point=/sys/fs/cgroup/${controllers#name=}
        mkdir "$point"
        mount -t cgroup -o "${controllers/name=/none,name=}" cgroup "$point"
    done <cgroups

    # The kubelet would set these for the whole machine, so it gets private files with its values.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p /run)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    mount --make-rshared / # only within the node: unshare has cut the link to the machine's mounts
    touch isolated

    (
        retry ip link set eth0 up # once the cable is plugged in
        ip address add "$1/24" dev eth0
        ip route add default via "${1%.*}.1"
        containerd --config containerd.toml >containerd.log 2>&1 &
        retry ctr --namespace k8s.io images import ../image.tar
        kubelet --config kubelet.json --kubeconfig ../control/admin.conf --node-ip "$1" \
            >kubelet.log 2>&1 &
    ) &
}

if [ $$ = 1 ]; then
    mount -t tmpfs none /run
    ip link set lo up
    "$@"
    cat # when process 1 exits, the kernel kills all others, and their mounts go with them
else
    trap remove_cgroups EXIT
    (
        join_cgroups
        echo "$BASHPID" >pid
        exec unshare --net --mount --uts --ipc --cgroup --pid --kill-child --mount-proc bash "$0" "$@"
    )
fi
