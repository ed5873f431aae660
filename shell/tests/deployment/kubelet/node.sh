#!/usr/bin/env bash
# node.sh NUMBER: runs one Kubernetes node in namespaces and control groups of its own. Its disk is the folder nNUMBER.
set -euo pipefail
number=$1 disk=$PWD/n$1
controllers="cpu cpuacct cpuset memory devices freezer blkio pids systemd"

if [ $$ != 1 ]; then
    for controller in $controllers; do
        own=$(awk -F: -v name="$controller" '$2 ~ "(^|,|=)" name "(,|$)" { print $3 }' /proc/self/cgroup)
        group=/sys/fs/cgroup/$controller$own/$CONTROL_GROUP
        mkdir -p "$group/n$number"
        # A new cpuset is empty, and takes no process.
        [ "$controller" != cpuset ] || for file in cpuset.cpus cpuset.mems; do
            tee "$group/$file" <"$group/../$file" >/dev/null
            tee "$group/n$number/$file" <"$group/$file" >/dev/null
        done
        echo $$ >"$group/n$number/cgroup.procs"
    done
    exec unshare --net --mount --pid --uts --ipc --cgroup --mount-proc --kill-child "$0" "$number"
fi

hostname "n$number"
mkdir -p "$disk"/{lib,log,etc,work}
mount -t tmpfs none /run
mount -t tmpfs none /opt
mount --bind "$disk/lib" /var/lib
mount --bind "$disk/log" /var/log
mount -t overlay none -o "lowerdir=/etc,upperdir=$disk/etc,workdir=$disk/work" /etc
mount -t sysfs none /sys
mount -t tmpfs none /sys/fs/cgroup
for controller in $controllers; do
    mkdir "/sys/fs/cgroup/$controller"
    mount -t cgroup -o "$(awk -F: -v name="$controller" '$2 ~ "(^|,|=)" name "(,|$)" { sub("^name", "none,name", $2); print $2 }' /proc/self/cgroup)" \
        cgroup "/sys/fs/cgroup/$controller"
done
# The kubelet would set these for the whole machine, so it gets ordinary files in their place.
for setting in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys kernel/keys/root_maxbytes; do
    echo -1 >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
done
mount --make-rshared /

until ip link set eth0 up 2>/dev/null; do sleep 0.1; done
ip link set lo up
ip address add "10.77.0.1$number/24" dev eth0
ip route add default via 10.77.0.1
for other in 1 2 3 4; do [ "$other" = "$number" ] || ip route add "10.244.$other.0/24" via "10.77.0.1$other"; done
echo 1 >/proc/sys/net/ipv4/ip_forward
rm -f /etc/resolv.conf
echo 'nameserver 10.77.0.1' >/etc/resolv.conf
echo "127.0.0.1 localhost n$number" >/etc/hosts

mkdir -p /etc/cni/net.d /etc/kubernetes/manifests /etc/containerd
cat >/etc/cni/net.d/10.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
 "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >/etc/containerd/config.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/k8s/pause:3.10.1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "/etc/cni/net.d"}
END
containerd >>/var/log/containerd.log 2>&1 &
until ctr version >/dev/null 2>&1; do sleep 0.1; done
touch /run/ready

# This stands in for systemd, with bin/systemctl. The lock keeps a stop from missing a kubelet that is just being started.
set +e
exec 9>/run/kubelet.lock
while sleep 0.2; do
    flock 9
    if [ -e /var/lib/kubelet/config.yaml ] && [ ! -e /run/kubelet.stopped ] && source /var/lib/kubelet/kubeadm-flags.env; then
        # shellcheck disable=SC2086
        kubelet --config=/var/lib/kubelet/config.yaml --kubeconfig=/etc/kubernetes/kubelet.conf \
            --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf $KUBELET_KUBEADM_ARGS >>/var/log/kubelet.log 2>&1 9>&- &
        kubelet=$!
        echo $kubelet >/run/kubelet.pid
        flock --unlock 9
        wait $kubelet
        rm /run/kubelet.pid
    else
        flock --unlock 9
    fi
done
