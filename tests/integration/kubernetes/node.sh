#!/usr/bin/env bash
# The init process of a Kubernetes node: runs containerd and the kubelet. clusters.py starts it in new namespaces.
# Usage: node.sh DIRECTORY NAME ADDRESS IMAGE_ARCHIVE SNAPSHOTTER
set -euo pipefail
directory=$1 name=$2 address=$3 image=$4 snapshotter=$5
socket=/run/containerd/containerd.sock

# Both programs write here whatever their configuration says. This also hides the machine's own container runtime.
for path in /run /var/log /var/lib; do mount -t tmpfs tmpfs $path; done

# The kubelet would set these for the whole machine. It sees plain files with the values that it wants instead.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" >"$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done

containerd --config "$directory/containerd.toml" &>"$directory/containerd.log" &
until [ -S $socket ]; do
    kill -0 $!
    sleep 0.1
done
ctr --address $socket --connect-timeout 2m --namespace k8s.io images import --snapshotter "$snapshotter" "$image"
kubelet --config "$directory/kubelet.json" --kubeconfig "$directory/kubeconfig" --hostname-override "$name" \
    --node-ip "$address" --node-labels "topology.kubernetes.io/zone=$name" &
wait
