#!/usr/bin/env bash
# Runs a program as process 1 of a host. Start it in new PID, mount, UTS, IPC and cgroup namespaces.
# Usage: boot.sh NAME LOWER-DIRECTORIES DISK SHARED PROGRAM...
set -euo pipefail

name=$1 lower=$2 disk=$3 shared=$4
shift 4
mkdir -p "$disk"/{upper,work,root}
mount -t overlay overlay -o "lowerdir=$lower,upperdir=$disk/upper,workdir=$disk/work" "$disk/root"
cd "$disk/root"
mkdir -p srv/shared
mount --bind "$shared" srv/shared
mount -t proc proc proc
# The kernel's settings are shared with the machine.
mount --bind -o ro proc/sys proc/sys
[ ! -e proc/sysrq-trigger ] || mount --bind -o ro proc/sysrq-trigger proc/sysrq-trigger
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/{null,zero,full,random,urandom,tty} dev/
mkdir dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
mount -t tmpfs tmpfs dev/shm
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd /proc/self/fd/0 /proc/self/fd/1 /proc/self/fd/2 dev/
mv dev/0 dev/stdin && mv dev/1 dev/stdout && mv dev/2 dev/stderr
echo "$name" >etc/hostname
echo "127.0.0.1 localhost" >etc/hosts
hostname "$name"
pivot_root . .
umount --lazy .
cd /
touch /run/booted
exec setpriv --bounding-set=-sys_boot,-sys_module,-sys_time,-sys_rawio,-syslog env -i container=other "$@"
